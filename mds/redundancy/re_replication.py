"""Finds missing copies by comparing inventories with the metadata, and orders targets to make them. Pure; leader
memory.

A target reports its chunks part by part, in the order of their ids, which is the order of the rows that say which
chunks are in use. Each part is compared with the rows of the same range, so the result is exact, whatever is stored or
deleted elsewhere meanwhile. A copy is *missing* if the target does not have the chunk, or has it with another hash than
the extents. A sweep is one pass through all parts.

Two rules make the result reliable:

* A sweep counts for a group only if it began after the target knew a map with the group's present members. What was
  seen before may have been deleted since, by an order from when the target was no member.
* A target has *all* of a group after such a sweep, when no copy of the group is missing on it. A missing copy ends only
  when the target confirms that it stored the chunk durably with the hash in the order, or when no file uses the chunk
  any more.

If this leader dies, nothing is lost for good: the next one sweeps again.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import (
    CopyFailed,
    CopyOrder,
    CopySource,
    FragmentSource,
    PlacementGroup,
    Rebuild,
    RepairStatus,
    TargetReport,
    TargetState,
)
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.base.errors import ChunkCorrupt, ChunkMissing, TargetFull
from shoalfs.transport.base.fragments import Fragment
from shoalfs.transport.base.ids import CHUNK_SEQUENCE_BITS, ChunkId, PgId, TargetId, chunk_pg
from shoalfs.transport.base.limits import COPIES_ORDERED_MAX, COPY_RETRY_MS_MAX, INVENTORY_HURRIED_MAX

INVENTORY_ROWS_MAX: Final = 2 * INVENTORY_HURRIED_MAX  # metadata rows compared for one part of an inventory: 50 ms
LACKS_PER_TARGET_MAX: Final = 4_000  # known missing chunks of a target; at this number its inventory pauses
COPY_SOURCES_MAX: Final = 3  # in one order
LACK_CERTAIN_MS: Final = 2_000  # a chunk that is missing for this long was not just stored during the inventory
COPY_SOURCES_PER_ORDER: Final = 12  # on average, where fragments are rebuilt, so that a reply fits one message
COPY_RETRY_MS_MIN: Final = 1_000  # a failed copy is ordered again after this; the pause doubles up to COPY_RETRY_MS_MAX

_HASH_BYTES = 16
_NEVER = -1
_SPEED_WINDOW_MS = 30_000

Answers = Callable[[TargetId], bool]
"""Whether a target has sent a heartbeat recently and is in service."""


@dataclass(slots=True)
class Lack:
    """A missing copy. ``deep``: the target may have it damaged; else it was not in the inventory, maybe because it was
    stored while this was on its way. ``ordered``: the target has not answered the order to fetch it yet."""

    chunk_bytes: int
    chunk_hash: bytes
    deep: bool
    since_ms: int
    ordered: bool = False
    failures: int = 0
    no_room: bool = False  # the last attempt failed for lack of space
    not_before_ms: int = 0

    def is_certain(self, now_ms: int) -> bool:
        return self.deep or now_ms - self.since_ms >= LACK_CERTAIN_MS


@dataclass
class _View:
    """What is known of a target since it last registered. Invariant: ``lacking`` counts ``lacks`` by group."""

    target_epoch: int
    expected: int = 0  # the next part of the inventory begins after this id
    began_epoch: int = _NEVER  # of the map, as the target knew it when the present sweep began
    swept_epoch: int = _NEVER  # the same for the last sweep that ended
    lacks: dict[ChunkId, Lack] = field(default_factory=dict)  # at most LACKS_PER_TARGET_MAX
    lacking: Counter[PgId] = field(default_factory=Counter)
    sweep_bytes: Counter[PgId] = field(default_factory=Counter)
    room_bytes: float = 0.0  # what may be copied now; below 0 after a large chunk
    room_ms: int = 0  # when that was computed
    full_at_bytes: int | None = None  # what it held when a copy did not fit; None: it has space, as far as is known

    def add(self, chunk: ChunkId, lack: Lack) -> None:
        if chunk not in self.lacks:
            self.lacks[chunk] = lack
            self.lacking[chunk_pg(chunk)] += 1

    def has_room_again(self, now_ms: int) -> None:
        """Something was deleted: copies that did not fit are tried again at once."""
        self.full_at_bytes = None
        for lack in self.lacks.values():
            if lack.no_room:
                lack.no_room, lack.not_before_ms = False, now_ms

    def drop(self, chunk: ChunkId) -> Lack | None:
        lack = self.lacks.pop(chunk, None)
        if lack is not None:
            self.lacking[chunk_pg(chunk)] -= 1
        return lack


class ReReplication:
    """``bytes_per_s``: how much may be read from or written to one target for copies."""

    def __init__(self, bytes_per_s: int) -> None:
        self.bytes_per_s = bytes_per_s
        self._views: dict[TargetId, _View] = {}
        self._recent: deque[tuple[int, int]] = deque()  # (time, bytes) of copies in the last _SPEED_WINDOW_MS
        self.group_bytes: dict[PgId, int] = {}  # of the chunks in use, as of the last sweep of a member
        self.copied_chunks = 0
        self.copied_bytes = 0

    def clear(self) -> None:
        """Leadership begins: nothing is known yet."""
        self._views.clear()
        self._recent.clear()
        self.group_bytes.clear()
        self.copied_chunks = self.copied_bytes = 0

    # --- reports -----------------------------------------------------------------------------------------------------

    def heard(self, txn: ReadTxn, index: MapIndex, report: TargetReport, now_ms: int) -> list[ChunkId]:
        """Process a report of a target. Returns those chunks of its inventory that are not in use in any of its groups;
        the caller finds out what they are."""
        view = self._views.get(report.target)
        if view is None or view.target_epoch != report.epoch:
            view = self._views[report.target] = _View(report.epoch, room_ms=now_ms)
        for chunk in report.copied:
            lack = view.drop(chunk)
            if lack is not None:
                self._note_copy(lack.chunk_bytes, now_ms)
        if view.full_at_bytes is not None and report.used_bytes < view.full_at_bytes:
            view.has_room_again(now_ms)
        for failed in report.not_copied:
            self._note_failure(txn, index, view, failed, now_ms)
            if not failed.source and failed.code == TargetFull.code:
                view.full_at_bytes = report.used_bytes
        for chunk in report.damaged:
            self.suspect(txn, index, report.target, chunk, now_ms)
        if report.inventory_through <= report.inventory_after or report.inventory_after != view.expected:
            return []  # no inventory, or one that was processed already, or one that an earlier leader requested
        if report.inventory_after == 0:
            view.began_epoch = report.map_epoch
            view.sweep_bytes.clear()
        through, in_use = self._compare(txn, index, view, report, now_ms)
        view.expected = through
        if through >= keys.U64_MAX:
            view.expected, view.swept_epoch = 0, view.began_epoch
            self.group_bytes.update((group, view.sweep_bytes[group]) for group in index.member_of(report.target))
        return [chunk for chunk in report.inventory if chunk <= through and chunk not in in_use]

    def _compare(
        self, txn: ReadTxn, index: MapIndex, view: _View, report: TargetReport, now_ms: int
    ) -> tuple[int, set[ChunkId]]:
        """Find the missing copies in one part of an inventory. Returns up to where it was compared, which may be less
        than the part covers, and the chunks in use in the target's groups there."""
        hashes = report.inventory_hashes
        here = {chunk: hashes[at * _HASH_BYTES : (at + 1) * _HASH_BYTES] for at, chunk in enumerate(report.inventory)}
        in_use: set[ChunkId] = set()
        # In the first sweep of a target, a chunk that its inventory lacks was hardly stored just now.
        since_ms = now_ms - LACK_CERTAIN_MS if view.swept_epoch < index.needed_epoch(report.target) else now_ms
        before = report.inventory_after
        for group, first, end in _ranges(index, report):
            swept_bytes = 0
            for key, value in txn.range(first, end):
                if len(in_use) >= INVENTORY_ROWS_MAX or len(view.lacks) >= LACKS_PER_TARGET_MAX:
                    view.sweep_bytes[group] += swept_bytes
                    return before, in_use
                chunk, use = ChunkId(keys.first_field(key)), records.CHUNK_USE.decode(key, value)
                in_use.add(chunk)
                piece_bytes, piece_hash = index.piece(report.target, chunk, use)
                swept_bytes += piece_bytes
                if piece_hash and here.get(chunk) != piece_hash:
                    view.add(chunk, Lack(piece_bytes, piece_hash, chunk in here, since_ms))
                elif view.lacks and (lack := view.lacks.get(chunk)) and not lack.deep and not lack.ordered:
                    view.drop(chunk)  # it was stored while the last inventory was on its way
                before = chunk
            view.sweep_bytes[group] += swept_bytes
        return report.inventory_through, in_use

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

    def _note_copy(self, copied_bytes: int, now_ms: int) -> None:
        self.copied_chunks += 1
        self.copied_bytes += copied_bytes
        self._recent.append((now_ms, copied_bytes))

    def _note_failure(self, txn: ReadTxn, index: MapIndex, view: _View, failed: CopyFailed, now_ms: int) -> None:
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

    def next_part(self, index: MapIndex, target: TargetId) -> tuple[int, bool]:
        """Where the target's next part of the inventory begins, and whether it is urgent, because its missing copies
        are not known."""
        view = self._views.get(target)
        if view is None:
            return 0, True
        return view.expected, view.swept_epoch < index.needed_epoch(target) or view.swept_epoch == _NEVER

    def orders(
        self,
        txn: ReadTxn,
        index: MapIndex,
        target: TargetId,
        now_ms: int,
        answers: Answers,
        count: int = COPIES_ORDERED_MAX,
    ) -> tuple[CopyOrder, ...]:
        """What the target must fetch now: earlier orders without an answer, and new ones as far as the limits allow,
        those with the fewest good copies first."""
        view = self._views.get(target)
        if view is None or not view.lacks:
            return ()
        for chunk in [chunk for chunk in view.lacks if not index.is_member(target, chunk_pg(chunk))]:
            view.drop(chunk)  # its group has moved, or its pool was removed
        wanted = [chunk for chunk, lack in view.lacks.items() if lack.ordered]
        if len(wanted) < count and self._room(view, now_ms) > 0:
            wanted += self._choose(index, view, count - len(wanted), now_ms, answers)
        orders: list[CopyOrder] = []
        room = count * COPY_SOURCES_PER_ORDER
        for chunk in wanted:
            if room <= 0:
                break  # they stay ordered, and are sent when others are done
            use = records.CHUNK_USE.load(txn, keys.chunk_use(chunk))
            if use is None:
                view.drop(chunk)
                continue
            good = [source for source in self.good_copies(index, chunk, answers) if source != target]
            orders.append(_order(index, target, chunk, use, view.lacks[chunk], good))
            room -= len(good)
        return tuple(orders)

    def _choose(self, index: MapIndex, view: _View, count: int, now_ms: int, answers: Answers) -> list[ChunkId]:
        due = [
            chunk
            for chunk, lack in view.lacks.items()
            if not lack.ordered and lack.not_before_ms <= now_ms and lack.is_certain(now_ms)
        ]
        copies = {chunk: self.good_copies(index, chunk, answers) for chunk in due}
        # A chunk without any good copy comes last: its target can only find out that it has it after all.
        due.sort(key=lambda chunk: index.spare(chunk, copies[chunk]) or len(index.map.targets))
        chosen: list[ChunkId] = []
        for chunk in due:
            if len(chosen) >= count or view.room_bytes <= 0:
                break
            # All targets that are read from: one, or as many as it takes to rebuild a fragment.
            asked = copies[chunk][: index.pool_of(chunk_pg(chunk)).data]
            sources = [self._views[source] for source in asked if source in self._views]
            if any(self._room(source, now_ms) <= 0 for source in sources):
                continue
            lack = view.lacks[chunk]
            lack.ordered = True
            for busy in (view, *sources):
                busy.room_bytes -= lack.chunk_bytes
            chosen.append(chunk)
        return chosen

    def _room(self, view: _View, now_ms: int) -> float:
        """Update and return how many bytes may be copied to or from a target now."""
        gained = (now_ms - view.room_ms) * self.bytes_per_s / 1000
        view.room_bytes = min(view.room_bytes + gained, float(self.bytes_per_s))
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

    # --- state of targets --------------------------------------------------------------------------------------------

    def has_all(self, group: PlacementGroup, target: TargetId) -> bool:
        """Whether the target was seen to have every chunk of the group since the group has its present members."""
        view = self._views.get(target)
        return view is not None and view.swept_epoch >= group.epoch and not view.lacking[group.id]

    def is_in_sync(self, index: MapIndex, target: TargetId) -> bool:
        """Whether the target was seen to have every chunk of all its groups since it last registered."""
        view = self._views.get(target)
        if view is None or view.swept_epoch == _NEVER or view.target_epoch != index.targets[target].epoch:
            return False
        return all(self.has_all(index.groups[group], target) for group in index.member_of(target))

    def status(self, index: MapIndex, now_ms: int, answers: Answers) -> RepairStatus:
        known = [
            (target, chunk, lack)
            for target, view in self._views.items()
            if target in index.targets
            for chunk, lack in view.lacks.items()
            # A chunk that it lacked when other targets replaced it is now missing on those.
            if index.is_member(target, chunk_pg(chunk)) and lack.is_certain(now_ms)
        ]
        # A copy missing on a target that does not respond waits for that target, or for others to replace it.
        lacks = {(target, chunk): lack for target, chunk, lack in known if answers(target)}
        spare = {
            chunk: index.spare(chunk, self.good_copies(index, chunk, answers))
            for chunk in dict.fromkeys(chunk for _, chunk, _ in known)
        }
        copies = Counter(min(2, left) for left in spare.values())
        while self._recent and self._recent[0][0] <= now_ms - _SPEED_WINDOW_MS:
            self._recent.popleft()
        since_ms = now_ms - self._recent[0][0] if self._recent else 0
        bytes_per_s = sum(size for _, size in self._recent) * 1000 // max(1_000, since_ms)
        missing_bytes = sum(lack.chunk_bytes for lack in lacks.values())
        checked = [self._checked(index, target) for target in index.targets if index.member_of(target)]
        full = {
            target
            for target, view in self._views.items()
            if target in index.targets and any(lack.no_room for lack in view.lacks.values())
        }
        return RepairStatus(
            missing_chunks=len(lacks),
            missing_bytes=missing_bytes,
            last_copies=copies[1],
            lost_chunks=copies[0],
            groups_moving=len(index.moving),
            targets_syncing=sum(t.state is TargetState.SYNCING for t in index.map.targets),
            copied_chunks=self.copied_chunks,
            copied_bytes=self.copied_bytes,
            bytes_per_s=bytes_per_s,
            eta_s=0 if not lacks else missing_bytes // bytes_per_s + 1 if bytes_per_s else None,
            checked_percent=int(100 * sum(checked) / len(checked)) if checked else 100,
            full_targets=tuple(sorted(full)),
            moving_chunks=sum(spare[chunk] > index.pool_of(chunk_pg(chunk)).parity for _, chunk in lacks),
        )

    def _checked(self, index: MapIndex, target: TargetId) -> float:
        """How much of the target's groups was compared since they have their present members, from 0 to 1."""
        if index.targets[target].state is TargetState.DOWN:
            return 1.0  # there is nothing to wait for
        view = self._views.get(target)
        if view is None:
            return 0.0
        if view.swept_epoch >= index.needed_epoch(target):
            return 1.0
        groups = index.member_of(target)
        return sum(group < view.expected >> CHUNK_SEQUENCE_BITS for group in groups) / len(groups)


def _order(
    index: MapIndex, target: TargetId, chunk: ChunkId, use: records.ChunkUse, lack: Lack, good: list[TargetId]
) -> CopyOrder:
    """The order for a chunk of which the targets ``good`` have what they should."""
    piece = index.piece(target, chunk, use)
    exact = [source for source in good if index.piece(source, chunk, use) == piece]
    # The inventories of outgoing members are not compared, so any of them may have the only copy: after a failure the
    # order names others.
    first = lack.failures * COPY_SOURCES_MAX % max(1, len(exact))
    named = [*exact[first:], *exact[:first]][:COPY_SOURCES_MAX]
    asked = tuple(CopySource(source, index.targets[source].address) for source in named)
    fragment = None
    if use.fragments:
        pool, place = index.pool_of(chunk_pg(chunk)), index.groups[chunk_pg(chunk)].place(target)
        fragment = Fragment(place, pool.data, pool.parity, use.chunk_bytes, use.fragments)
    return CopyOrder(chunk, *piece, asked, lack.deep, _rebuild(index, target, chunk, use, good), fragment)


def _rebuild(
    index: MapIndex, target: TargetId, chunk: ChunkId, use: records.ChunkUse, good: list[TargetId]
) -> Rebuild | None:
    if not use.fragments:
        return None
    group, pool = index.groups[chunk_pg(chunk)], index.pool_of(chunk_pg(chunk))
    sources = tuple(
        FragmentSource(group.place(source), source, index.targets[source].address, index.piece(source, chunk, use)[1])
        for source in good
    )
    return Rebuild(group.place(target), pool.data, pool.parity, sources)


def _ranges(index: MapIndex, report: TargetReport) -> Iterator[tuple[PgId, bytes, bytes]]:
    """Each of the target's groups, with the rows of the chunks that files use there, within the range of the report's
    inventory; in rising order."""
    for group in index.member_of(report.target):
        first = max(group << CHUNK_SEQUENCE_BITS, report.inventory_after + 1)
        last = min((group + 1 << CHUNK_SEQUENCE_BITS) - 1, report.inventory_through)
        if first <= last:
            end = keys.chunk_use(ChunkId(last + 1)) if last < keys.U64_MAX else keys.all_of(b"K")[1]
            yield group, keys.chunk_use(ChunkId(first)), end
