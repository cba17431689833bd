"""Compaction: looks at the files that are due, and has clients rewrite them (`fs/data/extent_mover.py`).

The leader decides, because only it knows what is shared; a client copies, because the leader handles no chunk data. The
file's last writer is asked first, then any mount. Nothing depends on an order: one that fails is planned again.
"""

import errno
import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import PosixError, ShoalError, UnknownMethod
from shoalfs.base.ids import InodeId, PoolId, SessionId, chunk_pg
from shoalfs.base.limits import (
    DELAY_YIELDS_PERCENT,
    EXTENTS_PER_FILE_MAX,
    FILE_SIZE_BYTES_MAX,
    MIB,
    TRASH_YIELDED_PERCENT,
    reserve_bytes,
)
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.background_plan import Clock
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.space import COMPACT, FORGET_EXTENTS, Compact
from shoalfs.mds.model import extents
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard, protected_garbage
from shoalfs.mds.space.candidates import Candidate, Candidates
from shoalfs.mds.space.compaction_plan import Planner, batches
from shoalfs.mds.space.file_layout import ChunkPart, FileLayout, Need
from shoalfs.mds.space.reclaim import Reclaim
from shoalfs.mds.space.reserve_budget import ReserveBudget
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.rpc.server import Connection

log = logging.getLogger("shoal.mds.compaction")

ORDER_BYTES_MAX: Final = 64 * MIB
FILES_AT_ONCE: Final = 4
YIELD_FACTOR: Final = 3  # unless writers wait, the pause after an order is so many times as long as the order
CROWDED_EXTENTS: Final = EXTENTS_PER_FILE_MAX // 2  # writes to such a file must not fail, whatever the traffic

_ORDER_MS: Final = 60_000
_NOTICE_MS: Final = 2_000
_PAGE_ROWS: Final = 500
_PAGE_REST_S: Final = 0.02  # reading a page takes a tenth of that
_PLANNING_REST_FACTOR: Final = 9  # likewise for planning that ends without an order
_SAMPLED_EXTENTS: Final = 8
_FAILURES_MAX: Final = 3  # clients that try one order


class Compaction:
    """The compaction of files during one leadership."""

    def __init__(self, store: LmdbStore, state: LeaderState, clock: Clock, reclaim: Reclaim) -> None:
        self._store = store
        self._state = state
        self._now_ms, self._now_ns = clock.now_ms, clock.now_ns
        self._reclaim = reclaim
        self._budgets = defaultdict[PoolId, ReserveBudget](ReserveBudget)
        self.candidates = Candidates()
        self._changed: set[InodeId] = set()  # of which clients have not been notified
        self._unwilling: set[SessionId] = set()  # they compact no files of others
        self._newest = 0  # of the sessions at the last pass
        self._was_limited = self._lacked_room = False  # at some look since all files were last due

    def found(self, ino: InodeId) -> int:
        """The census has found a file that may be worth compacting. It becomes due unless all is as at the last census:
        the file, the snapshots, the clones of its first chunks, and the lack of space. Returns the rows read."""
        state, now_ms = self._state, self._now_ms()
        with self._store.read() as txn:
            if (inode := records.INODE.load(txn, keys.inode(ino))) is None:
                return 1
            first = islice(extents.visible(txn, inode, 0, FILE_SIZE_BYTES_MAX), _SAMPLED_EXTENTS)
            uses = tuple(txn.get(keys.chunk_use(one.chunk)) for one in first)
        need = state.targets.has_filled(DELAY_YIELDS_PERCENT), now_ms < state.pressure.last_resort_until_ms
        snapshots = tuple(one.view for one in state.history().living)
        self.candidates.add_unless_seen(ino, hash((inode.version, uses, snapshots, need)), now_ms)
        return 1 + 2 * len(uses)

    async def one_pass(self) -> None:
        """Look at all files that are due. Raises ShoalError."""
        newest = max(self._state.sessions.live(), default=0)
        if newest > self._newest:
            self.candidates.retry_failed()
        self._newest = max(newest, self._newest)
        self._resume()
        if not newest or not self.candidates.due(Need.LAST, self._now_ms()) or (need := self._need()) is None:
            return
        self._settle_budgets()
        # The reserves may suffice for one order at a time, so the files take turns.
        due = iter(sorted(self.candidates.due(need, self._now_ms()), key=lambda file: file.copied_ms))
        async with trio.open_nursery() as nursery:
            for _ in range(FILES_AT_ONCE):
                nursery.start_soon(self._work, due, need)

    def _resume(self) -> None:
        """Files that were left as they are for the time being are due again when that time is over."""
        if self._was_limited:
            with self._store.read() as txn:
                if not self._is_limited(txn):
                    self._was_limited = False
                    self.candidates.all_again()
        if self._lacked_room and not self._is_pressed():
            self._lacked_room = False
            self.candidates.all_again()

    def _is_pressed(self) -> bool:
        return bool(self._state.nearly_full) or self._state.pressure.is_on(self._now_ms())

    def _settle_budgets(self) -> None:
        with self._store.read() as txn:
            index = self._state.map_index(txn)
            for pool in filter(None, map(index.pools.get, self._budgets)):
                space = self._state.targets.space(index, pool, self._now_ms())
                self._budgets[pool.id].settle(space, has_garbage=self._reclaim.has_garbage(txn, pool))

    def _take_budget(self, order: Compact) -> bool:
        with self._store.read() as txn:
            index = self._state.map_index(txn)
        if (pool := index.pools.get(order.pool)) is None:
            return False
        return self._budgets[pool.id].take(order.size_bytes, self._state.targets.space(index, pool, self._now_ms()))

    def _need(self) -> Need | None:
        """Return how urgently space is needed, or None if no file is to be compacted now."""
        state, now_ms = self._state, self._now_ms()
        with self._store.read() as txn:
            if not deletion_guard.all_heard(state.map_index(txn), state.targets):
                return None
            is_limited, may_delete = self._is_limited(txn), self._reclaim.may_delete(txn)
            is_short = state.pressure.is_on(now_ms) or deletion_guard.is_space_short(
                state.map_index(txn), state.targets
            )
        if is_limited:
            return None if is_short and not may_delete else Need.NONE
        return Need.LAST if now_ms < state.pressure.last_resort_until_ms else Need.SHORT if is_short else Need.NONE

    def _is_limited(self, txn: ReadTxn) -> bool:
        """Whether compaction can free no space now. It still keeps down the extents of files that are being written."""
        is_limited = not self._reclaim.may_delete(txn) or self._keeps_old_chunks(txn)
        self._was_limited |= is_limited
        return is_limited

    def _keeps_old_chunks(self, txn: ReadTxn) -> bool:
        """Whether compaction has to wait, because the old chunks would be kept: during a delay, until space is short;
        and for a dump, where new chunks would fill the pool until the old ones have to yield.
        """
        state, garbage = self._state, self._state.garbage
        if self._is_pressed():
            return False
        if garbage.delay_reason and not deletion_guard.is_space_short(state.map_index(txn), state.targets):
            return True
        if not (state.targets.has_filled(TRASH_YIELDED_PERCENT) and scans.counts(txn).merged_garbage):
            return False
        return protected_garbage.Kind.REPLACED in protected_garbage.kept_after(txn, garbage, self._now_ns())

    async def _work(self, due: Iterator[Candidate], need: Need) -> None:
        for file in due:
            try:
                if not await self._look(file, need):
                    return
            except ShoalError as error:
                log.log(
                    logging.DEBUG if file.failures else logging.INFO, "inode %d is compacted later: %s", file.ino, error
                )
                file.failed(self._now_ms())

    async def _look(self, file: Candidate, need: Need) -> bool:
        """Examine one candidate, and have it rewritten if that pays.

        Returns False if the need has changed meanwhile.
        """
        with self._store.read() as txn:
            inode = records.INODE.load(txn, keys.inode(file.ino))
        if inode is None or not inode.extents or not (inode.nlink or self._state.sessions.may_be_open(file.ino)):
            self.candidates.remove(file)
            await trio.lowlevel.checkpoint()
            return True
        if self._budgets[inode.pool].is_spent:  # the file stays due
            await trio.lowlevel.checkpoint()
            return True
        file.begin_look(need, self._now_ms(), inode)
        layout, has_moved = await self._layout(inode), False
        file.traffic.looked(layout)
        rested_s = trio.current_time()
        for orders, is_for_readers in self._orders(file, inode, layout, need):
            if orders and self._need() is not need:
                file.again()
                return False
            for order in orders:
                if order.may_use_reserves and not self._take_budget(order):
                    file.again()
                    return True
                moved_bytes = await self._carry_out(file, order, yields=inode.extents < CROWDED_EXTENTS)
                file.traffic.copied(max(moved_bytes, order.size_bytes), is_for_readers=is_for_readers)
                file.copied_ms = self._now_ms()
                has_moved |= moved_bytes > 0
            await self._pause(
                0 if orders else min(_PAGE_REST_S, _PLANNING_REST_FACTOR * (trio.current_time() - rested_s))
            )
            rested_s = trio.current_time()
        file.failures = 0
        if has_moved:
            file.again()
        self.candidates.settle(file, may_gain=layout.may_gain)
        return True

    async def _layout(self, inode: m.Inode) -> FileLayout:
        layout, offset_bytes = FileLayout(inode.chunk_bytes), 0
        while True:
            with self._store.read() as txn:
                page = list(islice(extents.visible(txn, inode, offset_bytes, FILE_SIZE_BYTES_MAX), _PAGE_ROWS))
            for extent in page:
                layout.add(extent)
            await self._pause(_PAGE_REST_S * (len(page) + 50) / _PAGE_ROWS)
            if len(page) < _PAGE_ROWS:
                return layout
            offset_bytes = page[-1].end_bytes

    def _orders(
        self, file: Candidate, inode: m.Inode, layout: FileLayout, need: Need
    ) -> Iterator[tuple[Sequence[Compact], bool]]:
        """Yield the orders to compact a file, each time with whether they are for readers.

        Those come first, because they free most waste as well; but only at their end, so they need room for the whole
        file.
        """
        with self._store.read() as txn:
            index = self._state.map_index(txn)
        if not layout.may_gain or inode.pool not in index.pools:
            return
        space = self._state.targets.space(index, index.pools[inode.pool], self._now_ms())
        before_bytes = file.traffic.ordered_bytes
        if layout.is_ragged and (space.available_bytes > layout.live_bytes or not layout.wasteful(need)):
            yield from ((orders, True) for orders in self._orders_for_readers(file, inode, layout))
        if file.traffic.ordered_bytes > before_bytes:
            file.busy_bytes = 0  # the layout is outdated, and its waste must not wait for a rest
            return
        room_bytes = max(space.available_bytes, reserve_bytes(space.capacity_bytes)) // (2 * FILES_AT_ONCE)
        if len(parts := self._wasteful(index, layout, need)) < len(layout.wasteful(need)):
            file.served = min(file.served, Need.SHORT)  # the turn of its pool may come
        for batch in batches(parts, min(max(MIB, room_bytes), ORDER_BYTES_MAX)):
            with self._store.read() as txn:
                if self._is_limited(txn):
                    return
                orders = self._planner(txn, inode, layout).emptying(batch)
            yield [msgspec.structs.replace(one, may_use_reserves=need > Need.NONE) for one in orders], False

    def _orders_for_readers(self, file: Candidate, inode: m.Inode, layout: FileLayout) -> Iterator[list[Compact]]:
        """Yield orders that make a file quicker to read.

        Of a file that is being written only the dense windows are rewritten; its writer merges inline extents.
        """
        with self._store.read() as txn:
            is_resting = file.was_resting and not self._is_limited(txn)
        is_crowded = inode.extents >= CROWDED_EXTENTS and file.traffic.written_bytes > 0
        windows = (layout.ragged_windows() if is_resting or is_crowded else layout.dense_windows())[::-1]
        while windows and (is_crowded or not is_resting or file.rests(self._now_ms())):
            is_short = any(full.pool == inode.pool for full in self._state.nearly_full)
            if not is_crowded and (is_short or self._state.pressure.is_on(self._now_ms())):
                self._lacked_room = True
                return
            with self._store.read() as txn:
                if is_resting and self._is_limited(txn):
                    return
                orders, rest = self._planner(txn, inode, layout).ordering(windows.pop(), with_inline=is_resting)
            size_bytes = sum(one.size_bytes for one in orders)
            if not (is_crowded or file.traffic.may_order(size_bytes, layout, is_resting=is_resting)):
                return
            windows += [] if rest is None else [rest]
            yield orders

    def _wasteful(self, index: MapIndex, layout: FileLayout, need: Need) -> list[ChunkPart]:
        """The last resort exceeds the bound on traffic, so it is only for the pools in which a write would fail."""
        now_ms, until_ms = self._now_ms(), self._state.pressure.last_resort_pools

        def is_wanted(part: ChunkPart) -> bool:
            group = index.groups.get(chunk_pg(part.chunk))
            return part.fill * Need.SHORT.ratio < 1 or (group is not None and now_ms < until_ms.get(group.pool, 0))

        return list(filter(is_wanted, layout.wasteful(need)))

    def _planner(self, txn: ReadTxn, inode: m.Inode, layout: FileLayout) -> Planner:
        return Planner(txn, self._state.map_index(txn), self._state.history(), inode, layout)

    async def _carry_out(self, file: Candidate, order: Compact, *, yields: bool) -> int:
        """Have a client carry out one order, and return how many bytes were rewritten. Raises ShoalError."""
        pressure, began_s = self._state.pressure, trio.current_time()
        pressure.compacting[order.pool] += (is_promising := not file.failures)
        try:
            moved_bytes = await self._send(file, order)
        finally:
            pressure.compacting[order.pool] -= is_promising
            self._changed.add(file.ino)
        pressure.compacted_bytes += moved_bytes
        await self._pause(yields * YIELD_FACTOR * (trio.current_time() - began_s))
        return moved_bytes

    async def _send(self, file: Candidate, order: Compact) -> int:
        live, errors = self._state.sessions.live(), list[ShoalError]()
        self._unwilling.intersection_update(live)
        # Those that have renewed last come first: they are alive, and take turns in that way.
        others = [session for session in reversed(live) if session not in self._unwilling and session != file.writer]
        for session in [file.writer, *others] if file.writer in live else others:
            if (link := self._link(session)) is None:
                continue
            request = msgspec.structs.replace(order, is_own=session == file.writer)
            try:
                if (
                    moved_bytes := (await link.call(COMPACT, request, timeout_ms=_ORDER_MS)).body.size_bytes
                ) is not None:
                    return moved_bytes
                self._unwilling.add(session)
            except UnknownMethod:  # a command's session, which offers only recalls
                self._unwilling.add(session)
            except ShoalError as error:
                if error.errno not in (errno.EACCES, errno.EROFS):  # its grants do not cover the file
                    errors.append(error)
                if len(errors) == _FAILURES_MAX or error.errno in (errno.ENOSPC, errno.ESTALE):
                    break
        raise errors[-1] if errors else PosixError(errno.EAGAIN, "no mount can write to it")

    def _link(self, session: SessionId) -> Connection | None:
        return None if self._state.coherence is None else self._state.coherence.recalls.link(session)

    async def _pause(self, pause_s: float) -> None:
        """Leave the time to jobs, unless they are waiting for space."""
        until_s = trio.current_time() + pause_s
        await trio.lowlevel.checkpoint()
        while trio.current_time() < until_s and not self._state.pressure.is_on(self._now_ms()):  # noqa: ASYNC110 - no event
            await trio.sleep_until(min(until_s, trio.current_time() + 0.5))

    async def notify(self) -> None:
        """Have clients fetch the extents of compacted files again. One that misses this does so when a chunk is
        gone."""
        request, self._changed = m.InodeList(tuple(self._changed)), set()

        async def send(link: Connection) -> None:
            with suppress(ShoalError):
                await link.call(FORGET_EXTENTS, request, timeout_ms=_NOTICE_MS)

        if request.inos:
            async with trio.open_nursery() as nursery:
                for link in filter(None, map(self._link, self._state.sessions.live())):
                    nursery.start_soon(send, link)
