"""Entry: one name of a tree, wherever that tree is; and what sources and targets of a copy can do."""

import errno
import stat
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Sequence
from typing import Final, Protocol

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import MIB, NAME_BYTES_MAX, PATH_BYTES_MAX
from shoalfs.client.errors import try_each
from shoalfs.client.paths import ancestors
from shoalfs.client.permissions import Permissions
from shoalfs.client.temporary_names import is_temporary_name
from shoalfs.mds.messages import ACL_ACCESS, ACL_NAMES

SMALL_BYTES: Final = MIB  # files up to this size travel whole, many together
PIECE_BYTES: Final = 4 * MIB  # of larger files
PAGE_ENTRIES: Final = 256
PLAIN_DIRECTORY: Final = stat.S_IFDIR | 0o755
LOOP: Final = "a symlink leads to a directory above itself, or to the target: leave it out"
VANISHED: Final = "files that were removed or renamed meanwhile are left out: stop the writers for a complete copy"
# Problems of a source that is in use. They are failures, but say nothing about its other names.
CHANGED: Final = "it changed while it was copied"
GONE: Final = "it was removed or renamed before it was copied"
UNMOVED: Final = "the symlink stays as it is, because what it leads to now has not arrived whole"
# Problems that are no failures: the entry is skipped, and no data is missing.
NEWER: Final = "the target has a newer version"
NO_DATA: Final = "sockets and fifos are not copied"
APPEARED: Final = "not deleted, because the source has this name now"
SKIPS: Final = (NEWER, NO_DATA, APPEARED)

# Like quotas, these are settings of the cluster's services or of a machine, and no part of the files.
_SETTINGS: Final = (b"trusted.shoal", b"trusted.csi.", b"trusted.s3.", b"trusted.tier.", b"security.selinux")
_ZEROS: Final = bytes(PIECE_BYTES)

Wanted = Callable[[bytes], bool]
"""Whether a directory is to be listed."""


class Entry(msgspec.Struct, array_like=True, gc=False):
    """One name of a tree, with its attributes.

    Unless there is a ``problem``, ``path`` is relative, and has no empty component, "." or "..". It may still lead
    through a symlink that an earlier entry has made.
    """

    path: bytes
    mode: int  # as st_mode
    size_bytes: int = 0  # of a regular file
    mtime_ns: int = 0
    owner: tuple[int, int] | None = None
    link: bytes = b""  # of a symlink its target; of a regular file the path of an earlier name of the same file
    xattrs: dict[bytes, bytes] = {}
    identity: bytes = b""  # the same for all names of a file that has several
    etag: str | None = None  # of an object or a local file: another one after each change of its bytes
    is_described: bool = True  # False: from a bucket's listing; type, mode and time are guesses until it is read
    problem: str = ""  # why it cannot be copied
    data: bytes | None = None  # all bytes of a small file, once they are read
    changed_ns: int = 0  # when it last changed where it is, which no program can set: ctime, or the time of upload
    warning: str = ""  # what the copy lacks, although it has not failed
    group: int | None = None  # a copy gets it even without its ``owner``; an archive's is only in that
    # Only filesystems have these:
    ino: int = 0
    names: int = 1
    device: int = 0  # as st_rdev
    atime_ns: int | None = None  # None: a copy gets the present time
    spares_newer: bool = False  # a filesystem leaves a file with a later mtime at this path alone
    replaces: str = ""  # why the user should know that its copy takes the place of another file
    is_sealed: bool = False  # of a cluster; only a mirror keeps that
    _errno: int = 0  # of the last error that has set ``problem``

    @property
    def is_dir(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def is_symlink(self) -> bool:
        return stat.S_ISLNK(self.mode)

    @property
    def is_socket(self) -> bool:
        return stat.S_ISSOCK(self.mode)

    @property
    def new_owner(self) -> tuple[int | None, int | None]:
        """The user and the group to give to a copy."""
        return self.owner or (None, self.group)

    @property
    def permissions(self) -> Permissions:
        return Permissions(self.mode, *self.new_owner, self.xattrs.get(ACL_ACCESS, b""))

    @property
    def is_hardlink(self) -> bool:
        return self.is_file and bool(self.link)

    @property
    def is_temporary(self) -> bool:
        return not self.is_dir and is_temporary_name(self.name)

    @property
    def is_plain_directory(self) -> bool:
        """Whether a bucket need not store its attributes."""
        return self.mode == PLAIN_DIRECTORY and self.owner is None and not self.xattrs

    @property
    def parent(self) -> bytes:
        return self.path.rpartition(b"/")[0]

    @property
    def name(self) -> bytes:
        return self.path.rpartition(b"/")[2]

    def refresh(self, mode: int, size_bytes: int, mtime_ns: int) -> None:
        """Take the status of the file that has this name now, but no wider permissions. Raises OSError."""
        if not stat.S_ISREG(mode):
            raise changed_meanwhile()
        self.mode, self.size_bytes, self.mtime_ns = self.mode & mode, size_bytes, mtime_ns

    def check_replaces(self, mtime_ns: int) -> None:
        """Raise OSError if the file that the target has now, with this mtime, must stay as it is."""
        if self.spares_newer and mtime_ns > self.mtime_ns:
            raise OSError(errno.EEXIST, NEWER)

    def fail(self, error: OSError) -> None:
        self.problem, self._errno = error.strerror or str(error), error.errno or 0

    @property
    def is_over_quota(self) -> bool:
        return bool(self.problem) and self._errno == errno.EDQUOT


Pair = tuple[Entry, Entry | None]
"""An entry of the source, and what the target has at its path."""


class Source(Protocol):
    """A tree from which a copy reads.

    Methods raise OSError. Those for many entries set the ``problem`` of each that fails instead.
    """

    is_stream: bool = False  # a large file can be read only once, and only before the next page is requested
    is_partial: bool = False  # the scan has shown that it leaves out files that still exist

    async def describe_top(self) -> Entry | None:
        """The directory that all entries are in; None if its attributes are unknown."""

    def scan(self, wanted: Wanted) -> AsyncGenerator[list[Entry]]:
        """All entries below the top, page by page, in any order."""

    def read(self, entry: Entry) -> AsyncGenerator[Buffer]:
        """Exactly the bytes of a regular file as it was listed."""

    async def load(self, entries: Sequence[Entry]) -> None:
        """Describe small files, and set their ``data``."""

    async def describe(self, entries: Sequence[Entry]) -> None:
        """Fetch what the listing does not have."""
        assert all(entry.is_described for entry in entries)


class Target(Source, Protocol):
    """A file gets its name only when it is whole and durable, with its attributes."""

    async def put_small(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        """Store files with ``data``, and what has no bytes. ``replaces``: those of their paths that exist."""

    async def put_large(self, entry: Entry, pieces: AsyncIterable[Buffer]) -> None: ...

    async def make_directory(self, entry: Entry) -> None:
        """Create a directory with the entry's mode; it may exist."""

    async def set_attributes(self, entry: Entry) -> None:
        """A bucket does it for directories only."""

    async def remove(self, entry: Entry) -> None:
        """A directory must be empty."""

    async def flush(self) -> None:
        """Make all changes of names durable, unless each was when it returned."""
        return


class Filesystem(Target):
    """A tree with hard links. As a target it follows no symlink below its top.

    ``exact``, for a restore: the attributes that entries have, and that files lose unless their entry has them. Such a
    tree ends where another filesystem is mounted."""

    exact: Callable[[bytes], bool] | None = None
    hidden: dict[bytes, bytes]  # directories that a copy fills under another path than their own

    def stored(self, path: bytes) -> bytes:
        """Where this path is for now."""
        for above in (path, *ancestors(path)) if self.hidden else ():
            if (hidden := self.hidden.get(above)) is not None:
                return hidden + path[len(above) :]
        return path

    @abstractmethod
    async def look_up(self, path: bytes) -> Entry: ...

    @abstractmethod
    async def listing(self, path: bytes) -> list[Entry]:
        """The entries of one directory."""

    @abstractmethod
    async def get_xattr(self, path: bytes, name: bytes) -> bytes: ...

    @abstractmethod
    async def chmod(self, entry: Entry) -> None:
        """Give a directory the entry's mode, and change nothing else."""

    @abstractmethod
    async def rename(self, path: bytes, name: bytes) -> None:
        """Give a directory another name in the same place. It replaces at most an empty one."""

    @abstractmethod
    async def touch(self, entry: Entry) -> None:
        """Give a file the entry's access time, and so a new ctime, and change nothing else."""

    @abstractmethod
    async def follow_symlinks(self, target: Target) -> None:
        """As a source, show what symlinks lead to from now on. One that leads to ``target`` fails."""

    @abstractmethod
    async def put_link(self, entry: Entry) -> bool:
        """Make a hard link. False: it exists already."""

    @abstractmethod
    async def put_clone(self, source: Source, path: bytes, entry: Entry) -> None:
        """Share the chunks that ``path`` has now in ``source``, a tree of this client. If it is gone it is left out."""


async def for_each(call: Callable[[Entry], Awaitable[object]], entries: Sequence[Entry]) -> None:
    """Call concurrently, and record each failure in its entry."""
    for entry, result in zip(entries, await try_each(call, entries), strict=True):
        if isinstance(result, OSError):
            entry.fail(result)


def checked_path(name: bytes) -> bytes:
    """The path of an entry for a name in an archive or a bucket; empty for the top. Raises OSError."""
    parts = [part for part in name.split(b"/") if part not in (b"", b".")]
    if name.startswith(b"/") or b".." in parts:
        raise OSError(errno.EINVAL, "refused: the name leads outside of the target")
    if b"\0" in name or len(name) > PATH_BYTES_MAX or any(len(part) > NAME_BYTES_MAX for part in parts):
        raise OSError(errno.EINVAL, "refused: the name is too long, or has a NUL")
    return b"/".join(parts)


def check_attributes(entry: Entry) -> None:
    """Check the attributes of an entry from an archive or a bucket. Raises OSError unless a filesystem can store it."""
    is_in_range = abs(entry.mtime_ns) < 1 << 62 and all(0 <= one < 0xFFFF_FFFF for one in entry.owner or ())
    if not is_in_range or b"\0" in b"".join((entry.link, *entry.xattrs)):
        raise OSError(errno.EINVAL, "refused: its time, owner, link or attributes are invalid")


def is_copied(attribute: bytes) -> bool:
    """Other namespaces hold privileges, or belong to one filesystem."""
    return attribute.startswith(b"user.") or attribute in ACL_NAMES


def is_of_file(attribute: bytes) -> bool:
    """Whether an exact copy by root has it."""
    return not attribute.startswith(_SETTINGS)


def is_hole(piece: Buffer) -> bool:
    return _ZEROS.startswith(piece)


def unfollowed(link: bytes, error: OSError) -> OSError:
    text = f"the symlink to {link.decode(errors='surrogateescape')} cannot be followed ({error.strerror})"
    return OSError(errno.ELOOP, f"{text}: correct it, or leave it out")


def changed_meanwhile() -> OSError:
    return OSError(errno.EAGAIN, CHANGED)
