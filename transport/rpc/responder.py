"""Carries out the requests and notifications that come over one connection, by the functions of its service."""

import logging
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import DeadlineExceeded, NotLeader, PosixError, ShoalError
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.transport.rpc.drivers import Driver
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.rpc.refusals import Refusals
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.link import buffers_of, size_of
from shoalfs.transport.wire.session import Asked, Rejected, Session

if TYPE_CHECKING:
    from shoalfs.transport.rpc.connection import Connection

NOTIFIES_QUEUED_MAX: Final = 1_024  # notifications of a connection that wait for their handler

log: Final = logging.getLogger("shoal.transport.rpc")


def is_failure(outcome: object) -> bool:
    """An errno is an answer, and so is the address of the leader."""
    return isinstance(outcome, ShoalError) and not isinstance(outcome, (PosixError, NotLeader))


class Responder:
    """Handlers run in ``nursery``. Each payload is given back to ``room`` when its request is done."""

    def __init__(
        self,
        connection: "Connection",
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
        self._prompts = service.prompts
        self._room = room
        self._nursery = nursery
        self._refusals = Refusals()
        self._notifications: deque[Asked] = deque()  # a task is carrying out the first one
        self._noted = trio.lowlevel.ParkingLot()
        self.is_full = False  # no further frame may be taken before `wait_for_room` has returned

    def take(self, asked: Asked) -> None:
        if asked.request_id:
            self._service.counters["requests"] += 1
            if not self._answer_promptly(asked):
                self._nursery.start_soon(self._serve_request, asked)
            return
        self._service.counters["notifications"] += 1
        if not self._notifications:
            if self._answer_promptly(asked):
                return
            self._nursery.start_soon(self._serve_notifications)
        self._notifications.append(asked)
        self.is_full = len(self._notifications) > NOTIFIES_QUEUED_MAX

    def reject(self, rejected: Rejected) -> None:
        self._service.counters["requests_refused"] += 1
        self._refusals.note(rejected.reason, self._connection)
        if rejected.answer:
            self._driver.send([rejected.answer], True)

    async def wait_for_room(self) -> None:
        while self.is_full:
            await self._noted.park()

    def _answer_promptly(self, asked: Asked) -> bool:
        """Carry it out without a task. Returns False if that is not possible."""
        prompt = self._prompts.get(asked.method.number)
        if prompt is None or asked.deadline <= asked.arrived:
            return False
        call = Call(self._session.peer, asked.arrived, asked.deadline - asked.arrived, self._connection)
        try:
            return prompt(call, asked.request, asked.payload, partial(self._done, asked))
        except ShoalError as error:
            self._done(asked, error)
            return True

    def _done(self, asked: Asked, result: Any) -> None:
        if asked.payload:
            self._room.give_back(asked.payload.nbytes)
        self._answer(asked, result)

    def _answer(self, asked: Asked, result: Any) -> None:
        if not asked.request_id:
            if isinstance(result, ShoalError):
                log.debug("%s from %s failed: %s", asked.method, self._connection, result)
        elif self._connection.ended is None:
            self._driver.send(self._frame_of(asked, result), True)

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

    async def _serve_request(self, asked: Asked) -> None:
        try:
            with trio.move_on_at(asked.deadline) as limit:
                return self._answer(asked, await self._handle(asked, limit))
            self._service.counters["requests_expired"] += 1
            self._answer(asked, DeadlineExceeded(f"{asked.method}: not done in time"))
        finally:
            self._room.give_back(asked.payload.nbytes)

    async def _serve_notifications(self) -> None:
        queue = self._notifications
        try:
            while queue:
                await trio.lowlevel.checkpoint_if_cancelled()
                result = await self._handle(queue[0])
                self._done(queue.popleft(), result)
                self.is_full = False
                self._noted.unpark()
                if queue:
                    await trio.lowlevel.checkpoint()
        finally:
            while queue:
                self._room.give_back(queue.pop().payload.nbytes)

    async def _handle(self, asked: Asked, limit: trio.CancelScope | None = None) -> Any:
        """What the handler returns, or its ShoalError."""
        if trio.current_time() >= asked.deadline:
            return DeadlineExceeded(f"{asked.method}: expired before it was begun")
        call = Call(self._session.peer, asked.arrived, asked.deadline - asked.arrived, self._connection, limit)
        try:
            return await self._service.handler(asked.method)(call, asked.request, asked.payload)
        except ShoalError as error:
            return error
        finally:
            self._connection.progress.forget(call)
