"""Census: reads all chunk records and extents, a page at a time, to divide the used space of each pool. Pure.

No counter has these sums, and none could have them for the stores of earlier releases. Garbage is what targets store
beyond the chunks in use, so it includes what no record names, such as chunks that were never committed. Pools that
share targets divide it by their numbers of garbage chunks.

A chunk counts in the part that frees it last. While a file with a name uses any of it, that is *files*. Else it is
*snapshots* if one of them has it, *removed but open* if such a file does, and only then *trash*.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final

from shoalfs.base.fragments import fragment_bytes
from shoalfs.base.ids import ChunkId, InodeId, PgId, PoolId, TargetId, chunk_pg
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages.admin import PoolUsage
from shoalfs.mds.model.history.coverage import History, all_snapshots
from shoalfs.mds.redundancy.target_table import TargetTable
from shoalfs.mds.space.file_layout import FileLayout, taken_bytes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn

PAGE_ROWS: Final = 250
SHARED_CHUNKS_MAX: Final = 200_000  # remembered at a time, about 30 MB; further ones count as files
_TRASH, _OPEN, _SNAPSHOTS = range(3)  # parts, in the order in which they are given up

Read = Callable[[], AbstractContextManager[BulkTxn]]
Rows = Iterator[int]
"""Yields the number of rows that it has read since the last time. No transaction is open then."""


def _pages(read: Read, first: bytes, end: bytes) -> Iterator[tuple[Sequence[bytes], Sequence[bytes]]]:
    while True:
        with read() as txn:
            found, values = txn.page(first, end, PAGE_ROWS)
        yield found, values
        if len(found) < PAGE_ROWS:
            return
        first = found[-1] + b"\0"


def find_candidates(read: Read, found: Callable[[InodeId], int | None]) -> Rows:
    """Call ``found`` for each file that compaction may improve. It may return how many rows it has read. Raises
    DamagedRecord."""
    ino, layout = InodeId(0), None
    for row_keys, values in _pages(read, *keys.all_of(b"X")):
        for key, extent in zip(row_keys, records.EXTENT.decode_all(row_keys, values), strict=True):
            if keys.first_field(key) != ino:
                if layout is not None and layout.may_gain:
                    yield found(ino) or 0
                ino, layout = InodeId(keys.first_field(key)), None
                if extent.length_bytes == extent.chunk_bytes:
                    continue  # most files have nothing else
            layout = layout or FileLayout(CHUNK_BYTES_DEFAULT)
            layout.add(extent)
        yield len(row_keys)
    if layout is not None and layout.may_gain:
        yield found(ino) or 0


class Census:
    """All sizes are those on the disks. Methods raise DamagedRecord."""

    def __init__(self, index: MapIndex, targets: TargetTable, now_ms: int) -> None:
        self._index = index
        self._targets = targets
        self._began_ms = now_ms
        self._stored_before = {t: usage.stored_bytes for t in index.targets if (usage := targets.usage(t))}
        self._linked = defaultdict[PoolId, Counter[TargetId]](Counter)
        self._parts = {part: Counter[PoolId]() for part in (_TRASH, _OPEN, _SNAPSHOTS)}
        # Chunks of which removed files have some extents, but not all so far: how many, and the last part among them.
        self._shared: dict[ChunkId, tuple[int, int]] = {}
        self._garbage_chunks = Counter[PoolId]()

    def count(self, read: Read, freed: Container[ChunkId]) -> Rows:
        """Count the space of all chunks, yielding after each page.

        ``freed`` is garbage that takes no space any more.
        """
        for found, values in _pages(read, *keys.all_of(b"K")):
            by_group = Counter[PgId]()
            for key, use in zip(found, records.CHUNK_USE.decode_all(found, values), strict=True):
                if (pool := self._pool_of(chunk := ChunkId(keys.first_field(key)))) is not None:
                    by_group[chunk_pg(chunk)] += _piece_bytes(pool, use)
                    if use.held_bytes:
                        self._parts[_SNAPSHOTS][pool.id] += _piece_bytes(pool, use) * pool.replicas
            for number, size_bytes in by_group.items():
                group = self._index.groups[number]
                self._linked[group.pool].update(dict.fromkeys(group.targets, size_bytes))
            yield len(found)
        with read() as txn:
            history = History(all_snapshots(txn))
        yield len(history.living)
        for table, part in ((b"Q", _TRASH), (b"O", _OPEN)):
            for found, _ in _pages(read, *keys.all_of(table)):
                for key in found:
                    yield from self._count_file(read, history, InodeId(keys.first_field(key)), part)
        self._shared.clear()
        for found, _ in _pages(read, *keys.all_of(b"Z")) if len(self._index.pools) > 1 else ():
            chunks = (ChunkId(keys.first_field(key)) for key in found)
            pools = filter(None, (self._pool_of(chunk) for chunk in chunks if chunk not in freed))
            self._garbage_chunks.update(pool.id for pool in pools)
            yield len(found)

    def _count_file(self, read: Read, history: History, ino: InodeId, part: int) -> Rows:
        """Snapshots keep the extents of a removed file only when it is purged. Until then they use the file's own."""
        is_older = ino < history.next_ino
        for found, values in _pages(read, *keys.under(b"X", ino)):
            with read() as txn:
                for extent in records.EXTENT.decode_all(found, values):
                    use = records.CHUNK_USE.load(txn, keys.chunk_use(extent.chunk))
                    if use is not None and not use.held_bytes and (pool := self._pool_of(extent.chunk)) is not None:
                        is_kept = use.kept or (is_older and history.covering(txn, ino, extent.offset_bytes))
                        self._count_extent(extent.chunk, use, pool, _SNAPSHOTS if is_kept else part)
            yield 3 * (1 + len(found))  # each takes a search

    def _count_extent(self, chunk: ChunkId, use: records.ChunkUse, pool: m.Pool, part: int) -> None:
        """The chunk counts once all its extents were found in removed files."""
        seen, last = self._shared.pop(chunk, (0, part))
        if seen + 1 >= use.extents - use.kept:
            self._parts[max(last, part)][pool.id] += _piece_bytes(pool, use) * pool.replicas
        elif len(self._shared) < SHARED_CHUNKS_MAX:
            self._shared[chunk] = seen + 1, max(last, part)

    def _pool_of(self, chunk: ChunkId) -> m.Pool | None:
        group = self._index.groups.get(chunk_pg(chunk))
        return None if group is None else self._index.pools[group.pool]

    def usage(self, now_ms: int, *, is_current: bool) -> tuple[PoolUsage, ...]:
        """Return what uses the space of each pool, with the targets' last reports.

        Unless the metadata are unchanged (``is_current``), what the targets have gained since the census began counts
        as files.
        """
        used, stored, garbage = Counter[PoolId](), Counter[PoolId](), Counter[PoolId]()
        for number, target in self._index.targets.items():
            if (report := self._targets.usage(number)) is None:
                continue
            pools = [pool for pool in self._index.pools.values() if pool.uses(target)]
            linked_bytes = sum(linked := [self._linked[pool.id][number] for pool in pools])
            now_bytes = min(linked_bytes, report.used_bytes) if report.stored_bytes is None else report.stored_bytes
            then_bytes = now_bytes if is_current else min(now_bytes, self._stored_before.get(number) or 0)
            garbage_bytes = max(0, then_bytes - linked_bytes)
            linked = linked if linked_bytes else [len(self._linked[pool.id]) for pool in pools]
            linked = linked if any(linked) else [1] * len(pools)
            weights = [self._garbage_chunks[pool.id] * pool.replicas // pool.data for pool in pools]
            weights = weights if any(weights) else linked
            for pool, own_bytes, weight in zip(pools, linked, weights, strict=True):
                used[pool.id] += report.used_bytes
                garbage[pool.id] += garbage_bytes * weight // sum(weights)
                stored[pool.id] += (now_bytes - garbage_bytes) * own_bytes // sum(linked)
        age_ms = 0 if is_current else now_ms - self._began_ms
        return tuple(self._divided(pool, used[pool], stored[pool], garbage[pool], age_ms) for pool in self._index.pools)

    def _divided(self, pool: PoolId, used_bytes: int, linked_bytes: int, garbage_bytes: int, age_ms: int) -> PoolUsage:
        snapshots = min(self._parts[_SNAPSHOTS][pool], linked_bytes)
        trash = min(self._parts[_TRASH][pool], linked_bytes - snapshots)
        opened = min(self._parts[_OPEN][pool], linked_bytes - snapshots - trash)
        files, other = linked_bytes - snapshots - trash - opened, max(0, used_bytes - linked_bytes - garbage_bytes)
        return PoolUsage(pool, files, trash, snapshots, opened, garbage_bytes, other, age_ms)


def _piece_bytes(pool: m.Pool, use: records.ChunkUse) -> int:
    """Return the space that a chunk takes on each of its targets."""
    size_bytes = fragment_bytes(use.chunk_bytes, pool.data) if pool.data > 1 else use.chunk_bytes
    return size_bytes if pool.media == m.OBJECT_STORE else taken_bytes(size_bytes)
