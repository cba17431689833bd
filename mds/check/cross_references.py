"""The part of the namespace check that needs all rows at once: chunks, sessions, counters, rows without an owner. Pure.

Rows that are compared are in the same order, or are sorted with :class:`~shoalfs.mds.check.external_sort.Buckets`, so
memory is bounded by a range and not by the filesystem. All functions are generators that pause every TICK_ROWS rows, so
that their caller can do something else.
"""

import heapq
from collections import Counter
from collections.abc import Generator, Iterator
from itertools import chain
from typing import Final

from xxhash import xxh3_64_intdigest

from shoalfs.base.ids import ChunkId, InodeId, SessionId, chunk_sequence
from shoalfs.mds.check import kept, usage
from shoalfs.mds.check.access import check_grants
from shoalfs.mds.check.external_sort import Buckets, Ranges
from shoalfs.mds.check.findings import TICK_ROWS, Findings, NewFile
from shoalfs.mds.messages import Extent
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_NONE: Final = InodeId(0)  # for findings that belong to no inode
_CHUNKS_PER_RANGE = 100_000
_OWNED: Final = (b"D", b"E", b"L", b"X", b"C", b"A", b"O", b"Q", b"H", b"h")


def check(txn: ReadTxn, new_file: NewFile, findings: Findings) -> Iterator[None]:
    yield from _check_chunks(txn, new_file, findings)
    yield from _check_garbage(txn, findings)
    yield from _check_sessions(txn, findings)
    yield from _check_trash(txn, findings)
    yield from check_grants(txn, findings)
    findings.load(records.MIRRORS, txn, keys.MIRRORS, _NONE)  # a record stays valid when its directory is removed
    yield from kept.check(txn, findings)
    counts = yield from counted(txn, findings)
    _check_counters(txn, counts, findings)
    yield from usage.check(txn, new_file, findings)


# --- chunks ------------------------------------------------------------------------------------------------------


class _Used:
    """The number of extents of a chunk, and its length and hash in the first of them."""

    __slots__ = ("chunk_bytes", "digest", "extents", "kept")

    def __init__(self, chunk_bytes: int, digest: int) -> None:
        self.extents = self.kept = 0
        self.chunk_bytes = chunk_bytes
        self.digest = digest


def _digest(chunk_hash: bytes, fragments: bytes) -> int:
    return xxh3_64_intdigest(chunk_hash + fragments)


def _check_chunks(txn: ReadTxn, new_file: NewFile, findings: Findings) -> Iterator[None]:
    """Each chunk's record has the number of its extents and their length, and no used chunk is garbage."""
    starts: list[int] = []
    for number, (key, _) in enumerate(findings.rows(txn, *keys.all_of(b"K"), _NONE)):
        if number % _CHUNKS_PER_RANGE == 0:
            starts.append(keys.first_field(key))
        if number % TICK_ROWS == TICK_ROWS - 1:
            yield
    ranges = Ranges(starts)
    with new_file() as file:
        buckets = Buckets(file, len(ranges), 4)
        for number, (extent, is_kept) in enumerate(_all_extents(txn, findings), 1):
            if extent is not None and not extent.is_inline:
                digest = _digest(extent.chunk_hash, extent.fragments)
                buckets.add(ranges.of(extent.chunk), (extent.chunk, extent.chunk_bytes, digest, is_kept))
            if number % TICK_ROWS == 0:
                yield
        for at in range(len(ranges)):
            used: dict[int, _Used] = {}
            for number, (chunk, chunk_bytes, digest, kept_ones) in enumerate(buckets.read(at), 1):
                uses = used.setdefault(chunk, _Used(chunk_bytes, digest))
                uses.extents += 1
                uses.kept += kept_ones
                if number % TICK_ROWS == 0:
                    yield
            yield from _check_range(txn, ranges.bounds(at), used, findings)


def _all_extents(txn: ReadTxn, findings: Findings) -> Iterator[tuple[Extent | None, bool]]:
    """Yield all extents, each with whether a snapshot keeps it. None: a row without one."""
    for key, value in findings.rows(txn, *keys.all_of(b"X")):
        yield findings.decoded(records.EXTENT, key, value, InodeId(keys.first_field(key))), False
    for _, extent in kept.extents(txn, findings):
        yield extent, True


def _check_range(
    txn: ReadTxn, bounds: tuple[int, int | None], used: dict[int, _Used], findings: Findings
) -> Iterator[None]:
    first, end = bounds
    behind = keys.all_of(b"K")[1] if end is None else keys.chunk_use(ChunkId(end))
    for number, (key, value) in enumerate(findings.rows(txn, keys.chunk_use(ChunkId(first)), behind, _NONE), 1):
        chunk = ChunkId(keys.first_field(key))
        _check_chunk(txn, key, value, used.pop(chunk, None), findings)
        if number % TICK_ROWS == 0:
            yield
    for number, (left, uses) in enumerate(used.items(), 1):
        text = f"chunk {left} is used by {uses.extents} extents and not counted"
        findings.add("chunk-not-counted", _NONE, text, keys.chunk_use(ChunkId(left)))
        _check_no_garbage(txn, ChunkId(left), findings)
        if number % TICK_ROWS == 0:
            yield


def _check_chunk(txn: ReadTxn, key: bytes, value: bytes, used: _Used | None, findings: Findings) -> None:
    use = findings.decoded(records.CHUNK_USE, key, value, _NONE)
    chunk = ChunkId(keys.first_field(key))
    extents = 0 if used is None else used.extents
    if use is not None and use.extents != extents:
        text = f"chunk {chunk} counts {use.extents} extents, there are {extents}"
        findings.add("wrong-chunk-count", _NONE, text, key)
    elif use is not None and used is not None and use.kept != used.kept:
        text = f"chunk {chunk} counts {use.kept} extents in snapshots, there are {used.kept}"
        findings.add("wrong-chunk-count", _NONE, text, key)
    if use is not None and used is not None:
        if use.chunk_bytes != used.chunk_bytes:
            findings.add("wrong-chunk-length", _NONE, f"chunk {chunk} is recorded with {use.chunk_bytes} bytes", key)
        if use.chunk_hash and _digest(use.chunk_hash, use.fragments) != used.digest:
            text = f"chunk {chunk} is recorded with a hash that differs from its extents'"
            findings.add("wrong-chunk-hash", _NONE, text, key)
    _check_no_garbage(txn, chunk, findings)


def _check_no_garbage(txn: ReadTxn, chunk: ChunkId, findings: Findings) -> None:
    if findings.get(txn, keys.garbage(chunk), _NONE) is not None:
        text = f"chunk {chunk} is used and would be deleted"
        findings.add("used-chunk-is-garbage", _NONE, text, keys.garbage(chunk))


def _check_garbage(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    """The rows of the garbage by chunk and by time agree."""
    for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(b"Z"), _NONE), 1):
        row = findings.decoded(records.GARBAGE, key, value, _NONE)
        chunk = ChunkId(keys.first_field(key))
        if row is not None and findings.get(txn, keys.garbage_by_time(row.since_ns, chunk), _NONE) is None:
            findings.add("wrong-garbage", _NONE, f"chunk {chunk} is garbage and would never be deleted", key)
        if number % TICK_ROWS == 0:
            yield
    for number, (key, _) in enumerate(findings.rows(txn, *keys.all_of(b"z"), _NONE), 1):
        chunk = ChunkId(keys.second_field(key))
        row = findings.load(records.GARBAGE, txn, keys.garbage(chunk), _NONE)
        if row is None or row.since_ns != keys.first_field(key):
            findings.add("wrong-garbage", _NONE, f"chunk {chunk} is queued for deletion but is not garbage", key)
        if number % TICK_ROWS == 0:
            yield


# --- trash and sessions --------------------------------------------------------------------------------------------


def _check_trash(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    """The rows of the trash by inode and by time agree, and each other entry is where its purge looks for it."""
    for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(b"u"), _NONE), 1):
        entry = findings.decoded(records.TRASH_ENTRY, key, value, _NONE)
        if entry is not None and (not entry.kind or key != keys.trash_entry(entry.row.deleted_ns, entry.inode.ino)):
            findings.add("wrong-trash", _NONE, "an entry of the trash does not match its key", key)
        if number % TICK_ROWS == 0:
            yield
    for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(b"Q")), 1):
        ino = InodeId(keys.first_field(key))
        row = findings.decoded(records.TRASH, key, value, ino)
        if row is not None and findings.get(txn, keys.trash_by_time(row.deleted_ns, ino), ino) is None:
            findings.add(
                "wrong-trash", ino, "it is in the trash but has no expiry entry, so it would never be purged", key
            )
        if number % TICK_ROWS == 0:
            yield
    for number, (key, _) in enumerate(findings.rows(txn, *keys.all_of(b"q")), 1):
        ino = InodeId(keys.second_field(key))
        row = findings.load(records.TRASH, txn, keys.trash(ino), ino)
        if row is None or row.deleted_ns != keys.first_field(key):
            findings.add("wrong-trash", ino, "it has an expiry entry but is not in the trash", key)
        if number % TICK_ROWS == 0:
            yield


def _check_sessions(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    """Rows of sessions belong to a session that exists, and each session is found by its nonce."""
    sessions: set[int] = set()
    for key, value in findings.rows(txn, *keys.all_of(b"S"), _NONE):
        session = SessionId(keys.first_field(key))
        sessions.add(session)
        row = findings.decoded(records.SESSION, key, value, _NONE)
        if row is not None and findings.get(txn, keys.nonce(row.nonce), _NONE) != session.to_bytes(8, "big"):
            findings.add("wrong-nonce", _NONE, f"session {session} is not found by its nonce", key)
    rows = chain(findings.rows(txn, *keys.all_of(b"R"), _NONE), findings.rows(txn, *keys.all_of(b"n"), _NONE))
    for number, (key, _) in enumerate(rows, 1):
        if keys.first_field(key) not in sessions:
            text = f"a row {key[:1]!r} belongs to session {keys.first_field(key)}, which has ended"
            findings.add("stray-row", _NONE, text, key)
        if number % TICK_ROWS == 0:
            yield
    for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(b"N"), _NONE), 1):
        first = keys.first_field(key)
        chunks = findings.decoded(records.RANGE, key, value, _NONE)
        if chunks is not None and findings.get(txn, keys.chunk_range_of(chunks.session, first), _NONE) is None:
            findings.add("wrong-chunk-range", _NONE, f"range {first} is not found by its session {chunks.session}", key)
        if number % TICK_ROWS == 0:
            yield


# --- counters --------------------------------------------------------------------------------------------------------


def counted(txn: ReadTxn, findings: Findings) -> Generator[None, None, Counter[str]]:
    """What each counter should be; for the next numbers to give out, the lowest possible value. Rows without their
    inode become findings."""
    seen: Counter[str] = Counter(dict.fromkeys(("inline_files", "inline_bytes", "orphans", "trashed"), 0))
    yield from _count_owned(txn, seen, findings)
    seen["next_session"] = 1
    for key, _ in findings.rows(txn, *keys.all_of(b"S"), _NONE):
        seen["sessions"] += 1
        seen["next_session"] = 1 + keys.first_field(key)
    seen["quotas"] = sum(1 for _ in findings.rows(txn, *keys.all_of(b"W"), _NONE))
    seen["held_bytes"] = yield from kept.inline_bytes(txn, findings)
    seen["next_sequence"] = 1
    upkeep = findings.load(records.UPKEEP, txn, keys.UPKEEP, _NONE)
    released_ns = upkeep.deletions_released_ns if upkeep else None
    for prefix in (b"K", b"Z"):
        for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(prefix), _NONE), 1):
            if prefix == b"Z":
                row = findings.decoded(records.GARBAGE, key, value, _NONE)
                seen["garbage_chunks"] += 1
                seen["merged_garbage"] += row is not None and row.merged
                if row is not None and row.counts_as_removed(released_ns):
                    seen.update(removed_garbage=1, removed_bytes=row.size_bytes)
            elif (use := findings.decoded(records.CHUNK_USE, key, value, _NONE)) is not None and use.kept:
                seen["held_bytes"] += use.held_bytes
            seen["next_sequence"] = max(seen["next_sequence"], 1 + chunk_sequence(ChunkId(keys.first_field(key))))
            if number % TICK_ROWS == 0:
                yield
    for name in ("sessions", "garbage_chunks", "merged_garbage", "removed_garbage", "removed_bytes"):
        seen[name] += 0
    return seen


def _count_owned(txn: ReadTxn, seen: Counter[str], findings: Findings) -> Iterator[None]:
    """All rows that belong to an inode, together with the inodes, in the order of inode numbers."""

    def tagged(order: int, prefix: bytes) -> Iterator[tuple[int, int, bytes, bytes]]:
        for key, value in findings.rows(txn, *keys.all_of(prefix)):
            yield keys.first_field(key), order, key, value

    present, is_symlink = -1, False
    seen["inodes"], seen["next_ino"] = 0, 1
    rows = heapq.merge(*(tagged(order, prefix) for order, prefix in enumerate((b"I", *_OWNED))))
    for number, (ino, order, key, value) in enumerate(rows, 1):
        if order == 0:
            present = ino
            inode = findings.decoded(records.INODE, key, value, InodeId(ino))
            is_symlink = inode is not None and inode.is_symlink
            seen["inodes"] += 1
            seen["next_ino"] = 1 + ino
        else:
            prefix = _OWNED[order - 1]
            if ino != present:
                text = f"a row {prefix.decode()} belongs to an inode that does not exist"
                findings.add("stray-row", InodeId(ino), text, key)
            if prefix == b"L" and not (ino == present and is_symlink):
                seen["inline_files"] += 1
                seen["inline_bytes"] += len(value)
            seen["orphans"] += prefix == b"O"
            seen["trashed"] += prefix == b"Q"
        if number % TICK_ROWS == 0:
            yield


def _check_counters(txn: ReadTxn, counts: Counter[str], findings: Findings) -> None:
    counters = findings.load(records.COUNTERS, txn, keys.COUNTERS, _NONE)
    if counters is None:
        findings.add("wrong-counter", _NONE, "the counters are missing")
        return
    for name, value in counts.items():
        said = getattr(counters, name)
        if name.startswith("next_"):
            if said < value:
                text = f"{name} is {said}, but {value - 1} is in use"
                findings.add("wrong-counter", _NONE, text, name.encode())
        elif said != value:
            findings.add("wrong-counter", _NONE, f"{name} is {said}, there are {value}", name.encode())
