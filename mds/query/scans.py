"""What background work and heartbeats read of the store: counts, sessions, orphans, garbage, chunk classes. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from shoalfs.base.errors import BadMessage, DamagedRecord
from shoalfs.base.ids import ChunkId, InodeId, SessionId, chunk_sequence
from shoalfs.base.limits import CHUNK_LIST_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.chunk_ranges import reserved_by
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn, ReadTxn


def counts(txn: ReadTxn) -> records.Counters:
    return inodes.load_counters(txn)


def sessions(txn: ReadTxn) -> list[tuple[SessionId, str]]:
    """All sessions, and the names that their clients gave."""
    rows = txn.range(*keys.all_of(b"S"))
    return [(SessionId(keys.first_field(key)), records.SESSION.decode(key, value).client) for key, value in rows]


def silent_sessions(txn: ReadTxn) -> set[SessionId]:
    rows = txn.range(*keys.all_of(b"S"))
    return {SessionId(keys.first_field(key)) for key, value in rows if records.SESSION.decode(key, value).is_silent}


def reserver_of(txn: ReadTxn, ino: int) -> SessionId | None:
    """The session that may create an inode with this number."""
    for key, value in txn.range(*keys.all_of(b"S")):
        if any(first <= ino < end for first, end in records.SESSION.decode(key, value).inodes):
            return SessionId(keys.first_field(key))
    return None


def session_owners(txn: ReadTxn) -> dict[SessionId, str]:
    """The name in the certificate with which each session was opened."""
    rows = txn.range(*keys.all_of(b"S"))
    return {SessionId(keys.first_field(key)): records.SESSION.decode(key, value).owner for key, value in rows}


def orphans(txn: BulkTxn, count: int, after: int = 0) -> list[InodeId]:
    """The first ``count`` inodes without a name whose numbers are above ``after``."""
    found, _ = txn.page(keys.orphan(InodeId(after)) + b"\0", keys.all_of(b"O")[1], count)
    return [InodeId(keys.first_field(key)) for key in found]


def held(txn: BulkTxn, count: int, after: int = 0) -> list[InodeId]:
    """As :func:`orphans`, of the files of which something counts in quotas until their last close."""
    found, _ = txn.page(keys.held(InodeId(after)) + b"\0", keys.all_of(b"h")[1], count)
    return [InodeId(keys.first_field(key)) for key in found]


def not_held(txn: ReadTxn, inos: Iterable[InodeId]) -> Iterator[InodeId]:
    """Yield those of the inodes that are regular files, and are not held.

    Leaves out damaged ones, which fsck reports.
    """
    for ino in inos:
        with suppress(DamagedRecord):
            inode = records.INODE.load(txn, keys.inode(ino))
            if inode is not None and inode.is_file and not inode.is_held:
                yield ino


def is_orphan(txn: ReadTxn, ino: InodeId) -> bool:
    return txn.get(keys.orphan(ino)) is not None


def whole_orphans(txn: BulkTxn, inos: Sequence[InodeId]) -> list[InodeId]:
    """Return those of the inodes that are orphans, and not partly removed."""
    return [ino for ino, row in zip(inos, txn.get_many(list(map(keys.orphan, inos))), strict=True) if row == b""]


def cut_off(txn: ReadTxn, count: int) -> list[InodeId]:
    """The first ``count`` files with extents that a truncation cut off."""
    return [InodeId(keys.first_field(key)) for key, _ in islice(txn.range(*keys.all_of(b"C")), count)]


def garbage_before(
    txn: ReadTxn, before_ns: int, count: int, after: tuple[int, int] = (0, 0)
) -> list[tuple[int, ChunkId]]:
    """Up to ``count`` chunks that became garbage after ``after`` (time, chunk) and before ``before_ns``, the oldest
    first, each behind its time."""
    first = keys.garbage_by_time(after[0], ChunkId(after[1])) + b"\0"
    rows = islice(txn.range(first, keys.garbage_by_time(max(0, before_ns), ChunkId(0))), count)
    return [(keys.first_field(key), ChunkId(keys.second_field(key))) for key, _ in rows]


def removed_garbage(
    txn: ReadTxn,
    after: tuple[int, int],
    before_ns: int,
    rows_max: int,
    count: int,
    *,
    scratch: bool = False,
    bytes_max: int = keys.U64_MAX,
) -> tuple[dict[ChunkId, int], tuple[int, int]]:
    """Up to ``count`` chunks of removed files that became garbage after ``after`` (time, chunk) and before
    ``before_ns``, with their sizes, and where to continue. Ends after ``rows_max`` rows, or once the chunks have
    ``bytes_max``. ``scratch``: those of scratch directories instead of the others."""
    found: dict[ChunkId, int] = {}
    first = keys.garbage_by_time(after[0], ChunkId(after[1])) + b"\0"
    for key, _ in islice(txn.range(first, keys.garbage_by_time(max(0, before_ns), ChunkId(0))), rows_max):
        if len(found) == count or bytes_max <= 0:
            break
        after = keys.first_field(key), keys.second_field(key)
        chunk = ChunkId(after[1])
        try:
            row = records.GARBAGE.load(txn, keys.garbage(chunk))
        except DamagedRecord:
            continue  # fsck reports it; the chunk is deleted when its grace period is over
        if row is not None and (row.scratch if scratch else row.removed):
            found[chunk] = row.size_bytes
            bytes_max -= row.size_bytes
    return found, after


def strays(txn: ReadTxn, chunks: Iterable[ChunkId]) -> list[ChunkId]:
    """Return those of the chunks that are unreferenced and not garbage yet."""
    return [chunk for chunk, kind in _classified(txn, chunks) if kind is m.ChunkClass.UNKNOWN]


def classified(txn: ReadTxn, chunks: Iterable[ChunkId]) -> dict[ChunkId, m.ChunkClass]:
    return dict(_classified(txn, chunks))


def classify_chunks(txn: ReadTxn, request: m.ClassifyChunks) -> m.ChunkClasses:
    if len(request.chunks) > CHUNK_LIST_MAX:
        raise BadMessage(f"at most {CHUNK_LIST_MAX} chunks are classified at a time")
    return m.ChunkClasses(tuple(int(kind) for _, kind in _classified(txn, request.chunks)))


def _classified(txn: ReadTxn, chunks: Iterable[ChunkId]) -> Iterator[tuple[ChunkId, m.ChunkClass]]:
    for chunk in chunks:
        if not 0 < chunk <= keys.U64_MAX:
            raise BadMessage(f"{chunk} is no chunk")
        if txn.get(keys.chunk_use(chunk)) is not None:
            yield chunk, m.ChunkClass.LINKED
        elif txn.get(keys.garbage(chunk)) is not None:
            yield chunk, m.ChunkClass.GARBAGE
        elif reserved_by(txn, chunk) is not None:
            yield chunk, m.ChunkClass.RESERVED
        elif chunk_sequence(chunk) >= counts(txn).next_sequence:
            yield chunk, m.ChunkClass.BEYOND
        else:
            yield chunk, m.ChunkClass.UNKNOWN
