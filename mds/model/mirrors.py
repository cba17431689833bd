"""Which inodes are in the read-only copies of mirrors, and who may change them. Pure.

No inode is marked: its chain of parents decides. That holds while the directory is a copy, because no name enters or
leaves it, and neither it nor a directory above it can be renamed.
"""

import errno
from collections.abc import Iterable, Iterator

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import NO_SESSION, InodeId, SessionId
from shoalfs.mds.messages import Inode, Snapshot
from shoalfs.mds.messages.mirrors import Mirror, Mirrors, Role
from shoalfs.mds.model import scratch, usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


def load(txn: ReadTxn) -> Mirrors | None:
    """None: the cluster has never had a mirror."""
    return records.MIRRORS.load(txn, keys.MIRRORS)


def records_of(txn: ReadTxn) -> tuple[Mirror, ...]:
    return (load(txn) or Mirrors()).items


def needs(txn: ReadTxn, snapshot: Snapshot) -> bool:
    """Whether a mirror could not go on, or back, without it."""
    found = (one for one in records_of(txn) if (one.id, one.root) == (snapshot.mirror, snapshot.root))
    return any(snapshot.name in one.snapshots for one in found)


def way_up(txn: ReadTxn, directory: InodeId) -> list[InodeId]:
    """The directory and those above it."""
    return [InodeId(keys.account_of(key)[1]) for key in usage.upwards(txn, directory)]


def overlaps_copy(txn: ReadTxn, root: InodeId, mirror_id: str) -> bool:
    """Whether the copy of another mirror is at, above or below the directory."""
    way, copies = way_up(txn, root), (one for one in records_of(txn) if one.is_read_only and one.id != mirror_id)
    return any(one.root in way or root in way_up(txn, one.root) for one in copies)


def covering(txn: ReadTxn, directory: InodeId) -> tuple[Mirror, ...]:
    """The mirrors that have the contents of this directory, as any user may see them."""
    way = way_up(txn, directory)
    if not way or any(scratch.cache_bytes(txn, one) for one in way):
        return ()
    return tuple(
        Mirror("", one.role, InodeId(0), b"", one.peer, b"", one.every_s, one.since_ns, one.moment_ns, one.arrived_ns,
               one.max_lag_s, is_dataset=one.is_dataset)
        for one in records_of(txn)
        if one.root in way
    )  # fmt: skip


class Copies:
    """The read-only copies in one view of the store, as one session meets them. Methods raise DamagedRecord.

    The session of a copier changes nothing but the copies whose ``writer`` it is. So a takeover fences it, and also
    the session with which it would replace a lost one.
    """

    def __init__(self, txn: ReadTxn, mirrors: Mirrors, session: SessionId) -> None:
        self._txn = txn
        self._session = session
        self._by_root = {one.root: one for one in mirrors.items if one.is_read_only}
        self._above = mirrors.above
        self._of_directories: dict[InodeId, Mirror | None] = {}
        row = records.SESSION.load(txn, keys.session(session)) if session else None
        self.is_copier = row is not None and row.is_copier

    @classmethod
    def of(cls, txn: ReadTxn, session: SessionId = NO_SESSION) -> Copies | None:
        """None if no mirror restricts the session."""
        copies = None if (mirrors := load(txn)) is None else cls(txn, mirrors, session)
        return copies if copies is not None and (copies._by_root or copies.is_copier) else None

    def refusal(self, ino: InodeId) -> PosixError | None:
        """Why the session must not change the inode. One without a name is in no copy, and gets none there."""
        inode = records.INODE.load(self._txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
        is_named = inode is not None and inode.nlink > 0
        copy = next(filter(None, map(self._around, _directories(self._txn, inode))), None) if inode else None
        if not self.is_copier:
            return None if copy is None else _read_only(copy)
        if any(one.writer == self._session for one in ((copy,) if is_named else self._by_root.values()) if one):
            return None
        return PosixError(errno.EROFS, "this copier has lost its copy, to a takeover or to another copier")

    def is_pinned(self, ino: InodeId | None) -> bool:
        """Whether this is a copy, or a directory above one."""
        return ino in self._by_root or ino in self._above

    def unleasable(self, inos: Iterable[InodeId]) -> set[InodeId]:
        """Those whose write leases the session must not have. With that of a pinned one, a mount could rename it."""
        return {ino for ino in inos if self.is_pinned(ino) or self.refusal(ino) is not None}

    def _around(self, directory: InodeId) -> Mirror | None:
        if directory not in self._of_directories:
            way = way_up(self._txn, directory)
            self._of_directories[directory] = next(filter(None, map(self._by_root.get, way)), None)
        return self._of_directories[directory]


def check_writable(txn: ReadTxn, ino: InodeId, session: SessionId = NO_SESSION) -> None:
    """Raise EROFS if a mirror keeps the session from changing the inode."""
    if (copies := Copies.of(txn, session)) is not None and (refusal := copies.refusal(ino)) is not None:
        raise refusal


def is_read_only(txn: ReadTxn, ino: InodeId) -> bool:
    return (copies := Copies.of(txn)) is not None and copies.refusal(ino) is not None


def as_copies(txn: ReadTxn, roots: Iterable[InodeId]) -> Mirrors:
    """The row in which these directories, and no others, are copies."""
    return with_records(txn, tuple(Mirror("", Role.COPY, root, b"", "", b"") for root in roots))


def with_records(txn: ReadTxn, items: tuple[Mirror, ...]) -> Mirrors:
    above = {ino for one in items if one.is_read_only for ino in way_up(txn, one.root)[1:-1]}
    return Mirrors(items, tuple(sorted(above)))


def _directories(txn: ReadTxn, inode: Inode) -> Iterator[InodeId]:
    """A directory itself, or those in which another inode has a name."""
    if inode.nlink > 1 and not inode.is_dir:
        yield from (InodeId(keys.second_field(key)) for key, _ in txn.range(*keys.under(b"H", inode.ino)))
    elif inode.nlink:
        yield inode.ino if inode.is_dir else inode.parent


def _read_only(copy: Mirror) -> PosixError:
    return PosixError(
        errno.EROFS, f"this is a mirror of cluster {copy.peer}: write there, or see `shoal mirror --help`"
    )
