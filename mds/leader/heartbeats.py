"""Processes heartbeats of chunkservers, and answers them with orders for each target.

This changes the leader's memory only. :mod:`~shoalfs.mds.leader.background_jobs` proposes what has to survive.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import ChunkId, TargetId, chunk_pg
from shoalfs.base.limits import BAD_REPLICAS_MAX, INVENTORY_HURRIED_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.cluster.new_groups import SMALL_POOL_TARGETS_MAX
from shoalfs.mds.leader import peer_pace
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.heartbeat import id_count
from shoalfs.mds.redundancy import deletion_guard, used_chunks
from shoalfs.mds.redundancy.inventory_pace import IdleTime, Pace, hurried_us_per_s, results_pause_ms, usual_count
from shoalfs.mds.redundancy.map_planner import is_whole
from shoalfs.mds.redundancy.re_replication import ORDERS_BYTES_MAX, Comparison
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

STRAYS_MAX: Final = 100_000  # that wait to be added to the garbage; the next sweep finds more
BESIDE_CHUNKS_MIN: Final = INVENTORY_HURRIED_MAX  # a server with fewer chunks is not worth a process

Compared = Callable[[ReadTxn, int, used_chunks.Difference | None], None]
"""Gets the position of a part and what was found in it; None: it could not be compared."""


class Beside(Protocol):
    """What compares inventories outside of the leader's thread (:mod:`~shoalfs.mds.leader.comparers`)."""

    @property
    def works(self) -> bool: ...

    def has_room(self, *, awaited: bool) -> bool:
        """Whether more parts should be asked for. ``awaited``: a change of the map waits for them."""

    def begin(self, parts: Sequence[used_chunks.InventoryPart], compared: Compared) -> bool:
        """Queue parts of an inventory; ``compared`` is called later, once for each. Returns False if too many wait."""


class Heartbeats:
    """Works on the leader's memory. ``now_ms``: the leader's clock. Without ``beside`` it compares all inventories
    itself."""

    def __init__(self, state: LeaderState, now_ms: Callable[[], int], beside: Beside | None = None) -> None:
        self._state = state
        self._now_ms = now_ms
        self._beside = beside
        self._pace = Pace()
        self._idle = IdleTime()
        self._comparing: set[TargetId] = set()  # with a part that is being compared beside this thread

    def heartbeat(self, txn: BulkTxn, request: m.Heartbeat) -> m.HeartbeatReply:
        """Record a chunkserver's report, and return the orders for its targets. Raises BadMessage and DamagedRecord."""
        state, now_ms = self._state, self._now_ms()
        index, upkeep = state.map_index(txn), state.setting(txn, map_store.load_upkeep)
        known = {r.target: r for r in request.targets if (t := index.targets.get(r.target)) and t.epoch == r.epoch}
        is_large = sum(report.chunks for report in known.values()) >= BESIDE_CHUNKS_MIN
        beside = self._beside if is_large and self._beside is not None and self._beside.works else None
        waiting = request.waiting_peers
        if state.busy_s is not None:
            self._idle.measure(now_ms, state.busy_s, is_used_up=self._pace.is_used_up)
        self._pace.earn(now_ms, us_per_s := self._spare_us_per_s(index))
        asked = [found for report in known.values() if (found := self._hear(txn, index, report, now_ms, waiting))]
        if asked:
            self._compare(txn, asked, beside)
        if any(report.copied for report in request.targets):
            self._pace.heard_of_copies()
        parts = self._next_parts(txn, index, known, request, beside)
        scrub = m.ScrubOrder(state.scrub_period_ms, upkeep.scrub_requested_ns or 0, state.scrub_bytes_per_s)
        orders_bytes = ORDERS_BYTES_MAX // max(1, sum(map(state.repairs.has_missing, known)))
        may_delete = not upkeep.deletions_held and (state.garbage.has_orders or state.evictions.has_any)
        answers = partial(state.targets.answers, now_ms=now_ms)
        orders: list[m.TargetOrders] = []
        for report in request.targets:
            target = report.target
            if known.get(target) is not report:
                orders.append(m.TargetOrders(target, known=False))
                continue
            delete = self._deletions(txn, index, target, now_ms, known) if may_delete else ()
            copy = state.repairs.orders(txn, index, target, now_ms, answers, orders_bytes)
            after, count, is_paused = parts[target]
            withheld_bytes = state.targets.withheld_bytes(target)
            orders.append(m.TargetOrders(target, True, delete, copy, after, count, scrub, is_paused, withheld_bytes))
        has_orders = any(one.delete or one.copy or not one.known for one in orders)
        pause_ms = peer_pace.heartbeat_pause_ms(now_ms, index.servers, has_orders=has_orders)
        if state.pressure.is_on(now_ms):
            pause_ms = pause_ms or peer_pace.pressed_pause_ms(index.servers)
        return m.HeartbeatReply(index.epoch, tuple(orders), pause_ms, results_pause_ms(index.servers, us_per_s))

    def _hear(
        self, txn: ReadTxn, index: MapIndex, report: m.TargetReport, now_ms: int, waiting_peers: int
    ) -> Comparison | None:
        state, target = self._state, report.target
        hash_bytes = len(report.inventory_hashes)
        if hash_bytes and hash_bytes != used_chunks.HASH_BYTES * id_count(report.inventory):
            raise BadMessage("an inventory has a hash of 16 bytes for each chunk")
        state.targets.report(report, now_ms, waiting_peers)
        state.garbage.reported(target, report.deleted)
        if report.deleted:
            state.evictions.confirm(target, report.deleted)
        if report.inventory_through and not report.inventory_after:
            self._pace.began(now_ms, target, index.members)
        # A failed target can still report its copies, but it can take no orders.
        asked = state.repairs.heard(txn, index, report, now_ms)
        return None if target in self._comparing else asked

    def _deletions(
        self, txn: ReadTxn, index: MapIndex, target: TargetId, now_ms: int, of_server: Iterable[TargetId]
    ) -> tuple[ChunkId, ...]:
        state = self._state
        garbage = state.garbage.orders(target)
        if garbage or not state.evictions.waiting(target):
            return garbage
        if state.pressure.is_on(now_ms):
            state.evictions.end_grace(target, now_ms)
        sharers = sum(map(bool, map(state.evictions.waiting, of_server)))
        return state.evictions.orders(
            txn, index, target, now_ms, partial(is_whole, index, state.repairs, self.answers), sharers
        )

    # --- inventories -------------------------------------------------------------------------------------------------

    def _compare(self, txn: BulkTxn, asked: list[Comparison], beside: Beside | None) -> None:
        """A part that is not compared is asked for again."""

        def compared(later: ReadTxn, at: int, found: used_chunks.Difference | None) -> None:
            self._comparing.discard(asked[at].target)
            if found is not None:
                self._take(later, asked[at], found)

        # Single chunks are not worth the way to a worker.
        if beside is None or all(id_count(one.part.chunks) == 1 for one in asked):
            for one in asked:
                self._take(txn, one, used_chunks.compare(txn, one.part))
        elif beside.begin([one.part for one in asked], compared):
            self._comparing.update(one.target for one in asked)

    def _take(self, txn: ReadTxn, asked: Comparison, found: used_chunks.Difference) -> None:
        state, now_ms, target = self._state, self._now_ms(), asked.target
        index = state.map_index(txn)
        if target not in index.targets:
            return
        self._pace.found_missing(state.repairs.compared(index, asked, found, now_ms))
        if not found.others:
            return
        state.evictions.consider(index, target, found.others, now_ms)
        is_out = index.targets[target].state is m.TargetState.OUT
        if not is_out and len(state.strays) < STRAYS_MAX and not deletion_guard.is_held(txn):
            state.strays.update(
                chunk
                for chunk, known in found.others.items()
                if known is m.ChunkClass.UNKNOWN and index.holds(target, chunk_pg(chunk))
            )

    def _next_parts(
        self, txn: ReadTxn, index: MapIndex, known: Iterable[TargetId], request: m.Heartbeat, beside: Beside | None
    ) -> dict[TargetId, tuple[int, int, bool]]:
        """For each target, as in its orders: where its next part begins, the count, and whether it is paused."""
        repairs, pace, now_ms = self._state.repairs, self._pace, self._now_ms()
        afters: dict[TargetId, int] = {}
        urgent: list[TargetId] = []
        for target in known:
            afters[target], is_urgent = repairs.next_part(index, target)
            if is_urgent and len(index.targets) > SMALL_POOL_TARGETS_MAX and repairs.pass_empty(txn, index, target):
                afters[target], is_urgent = repairs.next_part(index, target)
            if is_urgent and not repairs.has_enough_to_copy(target):
                urgent.append(target)
        counts: dict[TargetId, int] = {}
        is_beside, awaited = beside is not None, any(map(index.is_awaited, urgent))
        may_ask = beside is None or beside.has_room(awaited=awaited)
        servers, period_ms = index.servers, peer_pace.heartbeat_period_ms(index.servers)
        if may_ask and (count := usual_count(now_ms, request.node, servers, is_beside=is_beside, period_ms=period_ms)):
            due = (t for t, after in afters.items() if after or t in urgent or pace.may_begin(now_ms, t, index.members))
            counts = {target: count for target in due if target not in self._comparing}
        if pace.is_used_up:  # even a short part may show thousands of missing copies
            counts = {t: count for t, count in counts.items() if not (repairs.has_missing(t) or index.is_awaited(t))}
        is_hurried = may_ask and bool(urgent) and pace.may_hurry(now_ms, self._spare_us_per_s(index), awaited=awaited)
        if is_hurried:
            useful = {t: repairs.useful_chunks(index, t) for t in urgent if t not in self._comparing}
            counts |= pace.hurry(useful, len(request.targets), is_beside=is_beside)
        # With a high count the next heartbeat comes soon, and by then the part that is being compared is done.
        idle = INVENTORY_HURRIED_MAX if is_hurried and not counts else 1
        return {target: (after, counts.get(target, idle), target not in counts) for target, after in afters.items()}

    def _spare_us_per_s(self, index: MapIndex) -> int:
        sessions = self._state.sessions
        requests_per_s = peer_pace.requests_per_s(index.servers, sessions.count, sessions.ttl_ms)
        return hurried_us_per_s(self._state.background_percent, requests_per_s) + self._idle.us_per_s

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
            m.TargetUsage(
                t,
                u.capacity_bytes,
                u.used_bytes,
                u.chunks,
                now_ms - u.seen_ms,
                u.failed,
                *rates(t, now_ms),
                u.waiting_peers,
                u.used_bytes if u.stored_bytes is None else u.stored_bytes,
                u.remedy,
            )
            for t in index.targets
            if (u := self._state.targets.usage(t)) is not None
        )

    def repair_status(self, index: MapIndex) -> m.RepairStatus:
        return self._state.repairs.status(index, self._now_ms(), self.answers)

    def gaps(self, txn: ReadTxn, _: Nothing) -> m.Gaps:
        return self._state.repairs.gaps(self._state.map_index(txn), self._now_ms(), self._state.targets.newcomers)

    def scrubs(self, index: MapIndex) -> tuple[m.ScrubStatus, ...]:
        return tuple(
            m.ScrubStatus(t, u.scrub) for t in index.targets if (u := self._state.targets.usage(t)) is not None
        )
