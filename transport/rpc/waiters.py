"""The calls that wait for answers over one connection.

They share one timer, because a cancel scope for each costs a tenth of a call.
"""

from collections.abc import Callable
from typing import Any, Generic, NamedTuple, Never

import trio

from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError
from shoalfs.base.method import A, AnyMethod
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.transport.rpc.progress import NOTICE_S, Progress
from shoalfs.transport.rpc.responder import is_failure
from shoalfs.transport.wire.link import Link
from shoalfs.transport.wire.session import Answered, Session


class Reply(NamedTuple, Generic[A]):
    """The answer to a call. The payload's memory belongs to the caller."""

    body: A
    payload: memoryview


Finished = Callable[[Reply[A] | ShoalError], None]


class Waiters:
    def __init__(self, link: Link, session: Session, progress: Progress) -> None:
        self._link = link
        self._session = session
        self._progress = progress
        # By request id: its callback, method, timeout in ms, payload bytes, and when the call began.
        self._waiting: dict[int, tuple[Finished[Any], AnyMethod, int, int, float]] = {}
        self._timer = trio.CancelScope()
        self._next_expiry = self._timer.deadline  # no deadline of a call is earlier

    def add(
        self, request_id: int, done: Finished[Any], method: AnyMethod, timeout_ms: int, sent_bytes: int, began: float
    ) -> None:
        self._waiting[request_id] = done, method, timeout_ms, sent_bytes, began
        if (deadline := began + timeout_ms / 1000) < self._next_expiry:
            self._next_expiry = self._timer.deadline = deadline

    def abandon(self, request_id: int) -> None:
        """Its callback will not be called."""
        self._session.abandon(request_id)
        del self._waiting[request_id]

    def answered(self, answer: Answered, now: float) -> None:
        """An answer that took long shows a queue that moves, in which the other calls wait, too."""
        outcome = answer.outcome
        if now > answer.asked_at + NOTICE_S and not isinstance(outcome, DeadlineExceeded):
            self._progress.moved_at = now
        self._finish(answer.request_id, outcome if isinstance(outcome, ShoalError) else Reply(outcome, answer.payload))

    def _finish(self, request_id: int, result: Reply[Any] | ShoalError) -> None:
        done, method, _, sent_bytes, began = self._waiting.pop(request_id)
        if REGISTRY.is_timing:
            received_bytes = 0 if isinstance(result, ShoalError) else result.payload.nbytes
            REGISTRY.called[method.name].add(
                trio.current_time() - began, is_failure(result), received_bytes, sent_bytes
            )
        done(result)

    def end(self, reason: str) -> None:
        """No answer will come."""
        while self._waiting:
            self._finish(next(iter(self._waiting)), PeerUnreachable(reason))

    async def run(self) -> Never:
        """End the calls whose deadline has passed, until cancelled."""
        while True:
            with self._timer:
                await trio.sleep_forever()
            overdue, self._next_expiry = self._session.wire.overdue(trio.current_time(), self._progress.moved_at)
            self._timer = trio.CancelScope(deadline=self._next_expiry)
            for request_id in overdue:
                if request_id in self._waiting:  # unless an earlier callback has ended it
                    _, method, timeout_ms, _, _ = self._waiting[request_id]
                    self._session.abandon(request_id)
                    self._finish(
                        request_id, DeadlineExceeded(f"{method} to {self._link.name}: no answer within {timeout_ms} ms")
                    )
