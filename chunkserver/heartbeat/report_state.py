"""What a chunkserver has reported to the metadata service, what it was ordered to do, and what comes next. Pure.

The states of a target:

state          what the next heartbeat does               leaves it
unregistered   registers it                               registered() -> registered
registered     reports it, with results and inventory     an order with known=False

A failed target is never registered, which would declare it up. If it is registered already, its failure is reported.

The service repeats its orders until they are reported as carried out, so losing one here is harmless. A result is
reported until a heartbeat that carried it was answered. An order that is not in the last reply is not begun, because an
order to delete is only valid for the map under which it was given. For the same reason a part of the inventory carries
the newest map that was known before it was collected; while a deletion of an older reply is under way, the map of that
reply.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import (
    HEARTBEAT_MS,
    HEARTBEAT_MS_MAX,
    INVENTORY_PER_HEARTBEAT_MAX,
    ORDERS_PER_HEARTBEAT_MAX,
)
from shoalfs.chunkserver.heartbeat.copy_queue import CopyQueue
from shoalfs.mds.messages import (
    INVENTORY_CHUNKS_MAX,
    CopyFailed,
    CopyOrder,
    Heartbeat,
    HeartbeatReply,
    Remedy,
    ScrubOrder,
    ScrubReport,
    Target,
    TargetOrders,
    TargetReport,
)
from shoalfs.mds.messages.heartbeat import encoded_ids

DAMAGED_REPORTED_MAX: Final = 1_000  # damaged chunks found by scrubbing, in one heartbeat
DELETED_REPORTED_MAX: Final = 8_000  # in one heartbeat: 72 KB; with more, the next one is sent early
HURRIED_BEAT_MS: Final = 200  # between heartbeats while the metadata service waits for inventories

_NO_TARGET: Final = TargetId(0)
_NO_CHUNK: Final = ChunkId(0)  # below all ids
_ALL_IDS: Final = (1 << 64) - 1
_FAILURES_REPORTED_MAX: Final = 256
_COPIES_REPORTED_MAX: Final = 8_000  # 72 KB


class InventoryRange(NamedTuple):
    """The next part of the inventory: up to ``chunks_max`` chunks after ``after``. ``map_epoch`` is known before it is
    collected."""

    after: ChunkId
    chunks_max: int
    map_epoch: int


_NO_PART: Final = InventoryRange(_NO_CHUNK, 1, 0)  # for a report without an inventory


class Condition(NamedTuple):
    """The state of a target. ``inventory``: the chunks of ``part``, with their hashes. ``part`` None: the disk has not
    listed any yet."""

    capacity_bytes: int
    used_bytes: int
    chunks: int
    failed: str
    part: InventoryRange | None
    inventory: tuple[ChunkId, ...] = ()
    hashes: bytes = b""
    scrub: ScrubReport = ScrubReport()
    reads: int = 0
    writes: int = 0
    stored_bytes: int | None = None
    remedy: Remedy = Remedy.RESTART


@dataclass(eq=False)
class _Member:
    """The reports and orders of one target.

    ``id`` is 0 while it is not registered. Invariant: a chunk is in at most one of ``copies``, ``copying`` and
    ``copied``; ``delete`` and ``deleted`` are disjoint.
    """

    id: TargetId = _NO_TARGET
    epoch: int = 0
    map_epoch: int = 0  # of the last reply
    deleting_epoch: int | None = None  # map_epoch when the deletion under way was ordered
    after: ChunkId = _NO_CHUNK  # the next part of the inventory begins after this chunk
    count: int = INVENTORY_PER_HEARTBEAT_MAX
    is_paused: bool = False  # the service wants no inventory now
    scrub: ScrubOrder | None = None
    delete: dict[ChunkId, None] = field(default_factory=dict)  # ordered by the last reply, in its order
    deleted: dict[ChunkId, None] = field(default_factory=dict)  # carried out, not yet reported
    copies: CopyQueue = field(default_factory=CopyQueue)  # ordered by the last reply, not begun
    copying: set[ChunkId] = field(default_factory=set)
    copied: dict[ChunkId, None] = field(default_factory=dict)  # carried out, not yet reported
    failures: dict[tuple[ChunkId, TargetId], CopyFailed] = field(default_factory=dict)  # likewise
    damaged: dict[ChunkId, None] = field(default_factory=dict)  # found by scrubbing, not yet reported


class ReportState:
    """The targets with these uuids, and those that are added later. They share what one heartbeat may carry."""

    def __init__(self, node: str, uuids: Sequence[bytes] = ()) -> None:
        self._node = node
        self._members = {uuid: _Member() for uuid in uuids}
        self._pause_ms = HEARTBEAT_MS
        self.results_pause_ms = 0  # as in the last reply

    @property
    def _sharers(self) -> int:
        return max(1, len(self._members))

    def add(self, uuid: bytes) -> None:
        """Add an unregistered target. Not between :meth:`next_part` and :meth:`heartbeat`."""
        self._members[uuid] = _Member()

    def remove(self, uuid: bytes) -> None:
        """Remove a target. The results of its work under way are not reported."""
        self._members.pop(uuid, None)

    def unregistered(self) -> list[bytes]:
        return [uuid for uuid, member in self._members.items() if not member.id]

    @property
    def has_registered(self) -> bool:
        """Whether any target is registered."""
        return any(member.id for member in self._members.values())

    def is_registered(self, uuid: bytes) -> bool:
        member = self._members.get(uuid)
        return member is not None and member.id != _NO_TARGET

    def registered(self, uuid: bytes, target: TargetId, epoch: int) -> None:
        member = self._members[uuid]
        member.id, member.epoch, member.after, member.is_paused = target, epoch, _NO_CHUNK, False

    def wants_inventory(self, uuid: bytes) -> bool:
        """Whether the next heartbeat is to have a part of the target's inventory."""
        return self.is_registered(uuid) and not self._members[uuid].is_paused

    def next_part(self, uuid: bytes) -> InventoryRange:
        """The part of the target's inventory to collect now."""
        member = self._members[uuid]
        known = member.map_epoch if member.deleting_epoch is None else member.deleting_epoch
        listing = max(1, sum(map(self.wants_inventory, self._members)))
        return InventoryRange(
            member.after, max(1, min(member.count // self._sharers, INVENTORY_CHUNKS_MAX // listing)), known
        )

    @property
    def is_hurried(self) -> bool:
        """Whether the service waits for inventories, because it does not know what a target lacks."""
        return any(member.id and member.count > INVENTORY_PER_HEARTBEAT_MAX for member in self._members.values())

    @property
    def pause_ms(self) -> int:
        """The time from the beginning of the last heartbeat to the next one, unless there are results before."""
        return HURRIED_BEAT_MS if self.is_hurried else self._pause_ms

    # --- heartbeats --------------------------------------------------------------------------------------------------

    def heartbeat(
        self, conditions: dict[bytes, Condition], waiting_peers: int = 0, *, is_idle: bool = False
    ) -> Heartbeat:
        """The heartbeat to send now. :meth:`answered` gets it together with the reply. Without a reply nothing
        changes."""
        reports: list[TargetReport] = []
        room = INVENTORY_CHUNKS_MAX
        copiers = max(1, sum(bool(member.copied or member.failures) for member in self._members.values()))
        deleters = max(1, sum(bool(member.deleted) for member in self._members.values()))
        for uuid, member in self._members.items():
            if member.id:
                condition = conditions[uuid]
                if len(condition.inventory) > room:  # a slow disk has listed its share of an earlier heartbeat
                    condition = condition._replace(part=None, inventory=(), hashes=b"")
                room -= len(condition.inventory)
                reports.append(self._report(member, condition, copiers, deleters, is_idle))
        return Heartbeat(self._node, tuple(reports), waiting_peers)

    def _report(
        self, member: _Member, condition: Condition, copiers: int, deleters: int, is_idle: bool
    ) -> TargetReport:
        part, inventory = condition.part or _NO_PART, condition.inventory
        through = inventory[-1] if len(inventory) >= part.chunks_max else _ALL_IDS
        return TargetReport(
            target=member.id,
            epoch=member.epoch,
            capacity_bytes=condition.capacity_bytes,
            used_bytes=condition.used_bytes,
            chunks=condition.chunks,
            failed=condition.failed,
            remedy=condition.remedy,
            deleted=tuple(islice(member.deleted, DELETED_REPORTED_MAX // deleters)),
            inventory=encoded_ids(inventory),
            inventory_after=part.after,
            inventory_through=through if condition.part is not None else _NO_CHUNK,
            inventory_hashes=condition.hashes,
            map_epoch=part.map_epoch,
            copied=tuple(islice(member.copied, _COPIES_REPORTED_MAX // copiers)),
            not_copied=tuple(islice(member.failures.values(), _FAILURES_REPORTED_MAX // copiers)),
            damaged=tuple(islice(member.damaged, DAMAGED_REPORTED_MAX // self._sharers)),
            scrub=condition.scrub,
            reads=condition.reads,
            writes=condition.writes,
            stored_bytes=condition.stored_bytes,
            is_idle=is_idle,
        )

    def answered(self, sent: Heartbeat, reply: HeartbeatReply) -> None:
        """Process the service's reply to ``sent``."""
        self._pause_ms = min(reply.pause_ms or HEARTBEAT_MS, HEARTBEAT_MS_MAX)
        self.results_pause_ms = reply.results_pause_ms
        by_id = {member.id: member for member in self._members.values() if member.id}
        for report in sent.targets:
            member = by_id.get(report.target)
            if member is None:
                continue  # it was removed meanwhile
            for chunk in report.deleted:
                member.deleted.pop(chunk, None)
            for chunk in report.copied:
                member.copied.pop(chunk, None)
            for failed in report.not_copied:
                member.failures.pop((failed.chunk, failed.source), None)
            for chunk in report.damaged:
                member.damaged.pop(chunk, None)
        for orders in reply.orders:
            ordered = by_id.get(orders.target)
            if ordered is not None:
                _take(ordered, orders, reply.map_epoch)

    # --- deletions ---------------------------------------------------------------------------------------------------

    def begin_deleting(self, uuid: bytes) -> tuple[ChunkId, ...]:
        """Chunks to delete now, at most ORDERS_PER_HEARTBEAT_MAX. If there are any, :meth:`end_deleting` follows."""
        member = self._members[uuid]
        chunks = tuple(islice(member.delete, ORDERS_PER_HEARTBEAT_MAX))
        if chunks:
            member.deleting_epoch = member.map_epoch
        return chunks

    def end_deleting(self, uuid: bytes, deleted: Iterable[ChunkId]) -> None:
        """Record that these chunks are deleted for good. Others that were begun wait for the next order."""
        member = self._members.get(uuid)
        if member is None:
            return
        member.deleting_epoch = None
        for chunk in deleted:
            member.delete.pop(chunk, None)
            member.deleted[chunk] = None

    # --- copies ------------------------------------------------------------------------------------------------------

    def has_copies(self, uuid: bytes) -> bool:
        """Whether the target has orders that it has not begun."""
        return uuid in self._members and bool(self._members[uuid].copies)

    def begin_copies(self, uuid: bytes, fetching: Counter[str] | None = None) -> list[CopyOrder]:
        """The target's next batch, as :meth:`CopyQueue.take`. If there is one, :meth:`end_copies` follows."""
        member = self._members[uuid]
        orders = member.copies.take(fetching or Counter()) if member.copies else []
        member.copying.update([order.chunk for order in orders])
        return orders

    def end_copies(
        self, uuid: bytes, orders: Iterable[CopyOrder], copied: Iterable[ChunkId], failures: Iterable[CopyFailed] = ()
    ) -> None:
        """Record the results of orders for the next heartbeat. ``copied`` are on disk with the ordered hash."""
        member = self._members.get(uuid)
        if member is None:
            return
        member.copying.difference_update([order.chunk for order in orders])
        member.copied.update(dict.fromkeys(copied))
        for failed in failures:
            if len(member.failures) < ORDERS_PER_HEARTBEAT_MAX:
                member.failures[failed.chunk, failed.source] = failed

    @property
    def has_results(self) -> bool:
        """Whether a target has done most of its copies, or more is deleted than one heartbeat can confirm. Then one is
        sent early, before the disks run out of work."""
        if sum(len(one.deleted) for one in self._members.values() if one.id) > DELETED_REPORTED_MAX:
            return True
        done = (one for one in self._members.values() if one.copied or one.failures)
        return any(len(one.copied) + len(one.failures) > len(one.copies) + len(one.copying) for one in done)

    # --- scrubbing ---------------------------------------------------------------------------------------------------

    def scrub_order(self, uuid: bytes) -> ScrubOrder | None:
        member = self._members.get(uuid)
        return None if member is None else member.scrub

    def found_damaged(self, uuid: bytes, chunk: ChunkId) -> bool:
        """Report the chunk with the next heartbeat. Returns False if too many are waiting to be reported."""
        damaged = self._members[uuid].damaged
        if len(damaged) < DAMAGED_REPORTED_MAX:
            damaged[chunk] = None
        return chunk in damaged


def reports_of_absent(
    node: str, known: Iterable[Target], absent: Mapping[bytes, tuple[str, Remedy]]
) -> tuple[TargetReport, ...]:
    """Report as failed the targets that this server should have and cannot open.

    ``absent`` has the reason and the remedy by uuid. So the cluster does not wait for them, and operators see them.
    Only for those that the cluster map has here.
    """
    return tuple(
        TargetReport(target.id, target.epoch, target.capacity_bytes, 0, 0, failed=failure[0], remedy=failure[1])
        for target in known
        if (failure := absent.get(target.uuid)) and target.node == node
    )


def _take(member: _Member, orders: TargetOrders, map_epoch: int) -> None:
    """Store what the service wants of a target from now on."""
    if not orders.known:
        member.id = _NO_TARGET
        member.delete.clear()
        member.copies = CopyQueue()
        return
    member.map_epoch = map_epoch
    member.after = ChunkId(orders.inventory_after)
    member.count = orders.inventory_count or INVENTORY_PER_HEARTBEAT_MAX
    member.is_paused = orders.inventory_paused
    member.scrub = orders.scrub
    ordered = orders.delete[:ORDERS_PER_HEARTBEAT_MAX]
    member.delete = dict.fromkeys(chunk for chunk in ordered if chunk not in member.deleted)
    busy = member.copying | member.copied.keys() | {chunk for chunk, _ in member.failures}
    member.copies = CopyQueue(order for order in orders.copy[:ORDERS_PER_HEARTBEAT_MAX] if order.chunk not in busy)
