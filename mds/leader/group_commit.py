"""Group commit: operations that arrive while an entry is in flight are merged into the next entry.

An entry costs one disk sync on each node and one store transaction, whatever the number of its operations. So batches
grow under load, and an idle service adds no delay: there is no timer. Each entry gets the leader's time here, the only
clock of the state machine. `mds/leader/command_queue.py` says how much an entry gets, and in which order.

Registering a target can take milliseconds in a large cluster, and after a power cut thousands do it at once. So they
wait in a queue of their own, of which each entry takes one, or several that are quick: clients do not wait behind them,
nor does Raft. With one for each entry, slow syncs would let all wait until their servers give up and ask again.
"""

import errno
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import NotLeader, Overloaded, PosixError, ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import (
    COMMAND_BYTES_MAX,
    COMMAND_OVERHEAD_BYTES,
    ENTRY_BYTES_MAX,
    ENTRY_ITEMS_MAX,
    PROPOSALS_QUEUED_MAX,
)
from shoalfs.base.versions import OLDEST_VERSION
from shoalfs.mds.leader.command_queue import CommandQueue, Waiting
from shoalfs.mds.messages import Command, Op, Outcome
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.raft.interfaces import ReplicatedLog
from shoalfs.transport.rpc.reactor import Trigger

ENTRIES_IN_FLIGHT_MAX: Final = 2
REGISTRATIONS_QUEUED_MAX: Final = 256  # answered in two seconds or so; a server that waits longer asks again
QUICK_REGISTRATIONS_MAX: Final = 16  # in one entry

_NO_OUTCOME: Final = Outcome(0)


Done = Callable[[int, list[Outcome]], None]
Failed = Callable[[ShoalError], None]


class _Submission(msgspec.Struct):
    """Commands that came together and are answered together, though they may be in more than one entry."""

    done: Done
    failed: Failed
    is_valid: Callable[[], bool]
    outcomes: list[Outcome]
    missing: int  # commands without an outcome yet
    index: int = 0
    error: ShoalError | None = None

    def answer(self, position: int, index: int, outcome: Outcome | ShoalError) -> None:
        """Record the outcome of one command. After the last one, call ``done``, or ``failed`` if any has failed."""
        if isinstance(outcome, ShoalError):
            self.error = self.error or outcome
        else:
            self.outcomes[position], self.index = outcome, max(self.index, index)
        self.missing -= 1
        if self.missing:
            return
        if self.error is not None:
            self.failed(self.error)
        else:
            self.done(self.index, self.outcomes)


def _always() -> bool:
    return True


_Waiting = Waiting[_Submission]


class GroupCommit:
    """Gathers commands into log entries, and hands their outcomes back. :meth:`run` must be running."""

    def __init__(
        self,
        log: ReplicatedLog,
        now_ns: Callable[[], int],
        is_full: Callable[[], bool] = lambda: False,
        cluster_version: Callable[[], int] = lambda: OLDEST_VERSION,
        is_quick: Callable[[Command], bool] = lambda _: False,
        items_of: Callable[[Command], int] = lambda _: 1,
    ) -> None:
        self._log = log
        self.now_ns = now_ns
        self.is_full = is_full  # whether this node's store is; decides for all nodes while it leads
        self._cluster_version = cluster_version
        self._is_quick = is_quick  # of a registration
        self._items_of = items_of
        self.on_tmpfile: Callable[[SessionId, Command, Outcome], None] = lambda *_: None
        """Is called when a TMPFILE is applied before the rest of its request, so that it is not reaped meanwhile."""
        self._queue = CommandQueue[_Submission]()
        self._registrations: deque[_Waiting] = deque()
        self._trigger = Trigger(self._propose_queued)  # so the commands of one round share an entry
        self._in_flight = 0
        self._items_in_flight = 0
        self.entries = 0
        self.commands = 0

    @property
    def queued(self) -> int:
        """How many commands wait for an entry."""
        return len(self._queue.small) + len(self._queue.large) + len(self._registrations)

    @property
    def is_idle(self) -> bool:
        return not (self._in_flight or self._queue.small or self._queue.large)

    async def submit(self, session: SessionId, commands: Sequence[Command]) -> tuple[int, list[Outcome]]:
        """Have the commands committed and applied, in order.

        Returns the index of the entry that held the last one, and their outcomes. Raises the errors of :meth:`begin`
        and :meth:`ReplicatedLog.begin_proposal`. Cancelled: the commands may still be applied.
        """
        if not commands:
            await trio.lowlevel.checkpoint()
            return 0, []
        answered = trio.Event()
        index, outcomes, failure = 0, list[Outcome](), None

        def done(last_index: int, all_outcomes: list[Outcome]) -> None:
            nonlocal index, outcomes
            index, outcomes = last_index, all_outcomes
            answered.set()

        def failed(error: ShoalError) -> None:
            nonlocal failure
            failure = error
            answered.set()

        self.begin(session, commands, done, failed)
        await answered.wait()
        if failure is not None:
            raise failure
        return index, outcomes

    def begin(
        self,
        session: SessionId,
        commands: Sequence[Command],
        done: Done,
        failed: Failed,
        is_valid: Callable[[], bool] = _always,
        inodes: Iterable[InodeId] = (),
    ) -> None:
        """Queue at least one command for the next log entry, without waiting.

        ``done`` or ``failed`` is called once all have an outcome or have failed, in the step in which the last one was
        applied. ``is_valid`` is called just before they are proposed; if it returns False, they fail with NotLeader.
        They stay behind earlier commands of their session, and behind those with one of these ``inodes``; without a
        session, behind those of the same operation.

        Raises Overloaded when too many wait already, and PosixError(E2BIG); then none was queued.
        """
        assert commands
        if self.queued + len(commands) > PROPOSALS_QUEUED_MAX:
            raise Overloaded("the metadata service has too many operations waiting")
        registers = commands[0].op == Op.REGISTER_TARGET
        if registers and len(self._registrations) >= REGISTRATIONS_QUEUED_MAX:
            raise Overloaded("too many targets are registering")
        submission = _Submission(done, failed, is_valid, [_NO_OUTCOME] * len(commands), len(commands))
        waiting = []
        for position, command in enumerate(commands):
            size_bytes = len(command.body) + COMMAND_OVERHEAD_BYTES
            if size_bytes > COMMAND_BYTES_MAX:
                raise PosixError(errno.E2BIG, f"an operation is larger than {COMMAND_BYTES_MAX} bytes")
            waiting.append(Waiting(session, command, size_bytes, self._items_of(command), submission, position))
        if registers:
            self._registrations.extend(waiting)
        else:
            self._queue.add(waiting, ((session, 0 if session else commands[0].op), *inodes))
        if self._in_flight < ENTRIES_IN_FLIGHT_MAX:
            self._trigger.fire()

    async def run(self) -> None:
        """Propose entries until cancelled, ENTRIES_IN_FLIGHT_MAX at a time."""
        await self._trigger.run()

    def _propose_queued(self) -> None:
        """Propose waiting commands as entries, while fewer than ENTRIES_IN_FLIGHT_MAX are under way."""
        queue = self._queue
        while (queue.small or queue.large or self._registrations) and self._in_flight < ENTRIES_IN_FLIGHT_MAX:
            if self._registrations:
                queue.small.extendleft(reversed(self._next_registrations()))
            # Behind an entry that is over the bound, the other place is kept for small requests.
            if not (taken := queue.take(only_small=self._items_in_flight > ENTRY_ITEMS_MAX)):
                return
            self._propose(taken)

    def _next_registrations(self) -> list[_Waiting]:
        """Take the registrations for one entry: those that are quick, and at most one that is not."""
        taken: list[_Waiting] = []
        while self._registrations and len(taken) < QUICK_REGISTRATIONS_MAX:
            taken.append(self._registrations.popleft())
            if not self._is_quick(taken[-1].command):
                break
        return taken

    def _propose(self, taken: list[_Waiting]) -> None:
        """Encode the commands that are still valid as one entry with the leader's time, and hand it to Raft."""
        batch, commands, items = [], [], 0
        for waiting in taken:
            if waiting.submission.is_valid():
                batch.append(waiting)
                items += waiting.items
                commands.append((waiting.session, waiting.command))
            else:
                waiting.submission.answer(waiting.position, 0, NotLeader())
        if not batch:
            return
        entry = encode_entry(self.now_ns(), commands, is_full=self.is_full(), cluster_version=self._cluster_version())
        assert len(entry) <= ENTRY_BYTES_MAX, len(entry)
        self._in_flight += 1
        self._items_in_flight += items
        try:
            self._log.begin_proposal(entry, partial(self._ended, batch, items))
        except ShoalError as error:
            self._ended(batch, items, error)

    def _ended(self, batch: list[_Waiting], items: int, result: tuple[int, list[Outcome]] | ShoalError) -> None:
        """Pass the outcomes of an applied entry, or its failure, to those who submitted its commands."""
        self._in_flight -= 1
        self._items_in_flight -= items
        if self._queue.small or self._queue.large or self._registrations:
            self._trigger.fire()
        if isinstance(result, ShoalError):
            for waiting in batch:
                waiting.submission.answer(waiting.position, 0, result)
            return
        index, outcomes = result
        assert len(outcomes) == len(batch), (len(outcomes), len(batch))
        self.entries += 1
        self.commands += len(batch)
        for waiting, outcome in zip(batch, outcomes, strict=True):
            if waiting.submission.missing > 1 and waiting.command.op == Op.TMPFILE and not outcome.code:
                self.on_tmpfile(waiting.session, waiting.command, outcome)
            waiting.submission.answer(waiting.position, index, outcome)
