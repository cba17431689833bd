"""Sends a client's mutations to the leader, several in one request.

A request with twenty commands costs both sides little more than one with a single command. So a few workers send
requests, and each takes all commands that have arrived while the others were busy. There is no timer: a single mutation
is sent at once, by its caller. Each command has its own slot and its own outcome.

**No command waits because another one does.** The leader refuses a worker's request if any command in it would have to
wait for another client. The commands of each caller are then sent in a request of their own, which takes no worker.
"""

from collections import deque
from collections.abc import Callable, Sequence
from errno import E2BIG, EWOULDBLOCK
from itertools import groupby
from typing import Final, Protocol

import msgspec
import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import SessionId
from shoalfs.base.limits import COMMAND_BYTES_MAX, COMMAND_OVERHEAD_BYTES
from shoalfs.base.method import Method
from shoalfs.mds.messages import MUTATE, Command, Inode, Mutate, Mutated, Outcome
from shoalfs.transport.rpc.server import Reply
from shoalfs.transport.runner import Parked, park, wake

SHARED_REQUESTS_MAX: Final = 3  # of one client at a time; mutations that come meanwhile share the next request
SHARED_COMMANDS_MAX: Final = 64  # commands in one such request; their outcomes, below 1 KiB each, fit one reply


class Caller(Protocol):
    """What this module needs of mds.client.leader_finder.LeaderFinder."""

    async def call(self, method: Method[Mutate, Mutated], request: Mutate) -> Reply[Mutated]: ...


class Carried(msgspec.Struct, frozen=True):
    """The result of one mutation.

    ``leased``: the session may cache the inodes in the outcome. ``directories`` are those that the request has changed,
    as they are now, if the session may cache them.
    """

    outcome: Outcome
    leased: bool
    directories: tuple[Inode, ...]


class _Mutation(msgspec.Struct, eq=False):
    session: SessionId
    command: Command
    size_bytes: int
    caller: Parked  # the same for the commands of one caller
    may_wait: bool
    result: Carried | ShoalError | None = None
    settled: Callable[[], None] | None = None  # set if the caller was cancelled


def would_wait(result: object) -> bool:
    """Whether the leader has refused a request because it would have had to wait for another client."""
    return isinstance(result, PosixError) and result.errno == EWOULDBLOCK


def _take(queue: deque[_Mutation]) -> list[_Mutation]:
    """Take the first command, and those after it of the same session that fit into one request."""
    first = queue.popleft()
    taken, size_bytes = [first], first.size_bytes
    while queue and len(taken) < SHARED_COMMANDS_MAX and queue[0].session == first.session:
        size_bytes += queue[0].size_bytes
        if size_bytes > COMMAND_BYTES_MAX:
            break
        taken.append(queue.popleft())
    return taken


class RequestBatcher:
    """Sends a client's commands to the leader, several in one request.

    ``run`` must be running for commands to be sent. The slots of the session bound the queue.
    """

    def __init__(self, leader: Caller) -> None:
        self._leader = leader
        self._queue: deque[_Mutation] = deque()
        self._in_flight = 0  # requests of workers, and the one of a caller
        self._work = trio.lowlevel.ParkingLot()  # the commands of a whole turn of trio share a request

    async def carry_out(
        self,
        session: SessionId,
        commands: Sequence[Command],
        settled: Callable[[], None] = lambda: None,
        may_wait: bool = True,
    ) -> list[Carried | ShoalError]:
        """Have each command applied once. Returns for each the outcome, or the error that prevented one:
        PosixError(E2BIG) if it is too large, what the leader's call raises, and without ``may_wait`` one for which
        :func:`would_wait` holds. Cancelled: they may still be applied; ``settled`` is called, perhaps several times,
        when more of them are answered or have failed."""
        caller: Parked = {}
        mutations, results = [], []
        for command in commands:
            size_bytes = len(memoryview(command.body)) + COMMAND_OVERHEAD_BYTES
            mutations.append(mutation := _Mutation(session, command, size_bytes, caller, may_wait))
            if size_bytes > COMMAND_BYTES_MAX:
                mutation.result = PosixError(E2BIG, f"an operation is larger than {COMMAND_BYTES_MAX} bytes")
            else:
                self._queue.append(mutation)
        try:
            if session and may_wait and len(self._queue) == 1 and self._queue[0] in mutations and not self._in_flight:
                await self._send_own(self._queue.pop())
            else:
                self._work.unpark(count=len(mutations))
            for mutation in mutations:
                while mutation.result is None:
                    await park(caller)
                results.append(mutation.result)
        except trio.Cancelled:
            for mutation in mutations:
                mutation.settled = settled
            raise
        return results

    async def run(self) -> None:
        """Send commands until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(SHARED_REQUESTS_MAX):
                nursery.start_soon(self._carry, nursery)

    async def _carry(self, nursery: trio.Nursery) -> None:
        while True:
            while not self._queue:
                await self._work.park()
            taken = _take(self._queue)
            self._in_flight += 1
            try:
                reply = await self._ask(taken, at_once=True)
            finally:
                self._in_flight -= 1
            if not would_wait(reply):
                _answer(taken, reply)
                continue
            for _, group in groupby(taken, lambda mutation: id(mutation.caller)):
                own = list(group)
                if own[0].may_wait:
                    nursery.start_soon(self._send_waiting, own)
                else:
                    _answer(own, reply)

    async def _send_own(self, mutation: _Mutation) -> None:
        """Send a mutation from the caller's own task.

        If that task is cancelled, a worker repeats the command, to learn when it is decided. Its session applies it
        only once.
        """
        self._in_flight += 1
        try:
            _answer([mutation], await self._ask([mutation], at_once=False))
        except trio.Cancelled:
            self._queue.appendleft(mutation)
            self._work.unpark()
            raise
        finally:
            self._in_flight -= 1

    async def _send_waiting(self, own: list[_Mutation]) -> None:
        _answer(own, await self._ask(own, at_once=False))

    async def _ask(self, taken: list[_Mutation], *, at_once: bool) -> Mutated | ShoalError:
        request = Mutate(taken[0].session, tuple([one.command for one in taken]), at_once)
        try:
            return (await self._leader.call(MUTATE, request)).body
        except ShoalError as error:
            return error


def _answer(taken: list[_Mutation], reply: Mutated | ShoalError) -> None:
    for at, mutation in enumerate(taken):
        if isinstance(reply, ShoalError):
            mutation.result = reply
        else:
            mutation.result = Carried(
                reply.outcomes[at], at < len(reply.leased) and reply.leased[at], reply.directories
            )
        if mutation.caller:
            wake(mutation.caller)
        if mutation.settled is not None:
            mutation.settled()
