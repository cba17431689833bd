"""What chunkservers report to the leader, and which chunks it orders them to delete. Pure.

A new leader rebuilds this memory from heartbeats. What must survive (target states and epochs, the list of garbage
chunks) is replicated state, and changes only through the log.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain, filterfalse, islice, takewhile

import msgspec

from shoalfs.base.ids import ChunkId, PoolId, TargetId, chunk_pg
from shoalfs.base.limits import HEARTBEAT_MS, ORDERS_PER_HEARTBEAT_MAX, TARGET_DOWN_MS
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import (
    ABSENCE_REPORT_MS,
    BEING_OPENED,
    Pool,
    Remedy,
    ScrubReport,
    Target,
    TargetReport,
    TargetState,
)
from shoalfs.mds.messages.pool_space import Space, space_of

GARBAGE_WINDOW_MAX = 60_000  # chunks whose deletion is ordered and not yet confirmed, which takes two heartbeats
FREED_MAX = 500_000  # further chunks that are deleted ahead of their rows still count as garbage
_REWIND_CHUNKS_MAX = 1_000  # so few are looked at again in each pass
_REWIND_MS = 30_000
_REWIND_PROTECTED_MS = 3_600_000  # while chunks are passed over, each of which is then read again
_SUMMED_PER_MS = 4  # targets: a sum over all is used for so long that making it takes a hundredth of the time
_RATE_MAX = 1 << 32  # whatever targets report, sums of their rates fit a message


class Counts(msgspec.Struct, frozen=True, gc=False):
    """Counters of the requests that a target has served until ``at_ms``. They restart at zero when its server
    starts."""

    at_ms: int
    reads: int
    writes: int


class Usage(msgspec.Struct, frozen=True, gc=False):
    """Created for each target of each heartbeat, so derived values are computed only on demand."""

    capacity_bytes: int
    used_bytes: int
    chunks: int
    seen_ms: int
    failed: str
    scrub: ScrubReport
    counts: tuple[Counts, Counts]  # the last two that are far enough apart for a rate
    waiting_peers: int = 0  # of its server
    stored_bytes: int | None = None
    remedy: Remedy = Remedy.RESTART


def _rate(count: int, passed_ms: int) -> int:
    return min(round(count * 1000 / passed_ms), _RATE_MAX) if count > 0 else 0


class TargetTable:
    def __init__(self) -> None:
        self._usage: dict[TargetId, Usage] = {}  # Invariant: in the order of ``seen_ms``
        self._failed: set[TargetId] = set()  # Invariant: those whose usage says so
        self._since_ms = 0
        self._registered_ms: dict[TargetId, int] = {}  # with this leader
        self._spaces: dict[PoolId, tuple[int, int, Space]] = {}  # of which epoch, until when
        self._withheld: Mapping[TargetId, int] | None = None  # see `mds/space/preallocations.py`; None: not known yet

    def lead(self, now_ms: int) -> None:
        """Begin a leadership: no target counts as lost yet."""
        self._usage.clear()
        self._failed.clear()
        self._registered_ms.clear()
        self._spaces.clear()
        self._since_ms, self._withheld = now_ms, None

    def led_ms(self, now_ms: int) -> int:
        """How long ago this leadership began."""
        return now_ms - self._since_ms

    def registered(self, target: TargetId, now_ms: int) -> None:
        """A target has registered. Its first heartbeat may come seconds later, when its server has registered
        others."""
        self._registered_ms[target] = now_ms
        if target in self._failed:
            self._failed.remove(target)
            del self._usage[target]  # else it would be declared down for what is over

    @property
    def newcomers(self) -> Collection[TargetId]:
        """The targets that have registered with this leader."""
        return self._registered_ms.keys()

    def report(self, report: TargetReport, now_ms: int, waiting_peers: int = 0) -> None:
        """Note a target's report. For rates, heartbeats that follow each other quickly are taken together."""
        before, new = self._usage.pop(report.target, None), Counts(now_ms, report.reads, report.writes)
        counts = (new, new) if before is None else before.counts
        if now_ms - counts[1].at_ms >= HEARTBEAT_MS // 2:
            counts = counts[1], new
        self._usage[report.target] = Usage(
            report.capacity_bytes,
            report.used_bytes,
            report.chunks,
            now_ms,
            report.failed,
            report.scrub,
            counts,
            waiting_peers,
            stored_bytes=report.stored_bytes,
            remedy=report.remedy,
        )
        if report.failed:
            self._failed.add(report.target)
        elif before is not None and before.failed:
            self._failed.remove(report.target)

    def usage(self, target: TargetId) -> Usage | None:
        return self._usage.get(target)

    def withhold(self, sizes_bytes: Mapping[TargetId, int]) -> None:
        """From now on the targets are to keep so much free for the files that have reserved room."""
        if sizes_bytes != self._withheld:
            self._withheld = sizes_bytes
            self._spaces.clear()

    def withheld_bytes(self, target: TargetId) -> int | None:
        return None if self._withheld is None else self._withheld.get(target, 0)

    def filled(self, target: TargetId) -> Usage | None:
        """As :meth:`usage`, but what the target withholds counts as used."""
        usage = self._usage.get(target)
        if usage is None or not (withheld_bytes := self.withheld_bytes(target)):
            return usage
        return msgspec.structs.replace(usage, used_bytes=usage.used_bytes + withheld_bytes)

    def used_bytes(self, target: TargetId) -> int:
        """Return the bytes that a target uses, or 0 before its first report."""
        return usage.used_bytes if (usage := self._usage.get(target)) else 0

    def has_filled(self, percent: int) -> bool:
        """Whether any target has reported to be so full."""
        return any(100 * usage.used_bytes >= percent * usage.capacity_bytes for usage in self._usage.values())

    def space(self, index: MapIndex, pool: Pool, now_ms: int) -> Space:
        """Return a pool's space, at most a heartbeat old. Reserved room counts as used.

        Missing reports are expected only while the leadership is new.
        """
        known = self._spaces.get(pool.id)
        if known is not None and known[0] == index.epoch and now_ms < known[1]:
            return known[2]
        space = space_of(pool, index.targets.values(), self.filled if self._withheld else self._usage.get)
        if self.led_ms(now_ms) >= TARGET_DOWN_MS:
            space = space._replace(lacks_reports=False)
        until_ms = now_ms + min(HEARTBEAT_MS, len(index.targets) // _SUMMED_PER_MS)
        self._spaces[pool.id] = index.epoch, until_ms, space
        return space

    def answers(self, target: TargetId, now_ms: int) -> bool:
        """Whether the target has sent a heartbeat recently, and is in service."""
        usage = self._usage.get(target)
        return usage is not None and not usage.failed and now_ms - usage.seen_ms <= TARGET_DOWN_MS

    def is_opening(self, target: TargetId, now_ms: int) -> bool:
        """Whether its server has said lately that it is opening the target."""
        usage = self._usage.get(target)
        return usage is not None and usage.failed == BEING_OPENED and now_ms - usage.seen_ms <= 4 * ABSENCE_REPORT_MS

    def rates(self, target: TargetId, now_ms: int) -> tuple[int, int]:
        """Reads and writes per second; none of a target that does not answer."""
        if not self.answers(target, now_ms):
            return 0, 0
        old, new = self._usage[target].counts
        passed_ms = new.at_ms - old.at_ms
        return _rate(new.reads - old.reads, passed_ms), _rate(new.writes - old.writes, passed_ms)

    def reads_per_s(self, now_ms: int) -> int:
        """The read rate of all targets together."""
        return sum(self.rates(target, now_ms)[0] for target in self._usage)

    def lost(self, targets: Mapping[TargetId, Target], now_ms: int) -> list[TargetId]:
        """Targets that count as up, but send no heartbeats or report a failure. The others are not looked at."""
        usages, silent_ms = self._usage, now_ms - TARGET_DOWN_MS
        silent = takewhile(lambda number: usages[number].seen_ms < silent_ms, usages)
        gone: list[TargetId] = []
        for number in sorted(self._failed.union(silent, filterfalse(usages.__contains__, targets))):
            target, usage = targets.get(number), usages.get(number)
            if target is None or target.state is TargetState.DOWN or target.state is TargetState.OUT:
                continue
            seen_ms = max(usage.seen_ms if usage else self._since_ms, self._registered_ms.get(number, silent_ms - 1))
            if seen_ms < silent_ms or number in self._failed:
                gone.append(number)
        return gone


class Amount(msgspec.Struct, frozen=True):
    """An amount of chunks, each counted once however many copies it has."""

    chunks: int = 0
    size_bytes: int = 0


class GarbageWindow:
    """Chunks whose deletion was ordered, with the targets that have not confirmed it yet."""

    def __init__(self) -> None:
        self._waiting: dict[ChunkId, set[TargetId]] = {}
        self._by_target: dict[TargetId, dict[ChunkId, None]] = {}
        self._done: dict[ChunkId, None] = {}  # deleted on all targets, but still in the list of garbage
        self._ahead: dict[TargetId, dict[ChunkId, None]] = {}  # see :meth:`add_ahead`; no empty entries
        self._just_deleted: dict[TargetId, dict[ChunkId, None]] = {}  # as their last reports said
        self.freed: set[ChunkId] = set()  # those chunks, until their rows are removed
        self._early: deque[tuple[int, Amount]] = deque()  # each with its time
        self.looked_through = 0, 0  # (time, chunk) of the last garbage that was considered for early deletion
        self.due_through = 0, 0  # the same for garbage whose grace period is over
        # For each kind of protected garbage, the place before the first chunk that ``due_through`` has passed over.
        self.passed_after: dict[int, tuple[int, int]] = {}
        self.scratch_through = 0, 0  # the same for garbage of scratch directories
        self.delay_reason = ""  # why the mass-deletion limit delays deletion; empty: it does not
        # The time of the newest periodic dump of any node. 0: there is none, or it is unknown; None: none are written.
        self.dumped_ns: int | None = None
        self._rewound_ms = 0

    def clear(self) -> None:
        self._early.clear()
        self.looked_through = self.due_through = self.scratch_through = 0, 0
        self.delay_reason = ""
        self.passed_after.clear()
        self._waiting.clear()
        self._by_target.clear()
        self._done.clear()
        self._ahead.clear()
        self._just_deleted.clear()
        self.freed.clear()

    def room(self) -> int:
        return GARBAGE_WINDOW_MAX - len(self._waiting) - len(self._done)

    def rewind(self, now_ms: int) -> None:
        """Begin at the oldest garbage again, now and then: a repair may have added old rows, or rows were not removed.
        That costs a look at all chunks that are here."""
        is_cheap = not self.passed_after and GARBAGE_WINDOW_MAX - self.room() <= _REWIND_CHUNKS_MAX
        if is_cheap or now_ms - self._rewound_ms >= (_REWIND_PROTECTED_MS if self.passed_after else _REWIND_MS):
            self.due_through, self._rewound_ms = (0, 0), now_ms
            self.passed_after.clear()

    def knows(self, chunk: ChunkId) -> bool:
        return chunk in self._waiting or chunk in self._done

    def add(self, chunks: Iterable[ChunkId], index: MapIndex) -> None:
        """Order the deletion of garbage chunks. Targets that are out hold nothing any more and need not confirm. Those
        that are down must: their copies must not come back as unreferenced chunks."""
        gone = {target.id for target in index.unusual.values() if target.state is TargetState.OUT}
        for chunk in chunks:
            if self.knows(chunk):
                continue
            group = index.groups.get(chunk_pg(chunk))
            holders = set(group.holders) - gone if group else set[TargetId]()
            if not holders:
                self._done[chunk] = None
                continue
            self._waiting[chunk] = holders
            for target in holders:
                self._by_target.setdefault(target, {})[chunk] = None

    def room_ahead(self) -> int:
        return max(0, GARBAGE_WINDOW_MAX - sum(map(len, self._ahead.values())))

    def add_ahead(self, chunk: ChunkId, targets: Iterable[TargetId]) -> None:
        """Order these targets to delete a garbage chunk whose row stays (`mds/space/early_deletion.py`)."""
        for target in targets:
            self._ahead.setdefault(target, {})[chunk] = None
        if len(self.freed) < FREED_MAX:
            self.freed.add(chunk)

    def cancel_ahead(self, is_absent: Callable[[TargetId], bool]) -> list[TargetId]:
        """Withdraw such orders from absent targets, and return these."""
        absent = list(filter(is_absent, self._ahead))
        for target in absent:
            del self._ahead[target]
        return absent

    def note_early(self, now_ms: int, added: Amount) -> None:
        """Record that these chunks were added before their grace period was over."""
        self._early.append((now_ms, added))

    def early(self, since_ms: int) -> Amount:
        """What was added early since then. Later calls must not ask for an earlier time."""
        while self._early and self._early[0][0] < since_ms:
            self._early.popleft()
        return Amount(sum(one.chunks for _, one in self._early), sum(one.size_bytes for _, one in self._early))

    @property
    def has_orders(self) -> bool:
        return bool(self._waiting or self._ahead)

    def orders(self, target: TargetId) -> tuple[ChunkId, ...]:
        """What the target must delete now; repeated until it confirms."""
        ahead, pending = self._ahead.get(target, ()), self._by_target.get(target, ())
        if not (ahead or pending):
            return ()
        return tuple(dict.fromkeys(islice(chain(ahead, pending), ORDERS_PER_HEARTBEAT_MAX)))

    def ordered(self, targets: Collection[TargetId], count: int) -> tuple[int, list[tuple[TargetId, ChunkId]]]:
        """How many deletions these targets' last reports may not show yet, and up to ``count`` of them. A target can
        measure its space before the deletions that it confirms in the same report."""
        kinds = self._ahead, self._by_target, self._just_deleted
        lists = [(target, each[target]) for each in kinds for target in targets if target in each]
        sample = islice(((target, chunk) for target, chunks in lists for chunk in chunks), count)
        return sum(len(chunks) for _, chunks in lists), list(sample)

    def reported(self, target: TargetId, deleted: Collection[ChunkId]) -> None:
        """For each report of a target."""
        if deleted:
            self.confirm(target, deleted)
            self._just_deleted[target] = dict.fromkeys(deleted)
        elif self._just_deleted:
            self._just_deleted.pop(target, None)

    def confirm(self, target: TargetId, deleted: Iterable[ChunkId]) -> None:
        ahead, pending = self._ahead.get(target, {}), self._by_target.get(target, {})
        for chunk in deleted:
            ahead.pop(chunk, None)
            if chunk in pending:
                del pending[chunk]
                holders = self._waiting[chunk]
                holders.discard(target)
                if not holders:
                    del self._waiting[chunk]
                    self._done[chunk] = None
        if not ahead:
            self._ahead.pop(target, None)

    def let_go(self, index: MapIndex) -> None:
        """Targets that are out, or not in the map any more, need not confirm any longer."""
        out = {target.id for target in index.unusual.values() if target.state is TargetState.OUT}
        for target in [target for target in self._by_target if target in out or target not in index.targets]:
            self.confirm(target, list(self._by_target[target]))
            del self._by_target[target]

    def take_done(self, count: int) -> tuple[ChunkId, ...]:
        """Chunks that all their targets have deleted: the caller removes them from the replicated list."""
        done = tuple(islice(self._done, count))
        for chunk in done:
            del self._done[chunk]
        self.freed.difference_update(done)
        return done
