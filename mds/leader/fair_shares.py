"""FairShares: keeps the clients that load the leader most from delaying the others.

The leader has one thread, and a request or an entry of the log runs to its end. So a program waits for all the work
that the leader has begun, and the leader must begin only a little at a time.

A client is *heavy* if its recent requests cost more than half of what the busiest client's did, and otherwise *light*.
Light clients are served at once. While there is one, the leader asks heavy clients for short batches. If it is
also saturated, their requests wait in a fair queue, from which it takes one short *turn* at a time. Turns grow while
they leave the leader idle, as with a slow disk.

A request waits before its handler begins, as if the network were slower. It holds nothing meanwhile.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final, Never

import msgspec
import trio

from shoalfs.base.fair_queue import FairQueue
from shoalfs.base.method import AnyMethod
from shoalfs.mds import messages as m
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.change_log import READ_ARRIVALS, READ_CHANGE_LOG
from shoalfs.mds.messages.readers import LEASE_DIRECTORIES
from shoalfs.mds.model.step import PACKED_FILES_PER_STEP, count_of
from shoalfs.mds.query.stored_replies import StoredListings, StoredMutated
from shoalfs.transport.rpc import reactor
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.service import Call, Handler, Service
from shoalfs.transport.runner import Parked, park, wake
from shoalfs.transport.waiting import Bell

# The unit of costs is the time in which one entry of a directory is read.
REQUEST_COST: Final = 4
STEP_COST: Final = 4  # also of any other command
BULK_COST: Final = 40 * STEP_COST  # no batch is cut to less: an entry of the log costs as much as ten steps
BATCHES_COST: Final = 64 * STEP_COST  # of one batch of each heavy client
TURN_COST_MIN: Final = 8 * STEP_COST
TURN_COST_MAX: Final = 256 * STEP_COST
PERIOD_S: Final = 0.25  # after each, earlier costs count half
SATURATED: Final = 0.85  # the part of a period in which the thread had work
UNDERUSED: Final = 0.7

_BYTES_PER_COST: Final = 1_024
_ENTRIES_PER_TURN_MAX: Final = 2  # of the log: then the next turn begins, although light clients keep the log busy
_TURN_S_MAX: Final = 0.2  # likewise, although the log stands still

# Other requests never wait: they keep a session alive, or release what another client may be waiting for.
_SMALL_READS: Final[tuple[AnyMethod, ...]] = (
    m.LOOKUP, m.GETATTR, m.READLINK, m.ACCESS, m.OPEN, m.GET_EXTENTS, m.GETXATTR, m.LISTXATTR, m.STATFS, m.GET_USAGE,
    m.CLAIM, m.LEASE_WRITE, m.LEASE_FREE, m.GET_CREDITS,
)  # fmt: skip
_BULK_READS: Final[tuple[AnyMethod, ...]] = (
    m.READDIR, m.READDIR_MANY, m.LOOKUP_MANY, m.GETXATTR_MANY, m.FETCH_FILES, LEASE_DIRECTORIES, READ_CHANGE_LOG,
    READ_ARRIVALS,
)  # fmt: skip
_MUTATED: Final = (m.Mutated, StoredMutated)
_STEPS: Final = m.Op.STEPS
_steps_in: Final = msgspec.msgpack.Decoder(m.Steps).decode


@dataclass(slots=True, eq=False)
class _Waiting:
    client: Connection
    cost: int
    turn: Parked


def _cost_of(command: m.Command) -> tuple[int, int]:
    """Return the cost of a command, and the number of its steps."""
    try:
        singles, files = count_of(_steps_in(command.body).steps) if command.op == _STEPS else (1, 0)
    except msgspec.DecodeError, RecursionError:  # the state machine refuses it
        singles, files = 1, 0
    cost = singles * STEP_COST + files * STEP_COST // PACKED_FILES_PER_STEP
    return cost + len(command.body) // _BYTES_PER_COST, singles + files


def _items_in(result: Any) -> int:
    """Count the items in the reply to a bulk read. Its longest field has an element for each."""
    reply = result[0] if isinstance(result, tuple) else result
    if isinstance(reply, StoredListings):
        return sum([1 + len(listing.entries) for listing in reply.items if listing])
    return max([len(field) for field in msgspec.structs.astuple(reply) if isinstance(field, tuple | bytes)], default=0)


class FairShares:
    """Wraps the handlers that ``service`` has. :meth:`run` must be running. ``busy_s``: for how long this thread has
    had work."""

    def __init__(self, service: Service, state: LeaderState, batcher: GroupCommit, busy_s: Callable[[], float]) -> None:
        self._state = state
        self._batcher = batcher
        self._busy_s = busy_s
        self._costs = defaultdict[Connection, int](int)
        self._heavy_cost = inf  # above which a client is heavy; infinite while none is light
        self._turn_cost = 0  # 0: the leader is not saturated
        self._period_at_s, self._period_busy_s = trio.current_time(), busy_s()
        self._queue = FairQueue[_Waiting]()
        self._waiting: dict[Connection, dict[_Waiting, None]] = {}  # until they have begun
        self._changed = Bell()
        self._mailbox = reactor.current().mailbox
        self._counters = service.counters
        for method in (m.MUTATE, *_SMALL_READS, *_BULK_READS):
            if (handler := service.handlers.get(method.number)) is not None:
                service.replace(method, partial(self._handle, handler, method in _BULK_READS))

    def _handle(
        self, handler: Handler[Any, Any], is_bulk_read: bool, call: Call, request: Any, payload: memoryview
    ) -> Awaitable[Any]:
        """The only call that a small request costs a leader that is not saturated."""
        if call.arrived >= self._period_at_s + PERIOD_S:
            self._end_period()
        client, cost, steps = call.connection, REQUEST_COST, 0
        if type(request) is m.Mutate:
            if not request.session:
                return handler(call, request, payload)
            for more_cost, more_steps in map(_cost_of, request.commands):
                cost, steps = cost + more_cost, steps + more_steps
        self._costs[client] += cost
        is_long = cost > BULK_COST or steps * STEP_COST >= BULK_COST
        if self._turn_cost or self._waiting or is_bulk_read or (is_long and self._state.batch_cost_max):
            return self._serve(partial(handler, call, request, payload), client, cost, steps, is_bulk_read)
        return handler(call, request, payload)

    async def _serve(
        self, begin: Callable[[], Awaitable[Any]], client: Connection, cost: int, steps: int, is_bulk_read: bool
    ) -> Any:
        is_heavy = self._costs[client] > self._heavy_cost
        if self._waiting:
            self._changed.ring()  # this request may begin a recall
        if client in self._waiting or (is_heavy and self._turn_cost and client not in self._recalled()):
            waiting = _Waiting(client, BULK_COST if is_bulk_read else cost, {})
            self._queue.add(waiting, id(client), cost)
            await self._wait(waiting)
        try:
            result = await begin()
        finally:
            if self._waiting:
                self._changed.ring()
        if is_bulk_read:
            self._costs[client] += (items := _items_in(result))
            if is_heavy and self._turn_cost:
                self._queue.charge(id(client), items)
        elif type(result) in _MUTATED and self._state.batch_cost_max and client not in self._recalled():
            cost_max = self._state.batch_cost_max  # the next batch is probably like this one, and files may be packed
            return msgspec.structs.replace(result, steps_max=max(cost_max // STEP_COST, cost_max * steps // cost))
        return result

    async def _wait(self, waiting: _Waiting) -> None:
        self._counters["requests_held"] += 1
        of_client = self._waiting.setdefault(waiting.client, {})
        of_client[waiting] = None
        self._changed.ring()
        try:
            await park(waiting.turn)
            await trio.lowlevel.checkpoint_if_cancelled()  # its connection may have been replaced meanwhile
        finally:
            self._queue.discard(waiting)
            del of_client[waiting]
            if not of_client:
                del self._waiting[waiting.client]

    def _recalled(self) -> Collection[Connection]:
        return () if self._state.coherence is None else self._state.coherence.recalls.awaited()

    def _end_period(self) -> None:
        now_s, busy_s = trio.current_time(), self._busy_s()
        passed_s = max(now_s - self._period_at_s, PERIOD_S)
        busy = (busy_s - self._period_busy_s) / passed_s
        self._period_at_s, self._period_busy_s = now_s, busy_s
        periods = int(passed_s / PERIOD_S)
        self._costs = defaultdict(int, {one: left for one, cost in self._costs.items() if (left := cost >> periods)})
        half = max(self._costs.values(), default=0) / 2
        heavy = sum([cost > half for cost in self._costs.values()])
        if heavy == len(self._costs) or half < TURN_COST_MIN:
            self._heavy_cost, self._turn_cost, self._state.batch_cost_max = inf, 0, 0
            return
        if busy >= SATURATED:
            self._turn_cost = max((self._turn_cost or TURN_COST_MAX) // 4, TURN_COST_MIN)
        elif busy < UNDERUSED:
            self._turn_cost = 2 * self._turn_cost if self._turn_cost < TURN_COST_MAX else 0
        self._heavy_cost = half
        self._state.batch_cost_max = max(BULK_COST, min(self._turn_cost or BATCHES_COST, BATCHES_COST // heavy))

    async def run(self) -> Never:
        """Begin turns until cancelled."""
        queue, batcher = self._queue, self._batcher
        while True:
            while not queue.items:
                await self._changed.wait()
            entries, until_s = batcher.entries + _ENTRIES_PER_TURN_MAX, trio.current_time() + _TURN_S_MAX
            is_due = False
            while True:
                self._release_recalled()
                was_due, is_due = (
                    is_due,
                    batcher.is_idle or batcher.entries >= entries or trio.current_time() >= until_s,
                )
                if was_due and is_due:
                    break
                await (self._next_round() if is_due else self._changed.wait(until_s))
            self._begin_turn()

    async def _next_round(self) -> None:
        """Return when the replies so far are sent, and the requests that have come meanwhile are read."""
        begun = Bell()
        self._mailbox.post(begun.ring)
        await begun.wait()

    def _begin_turn(self) -> None:
        left = self._turn_cost or TURN_COST_MAX
        while self._queue.items and left > 0:
            waiting = self._queue.pop()
            wake(waiting.turn)
            left -= waiting.cost

    def _release_recalled(self) -> None:
        for client in self._recalled():
            for waiting in self._waiting.get(client, ()):
                self._queue.discard(waiting)
                wake(waiting.turn)
