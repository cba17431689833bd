"""Decides what is due in one pass of the leader's background tasks: what to propose, and what to record of the
outcomes.

There is no I/O: :mod:`~shoalfs.mds.leader.background_jobs` proposes it, and so do simulations. A pass is a generator:
it yields a :class:`Proposal` and is sent the outcomes of its commands. It may be closed at any proposal (the node does
not lead any more, the log is full); the next pass then decides again. Each step reads the store again, after the steps
before it were proposed. The operation that applies a decision checks it again.
"""

import logging
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import batched, islice
from typing import Final, NamedTuple, Protocol

import msgspec

from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import COMMAND_ITEMS_MAX, DELETION_DELAY_MS, ENTRY_ITEMS_MAX, STEP_ITEMS_MAX, TRASH_LIST_MAX
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store, new_groups
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases import fair_share
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import usage
from shoalfs.mds.ops.work import items_of
from shoalfs.mds.query import scans, trash
from shoalfs.mds.redundancy import deletion_guard, map_planner, protected_garbage, trash_reclaim
from shoalfs.mds.redundancy.map_change import Change
from shoalfs.mds.redundancy.target_table import Amount
from shoalfs.mds.store.bounds import BOUNDS
from shoalfs.mds.store.keys import U64_MAX
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

TRASH_YIELD_MS: Final = 5_000  # pause between two steps of this purge
COUNT_OPEN_MS: Final = 3_000  # a removed file that is open for so long counts again; unused leases end before
TRASH_TALLIED_MAX: Final = 500  # removed files whose sizes the leader adds up in one pass: 5 ms

_REBALANCE_MS: Final = 5_000  # after a check of all groups that found nothing to move, the pause until the next
# It is a millisecond for each group if that is longer: a check takes a two-hundredth of that.
_PAUSED_TARGETS_MIN: Final = 200  # with more, each task that looks at them takes milliseconds
# A large map is looked at less often, and changed more at a time: each epoch costs a copy of it, here and in mounts.
_MAP_REST_MS_MAX: Final = 900
_MAP_REST_US_PER_TARGET: Final = 400
_PLANNED_STEPS: Final = 500  # of the map's planner between two pauses: 2 to 6 ms
_ORPHANS_PER_ROUND: Final = 16_000
_REAPED_TOGETHER: Final = 4 * COMMAND_ITEMS_MAX  # in one proposal, which waits behind the batches of all mounts
_MARKED_TOGETHER: Final = 500  # sessions in one pass
_ITEMS_PER_TASK: Final = 4_096  # in one pass (`mds/ops/work.py`), so that dead disks and sessions are noticed meanwhile
_RELIEVED_PER_ROUND: Final = 4  # sessions, of each a sixteenth of its share of leases
_TRIMMED_PER_ROUND: Final = 16  # files, in turns
_CHUNKS_PER_COMMAND: Final = ENTRY_ITEMS_MAX
_TALLY_REST_MS: Final = 60_000  # because removed files that are still open can grow
# After the last close of a removed file, no client can begin to read it. Reads that are under way end, or get an error.
_REMOVED_GRACE_MS: Final = 5_000
_GARBAGE_ROWS: Final = 1_000  # read at a time, to find chunks that may be deleted
_GARBAGE_READS: Final = 8  # in one pass
_reaped: Final = msgspec.msgpack.Decoder(m.Reaped).decode
_reaped_many: Final = msgspec.msgpack.Decoder(m.ReapedMany).decode


class Proposal(NamedTuple):
    """Commands of session 0 that are proposed together, and the lines to log about them."""

    op: m.Op
    requests: Sequence[Message]
    text: str = ""
    level: int = logging.INFO


PAUSE: Final = Proposal(m.Op.SET_UPKEEP, ())
"""No commands: other tasks of the thread get their turn."""

type Steps = Generator[Proposal, Sequence[m.Outcome]]


def _with_pauses(planning: map_planner.Planning) -> Generator[Proposal, Sequence[m.Outcome], list[Change]]:
    steps = 0
    while True:
        try:
            steps += next(planning)
        except StopIteration as end:
            changes: list[Change] = end.value
            return changes
        if steps >= _PLANNED_STEPS:
            steps = 0
            yield PAUSE


def _purges(step: trash_reclaim.Step, cause: m.PurgeCause) -> list[m.PurgeTrash]:
    size, inos, entries = STEP_ITEMS_MAX, step.inos, step.entries
    of_inodes = [m.PurgeTrash(inos[at : at + size], (), cause) for at in range(0, len(inos), size)]
    return [m.PurgeTrash((), entries[at : at + size], cause) for at in range(0, len(entries), size)] + of_inodes


class Readable(Protocol):
    """What this module needs of a store."""

    def read(self) -> AbstractContextManager[BulkTxn]: ...


@dataclass(frozen=True)
class Clock:
    """A monotonic clock in milliseconds, and the time of day."""

    now_ms: Callable[[], int]
    now_ns: Callable[[], int]


class BackgroundPlan:
    """Plans the commands of the leader's background passes.

    ``grace_ms``: how long a chunk stays readable after it became garbage. ``out_ms``: how long a target may be down
    before it is replaced. ``is_full``: whether rows fill the metadata store.
    """

    def __init__(
        self,
        store: Readable,
        state: LeaderState,
        clock: Clock,
        *,
        grace_ms: int,
        out_ms: int,
        is_full: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._is_full = is_full
        self._state = state
        self._clock = clock
        self._grace_ms = grace_ms
        self.out_ms = out_ms
        self._closed_before: Sequence[InodeId] = ()  # orphans that no session had open in the last pass
        self._orphans_after = 0  # where the next pass goes on, so that open ones hide no others
        self._open_since_ms: dict[InodeId, int] = {}  # of orphans, while there are quotas
        self._removed_open: deque[tuple[int, InodeId]] = deque()  # when each was removed; likewise
        self._held_after = 0  # as ``_orphans_after``
        self._planner = map_planner.Planner()
        self._map_at_ms = 0
        self._share_at_ms = 0
        self._rebalance_at_ms = 0
        self._yield_at_ms = 0

    def one(self) -> Steps:
        """All tasks, in this order."""
        yield from self.expire_sessions()
        yield from self.mark_silent()
        self.share_leases()
        yield from self.look_at_map()
        yield from self.empty_trash()
        yield from self.yield_trash()
        yield from self.reap_orphans()
        yield from self.count_open_trash()
        yield from self.trim_files()
        yield from self.collect_garbage()

    def share_leases(self) -> None:
        """Counting them looks at every session. If none holds too many, that rests for a millisecond for each."""
        coherence, now_ms = self._state.coherence, self._clock.now_ms()
        if coherence is None or now_ms < self._share_at_ms:
            return
        if not coherence.keep_within(fair_share.LEASES_MAX, _RELIEVED_PER_ROUND):
            self._share_at_ms = now_ms + self._state.sessions.count

    def look_at_map(self) -> Steps:
        """Note lost targets and change the map, with rests in a large cluster unless a pool waits for its groups."""
        now_ms = self._clock.now_ms()
        if now_ms < self._map_at_ms:
            return
        with self._store.read() as txn:
            index = self._state.map_index(txn)
        is_large = len(index.targets) > _PAUSED_TARGETS_MIN
        if is_large and new_groups.lacking(index) is None:
            self._map_at_ms = now_ms + min(_MAP_REST_MS_MAX, len(index.targets) * _MAP_REST_US_PER_TARGET // 1000)
        for task in (self.note_lost_targets, self.change_map):
            yield from task()
            if is_large:
                yield PAUSE

    def follow(self) -> None:
        """Instead of a pass, while another node leads: keep up with the map, so that a new leader need not read all
        that has changed for hours before it answers."""
        with self._store.read() as txn:
            self._state.map_index(txn)

    def expire_sessions(self) -> Steps:
        sessions, now_ms = self._state.sessions, self._clock.now_ms()
        lapsed, expired = sessions.lapse(now_ms), sessions.expire(now_ms)
        if self._state.coherence is not None:
            for session in lapsed:
                self._state.coherence.recalls.end_attempts(session)
        if kept := [session for session in lapsed if sessions.accepts(session)]:
            why = "is silent: it keeps its writes and locks until another client needs them"
            yield PAUSE._replace(text="\n".join(f"session {one} {why}" for one in kept), level=logging.WARNING)
        for session in expired:
            text = f"session {session} expired: it is silent, and was fenced, in another client's way, or out of time"
            yield Proposal(m.Op.END_SESSION, [m.EndSession(session, expired=True)], text, logging.WARNING)
            self._state.session_ended(session)

    def mark_silent(self) -> Steps:
        """Make the marks in the log agree with the silent sessions. One counts as marked from before the proposal that
        marks it until the one that removes the mark is applied."""
        sessions = self._state.sessions
        if not (due := sorted(sessions.silent ^ sessions.marked)[:_MARKED_TOGETHER]):
            return
        requests = [m.NoteSilence(session, session in sessions.silent) for session in due]
        sessions.marked.update(due)
        term = self._state.term
        outcomes = yield Proposal(m.Op.NOTE_SILENCE, requests)
        for request, outcome in zip(requests, outcomes, strict=True):
            if not (request.is_silent or outcome.code) and self._state.term == term:
                sessions.marked.discard(request.session)

    def note_lost_targets(self) -> Steps:
        with self._store.read() as txn:
            index = self._state.map_index(txn)
        lost = self._state.targets.lost(index.targets, self._clock.now_ms())[: map_planner.CHANGES_PER_ROUND_MAX]
        if lost:
            usages = [self._state.targets.usage(target) for target in lost]
            whys = [(usage and usage.failed) or "no heartbeat" for usage in usages]
            text = "\n".join(f"target {t} is declared down: {why}" for t, why in zip(lost, whys, strict=True))
            requests = [m.SetTargetState(target, m.TargetState.DOWN) for target in lost]
            yield Proposal(m.Op.SET_TARGET_STATE, requests, text, logging.WARNING)

    def change_map(self) -> Steps:
        now_ms = self._clock.now_ms()
        with self._store.read() as txn:
            view = map_planner.View(
                index=self._state.map_index(txn),
                repairs=self._state.repairs,
                answers=lambda target: self._state.targets.answers(target, now_ms),
                is_opening=lambda target: self._state.targets.is_opening(target, now_ms),
                used_bytes=self._state.targets.used_bytes,
                now_ns=self._clock.now_ns(),
                out_ms=self.out_ms,
                led_ms=self._state.targets.led_ms(now_ms),
                rebalance=now_ms >= self._rebalance_at_ms and not map_store.load_upkeep(txn).rebalance_paused,
            )
        self._state.absences = view.absences
        changes = self._still_due((yield from _with_pauses(self._planner.changes(view))), view.index)
        # After moves, the next ones are looked for as soon as these have ended.
        if view.rebalance and not (self._planner.is_rebalancing or changes or view.index.moving):
            self._rebalance_at_ms = now_ms + max(_REBALANCE_MS, len(view.index.groups))
        # All changes of a kind go together, because the leader has to read the map again for each epoch.
        for op in dict.fromkeys(change.op for change in changes):
            same = [change for change in changes if change.op is op]
            yield Proposal(op, [change.request for change in same], "\n".join(change.text for change in same))

    def _still_due(self, changes: list[Change], planned: MapIndex) -> list[Change]:
        """Return the changes without those of targets that have changed during a pause.

        Changes of groups name their epoch.
        """
        if not changes:
            return changes
        with self._store.read() as txn:
            targets = self._state.map_index(txn).targets
        return [
            change
            for change in changes
            if not isinstance(change.request, m.SetTargetState)
            or targets.get(change.request.target) == planned.targets[change.request.target]
        ]

    def empty_trash(self) -> Steps:
        with self._store.read() as txn:
            now_ns = self._clock.now_ns()
            inos, entries = trash.due(txn, now_ns, TRASH_LIST_MAX), trash.due_entries(txn, now_ns, TRASH_LIST_MAX)
        if inos or entries:
            yield Proposal(m.Op.PURGE_TRASH, _purges(trash_reclaim.Step(inos, entries=entries), m.PurgeCause.DUE))

    def yield_trash(self) -> Steps:
        """Purge the trash before its time if space is short (:mod:`shoalfs.mds.redundancy.trash_reclaim`)."""
        now_ms, state = self._clock.now_ms(), self._state
        with self._store.read() as txn:
            index = state.map_index(txn)
            state.trash_tally.look(txn, index, now_ms, TRASH_TALLIED_MAX, _TALLY_REST_MS)
            pools = tuple(islice(state.pressure.trash_wanted_bytes, 1))
            wanted_bytes = state.pressure.trash_wanted_bytes.pop(pools[0]) if pools else 0
            if now_ms < self._yield_at_ms and not wanted_bytes:
                return
            self._yield_at_ms = now_ms + TRASH_YIELD_MS
            state.nearly_full = trash_reclaim.nearly_full(index, state.targets)
            is_full = self._is_full()
            searches = state.pressure.trash_searches
            if not (wanted_bytes or state.nearly_full or state.pressure.is_on(now_ms)):
                searches.clear()
            if not (is_full or wanted_bytes) or deletion_guard.is_held(txn):
                return
            if not deletion_guard.all_heard(index, state.targets):
                return
            if is_full:
                step = trash_reclaim.for_full_store(txn, state.trash_tally.count)
            else:
                history, search = state.history(), searches.get(pools[0])
                if search is None or not search.goes_on(history):
                    search = trash_reclaim.Search(txn, pools[0], history, state.trash_tally)
                    searches[pools[0]] = search
                step = search.step(txn, index, history, wanted_bytes, now_ms)
        if step.inos or step.entries:
            which = f"{len(step.inos) + len(step.entries)} removed files of those who have most in the trash"
            why = f"targets are {state.nearly_full[0].percent} % full" if state.nearly_full else "a writer needs space"
            text = (
                f"the metadata store is full: {which} are purged"
                if is_full
                else f"{why}: {which} ({step.freed_bytes >> 20} MiB on disks) are purged"
            )
            cause = m.PurgeCause.FULL_STORE if is_full else m.PurgeCause.FULL_POOL
            yield Proposal(m.Op.PURGE_TRASH, _purges(step, cause), text, logging.WARNING)

    def reap_orphans(self) -> Steps:
        """Remove inodes without a name that no session has open. From this decision on, none may open them."""
        with self._store.read() as txn:
            orphans = scans.orphans(txn, _ORPHANS_PER_ROUND, self._orphans_after)
        after, self._orphans_after = self._orphans_after, orphans[-1] if len(orphans) == _ORPHANS_PER_ROUND else 0
        # A file that was just created without a name counts as open a moment later, so only orphans seen twice are
        # removed.
        due = self._closed_before
        self._closed_before = self._closed_among(orphans)
        yield from self._reap(deque((yield from self._reap_small(due))))
        yield from self._count_open(after, set(orphans).difference(self._closed_before))

    def _closed_among(self, orphans: Sequence[InodeId]) -> list[InodeId]:
        with self._store.read() as txn:
            return [ino for ino in orphans if self._is_closed(txn, ino)]

    def _is_closed(self, txn: ReadTxn, ino: InodeId) -> bool:
        """A file that is partly removed is of no use to a client that has returned to it."""
        return not self._state.sessions.may_be_open(ino) or inodes.is_partly_reaped(txn, ino)

    def _count_open(self, after: int, opened: set[InodeId]) -> Steps:
        """Count removed files again that stay open. ``opened``: those among the orphans of this pass, which began
        behind ``after``."""
        now_ms, before, last = self._clock.now_ms(), self._open_since_ms, self._orphans_after
        self._open_since_ms = {ino: at_ms for ino, at_ms in before.items() if ino <= after or 0 < last < ino}
        with self._store.read() as txn:
            if not opened or not usage.has_quotas(txn):
                return
            self._open_since_ms |= {ino: before.get(ino, now_ms) for ino in opened}
            old = [ino for ino in sorted(opened) if now_ms - self._open_since_ms[ino] >= COUNT_OPEN_MS]
            due = list(islice(scans.not_held(txn, old), STEP_ITEMS_MAX))
        if due:
            yield Proposal(m.Op.COUNT_OPEN, [m.CountOpen(ino) for ino in due])

    def count_open_trash(self) -> Steps:
        """Count files in the trash that stay open, and stop that once they are closed. Most closes have done the latter
        already, but not the end of a session."""
        sessions, now_ms, waiting = self._state.sessions, self._clock.now_ms(), self._removed_open
        removed, opened = sessions.take_removed(), list[InodeId]()
        with self._store.read() as txn:
            if removed and inodes.load_counters(txn).trashed and usage.has_quotas(txn):
                waiting.extend((now_ms, ino) for ino in removed)
            while waiting and now_ms - waiting[0][0] >= COUNT_OPEN_MS and len(opened) < STEP_ITEMS_MAX:
                if sessions.may_be_open(ino := waiting.popleft()[1]):
                    opened.append(ino)
            due = [m.CountOpen(ino) for ino in scans.not_held(txn, opened) if not scans.is_orphan(txn, ino)]
        if due:
            yield Proposal(m.Op.COUNT_OPEN, due)
        with self._store.read() as txn:  # only now: meanwhile a program may have opened one again, and reserved room
            held = scans.held(txn, STEP_ITEMS_MAX, self._held_after)
            self._held_after = held[-1] if len(held) == STEP_ITEMS_MAX else 0
            closed = [ino for ino in held if not sessions.may_be_open(ino) and not scans.is_orphan(txn, ino)]
        if closed:
            yield Proposal(m.Op.COUNT_OPEN, [m.CountOpen(ino, is_closed=True) for ino in closed])

    def _reap_small(self, due: Sequence[InodeId]) -> Generator[Proposal, Sequence[m.Outcome], list[InodeId]]:
        """Remove the small files among those that are still orphans, and not open. Returns the other orphans."""
        left, state = list[InodeId](), self._state
        for batch in batched(due, _REAPED_TOGETHER, strict=False):
            some = self._closed_among([ino for ino in batch if ino not in state.reaping])
            with self._store.read() as txn:
                closed = scans.whole_orphans(txn, some)
                left += [ino for ino in sorted(set(some).difference(closed)) if scans.is_orphan(txn, ino)]
            if not closed:
                continue
            requests = [m.ReapMany(inos) for inos in batched(closed, COMMAND_ITEMS_MAX, strict=False)]
            (reaping := state.reaping).update(closed)
            outcomes = yield Proposal(m.Op.REAP_MANY, requests)
            reaping.difference_update(closed)
            for request, outcome in zip(requests, outcomes, strict=True):
                left += (others := request.inos if outcome.code else _reaped_many(outcome.body).left)
                if state.coherence is not None:
                    state.coherence.table.removed_files(set(request.inos).difference(others))
        return left

    def _reap(self, due: deque[InodeId]) -> Steps:
        """Files that are half removed stay in ``reaping`` from one pass to the next, and come first."""
        reaping, items_left = self._state.reaping, _ITEMS_PER_TASK
        while (reaping or due) and items_left > 0:
            closed, items = self._next_reaped(due)
            if not closed:
                return
            reaping.update(closed)
            outcomes = yield Proposal(m.Op.REAP, [m.Reap(ino) for ino in closed])
            items_left -= items
            for ino, outcome in zip(closed, outcomes, strict=True):
                if outcome.code or _reaped(outcome.body).done:
                    reaping.discard(ino)
                    if not outcome.code and self._state.coherence is not None:
                        self._state.coherence.table.removed(ino)

    def _next_reaped(self, due: deque[InodeId]) -> tuple[list[InodeId], int]:
        """Take a step's worth of those that are still orphans, and not open. Returns them, and their items."""
        closed, items, reaping = list[InodeId](), 0, self._state.reaping
        due.extendleft(sorted(reaping))
        with self._store.read() as txn:
            while due and items < STEP_ITEMS_MAX:
                ino = due.popleft()
                if not scans.is_orphan(txn, ino) or not self._is_closed(txn, ino):
                    reaping.discard(ino)
                elif ino not in closed:
                    closed.append(ino)
                    items += items_of(txn, BOUNDS, m.command_of(m.Op.REAP, m.Reap(ino)))
        return closed, items

    def trim_files(self) -> Steps:
        """Remove extents that a truncation cut off. Invalidate a file that is done, because it takes less space now."""
        with self._store.read() as txn:
            files = deque(scans.cut_off(txn, _TRIMMED_PER_ROUND))
        commands_left = _ITEMS_PER_TASK // BOUNDS.cut_max
        while files and commands_left:
            ino, commands_left = files.popleft(), commands_left - 1
            (outcome,) = yield Proposal(m.Op.TRIM, [m.Trim(ino)])
            if not (outcome.code or msgspec.msgpack.decode(outcome.body, type=m.Trimmed).done):
                files.append(ino)
            elif self._state.coherence is not None:
                self._state.coherence.attributes_changed(ino)

    def collect_garbage(self) -> Steps:
        """Order the deletion of garbage whose grace period is over, or that an operator wants deleted at once, and of
        some chunks of removed files. Remove the records of chunks that all their targets have deleted."""
        garbage, strays = self._state.garbage, self._state.strays
        with self._store.read() as txn:
            if not strays and not scans.counts(txn).garbage_chunks:
                garbage.delay_reason = ""
                garbage.freed.clear()
                return
            index, targets = self._state.map_index(txn), self._state.targets
            if deletion_guard.is_held(txn) or not deletion_guard.all_heard(index, targets):
                strays.clear()
                return
            is_short, is_store_full = deletion_guard.is_space_short(index, targets), self._is_full()
            gone = garbage.early(self._clock.now_ms() - self._grace_ms)
            reason = "" if is_store_full else deletion_guard.reason_to_delay(txn, index, targets, gone)
        was_delayed, garbage.delay_reason = garbage.delay_reason, reason
        if reason and not was_delayed:
            yield PAUSE._replace(text=f"deletion is delayed: {reason}: see `shoal gc status`", level=logging.WARNING)
        if strays:
            found = tuple(ChunkId(chunk) for chunk in islice(strays, _CHUNKS_PER_COMMAND))
            text = f"{len(found)} chunks belong to no file and no live session: added to the garbage"
            yield Proposal(m.Op.ADD_GARBAGE, [m.ChunkList(found)], text)
            strays.difference_update(found)
        grace_ms = max(self._grace_ms, DELETION_DELAY_MS if reason and not is_short else 0)
        yield from self._order_deletions(grace_ms, is_store_full=is_store_full)
        while done := garbage.take_done(_CHUNKS_PER_COMMAND):
            yield Proposal(m.Op.DROP_GARBAGE, [m.ChunkList(done)])

    def _order_deletions(self, grace_ms: int, *, is_store_full: bool) -> Steps:
        """A full metadata store protects no garbage, because its rows have to go."""
        garbage = self._state.garbage
        garbage.rewind(self._clock.now_ms())
        for _ in range(_GARBAGE_READS):
            with self._store.read() as txn:
                index = self._state.map_index(txn)
                garbage.let_go(index)
                if (count := min(garbage.room(), _GARBAGE_ROWS)) <= 0:
                    return
                now_ns, ordered_ns = self._clock.now_ns(), map_store.load_upkeep(txn).deletions_due_ns or 0
                before_ns = max(now_ns - grace_ms * 1_000_000, ordered_ns + 1)
                kept = {} if is_store_full else protected_garbage.kept_after(txn, garbage, now_ns)
                garbage.add(protected_garbage.released(txn, garbage, kept, count), index)
                due = scans.garbage_before(txn, before_ns, count, garbage.due_through)
                garbage.add(protected_garbage.pass_over(txn, garbage, kept, due), index)
                garbage.due_through = due[-1] if due else garbage.due_through
                if len(due) < count:
                    self._order_early(txn, index, before_ns, now_ns, is_store_full=is_store_full)
                    return
            yield PAUSE

    def _order_early(self, txn: ReadTxn, index: MapIndex, after_ns: int, now_ns: int, *, is_store_full: bool) -> None:
        """Delete chunks of removed files within seconds: all those of scratch directories, and all if the metadata
        store is full. Otherwise at most half of what the mass-deletion limit allows, so that most of a mistaken removal
        remains."""
        garbage, now_ms = self._state.garbage, self._clock.now_ms()
        before_ns = now_ns - _REMOVED_GRACE_MS * 1_000_000
        after = max(garbage.scratch_through, (after_ns, 0))
        scratch, garbage.scratch_through = scans.removed_garbage(
            txn, after, before_ns, _GARBAGE_ROWS, garbage.room(), scratch=True
        )
        garbage.add(scratch, index)
        room, gone = deletion_guard.room(txn, index, self._state.targets), garbage.early(now_ms - self._grace_ms)
        may_go = room.chunks // 2 - gone.chunks
        bytes_max = U64_MAX if is_store_full else room.size_bytes // 2 - gone.size_bytes
        if (count := garbage.room() if is_store_full else min(garbage.room(), may_go)) > 0:
            after = max(garbage.looked_through, (after_ns, 0))
            removed, garbage.looked_through = scans.removed_garbage(
                txn, after, before_ns, _GARBAGE_ROWS, count, bytes_max=bytes_max
            )
            garbage.add(removed, index)
            if removed and not is_store_full:
                garbage.note_early(now_ms, Amount(len(removed), sum(removed.values())))
