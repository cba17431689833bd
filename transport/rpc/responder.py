"""Carries out the requests and notifications that come over one connection, by the functions of its service."""

import logging
from collections import deque
from math import inf
from typing import TYPE_CHECKING, Any, Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import DeadlineExceeded, NotAllowed, NotLeader, PosixError, ShoalError, UnknownMethod
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.transport.rpc.drivers import Driver
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.runner import SharedTimer, Workers
from shoalfs.transport.wire.link import buffers_of, size_of
from shoalfs.transport.wire.session import Asked, Rejected, Session

if TYPE_CHECKING:
    from shoalfs.transport.rpc.connection import Connection

NOTIFIES_QUEUED_MAX: Final = 1_024  # notifications of a connection that wait for their handler

log: Final = logging.getLogger("shoal.transport.rpc")
_LOGGED_MAX: Final = 20  # for one connection, so that a peer that repeats its requests cannot fill the disk


class Refusals:
    """Logs each refused method once per connection, so that an operator sees why a program gets EPERM."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def note(self, error: object, peer: object) -> None:
        """Log that ``peer`` got ``error``, if that is a refusal and was not logged before. The text of ``peer`` names
        it."""
        if (
            not isinstance(error, NotAllowed | UnknownMethod)
            or len(self._logged) >= _LOGGED_MAX
            or str(error) in self._logged
        ):
            return
        self._logged.add(str(error))
        log.warning("refused to %s: %s", peer, error)


def is_failure(outcome: object) -> bool:
    """An errno is an answer, and so is the address of the leader."""
    return isinstance(outcome, ShoalError) and not isinstance(outcome, (PosixError, NotLeader))


class Responder:
    """Handlers run in ``nursery``. Each payload is given back to ``room`` when its request is done."""

    def __init__(
        self,
        connection: Connection,
        session: Session,
        driver: Driver,
        service: Service,
        room: PayloadBudget,
        nursery: trio.Nursery,
    ) -> None:
        self._connection = connection
        self._session = session
        self._driver = driver
        self._service = service
        self._room = room
        self._workers = Workers(nursery)
        self._limits: dict[Call, trio.CancelScope] = {}  # of the handlers that wait
        self._timer = SharedTimer(self._expire)
        self._refusals = Refusals()
        self._notifications: deque[tuple[Asked, Call]] = deque()  # a worker is carrying out the first one
        self._noted = trio.lowlevel.ParkingLot()
        self.is_full = False  # no further frame may be taken before `wait_for_room` has returned

    def take(self, asked: Asked) -> None:
        call = Call(self._session.peer, asked.arrived, asked.deadline - asked.arrived, self._connection)
        if asked.request_id:
            self._service.counters["requests"] += 1
            if (scope := self._workers.start(self._serve_request(asked, call))) is not None:
                self._limits[call] = scope
                if asked.deadline < self._timer.deadline:
                    self._timer.set(asked.deadline)
            return
        self._service.counters["notifications"] += 1
        self._notifications.append((asked, call))
        if len(self._notifications) == 1:
            self._workers.start(self._serve_notifications())
        self.is_full = len(self._notifications) > NOTIFIES_QUEUED_MAX

    def reject(self, rejected: Rejected) -> None:
        self._service.counters["requests_refused"] += 1
        self._refusals.note(rejected.reason, self._connection)
        if rejected.answer:
            self._driver.send([rejected.answer], True)

    async def wait_for_room(self) -> None:
        while self.is_full:
            await self._noted.park()

    def _frame_of(self, asked: Asked, result: Any) -> list[Buffer]:
        """The frame of a body, a body and a payload, or an error."""
        if not isinstance(result, ShoalError):
            body, buffers = (result[0], buffers_of(result[1])) if isinstance(result, tuple) else (result, [])
            sent_bytes = size_of(buffers) if buffers else 0
            try:
                head = self._session.reply(asked.request_id, asked.method, body, sent_bytes)
            except ShoalError as error:
                result = error
            else:
                if REGISTRY.is_timing:
                    self._count(asked, False, sent_bytes)
                return [head, *buffers]
        if REGISTRY.is_timing:
            self._count(asked, is_failure(result), 0)
        self._refusals.note(result, self._connection)
        return [self._session.error(asked.request_id, result)]

    def _count(self, asked: Asked, failed: bool, sent_bytes: int) -> None:
        took_s, received_bytes = trio.current_time() - asked.arrived, asked.payload.nbytes
        REGISTRY.served[asked.method.name].add(took_s, failed, received_bytes, sent_bytes)
        self._connection.served.add(took_s, failed, received_bytes, sent_bytes)

    def end(self) -> None:
        """The connection has ended, so its timer must not keep it in memory."""
        self._timer.set(inf)

    def _expire(self) -> None:
        now_s, next_s = trio.current_time(), inf
        for call, scope in self._limits.items():
            if (deadline := max(call.arrived, call.moved_at) + call.timeout_s) > now_s:
                next_s = min(next_s, deadline)
            else:
                scope.cancel()
        self._timer.set(next_s)

    async def _serve_request(self, asked: Asked, call: Call) -> None:
        result = None
        try:
            if call.timeout_s <= 0:
                raise DeadlineExceeded(f"{asked.method}: expired before it was begun")
            result = await self._service.handlers[asked.method.number](call, asked.request, asked.payload)
        except ShoalError as error:
            result = error
        finally:
            if (scope := self._limits.pop(call, None)) is not None and result is None and scope.cancel_called:
                self._service.counters["requests_expired"] += 1
                result = DeadlineExceeded(f"{asked.method}: not done in time")
            self._connection.progress.working.pop(call, None)
            if asked.payload:
                self._room.give_back(asked.payload.nbytes)
            if result is not None and self._connection.ended is None:
                self._driver.send(self._frame_of(asked, result), True)
            del result  # an error refers to this frame, and would keep all that the handler had until a collection

    async def _serve_notifications(self) -> None:
        queue = self._notifications
        try:
            while queue:
                asked, call = queue[0]
                try:
                    await self._service.handlers[asked.method.number](call, asked.request, asked.payload)
                except ShoalError as error:
                    log.debug("%s from %s failed: %s", asked.method, self._connection, error)
                queue.popleft()
                self._room.give_back(asked.payload.nbytes)
                if self.is_full:
                    self.is_full = False
                    self._noted.unpark()
                if queue:
                    await trio.lowlevel.checkpoint()
        finally:
            while queue:
                self._room.give_back(queue.pop()[0].payload.nbytes)
