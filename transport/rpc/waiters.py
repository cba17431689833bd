"""The calls that wait for answers over one connection.

They share one timer.
"""

from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError
from shoalfs.base.method import AnyMethod
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.transport.rpc.progress import NOTICE_S, Progress
from shoalfs.transport.rpc.responder import is_failure
from shoalfs.transport.runner import Parked, SharedTimer, wake
from shoalfs.transport.wire.link import Link
from shoalfs.transport.wire.session import Answered, Session


class Reply[A](NamedTuple):
    """The answer to a call. The payload's memory belongs to the caller."""

    body: A
    payload: memoryview


type Finished[A] = Callable[[Reply[A] | ShoalError], None]


class Waiter(msgspec.Struct):
    """One call. Its result goes to ``done``; without that, to the parked ``caller``."""

    method: AnyMethod
    timeout_ms: int
    began: float
    done: Finished[Any] | None = None
    on_answer: Callable[[Any], None] | None = None
    sent_bytes: int = 0
    caller: Parked = {}
    result: Reply[Any] | ShoalError | None = None


class Waiters:
    def __init__(self, link: Link, session: Session, progress: Progress) -> None:
        self._link = link
        self._session = session
        self._progress = progress
        self._waiting: dict[int, Waiter] = {}  # by request id
        self._timer = SharedTimer(self._expire)

    def add(self, request_id: int, waiter: Waiter) -> None:
        self._waiting[request_id] = waiter
        if (deadline := waiter.began + waiter.timeout_ms / 1000) < self._timer.deadline:
            self._timer.set(deadline)

    def abandon(self, request_id: int) -> None:
        """Forget a call, which will get no result."""
        self._session.abandon(request_id)
        del self._waiting[request_id]

    def finish(self, answer: Answered, now_s: float) -> None:
        """An answer that took long shows a queue that moves, in which the other calls wait, too."""
        outcome, waiter = answer.outcome, self._waiting.pop(answer.request_id)
        if now_s > answer.asked_at + NOTICE_S and not isinstance(outcome, DeadlineExceeded):
            self._progress.moved_at = now_s
        waiter.result = result = outcome if isinstance(outcome, ShoalError) else Reply(outcome, answer.payload)
        if REGISTRY.is_timing:
            timing = REGISTRY.called[waiter.method.name]
            timing.add(now_s - waiter.began, is_failure(result), answer.payload.nbytes, waiter.sent_bytes)
        if waiter.done is not None:
            waiter.done(result)
        elif waiter.caller:
            wake(waiter.caller)
            if waiter.on_answer is not None and result is not outcome:
                waiter.on_answer(outcome)

    def end(self, reason: str) -> None:
        """Fail all waiting calls, because no answer will come."""
        self._timer.set(inf)
        while self._waiting:
            self._fail(next(iter(self._waiting)), PeerUnreachable(reason))

    def _fail(self, request_id: int, error: ShoalError) -> None:
        self.finish(Answered(request_id, error, memoryview(b""), inf), trio.current_time())

    def _expire(self) -> None:
        overdue, next_expiry = self._session.wire.overdue(trio.current_time(), self._progress.moved_at)
        self._timer.set(next_expiry)
        for request_id in overdue:
            if (waiter := self._waiting.get(request_id)) is not None:  # unless an earlier callback has ended it
                self._session.abandon(request_id)
                late = f"{waiter.method} to {self._link.name}: no answer within {waiter.timeout_ms} ms"
                self._fail(request_id, DeadlineExceeded(late))
