"""Finds missing copies by comparing inventories with the metadata, and orders targets to make them. Pure; leader
memory.

A target reports its chunks part by part, in the order of their ids, which is the order of the rows that say which
chunks are in use. Each part is compared with the rows of the same range, so the result is exact, whatever is stored or
deleted elsewhere meanwhile. A copy is *missing* if the target does not have the chunk, or has it with another hash than
the extents. A sweep is one pass through all parts. On a large target, groups whose members have changed are
compared first (:mod:`~shoalfs.mds.redundancy.group_sweeps`).

Two rules make the result reliable:

* A sweep counts for a group only if it began after the target knew a map with the group's present members. What was
  seen before may have been deleted since, by an order from when the target was no member.
* A target has *all* of a group after such a sweep, when no copy of the group is missing on it. A missing copy ends only
  when the target confirms that it stored the chunk durably with the hash in the order, or when no file uses the chunk
  any more.

A group that no file uses needs no sweep. If this leader dies, nothing is lost for good: the next one sweeps again.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, filterfalse, groupby
from math import inf
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, TargetFull
from shoalfs.base.fragments import Fragment, fragment_bytes, fragment_hash
from shoalfs.base.ids import CHUNK_SEQUENCE_BITS, ChunkId, PgId, TargetId, chunk_pg
from shoalfs.base.limits import (
    COPY_RETRY_MS_MAX,
    GET_MANY_BYTES_MAX,
    INVENTORY_HURRIED_MAX,
    KIB,
    REPAIR_BYTES_PER_S_DEFAULT,
)
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import (
    CopyFailed,
    CopyOrder,
    CopySource,
    FragmentSource,
    Gaps,
    PlacementGroup,
    Rebuild,
    RepairStatus,
    TargetReport,
    TargetState,
)
from shoalfs.mds.messages.heartbeat import decoded_ids
from shoalfs.mds.redundancy import used_chunks
from shoalfs.mds.redundancy.group_sweeps import Detour
from shoalfs.mds.redundancy.target_view import LACK_CERTAIN_MS, NEVER, Lack, TargetView
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

LACKS_PER_TARGET_MAX: Final = 4_000  # known missing chunks of a target; at this number its inventory pauses
LACKS_PER_TARGET_MIN: Final = 64  # however many others lack
LACKS_SHARED: Final = 16_000  # about the same for all targets together: each heartbeat and each status looks at them
DETOUR_CHUNKS_MIN: Final = INVENTORY_HURRIED_MAX  # a target with fewer chunks is swept in a moment
COPY_SOURCES_MAX: Final = 3  # in one order
ORDERS_BYTES_MAX: Final = 192 * KIB  # for all targets of a server, so that no heartbeat holds up clients for long
COPY_RETRY_MS_MIN: Final = 1_000  # a failed copy is ordered again after this; the pause doubles up to COPY_RETRY_MS_MAX

_NUMBERS_BYTES: Final = 16  # by which the orders of one group may differ in length
_PART_CHUNKS_MIN: Final = 100
_SPEED_WINDOW_MS = 30_000

Answers = Callable[[TargetId], bool]
"""Whether a target has sent a heartbeat recently and is in service."""


class SourceLoads:
    """How much each target has yet to send for ordered copies.

    A slow source keeps its load for longer, and so gets fewer orders.
    """

    def __init__(self) -> None:
        self.owed_bytes: Counter[TargetId] = Counter()  # Invariant: the sum of ``_by_receiver``
        self._by_receiver: dict[TargetId, Counter[TargetId]] = {}

    def add(self, receiver: TargetId, sources: Iterable[TargetId], size_bytes: int) -> None:
        if receiver not in self._by_receiver:
            self._by_receiver[receiver] = Counter()
        for source in sources:
            self._by_receiver[receiver][source] += size_bytes
            self.owed_bytes[source] += size_bytes

    def forget(self, receiver: TargetId) -> None:
        if receiver in self._by_receiver:
            self.owed_bytes.subtract(self._by_receiver.pop(receiver))

    def add_all(self, receiver: TargetId, ordered: Iterable[Lack]) -> None:
        sizes_bytes: Counter[tuple[TargetId, ...]] = Counter()
        for lack in ordered:
            sizes_bytes[lack.sources] += lack.chunk_bytes
        for sources, size_bytes in sizes_bytes.items():
            self.add(receiver, sources, size_bytes)


class _Copies(NamedTuple):
    chunks: list[ChunkId]  # of one group, and the same targets lack them
    good: list[TargetId]  # as good_copies
    spare: int  # as MapIndex.spare


class _Plan(NamedTuple):
    """What the orders for many chunks of a group have in common. The last four are for fragments."""

    sources: tuple[CopySource, ...]
    place: int = 0
    data: int = 1
    parity: int = 0
    holders: tuple[tuple[int, TargetId, str], ...] = ()  # each with its place and address


class Comparison(NamedTuple):
    """A part of an inventory that the leader has asked for. ``map_epoch``: as in the report. It counts for ``view``
    only, which a new leadership or registration replaces."""

    target: TargetId
    view: TargetView
    is_detour: bool
    map_epoch: int
    part: used_chunks.InventoryPart


class ReReplication:
    """Tracks which targets lack which chunks, and plans the copies.

    ``bytes_per_s``: how much may be read from or written to one target for copies. None: any amount while its server
    has no clients, else REPAIR_BYTES_PER_S_DEFAULT.
    """

    def __init__(self, bytes_per_s: int | None = None) -> None:
        self.bytes_per_s = bytes_per_s
        self.usual_bytes_per_s = REPAIR_BYTES_PER_S_DEFAULT  # less where several filesystems share the disks
        self._views: dict[TargetId, TargetView] = {}
        self._lack_counts: dict[TargetId, int] = {}  # after the last comparison of each target that can copy
        self._lack_counts_epoch = NEVER  # of the map by which they can
        self._recent: deque[tuple[int, int]] = deque()  # (time, bytes) of copies in the last _SPEED_WINDOW_MS
        self._loads = SourceLoads()
        self.group_bytes: dict[PgId, int] = {}  # of the chunks in use, as of the last sweep of a member
        self.copied_chunks = 0
        self.copied_bytes = 0

    def clear(self) -> None:
        """Forget everything, because a leadership begins."""
        self._views.clear()
        self._lack_counts.clear()
        self._lack_counts_epoch = NEVER
        self._recent.clear()
        self._loads = SourceLoads()
        self.group_bytes.clear()
        self.copied_chunks = self.copied_bytes = 0

    # --- reports -----------------------------------------------------------------------------------------------------

    def heard(self, txn: ReadTxn, index: MapIndex, report: TargetReport, now_ms: int) -> Comparison | None:
        """Process a report of a target. Returns its inventory if that is the part which comes next; the caller has it
        compared, and calls :meth:`compared`."""
        if index.epoch != self._lack_counts_epoch:
            self._pass_over_dead(index)
        view = self._views.get(report.target)
        if view is None or view.target_epoch != report.epoch:
            view = self._views[report.target] = TargetView(report.epoch, room_ms=now_ms)
            self._lack_counts.pop(report.target, None)
        view.is_idle = report.is_idle
        if report.copied:
            self._note_copies(report, view, now_ms)
        if view.full_at_bytes is not None and report.used_bytes < view.full_at_bytes:
            view.has_room_again(now_ms)
        for failed in report.not_copied:
            self._note_failure(txn, index, view, failed, now_ms)
            if not failed.source and failed.code == TargetFull.code:
                view.full_at_bytes = report.used_bytes
        for chunk in report.damaged:
            self.suspect(txn, index, report.target, chunk, now_ms)
        view.chunks = report.chunks
        after, through, detour = report.inventory_after, report.inventory_through, view.groups.detour
        if through <= after:
            return None
        is_detour = detour is not None and after == detour.expected
        if detour is not None and is_detour:
            through = min(through, detour.last)
        elif after != view.expected:
            return None  # it was processed already, or an earlier leader requested it
        elif not after and not report.map_epoch and through < keys.U64_MAX:
            return None  # its server has just started and knows no map: the whole sweep would count for nothing
        groups = used_chunks.memberships(index, report.target, after, through)
        missing_max = max(1, self._lacks_max(report.target, view) - len(view.lacks))
        part = used_chunks.InventoryPart(after, through, report.inventory, report.inventory_hashes, groups, missing_max)
        return Comparison(report.target, view, is_detour, report.map_epoch, part)

    def compared(self, index: MapIndex, asked: Comparison, found: used_chunks.Difference, now_ms: int) -> int:
        """Take what was found in any state of the store since :meth:`heard` returned ``asked``; the map may have
        changed since. A target has one comparison at a time. Returns how many more copies are known to be missing."""
        target, view, part = asked.target, asked.view, asked.part
        if self._views.get(target) is not view:
            return 0
        # In the first sweep of a target, a chunk that its inventory lacks was hardly stored just now.
        since_ms = now_ms if view.has_seen_all(index, target) else now_ms - LACK_CERTAIN_MS
        known = len(view.lacks)
        through, used_bytes = view.note_lacks(part.after, found, since_ms, self._lacks_max(target, view))
        if view.lacks:
            self._lack_counts[target] = len(view.lacks)
        view.has_used_group = False
        view.useful = bisect_right(decoded_ids(part.chunks), through) if through < part.through else None
        if asked.is_detour:
            detour = view.groups.detour
            assert detour is not None, "only its last part ends it"
            detour.swept_bytes.update(used_bytes)
            if view.groups.compared(through, asked.map_epoch) and index.is_member(target, detour.group):
                self.group_bytes[detour.group] = detour.swept_bytes[detour.group]
        else:
            self._swept(asked, through, used_bytes, index)
        return max(0, len(view.lacks) - known)

    def _swept(self, asked: Comparison, through: int, used_bytes: dict[PgId, int], index: MapIndex) -> None:
        view = asked.view
        if asked.part.after == 0:
            view.began_epoch = asked.map_epoch
            view.sweep_bytes.clear()
        view.sweep_bytes.update(used_bytes)
        view.expected = through
        if through >= keys.U64_MAX:
            view.expected, view.swept_epoch, view.seen_epoch = 0, view.began_epoch, NEVER
            view.groups.forget_through(view.swept_epoch)
            # Of a group that it joined meanwhile, the sweep has seen a part at most.
            joined = {group.id for group in index.changed_since(asked.target, view.swept_epoch)}
            seen = [*filterfalse(joined.__contains__, index.member_of(asked.target))]
            self.group_bytes.update(zip(seen, map(view.sweep_bytes.__getitem__, seen), strict=True))

    def _pass_over_dead(self, index: MapIndex) -> None:
        """A target that is down or out copies nothing, so it takes no share of LACKS_SHARED. Its missing chunks stay
        recorded until it is replaced, because they show how many copies are left."""
        self._lack_counts_epoch = index.epoch
        for number in [*filterfalse(index.targets.__contains__, self._views)]:
            del self._views[number]
            self._loads.forget(number)
            self._lack_counts.pop(number, None)
        for number, target in index.unusual.items():
            if target.state in (TargetState.DOWN, TargetState.OUT) and number in self._views:
                self._lack_counts.pop(number, None)
                self._loads.forget(number)
                self._views[number].drop_moved(index, number)

    def _lacks_max(self, target: TargetId, view: TargetView) -> int:
        """An equal share of LACKS_SHARED, as far as others leave it. Copies that have failed do not count, so that lost
        chunks hide no others."""
        self._lack_counts.pop(target, None)
        left = min(LACKS_SHARED - sum(self._lack_counts.values()), LACKS_SHARED // (len(self._lack_counts) + 1))
        if view.lacks:
            self._lack_counts[target] = len(view.lacks)
        return min(LACKS_PER_TARGET_MAX, max(LACKS_PER_TARGET_MIN, left) + view.count_failed())

    def suspect(self, txn: ReadTxn, index: MapIndex, target: TargetId, chunk: ChunkId, now_ms: int) -> None:
        """A client or another target found no good copy on this one, which will verify it. Ignored if the target should
        have none, or if too many are known already."""
        view = self._views.get(target)
        group = index.groups.get(chunk_pg(chunk)) if 0 < chunk <= keys.U64_MAX else None
        if view is None or group is None or target not in group.targets or len(view.lacks) >= LACKS_PER_TARGET_MAX:
            return
        use = records.CHUNK_USE.load(txn, keys.chunk_use(chunk))
        if use is not None and use.chunk_hash:
            view.add(chunk, Lack(*index.piece(target, chunk, use), True, now_ms))

    def _note_copies(self, report: TargetReport, view: TargetView, now_ms: int) -> None:
        sizes_bytes = [lack.chunk_bytes for lack in map(view.drop, report.copied) if lack is not None]
        view.note_copies(len(sizes_bytes), now_ms)
        if self._lack_counts.pop(report.target, 0) and view.lacks:
            self._lack_counts[report.target] = len(view.lacks)
        self.copied_chunks += len(sizes_bytes)
        self.copied_bytes += sum(sizes_bytes)
        self._recent.append((now_ms, sum(sizes_bytes)))
        self._forget_old_copies(now_ms)

    def _forget_old_copies(self, now_ms: int) -> None:
        while self._recent and self._recent[0][0] <= now_ms - _SPEED_WINDOW_MS:
            self._recent.popleft()

    def _note_failure(self, txn: ReadTxn, index: MapIndex, view: TargetView, failed: CopyFailed, now_ms: int) -> None:
        lack = view.lacks.get(failed.chunk)
        if lack is None:
            return
        if failed.source and failed.code in (ChunkMissing.code, ChunkCorrupt.code):
            self.suspect(txn, index, failed.source, failed.chunk, now_ms)
        if lack.ordered:
            lack.ordered = False
            lack.no_room = not failed.source and failed.code == TargetFull.code
            lack.not_before_ms = now_ms + min(COPY_RETRY_MS_MIN << min(lack.failures, 8), COPY_RETRY_MS_MAX)
            lack.failures += 1

    # --- orders ------------------------------------------------------------------------------------------------------

    def pass_empty(self, txn: ReadTxn, index: MapIndex, target: TargetId) -> bool:
        """Take groups that no file uses as seen, without asking the target: a new pool has dozens on each. What is
        committed later has receipts of the present members, as after any comparison. Returns whether there were any."""
        view = self._views.get(target)
        if view is None or view.swept_epoch == NEVER or view.has_used_group:
            return False
        passed = False
        for group in view.unseen(index, target):
            if not used_chunks.is_empty(txn, group.id):
                view.has_used_group = True
                break
            view.groups.swept[group.id], self.group_bytes[group.id], passed = group.epoch, 0, True
        return passed

    def next_part(self, index: MapIndex, target: TargetId) -> tuple[int, bool]:
        """Where the target's next part of the inventory begins, and whether it is urgent, because its missing copies
        are not known."""
        view = self._views.get(target)
        if view is None:
            return 0, True
        is_first = view.swept_epoch == NEVER
        is_urgent = is_first or not view.has_seen_all(index, target)
        is_large = view.chunks >= DETOUR_CHUNKS_MIN
        # Until the first sweep has ended, no group was seen, and those that move come first.
        if is_urgent and is_large and view.groups.detour is None and (not is_first or index.has_moving(target)):
            due = next((group for group in view.unseen(index, target) if group.leaving or not is_first), None)
            view.groups.detour = None if due is None else Detour.of(due.id)
        if view.groups.detour is not None:
            return view.groups.detour.expected, True
        return view.expected, is_urgent

    def useful_chunks(self, index: MapIndex, target: TargetId) -> int:
        """About how many chunks the target's next part can have that are compared: it lists on behind a detour, and
        behind the missing copies that end a comparison."""
        view = self._views[target]
        if view.useful is not None:
            return 2 * view.useful + _PART_CHUNKS_MIN
        if view.groups.detour is not None:
            return 2 * view.chunks // max(1, len(index.member_of(target))) + _PART_CHUNKS_MIN
        return view.chunks + _PART_CHUNKS_MIN

    def has_missing(self, target: TargetId) -> bool:
        return target in self._views and bool(self._views[target].lacks)

    def has_enough_to_copy(self, target: TargetId) -> bool:
        """Whether a comparison could add so few missing copies that it is not worth a hurry."""
        view = self._views.get(target)
        if view is None or not view.lacks:
            return False
        return len(view.lacks) - view.count_failed() > self._lacks_max(target, view) - len(view.lacks)

    def orders(
        self,
        txn: ReadTxn,
        index: MapIndex,
        target: TargetId,
        now_ms: int,
        answers: Answers,
        bytes_max: int = ORDERS_BYTES_MAX,
    ) -> tuple[CopyOrder, ...]:
        """What the target must fetch now: earlier orders without an answer, and new ones as far as the limits allow,
        those with the fewest good copies first. ``bytes_max``: of the encoded orders."""
        self._loads.forget(target)
        view = self._views.get(target)
        if view is None or not view.lacks:
            return ()
        view.drop_moved(index, target)
        wanted = [chunk for chunk, lack in view.lacks.items() if lack.ordered]
        self._loads.add_all(target, map(view.lacks.__getitem__, wanted))
        if len(wanted) < view.orders_max and self._room(view, now_ms) > 0:
            wanted += self._choose(index, target, view.orders_max - len(wanted), now_ms, answers)
        orders: list[CopyOrder] = []
        for alike in _by_urgency(self._copies_of(index, wanted, answers)):
            plans: dict[tuple[object, ...], _Plan] = {}
            order_bytes = 0
            for chunk in alike.chunks:
                lack, use = view.lacks[chunk], records.CHUNK_USE.load(txn, keys.chunk_use(chunk))
                if use is None:
                    view.drop(chunk)
                    continue
                if (plan := plans.get(key := (lack.sources, lack.failures))) is None:
                    plan = plans[key] = _plan(index, target, chunk_pg(chunk), alike.good, lack)
                order = _order(plan, chunk, use, lack)
                order_bytes = order_bytes or len(msgspec.msgpack.encode(order)) + _NUMBERS_BYTES
                if (bytes_max := bytes_max - order_bytes) < 0 and orders:
                    return tuple(orders)  # the others stay ordered, and are sent when these are done
                orders.append(order)
        return tuple(orders)

    def _choose(self, index: MapIndex, target: TargetId, count: int, now_ms: int, answers: Answers) -> list[ChunkId]:
        """Groups that are equally urgent take turns, so that the target fetches from many others at once."""
        view, owed_bytes = self._views[target], self._loads.owed_bytes.__getitem__
        due = [
            chunk
            for chunk, lack in view.lacks.items()
            if not lack.ordered and lack.not_before_ms <= now_ms and lack.is_certain(now_ms)
        ]
        chosen: list[ChunkId] = []
        for _, equal in groupby(_by_urgency(self._copies_of(index, due, answers)), lambda alike: alike.spare):
            turns = deque(sorted(equal, key=lambda alike: min(map(owed_bytes, alike.good), default=0)))
            while turns and len(chosen) < count and self._room(view, now_ms) > 0:
                alike = turns.popleft()
                sources = self._sources(index, target, alike, now_ms)
                involved = [view, *(self._views[source] for source in sources if source in self._views)]
                room_bytes = min(GET_MANY_BYTES_MAX, *(self._room(one, now_ms) for one in involved))
                taken, taken_bytes = view.order(alike.chunks[: count - len(chosen)], sources, room_bytes)
                for one in involved:
                    one.room_bytes -= taken_bytes
                self._loads.add(target, sources, taken_bytes)
                chosen += alike.chunks[:taken]
                del alike.chunks[:taken]
                if taken and alike.chunks:
                    turns.append(alike)
        return chosen

    def _sources(self, index: MapIndex, target: TargetId, alike: _Copies, now_ms: int) -> tuple[TargetId, ...]:
        """The targets to read from next: one, or as many as it takes to rebuild a fragment. Those that have all of
        the group come first, and among them those with the least to send."""
        group = index.groups[chunk_pg(alike.chunks[0])]

        def rank(source: TargetId) -> tuple[bool, bool, int]:
            view = self._views.get(source)
            is_doubtful = index.targets[source].state is TargetState.SYNCING or not view or view.lacking[group.id] > 0
            return is_doubtful, not view or self._room(view, now_ms) <= 0, self._loads.owed_bytes[source]

        ranked, data = sorted(alike.good, key=rank), index.pools[group.pool].data
        exact = [source for source in ranked if group.place(source) == group.place(target)] if data > 1 else []
        return tuple(exact[:1] or ranked[:data])

    def _room(self, view: TargetView, now_ms: int) -> float:
        """Update and return how many bytes may be copied to or from a target now."""
        bytes_per_s = self.bytes_per_s or self.usual_bytes_per_s
        is_free = view.is_idle and self.bytes_per_s is None
        gained = inf if is_free else (now_ms - view.room_ms) * bytes_per_s / 1000
        view.room_bytes = min(view.room_bytes + gained, float(bytes_per_s))
        view.room_ms = now_ms
        return view.room_bytes

    def good_copies(self, index: MapIndex, chunk: ChunkId, answers: Answers) -> list[TargetId]:
        """The targets that respond and have the chunk, or their fragment of it, intact, as far as is known; the best
        source first."""
        group = index.groups[chunk_pg(chunk)]
        found = [
            t
            for t in group.holders
            if t in index.targets and answers(t) and (t not in self._views or chunk not in self._views[t].lacks)
        ]
        return sorted(found, key=lambda t: index.targets[t].state is TargetState.SYNCING)

    def _copies_of(self, index: MapIndex, chunks: Iterable[ChunkId], answers: Answers) -> Iterator[_Copies]:
        """Find the copies of many chunks, at little cost for each."""
        by_group: defaultdict[int, list[ChunkId]] = defaultdict(list)
        for chunk in chunks:
            by_group[chunk >> CHUNK_SEQUENCE_BITS].append(chunk)
        for there in by_group.values():
            group = chunk_pg(there[0])
            alike = [there]
            for view in filter(None, map(self._views.get, index.groups[group].holders)):
                if view.lacking[group]:
                    lacks = view.lacks.__contains__
                    alike = [part for some in alike for cut in (filter, filterfalse) if (part := [*cut(lacks, some)])]
            for some in alike:
                good = self.good_copies(index, some[0], answers)
                yield _Copies(some, good, index.spare(some[0], good))

    # --- state of targets --------------------------------------------------------------------------------------------

    def has_all(self, group: PlacementGroup, target: TargetId) -> bool:
        """Whether the target was seen to have every chunk of the group since the group has its present members."""
        view = self._views.get(target)
        return view is not None and view.has_seen(group) and not view.lacking[group.id]

    def is_in_sync(self, index: MapIndex, target: TargetId) -> bool:
        """Whether the target was seen to have every chunk of all its groups since it last registered."""
        groups = map(index.groups.__getitem__, index.member_of(target))
        return self._is_swept(index, target) and all(self.has_all(group, target) for group in groups)

    def _is_swept(self, index: MapIndex, target: TargetId) -> bool:
        view = self._views.get(target)
        return view is not None and view.swept_epoch != NEVER and view.target_epoch == index.targets[target].epoch

    def gaps(self, index: MapIndex, now_ms: int, newcomers: Iterable[TargetId]) -> Gaps:
        """What targets lack, and which of ``newcomers`` were not swept since they last registered."""
        views = [(target, view) for target, view in self._views.items() if view.lacks and target in index.targets]
        missing = {(t, chunk_pg(chunk)) for t, view in views for chunk in view.certain_lacks(index, t, now_ms)}
        missing = {(target, group) for target, group in missing if group not in index.moving}
        uncompared = [target for target in newcomers if index.member_of(target) and not self._is_swept(index, target)]
        return Gaps(tuple(sorted(missing)), tuple(sorted(uncompared)))

    def status(self, index: MapIndex, now_ms: int, answers: Answers) -> RepairStatus:
        known = {
            t: view.certain_lacks(index, t, now_ms)
            for t, view in self._views.items()
            if view.lacks and t in index.targets
        }
        # A copy missing on a target that does not respond waits for that target, or for others to replace it.
        lacks = {target: there for target, there in known.items() if answers(target)}
        copies: Counter[int] = Counter()  # chunks, by their ``spare``
        only_moving: set[ChunkId] = set()
        for alike in self._copies_of(index, dict.fromkeys(chain.from_iterable(known.values())), answers):
            copies[alike.spare] += len(alike.chunks)
            if alike.spare > index.pool_of(chunk_pg(alike.chunks[0])).parity:
                only_moving.update(alike.chunks)
        self._forget_old_copies(now_ms)
        since_ms = now_ms - self._recent[0][0] if self._recent else 0
        bytes_per_s = sum(size for _, size in self._recent) * 1000 // max(1_000, since_ms)
        missing_bytes = sum([lack.chunk_bytes for there in lacks.values() for lack in there.values()])
        uncompared_bytes = sum(map(self._uncompared_bytes, index.moving.values())) + self._waiting_bytes(index)
        left_bytes = missing_bytes + uncompared_bytes
        checked = [self._checked(index, target) for target in index.targets if index.member_of(target)]
        full = {target for target, there in lacks.items() for lack in there.values() if lack.no_room}
        return RepairStatus(
            missing_chunks=sum(map(len, lacks.values())),
            missing_bytes=missing_bytes,
            last_copies=copies[1],
            lost_chunks=copies[0],
            groups_moving=len(index.moving) + index.resizing,
            targets_syncing=sum(t.state is TargetState.SYNCING for t in index.unusual.values()),
            copied_chunks=self.copied_chunks,
            copied_bytes=self.copied_bytes,
            bytes_per_s=bytes_per_s,
            eta_s=0 if not left_bytes else left_bytes // bytes_per_s + 1 if bytes_per_s else None,
            checked_percent=int(100 * sum(checked) / len(checked)) if checked else 100,
            full_targets=tuple(sorted(full)),
            moving_chunks=sum(len(only_moving.intersection(there)) for there in lacks.values()),
            uncompared_bytes=uncompared_bytes,
        )

    def _waiting_bytes(self, index: MapIndex) -> int:
        """The bytes of the groups that wait for their turn to leave a target, while others move."""
        leaving = [target.id for target in index.unusual.values() if target.leaves] if index.moving else []
        return sum(self.group_bytes.get(group, 0) for target in leaving for group in index.member_of(target))

    def _uncompared_bytes(self, group: PlacementGroup) -> int:
        """What the new members of a moving group lack and have not listed. They are those whose comparison is furthest
        behind, because it pauses for copies."""
        total_bytes = self.group_bytes.get(group.id, 0)
        views = [self._views.get(target) or TargetView(0) for target in group.targets]
        rests = [max(0, total_bytes - view.compared_bytes(group)) for view in views if not view.has_seen(group)]
        return sum(sorted(rests, reverse=True)[: len(group.leaving)])

    def _checked(self, index: MapIndex, target: TargetId) -> float:
        """How much of the target's groups was compared since they have their present members, from 0 to 1."""
        if index.targets[target].state is TargetState.DOWN:
            return 1.0  # there is nothing to wait for
        view = self._views.get(target)
        if view is None:
            return 0.0
        if view.has_seen_all(index, target):
            return 1.0
        groups = index.member_of(target)
        return bisect_left(groups, view.expected >> CHUNK_SEQUENCE_BITS) / len(groups)


def _by_urgency(copies: Iterable[_Copies]) -> list[_Copies]:
    """A chunk without any good copy comes last: its target can only find out that it has it after all."""
    return sorted(copies, key=lambda alike: alike.spare or inf)


def _plan(index: MapIndex, target: TargetId, number: PgId, good: list[TargetId], lack: Lack) -> _Plan:
    """Plan from where a target gets a chunk that it lacks. ``good`` are the targets that have what they should."""
    ranked = good if lack.failures else sorted(good, key=lambda source: source not in lack.sources)
    sources = [CopySource(source, index.targets[source].address) for source in ranked]
    group, pool = index.groups[number], index.pool_of(number)
    if pool.data == 1:
        return _Plan(_named(sources, lack))
    place = group.place(target)
    exact = [source for source in sources if group.place(source.target) == place]
    holders = tuple([(group.place(source.target), source.target, source.address) for source in sources])
    return _Plan(_named(exact, lack), place, pool.data, pool.parity, holders)


def _order(plan: _Plan, chunk: ChunkId, use: records.ChunkUse, lack: Lack) -> CopyOrder:
    if not use.fragments:
        return CopyOrder(chunk, use.chunk_bytes, use.chunk_hash, plan.sources, lack.deep)
    fragment = Fragment(plan.place, plan.data, plan.parity, use.chunk_bytes, use.fragments)
    length = fragment_bytes(use.chunk_bytes, plan.data)
    return CopyOrder(chunk, length, fragment.hash, plan.sources, lack.deep, _rebuild(plan, use.fragments), fragment)


def _rebuild(plan: _Plan, hashes: bytes) -> Rebuild:
    sources = [FragmentSource(at, target, address, fragment_hash(hashes, at)) for at, target, address in plan.holders]
    return Rebuild(plan.place, plan.data, plan.parity, tuple(sources))


def _named(sources: list[CopySource], lack: Lack) -> tuple[CopySource, ...]:
    """The inventories of outgoing members are not compared, so any of them may have the only copy: after a failure the
    order names others."""
    first = lack.failures * COPY_SOURCES_MAX % max(1, len(sources))
    return (*sources[first:], *sources[:first])[:COPY_SOURCES_MAX]
