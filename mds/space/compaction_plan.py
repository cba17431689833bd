"""Turns the layout of a file into orders for a client. Pure.

Only chunks that this file alone uses are rewritten: a copy of what a clone or a snapshot shares would add to the space.
Each order is made from the present store, just before it is sent.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from shoalfs.base.ids import ChunkId, PoolId, chunk_pg
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages.space import Compact
from shoalfs.mds.model import extents
from shoalfs.mds.model.history.coverage import History
from shoalfs.mds.space.file_layout import GAIN_BYTES_MIN, WINDOW_BYTES, ChunkPart, FileLayout, taken_bytes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

ORDER_ROWS_MAX: Final = 2_048  # that are read for one order


def batches(parts: Sequence[ChunkPart], live_bytes_max: int) -> Iterator[list[ChunkPart]]:
    """The chunks that are emptied together."""
    batch, live_bytes = list[ChunkPart](), 0
    for part in parts:
        if batch and (live_bytes + part.live_bytes > live_bytes_max or len(batch) == ORDER_ROWS_MAX):
            yield batch
            batch, live_bytes = [], 0
        batch.append(part)
        live_bytes += part.live_bytes
    if batch:
        yield batch


def _worth_copying(found: list[m.Extent]) -> list[m.Extent]:
    """The extents of a window, without a last one that is longer than a window, and without whole chunks at the
    beginning that are larger than all that follows. So the early lines of a log are not copied for each new one."""
    if found and found[-1].length_bytes > WINDOW_BYTES:
        found = found[:-1]
    rest_bytes = sum(one.length_bytes for one in found)
    for at, one in enumerate(found):
        rest_bytes -= one.length_bytes
        if one.is_inline or not rest_bytes < one.length_bytes == one.chunk_bytes:
            return found[at:]
    return []


@dataclass(frozen=True)
class Planner:
    """Makes the orders that compact one file.

    ``layout`` may be older than ``txn``. A chunk that has more extents by now counts as shared.
    """

    txn: ReadTxn
    index: MapIndex
    history: History
    inode: m.Inode
    layout: FileLayout

    def emptying(self, parts: Sequence[ChunkPart]) -> list[Compact]:
        """Orders that free these chunks."""
        by_pool = defaultdict[PoolId | None, list[ChunkPart]](list)
        for part in parts:
            by_pool[self._pool_of(part.chunk, part.rows, part.first_bytes)].append(part)
        orders = []
        for pool, own in by_pool.items():
            live_bytes = sum(part.live_bytes for part in own)
            needed_bytes = live_bytes + (live_bytes // self.inode.chunk_bytes + 1) * taken_bytes(1)
            if pool is not None and sum(part.taken_bytes for part in own) - needed_bytes >= GAIN_BYTES_MIN:
                start, end = min(part.first_bytes for part in own), max(part.end_bytes for part in own)
                chunks = tuple(part.chunk for part in own)
                orders.append(Compact(self.inode.ino, pool, start, end, chunks, size_bytes=live_bytes))
        return orders

    def ordering(self, start: int, *, with_inline: bool = True) -> tuple[list[Compact], int | None]:
        """Orders that rewrite the window from this offset on; and where to continue, if it has very many extents."""
        end = start - start % WINDOW_BYTES + WINDOW_BYTES
        found = list(islice(extents.visible(self.txn, self.inode, start, end), ORDER_ROWS_MAX + 1))
        rest = found.pop().offset_bytes if len(found) > ORDER_ROWS_MAX else None
        pools = self._pools_of(found)
        if not (found := _worth_copying([one for one in found if one.offset_bytes >= start])):
            return [], rest
        start, end = found[0].offset_bytes, found[-1].end_bytes
        by_pool = defaultdict[PoolId, FileLayout](lambda: FileLayout(self.inode.chunk_bytes))
        for one in found:
            is_own_inline = with_inline and one.is_inline and not self._is_in_snapshot(one.offset_bytes)
            if pool := self.inode.pool if is_own_inline else pools.get(one.chunk):
                by_pool[pool].add(one)
        return [
            Compact(
                self.inode.ino,
                pool,
                start,
                end,
                tuple(own.parts),
                with_inline=with_inline and pool == self.inode.pool,
                size_bytes=own.live_bytes,
            )
            for pool, own in by_pool.items()
            if own.ragged_windows()
        ], rest

    def _pools_of(self, found: Sequence[m.Extent]) -> dict[ChunkId, PoolId | None]:
        """Return the pool of each chunk of these extents that may be rewritten.

        These extents are current, so a chunk that has no others is the file's own, whatever the layout says.
        """
        rows, parts = Counter(one.chunk for one in found), self.layout.parts
        offsets = {one.chunk: one.offset_bytes for one in found if not one.is_inline}
        return {
            chunk: self._pool_of(chunk, max(rows[chunk], parts[chunk].rows if chunk in parts else 0), offset_bytes)
            for chunk, offset_bytes in offsets.items()
        }

    def _pool_of(self, chunk: ChunkId, rows: int, offset_bytes: int) -> PoolId | None:
        """Return the pool of a chunk of which the file has ``rows`` extents, one of them at this offset.

        Returns None if the chunk has to stay. So does one in an object store, where reading it costs money.
        """
        use = records.CHUNK_USE.load(self.txn, keys.chunk_use(chunk))
        group = self.index.groups.get(chunk_pg(chunk))
        if use is None or group is None or use.kept or use.extents > rows:
            return None
        pool = self.index.pools[group.pool]
        stays = pool.media == m.OBJECT_STORE or pool.closing_epoch or self._is_in_snapshot(offset_bytes)
        return None if stays else pool.id

    def _is_in_snapshot(self, offset_bytes: int) -> bool:
        return self.history.sees_extent(self.txn, self.inode.ino, offset_bytes)
