"""Turns the layout of a file into orders for a client. Pure.

Only chunks that this file alone uses are rewritten: a copy of what a clone or a snapshot shares would add to the space.
Each order is made from the present store, just before it is sent.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from shoalfs.base.ids import PoolId, chunk_pg
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages.space import Compact
from shoalfs.mds.model import extents
from shoalfs.mds.model.history import kept_rows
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


@dataclass(frozen=True)
class Planner:
    """``layout`` may be older than ``txn``. A chunk that has more extents by now counts as shared."""

    txn: ReadTxn
    index: MapIndex
    history: History
    inode: m.Inode
    layout: FileLayout

    def emptying(self, parts: Sequence[ChunkPart]) -> list[Compact]:
        """Orders that free these chunks."""
        by_pool = defaultdict[PoolId | None, list[ChunkPart]](list)
        for part in parts:
            by_pool[self._pool_of(part)].append(part)
        orders = []
        for pool, own in by_pool.items():
            live_bytes = sum(part.live_bytes for part in own)
            needed_bytes = live_bytes + (live_bytes // self.inode.chunk_bytes + 1) * taken_bytes(1)
            if pool is not None and sum(part.taken_bytes for part in own) - needed_bytes >= GAIN_BYTES_MIN:
                start, end = min(part.first_bytes for part in own), max(part.end_bytes for part in own)
                orders.append(Compact(self.inode.ino, pool, start, end, tuple(part.chunk for part in own)))
        return orders

    def ordering(self, start: int) -> tuple[list[Compact], int | None]:
        """Orders that rewrite the window from this offset on; and where to continue, if it has very many extents."""
        end = start - start % WINDOW_BYTES + WINDOW_BYTES
        found = list(islice(extents.visible(self.txn, self.inode, start, end), ORDER_ROWS_MAX + 1))
        rest = found.pop().offset_bytes if len(found) > ORDER_ROWS_MAX else None
        parts = self.layout.parts
        pools = {chunk: self._pool_of(parts[chunk]) for chunk in {one.chunk for one in found} if chunk in parts}
        by_pool = defaultdict[PoolId, FileLayout](lambda: FileLayout(self.inode.chunk_bytes))
        for one in found:
            is_own_inline = one.is_inline and not self._is_in_snapshot(one.offset_bytes)
            if (pool := self.inode.pool if is_own_inline else pools.get(one.chunk)) and one.offset_bytes >= start:
                by_pool[pool].add(one)
        return [
            Compact(self.inode.ino, pool, start, rest or end, tuple(own.parts), with_inline=pool == self.inode.pool)
            for pool, own in by_pool.items()
            if own.ragged_windows()
        ], rest

    def _pool_of(self, part: ChunkPart) -> PoolId | None:
        """None: the chunk stays. So does one in an object store, where reading it costs money."""
        use = records.CHUNK_USE.load(self.txn, keys.chunk_use(part.chunk))
        group = self.index.groups.get(chunk_pg(part.chunk))
        if use is None or group is None or use.kept or use.extents > part.rows:
            return None
        pool = self.index.pools[group.pool]
        stays = pool.media == m.OBJECT_STORE or pool.closing_epoch or self._is_in_snapshot(part.first_bytes)
        return None if stays else pool.id

    def _is_in_snapshot(self, offset_bytes: int) -> bool:
        """Whether a snapshot sees the live row of the extent at this offset."""
        history, ino = self.history, self.inode.ino
        if not history.living or ino >= history.next_ino:
            return False
        label = history.newest(history.covering(self.txn, ino, offset_bytes))
        return bool(label) and next(kept_rows.of_key(self.txn, keys.extent(ino, offset_bytes), label), None) is None
