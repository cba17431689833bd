"""Extended attributes by which a mount answers programs and commands of ordinary users. Both ends use this module.

They are not listed, and only JOB_QUOTA can be set. The mount asks the cluster with the credentials that the kernel
reports for the caller (`fs/vfs/derived_attributes.py`). Values are JSON of the types below.
"""

import errno
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.base.method import Message
from shoalfs.mds.messages import Account, AccountKind, ClusterMap, Inode, Limits

ARRIVALS: Final = b"system.shoal.arrivals"  # with ".FIELD" for each of a Mark: an ArrivalPage, as msgpack
# Reading it lifts the caller's fences: their names, and those left. With ".LAST" of a LossPage it also takes the
# caller's changes off that list: a bool, false if there are later ones.
ACKNOWLEDGE: Final = b"system.shoal.acknowledge"
CHANGES: Final = b"system.shoal.changes"  # with ".POSITION": a ChangePage of a directory, as msgpack
COMMIT: Final = b"system.shoal.commit"  # empty; reading it waits until the mount has committed the file
CONTENT: Final = b"system.shoal.content"  # not JSON: files with the same value have the same bytes, unless it is empty
ENTRIES: Final = b"system.shoal.entries"  # with ".COOKIE": a Listing of a directory as it is stored, as msgpack
FETCHED: Final = b"system.shoal.fetched"  # int: the bytes that the mount has fetched from chunkservers, for all users
INODE: Final = b"system.shoal.inode"  # Described
JOB_QUOTA: Final = b"system.shoal.job_quota."  # then any text: see :func:`set_job_quota`
LIMITS: Final = b"system.shoal.limits"  # list[OwnLimit]
LOSSES: Final = b"system.shoal.losses"  # with ".NUMBER": the LossPage after that change, as msgpack
PAGE_WRITES: Final = b"system.shoal.page_writes"  # tuple[int, int] of the mount: see Mappings.count_writes
PLACES: Final = b"system.shoal.places"  # dict[str, int]: the bytes of a file by pool, or in "metadata"
PROTECTION: Final = b"system.shoal.protection"  # Protection of a directory
QUOTA: Final = b"system.shoal.quota"  # AccountStatus of a directory; see also :func:`quota_of`
SCRATCH: Final = b"system.shoal.scratch"  # ScratchStatus of a directory
SERVERS: Final = b"system.shoal.servers"  # dict[str, int]: the bytes of a file that each server of its pool stores
SERVERS_MAX: Final = 500  # those that store most, so that the value fits
UNCOMMITTED: Final = b"system.shoal.uncommitted"  # Uncommitted; the mount answers without the cluster, too
WAITS: Final = b"system.shoal.waits"  # Uncommitted, at once, and with its ``waits`` even if nothing is uncommitted
WARM: Final = b"system.shoal.warm"  # with ".OFFSET": Warmed; reading it puts WARM_BYTES of a file into the node's cache
WARM_BYTES: Final = 4 << 20
WRITTEN: Final = b"system.shoal.written"  # bool: whether any client has the file open for writing, or may have
QUOTA_KINDS: Final = {b"user": AccountKind.USER, b"group": AccountKind.GROUP}


class Described(Message, frozen=True):
    cluster_id: bytes
    inode: Inode
    pool_name: str | None
    redundancy: str | None

    @classmethod
    def of(cls, inode: Inode, map_: ClusterMap) -> Described:
        pool = next((pool for pool in map_.pools if pool.id == inode.pool), None)
        inode = msgspec.structs.replace(inode, acl=b"", default_acl=b"")  # they might not fit into an attribute
        if pool is None:
            return cls(map_.cluster_id, inode, None, None)
        return cls(map_.cluster_id, inode, pool.name, pool.redundancy)


class Uncommitted(Message, frozen=True):
    """What a mount would lose if it ended now."""

    changes: int = 0  # closed files and changes of names
    dirty_bytes: int = 0
    progress: int = 0  # rises whenever bytes are stored or committed
    has_writers: bool = False  # a file is open for writing
    waits: tuple[str, ...] = ()  # each completes "waiting for"

    def __bool__(self) -> bool:
        return bool(self.changes or self.dirty_bytes)

    def __str__(self) -> str:
        amounts = ((self.changes, "changes"), (self.dirty_bytes, "written bytes"))
        return " and ".join(f"{count} {what}" for count, what in amounts if count)


class LostChange(Message, frozen=True):
    """One lost change.

    A rename has two ``paths``. A path that begins with a slash leads from the directory that was asked.
    """

    number: int
    uid: int | None
    call: str
    at_ns: int  # of the loss
    paths: tuple[bytes, ...]


class LossPage(Message, frozen=True):
    """What the caller has lost on a mount and not acknowledged, the oldest first."""

    changes: tuple[LostChange, ...]
    has_more: bool
    count: int  # on all pages, and those that did not fit into the list
    is_searching: bool  # some paths are not complete yet
    fenced: tuple[str, ...]  # the jobs and users whose fences concern the caller
    last: int  # the number of the mount's newest loss


class OwnLimit(Message, frozen=True):
    """A limit that applies to the caller on this mount. A rate of 0 is none."""

    name: str
    bytes_per_s: int
    changes_per_s: int
    is_held_back: bool


class Warmed(Message, frozen=True):
    """The bytes that are not in the node's cache: because it did not take them, or because they are in no chunk."""

    has_cache: bool = True
    missing_bytes: int = 0
    inline_bytes: int = 0


def quota_of(account: Account) -> bytes:
    """The attribute, of any file, with the AccountStatus of a user or group."""
    return b"%s.%s.%d" % (QUOTA, account.kind.name.lower().encode(), account.id)


def set_job_quota(above: str, job: int, limits: Limits) -> None:
    """Ask through the directory above ``job``, which a container that has only the job's directory cannot name.

    Reading the attribute carries the request out, once. So each request has a name of its own. Raises OSError.
    """
    name = JOB_QUOTA + os.urandom(16).hex().encode()
    os.setxattr(above, name, msgspec.json.encode((job, limits)))
    os.getxattr(above, name)


def too_old(path: str) -> UserError:
    """The refusal of a mount that lacks an attribute which all supported releases have."""
    return UserError(f"{path}: its mount runs an older release: ask an operator to upgrade it")


def read[T](path: str, name: bytes, kind: type[T], *, follow: bool = True) -> T:
    """Read and decode one of a mount's attributes.

    Raises OSError, and UserError if the mount does not have the attribute.
    """
    try:
        return msgspec.json.decode(os.getxattr(path, name, follow_symlinks=follow), type=kind)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise too_old(path) from error
        raise


def places_below(path: str, on_link: Callable[[bytes], None]) -> dict[str, tuple[int, int]]:
    """For each pool, how many files at or below ``path`` have bytes there, and how many bytes. Files that are removed
    meanwhile are left out, and so are other mounts, and symlinks, which ``on_link`` gets. Raises as :func:`read`."""
    found: dict[str, tuple[int, int]] = {}
    left, device = [os.path.realpath(path)], os.stat(path).st_dev
    while left:
        one = left.pop()
        with suppress(FileNotFoundError):
            if (status := os.lstat(one)).st_dev != device:
                continue
            if stat.S_ISLNK(status.st_mode):
                on_link(os.fsencode(one))
                continue
            if stat.S_ISDIR(status.st_mode):
                with os.scandir(one) as entries:
                    left += [entry.path for entry in entries]
                continue
            for pool, size_bytes in read(one, PLACES, dict[str, int], follow=False).items():
                files_before, bytes_before = found.get(pool, (0, 0))
                found[pool] = files_before + 1, bytes_before + size_bytes
    return found
