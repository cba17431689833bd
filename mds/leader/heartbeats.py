"""Processes heartbeats of chunkservers, and answers them with orders for each target.

This changes the leader's memory only. :mod:`~shoalfs.mds.leader.background_jobs` proposes what has to survive.
"""

from collections.abc import Callable
from typing import Final

from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.redundancy.inventory_pace import Pace
from shoalfs.mds.redundancy.map_planner import is_whole
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.base.errors import BadMessage
from shoalfs.transport.base.ids import ChunkId, PgId, TargetId, chunk_pg
from shoalfs.transport.base.limits import BAD_REPLICAS_MAX, COPIES_ORDERED_MAX
from shoalfs.transport.base.method import Nothing

COPIES_PER_REPLY_MAX: Final = 256  # for all targets of one server, so that its orders fit one message


class Heartbeats:
    """Works on the leader's memory. ``now_ms``: the leader's clock."""

    def __init__(self, state: LeaderState, now_ms: Callable[[], int]) -> None:
        self._state = state
        self._now_ms = now_ms
        self._pace = Pace()

    def heartbeat(self, txn: ReadTxn, request: m.Heartbeat) -> m.HeartbeatReply:
        index = self._state.map_index(txn)
        upkeep = map_store.load_upkeep(txn)
        orders: list[m.TargetOrders] = []
        for report in request.targets:
            target = index.targets.get(report.target)
            if target is None or target.epoch != report.epoch:
                orders.append(m.TargetOrders(report.target, known=False))
                continue
            if len(report.inventory_hashes) not in (0, 16 * len(report.inventory)):
                raise BadMessage("an inventory has a hash of 16 bytes for each chunk")
            self._hear(txn, index, report)
            orders.append(self._orders(txn, index, upkeep, report.target, request))
        return m.HeartbeatReply(index.epoch, tuple(orders))

    def _hear(self, txn: ReadTxn, index: MapIndex, report: m.TargetReport) -> None:
        state, now_ms, target = self._state, self._now_ms(), report.target
        state.targets.report(report, now_ms)
        state.garbage.confirm(target, report.deleted)
        state.evictions.confirm(target, report.deleted)
        if report.inventory_through and not report.inventory_after:
            self._pace.began(now_ms, target, index.members)
        # A failed target can still report its copies, but it can take no orders.
        others = state.repairs.heard(txn, index, report, now_ms)
        if not others:
            return
        classes = scans.classified(txn, others)
        state.evictions.consider(index, target, classes, now_ms)
        if index.targets[target].state is not m.TargetState.OUT and not deletion_guard.is_held(txn):
            state.strays.update(
                chunk
                for chunk, known in classes.items()
                if known is m.ChunkClass.UNKNOWN and index.holds(target, chunk_pg(chunk))
            )

    def _orders(
        self, txn: ReadTxn, index: MapIndex, upkeep: m.Upkeep, target: TargetId, request: m.Heartbeat
    ) -> m.TargetOrders:
        state, now_ms, sharers = self._state, self._now_ms(), len(request.targets)
        after, hurried = state.repairs.next_part(index, target)
        awaited = hurried and index.is_awaited(target)
        count = 0
        if after or hurried or self._pace.may_begin(now_ms, target, index.members):
            count = self._pace.count(now_ms, request.node, index.servers, sharers, hurried=hurried, awaited=awaited)

        def whole(group: PgId) -> bool:
            return is_whole(index, state.repairs, self.answers, group)

        delete: tuple[ChunkId, ...] = ()
        if not upkeep.deletions_held:
            delete = state.garbage.orders(target) or state.evictions.orders(txn, index, target, now_ms, whole)
        copies_max = min(COPIES_PER_REPLY_MAX // sharers, COPIES_ORDERED_MAX)
        return m.TargetOrders(
            target,
            True,
            delete=delete,
            copy=state.repairs.orders(txn, index, target, now_ms, self.answers, copies_max),
            inventory_after=after,
            inventory_count=count or 1,
            inventory_paused=not count,
            scrub=m.ScrubOrder(state.scrub_period_ms, upkeep.scrub_requested_ns or 0, state.scrub_bytes_per_s),
        )

    def answers(self, target: TargetId) -> bool:
        """Whether a target has sent a heartbeat recently, and is in service."""
        return self._state.targets.answers(target, self._now_ms())

    def report_replicas(self, txn: ReadTxn, request: m.ReportReplicas) -> Nothing:
        """Clients report bad copies. The leader has the target verify each of them. Raises BadMessage."""
        if len(request.bad) > BAD_REPLICAS_MAX:
            raise BadMessage(f"at most {BAD_REPLICAS_MAX} replicas are reported at a time")
        index = self._state.map_index(txn)
        for bad in request.bad:
            self._state.repairs.suspect(txn, index, bad.target, ChunkId(bad.chunk), self._now_ms())
        return Nothing()

    # --- for operators -----------------------------------------------------------------------------------------------

    def usage(self, index: MapIndex) -> tuple[m.TargetUsage, ...]:
        now_ms, rates = self._now_ms(), self._state.targets.rates
        return tuple(
            m.TargetUsage(t, u.capacity_bytes, u.used_bytes, u.chunks, now_ms - u.seen_ms, u.failed, *rates(t, now_ms))
            for t in index.targets
            if (u := self._state.targets.usage(t)) is not None
        )

    def repair_status(self, index: MapIndex) -> m.RepairStatus:
        return self._state.repairs.status(index, self._now_ms(), self.answers)

    def scrubs(self, index: MapIndex) -> tuple[m.ScrubStatus, ...]:
        return tuple(
            m.ScrubStatus(t, u.scrub) for t in index.targets if (u := self._state.targets.usage(t)) is not None
        )
