"""Records that are the same in the store and on the wire: inodes, extents, the cluster map."""

import enum
import stat
from typing import Final

import msgspec

from shoalfs.base.ids import ChunkId, InodeId, PgId, PoolId, TargetId
from shoalfs.base.method import Message

ACL_ACCESS: Final = b"system.posix_acl_access"
ACL_DEFAULT: Final = b"system.posix_acl_default"
ACL_NAMES: Final = (ACL_ACCESS, ACL_DEFAULT)
"""The extended attributes that are fields of the inode: its access control lists."""


class Storage(enum.IntEnum):
    """Where a regular file's bytes are. Changes only from INLINE to EXTENTS."""

    INLINE = 0
    EXTENTS = 1


NOT_CUT_OFF: Final = -1
FREE_XATTR_BYTES: Final = 2_048  # the extended attributes of an inode have no size in quotas, up to so many
SEAL_XATTR: Final = b"system.shoal.seal"  # setting it, to no value, seals a file that has had no name yet


class Reserved(Message, frozen=True, gc=False):
    """Room that fallocate has reserved for writes to these ranges of an open file (`mds/model/reserved.py`)."""

    ranges: tuple[tuple[int, int], ...]  # first byte and end; in order, and apart
    left_bytes: int  # at least 1

    def has(self, start_bytes: int, end_bytes: int) -> bool:
        return any(start <= start_bytes and end_bytes <= end for start, end in self.ranges)


class Inode(Message, frozen=True, gc=False):
    """One inode: the record in the store and the attributes on the wire, in one encoding.

    Python's cycle collector ignores inodes (``gc=False``): they are part of no cycle, and a mount keeps 250,000.

    Invariants: ``nlink`` is the number of names; of a directory, 2 + its subdirectories, and 0 once removed.
    ``size_bytes`` is at least the end of a regular file's last extent or inline byte, a directory's number of entries,
    the length of a symlink's target. ``used_bytes`` is the number of inline bytes, or the sum of the extents' lengths;
    ``extents`` is their number. Both include extents that a truncation cut off, until these are removed. No extent
    reaches across ``cut_off_bytes``.
    """

    ino: InodeId
    mode: int  # type and permission bits, as st_mode
    nlink: int
    uid: int
    gid: int
    rdev: int  # device number of a block or character special file, else 0
    size_bytes: int
    used_bytes: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int
    version: int  # rises with every change of this record, as long as the inode exists
    data_version: int  # rises with every change of the file's bytes or size, or of the directory's entries
    storage: Storage = Storage.INLINE
    pool: PoolId = PoolId(1)  # where new chunks of this file (or of files made in this directory) go
    chunk_bytes: int = 0  # layout: of a chunk, unless it grows (fs/data/chunk_growth.py); inherited at creation
    inline_bytes_max: int = 0  # layout: the file moves to chunks when it grows past this
    parent: InodeId = InodeId(0)  # where `..` leads, from the root to itself; where a file counts (mds/model/links.py)
    next_cookie: int = 0  # directories only: the cookie of the next new entry
    xattr_bytes: int = 0  # sum of names and values of its extended attributes, without the two lists below
    acl: bytes = b""  # access control list; empty: the mode bits say it all. Format and invariants: mds/messages/acl.py
    default_acl: bytes = b""  # directories only: the list that new entries inherit
    linkable: bool = False  # created without a name (O_TMPFILE), and may get one
    extents: int = 0  # number of rows X
    cut_off_bytes: int = NOT_CUT_OFF  # a truncation cut off the extents from here on: no read returns them
    is_held: bool = False  # it has no name, and counts towards quotas all the same, because it is open
    realm: InodeId = InodeId(
        0
    )  # the nearest directory above, or this one, that can be granted: mds/model/access/realm.py
    # The root of a realm only: all below it has its realm. Where a reply maps users: see mds/model/access/ids.py
    is_marked: bool = False
    is_scratch: bool = False  # the top of a scratch tree, or a file that was removed from one: mds/model/scratch.py
    in_cache: bool = False  # created in a cache directory, so every read sets the access time; inherited
    is_sealed: bool = False  # a regular file whose bytes and size can never change again
    counts_xattrs: bool = False  # they have grown beyond FREE_XATTR_BYTES, in cluster version 16 or later
    # Not 0: clients report its uses, and its age counts from then at the earliest (mds/messages/scratch.py); inherited
    watched_ns: int = 0
    reserved: Reserved | None = None  # from cluster version 17 on

    @property
    def counted_bytes(self) -> int:
        """Its size in quotas."""
        size_bytes = self.used_bytes if self.reserved is None else self.used_bytes + self.reserved.left_bytes
        if self.counts_xattrs and self.xattr_bytes > FREE_XATTR_BYTES:
            return size_bytes + self.xattr_bytes
        return size_bytes

    @property
    def counts_until_close(self) -> bool:
        """Whether its last close frees room in quotas."""
        return self.is_held or self.reserved is not None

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
    def is_bare(self) -> bool:
        """Whether the inode has neither extended attributes nor access control lists."""
        return not (self.xattr_bytes or self.acl or self.default_acl)

    @property
    def access_lists(self) -> dict[bytes, bytes]:
        """The inode's access control lists, by their names in ACL_NAMES."""
        return {name: value for name, value in zip(ACL_NAMES, (self.acl, self.default_acl), strict=True) if value}


def new_inode(
    directory: Inode,
    *,
    ino: int,
    mode: int,
    uid: int,
    gid: int,
    now_ns: int,
    pool: PoolId,
    nlink: int = 1,
    rdev: int = 0,
    size_bytes: int = 0,
    next_cookie: int = 0,
    acl: bytes = b"",
    default_acl: bytes = b"",
) -> Inode:
    """The record of an inode that the leader, or a mount locally, creates in ``directory``, whose layout it has."""
    return Inode(
        ino=InodeId(ino),
        mode=mode,
        nlink=nlink,
        uid=uid,
        gid=gid,
        rdev=rdev,
        size_bytes=size_bytes,
        used_bytes=0,
        atime_ns=now_ns,
        mtime_ns=now_ns,
        ctime_ns=now_ns,
        btime_ns=now_ns,
        version=1,
        data_version=1,
        storage=Storage.INLINE,
        pool=pool,
        chunk_bytes=directory.chunk_bytes,
        inline_bytes_max=directory.inline_bytes_max,
        parent=directory.ino,
        next_cookie=next_cookie,
        acl=acl,
        default_acl=default_acl,
        realm=directory.realm,
        in_cache=directory.in_cache,
        watched_ns=min(directory.watched_ns, 1),  # its ctime says more
    )


class Extent(Message, frozen=True, gc=False):
    """A range of a file, mapped to a range of a chunk.

    The ``length_bytes`` of the file from ``offset_bytes`` are the bytes of the chunk from ``chunk_offset_bytes``.
    ``chunk_hash`` is the 16-byte hash of the *whole* chunk, whose length is ``chunk_bytes``: readers verify the blocks
    that they fetch against it. Extents of a file never overlap; what none covers below the size is a hole.
    ``fragments``: in an erasure-coded pool, the hashes of the fragments (base/fragments.py); ``chunk_hash`` is then the
    hash of these.

    An *inline extent* has its bytes in ``data``, and the chunk number 0 (docs/internals/data_path.md). The other fields
    describe the write that it is a part of, as they would a chunk.
    """

    offset_bytes: int
    length_bytes: int
    chunk: ChunkId
    chunk_offset_bytes: int
    chunk_bytes: int
    chunk_hash: bytes
    fragments: bytes = b""
    data: bytes = b""

    @property
    def end_bytes(self) -> int:
        return self.offset_bytes + self.length_bytes

    @property
    def is_inline(self) -> bool:
        return not self.chunk

    def without_data(self) -> Extent:
        """Enough to recognise the extent: the hash stands for the bytes."""
        return msgspec.structs.replace(self, data=b"") if self.data else self

    def part(self, first_bytes: int, end_bytes: int) -> Extent:
        """The part of the extent that covers [first_bytes, end_bytes) of the file."""
        return msgspec.structs.replace(
            self,
            offset_bytes=first_bytes,
            length_bytes=end_bytes - first_bytes,
            chunk_offset_bytes=self.chunk_offset_bytes + first_bytes - self.offset_bytes,
            data=self.data[first_bytes - self.offset_bytes : end_bytes - self.offset_bytes],
        )


class Receipt(Message, frozen=True, gc=False):
    """A target's confirmation that it stored a chunk, or its fragment of one, with this hash. Valid only while
    ``target_epoch`` is its current epoch."""

    chunk: ChunkId
    target: TargetId
    target_epoch: int
    durable: bool  # on disk, not only in the server's page cache
    chunk_hash: bytes


class TargetState(enum.IntEnum):
    UP = 0
    DOWN = 1
    DRAINING = 2
    OUT = 3
    SYNCING = 4  # it is back and takes new chunks; reads use it last, until it has all chunks of its groups


OBJECT_STORE: Final = "object"
MEDIA: Final = ("nvme", "ssd", "hdd", OBJECT_STORE)
"""Classes of targets, the fastest first."""


class Target(Message, frozen=True, gc=False):
    """One disk or directory of a chunkserver."""

    id: TargetId
    uuid: bytes  # 16 bytes, written on the target itself when it was initialised
    node: str  # failure domain: the chunkserver's name
    address: str  # where its chunkserver listens: "unix:/path" or "tcp:host:port"
    epoch: int  # rises each time the target registers or is declared down
    state: TargetState
    capacity_bytes: int
    rack: str = ""  # failure domain above the node; empty: the node itself
    since_ns: int = 0  # when it entered this state
    draining: bool = False  # it is down, and will be draining when it is back
    owner: str = ""  # the name in the certificate with which its chunkserver registered it; empty: no certificate
    media: str = ""  # its class, one of MEDIA; empty: unknown
    media_is_set: bool = False  # by an operator, so that registering does not change it
    back_by_ns: int = 0  # it is not replaced before then, by an announcement since it last registered

    @property
    def leaves(self) -> bool:
        """Whether other targets are to replace it in all its groups."""
        return self.draining or self.state in (TargetState.DRAINING, TargetState.OUT)


class PlacementGroup(Message, frozen=True, gc=False):
    """The targets that hold the chunks of a group, the preferred one for reads first. Invariant: no target occurs twice
    in ``targets`` and ``leaving``.

    New chunks go to ``targets``. ``leaving`` are outgoing members: they are read from until every member was seen to
    have every chunk of the group. ``epoch``: the map's when ``targets`` last changed. In an erasure-coded pool, the
    member at index i of ``targets`` has fragment i of every chunk, and ``leaving_places`` has the outgoing members'
    fragment numbers.
    """

    id: PgId
    pool: PoolId
    targets: tuple[TargetId, ...]
    leaving: tuple[TargetId, ...] = ()
    epoch: int = 0
    leaving_places: tuple[int, ...] = ()  # empty in a replicated pool, else as long as ``leaving``

    def place(self, target: TargetId) -> int:
        """The number of the fragment that a holder has. Without meaning in a replicated pool."""
        if target in self.targets:
            return self.targets.index(target)
        return self.leaving_places[self.leaving.index(target)] if self.leaving_places else 0

    @property
    def holders(self) -> tuple[TargetId, ...]:
        """All targets that may hold chunks of the group."""
        return self.targets + self.leaving


class Pool(Message, frozen=True):
    """A storage class: ``replicas`` targets per group, any ``data`` of which are enough to read a chunk.

    ``data`` 1: each target has the whole chunk. More: each has one fragment (docs/operations/erasure.md). A commit
    needs ``min_ack`` receipts per chunk; data <= min_ack <= replicas. ``data`` never changes, and ``replicas`` only
    where ``data`` is 1. ``closing_epoch``: since this epoch of the map no directory can choose the pool, because it is
    to be removed; 0: they can. ``media``: the class of targets that it uses; empty: all but object stores. ``cost``: a
    label for people, of what a TiB of files costs there in a month.
    """

    id: PoolId
    name: str
    replicas: int
    min_ack: int
    data: int = 1
    closing_epoch: int = 0
    media: str = ""
    cost: str = ""

    def uses(self, target: Target) -> bool:
        """Whether the target may hold chunks of this pool."""
        return target.media == self.media if self.media else target.media != OBJECT_STORE

    @property
    def parity(self) -> int:
        """How many targets of a group may be lost without loss of data."""
        return self.replicas - self.data

    @property
    def redundancy(self) -> str:
        """The pool's redundancy, for people: "2 replicas", "4+2"."""
        return f"{self.data}+{self.parity}" if self.data > 1 else f"{self.replicas} replicas"


class ClusterMap(Message, frozen=True):
    """All pools, targets and placement groups. ``epoch`` rises with every change."""

    cluster_id: bytes
    epoch: int
    pools: tuple[Pool, ...]
    targets: tuple[Target, ...]
    groups: tuple[PlacementGroup, ...]


class Credentials(Message, frozen=True):
    """The user for whom a program made the call, as the client states."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()  # supplementary groups
    is_checked: bool = False  # the kernel of the client's machine has allowed the call: see mds/model/permission.py


ROOT_CREDENTIALS: Final = Credentials(0, 0)
MOUNT_CREDENTIALS: Final = Credentials(0, 0, is_checked=True)
"""A mount reads names for its cache. Where ids are mapped, it gets what any user of its machine may read."""


class ClaimedName(Message, frozen=True):
    """A name in a shared directory, with the serial of a claim on it. ``ino``: see :class:`Claim`."""

    parent: InodeId
    name: bytes
    ino: InodeId
    serial: int = 0


class SpentClaim(Message, frozen=True):
    """A claim that its session gives up."""

    serial: int
    ino: InodeId = InodeId(0)  # unused
