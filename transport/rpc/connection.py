"""One connection: :class:`Connection` makes calls and serves those of the peer, over a link and a session.

Its tasks are a reader (the one that runs :meth:`Connection.run`), a writer, two timers, one that carries out
notifications in their order, and one for each request whose handler may wait. The session's credits bound these.

Nothing that a peer sends disturbs another connection: a bad frame ends only its own, and is counted and logged once. A
handler that raises anything but a ShoalError has a bug: the exception leaves :meth:`Connection.run`.
"""

import itertools
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Generic, NamedTuple

import msgspec
import trio

from shoalfs.base.buffers import Buffer, Payload
from shoalfs.base.certificate import RIGHTS, ROLE_URI, SERVER_ROLES, is_proof, name_of
from shoalfs.base.errors import (
    DeadlineExceeded,
    NotLeader,
    PeerUnreachable,
    PosixError,
    ProtocolViolation,
    ShoalError,
    VersionMismatch,
    WrongCluster,
)
from shoalfs.base.limits import (
    LINK_REASON_CHARS_MAX,
    REQUEST_TIMEOUT_MS_DEFAULT,
    REQUEST_TIMEOUT_MS_MAX,
)
from shoalfs.base.method import A, AnyMethod, Method, Q
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.metrics.timings import Timing
from shoalfs.transport.carriers.bare_link import Bare, bare
from shoalfs.transport.carriers.local_peer import Stranger
from shoalfs.transport.rpc.outbox import Outbox
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.rpc.progress import Progress
from shoalfs.transport.rpc.refusals import Refusals
from shoalfs.transport.rpc.service import Call, Prompt, Service
from shoalfs.transport.rpc.waiters import Waiters
from shoalfs.transport.wire.frame import Decoder, Frame, Kind
from shoalfs.transport.wire.link import Link, buffers_of, size_of
from shoalfs.transport.wire.link_status import LinkStatus
from shoalfs.transport.wire.session import (
    WAIT_FRAME,
    Answered,
    Asked,
    Event,
    Greeted,
    Hello,
    Late,
    Refused,
    Rejected,
    Session,
    Waiting,
)

NOTIFIES_QUEUED_MAX: Final = 1_024  # notifications of a connection that wait for their handler

log = logging.getLogger("shoal.transport.rpc")
_NAME_CHARS_MAX: Final = 100  # of a peer's name, where it is shown
_FEW_IN_FLIGHT: Final = 3  # the calls of one program, beside two of the background
_numbers: Final = itertools.count(1)
_CARRY_REQUESTS: Final = frozenset({Kind.REQUEST, Kind.NOTIFY})


class Reply(NamedTuple, Generic[A]):
    """The answer to a call. The payload's memory belongs to the caller."""

    body: A
    payload: memoryview


def _is_failure(outcome: object) -> bool:
    """An errno is an answer, and so is the address of the leader."""
    return isinstance(outcome, ShoalError) and not isinstance(outcome, (PosixError, NotLeader))


async def _send_first(link: Link, head: bytes) -> None:
    if not link.send_now([head]):
        await link.drain()


class Connection:
    """One side of a connection. Call :meth:`greet`, then :meth:`run`, which lasts as long as the connection."""

    def __init__(self, link: Link, hello: Hello, service: Service, room: PayloadBudget, *, dialler: bool) -> None:
        self._link = link
        self._service = service
        self._room = room
        self._dialler = dialler
        self._prompts = service.prompts
        self._session = Session(hello, service.methods, dialler=dialler)
        self._decoder = Decoder(self._session.admit)
        self._scope = trio.CancelScope()
        self._interrupt: Callable[[], None] = self._scope.cancel
        self._ended: str | None = None  # why it ended; set once
        self.heard_at = trio.current_time()  # when the peer last sent anything
        self.proved = ""  # the identity of the peer, see LinkInfo; known after `greet`
        self.client_name = ""  # the name in its certificate, if that is for the role `client` and no other
        self.lacks_role = False  # it has a certificate, which names no role
        self.number = next(_numbers)
        self.served = Timing()  # the requests of this peer, while the process times them
        self._refusals = Refusals()
        self._fault: ShoalError | None = None  # why sending failed; this ends the connection
        self.progress = Progress(link, self._say_wait, self._broken)
        # Calls:
        self._waiters = Waiters(self._session.abandon, self.progress)
        self._on_answers: dict[int, Callable[[Any], None]] = {}  # by request
        self._want_credit = trio.lowlevel.ParkingLot()
        self._outbox = Outbox(link, self._broken, self.progress.is_peer_slow)
        # Receiving: the part of the payload budget that is reserved for the large frame being received.
        self._reserved_bytes = 0
        self._notify_in, self._notify_out = trio.open_memory_channel[Asked](NOTIFIES_QUEUED_MAX)

    def __repr__(self) -> str:
        return f"<Connection {self._link.name} to {self}>"

    def __str__(self) -> str:
        """The peer, for people: what it calls itself, and its proved identity or else the link."""
        name = self.peer.name[:_NAME_CHARS_MAX]
        return f"{self.peer.role[:_NAME_CHARS_MAX]} {name!r} ({self.proved or self._link.name})"

    @property
    def peer(self) -> Hello:
        return self._session.peer

    @property
    def status(self) -> LinkStatus:
        """The peer, and how it is connected."""
        info, peer = self._link.info, self.peer
        reason = "" if info.carrier == "verbs" else peer.no_verbs or info.reason
        return LinkStatus(
            peer.role[:_NAME_CHARS_MAX],
            peer.name[:_NAME_CHARS_MAX],
            info.carrier,
            info.device,
            reason[:LINK_REASON_CHARS_MAX],
            dict(info.counters),
            peer.release[:_NAME_CHARS_MAX],
        )

    @property
    def in_flight(self) -> int:
        """How many requests, in both directions, are not answered yet."""
        return self._session.in_flight

    @property
    def backlogged(self) -> bool:
        """Whether more than SEND_QUEUED_BYTES_MAX is queued for this peer."""
        return self._outbox.backlogged

    # --- the calling side --------------------------------------------------------------------------------------------
    async def call(
        self,
        method: Method[Q, A],
        request: Q,
        payload: Payload = b"",
        *,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
        on_answer: Callable[[A], None] | None = None,
    ) -> Reply[A]:
        """Send a request and wait for its answer, at most for ``timeout_ms`` without progress (progress.py).
        ``on_answer`` gets the answer before any request that the peer sent after it is served; this call returns later.

        Raises the error that the peer answered; DeadlineExceeded; PeerUnreachable if the connection is or gets closed;
        BadMessage if the request is too large or the answer does not fit its schema.

        If the call is cancelled, the peer may or may not carry out the request, and a late answer is dropped. The
        payload's buffers may still be queued then: they must not be changed afterwards.
        """
        assert 0 < timeout_ms <= REQUEST_TIMEOUT_MS_MAX, timeout_ms
        began, buffers = trio.current_time(), buffers_of(payload)
        await trio.lowlevel.checkpoint_if_cancelled()
        sent = began
        if not self._session.may_request or (buffers and self._outbox.backlogged):
            sent = await self._wait_turn(method, timeout_ms, has_payload=bool(buffers))
        request_id = self._ask(method, request, buffers, timeout_ms)
        if on_answer is not None:
            self._on_answers[request_id] = on_answer
        try:
            answer = await self._waiters.answer_to(request_id, sent, timeout_ms / 1000)
        finally:
            self._on_answers.pop(request_id, None)
        if REGISTRY.is_timing:
            took_s = trio.current_time() - began
            failed, received_bytes = (
                (True, 0) if answer is None else (_is_failure(answer.outcome), answer.payload.nbytes)
            )
            REGISTRY.called[method.name].add(took_s, failed, received_bytes, size_of(buffers))
        if answer is None:
            raise DeadlineExceeded(f"{method} to {self._link.name}: no answer within {timeout_ms} ms")
        if isinstance(answer.outcome, ShoalError):
            raise answer.outcome
        return Reply(answer.outcome, answer.payload)

    def begin_call(
        self,
        method: Method[Q, A],
        request: Q,
        done: Callable[[Reply[A] | ShoalError], None],
        payload: Payload = b"",
        *,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> bool:
        """As :meth:`call`, without a task: ``done`` gets the result later. False: nothing was sent."""
        buffers = buffers_of(payload)
        if self._ended or not self._session.may_request or (buffers and self._outbox.backlogged):
            return False

        def answered(answer: Answered | None) -> None:
            if answer is None:
                done(DeadlineExceeded(f"{method} to {self._link.name}: no answer within {timeout_ms} ms"))
            else:
                outcome = answer.outcome
                done(outcome if isinstance(outcome, ShoalError) else Reply(outcome, answer.payload))

        request_id = self._ask(method, request, buffers, timeout_ms)
        self._waiters.expect(request_id, trio.current_time(), timeout_ms / 1000, answered)
        return True

    async def notify(self, method: Method[Q, A], request: Q, payload: Payload = b"") -> None:
        """Send a one-way message, in order with others. Waits while this connection is backlogged.

        Raises PeerUnreachable if the connection is closed, BadMessage if the message is too large. A return does not
        prove its arrival.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        while self.backlogged and self._ended is None:
            await self._outbox.wait_shrunk()
        self.notify_now(method, request, payload)

    def notify_now(self, method: Method[Q, A], request: Q, payload: Payload = b"") -> None:
        buffers = buffers_of(payload)
        self._send([self._session.notification(method, request, size_of(buffers)), *buffers])

    def close(self, reason: str = "closed by this side") -> None:
        """End the connection: outstanding calls raise PeerUnreachable, and :meth:`run` returns soon."""
        if self._ended is not None:
            return
        self._ended = f"{self._link.name}: {reason}"
        self._session.close()
        self._waiters.end(PeerUnreachable(self._ended))
        self._want_credit.unpark_all()
        self._outbox.release()
        self._interrupt()
        self._interrupt = self._scope.cancel

    async def _wait_turn(self, method: AnyMethod, timeout_ms: int, *, has_payload: bool) -> float:
        """Wait for credit; with a payload also for a short queue, so that small requests overtake it and a cancelled
        one is never sent. Returns the time. Raises DeadlineExceeded."""
        began = trio.current_time()
        while self._ended is None and (not self._session.may_request or (has_payload and self._outbox.backlogged)):
            deadline = self.progress.deadline(began, timeout_ms / 1000)
            if trio.current_time() >= deadline:
                lack = "the peer takes no bytes" if self._session.may_request else "no credit in time"
                raise DeadlineExceeded(f"{method} to {self._link.name}: {lack}")
            with trio.move_on_at(deadline):
                if self._session.may_request:
                    self._want_credit.unpark()  # this caller may have been woken for that credit
                    await self._outbox.wait_shrunk()
                else:
                    await self._want_credit.park()
                began = trio.current_time()
        return trio.current_time()

    def _ask(self, method: AnyMethod, request: msgspec.Struct, buffers: list[Buffer], timeout_ms: int) -> int:
        """Send a request; returns its id. Raises as :meth:`call`."""
        try:
            request_id, head = self._session.request(method, request, size_of(buffers), timeout_ms)
        except ShoalError:
            self._want_credit.unpark()  # another caller may use the credit for which this one was woken
            raise
        self._send([head, *buffers])
        return request_id

    # --- the life of the connection ----------------------------------------------------------------------------------
    async def greet(self, step_ms: int) -> None:
        """Handshake and hello, each within ``step_ms``.

        Raises ShoalError, trio.TooSlowError. The link is closed then, also after a cancellation, and a refused peer is
        sent the reason.
        """
        try:
            with trio.fail_after(step_ms / 1000):
                await self._link.handshake()
            with trio.fail_after(step_ms / 1000):
                if self._dialler:
                    await _send_first(self._link, self._session.greeting(self._link.info.reason))
                event = await self._first_event()
                if isinstance(event, Refused):
                    raise event.reason
                assert isinstance(event, Greeted), event
                self._meet()
                if event.answer:
                    await _send_first(self._link, event.answer)
        except BaseException as error:
            if isinstance(error, (ProtocolViolation, VersionMismatch, WrongCluster, Stranger)):
                self._refuse(error)
            self._link.close()
            raise

    def _meet(self) -> None:
        """Store the peer's identity. Raises Stranger if its certificate is revoked, or is not for its role."""
        info = self._link.info
        self.proved = info.peer
        if is_proof(info.peer):
            self.client_name = name_of(info.peer) if info.roles == RIGHTS["client"] else ""
            self.lacks_role = info.roles is None
        if self.lacks_role and self._service.needs_roles:
            raise Stranger(f"{info.peer} names no role, and the cluster enforces roles: add URI:{ROLE_URI}ROLE to it")
        if info.peer in self._service.revoked:
            raise Stranger(f"{info.peer} was revoked: run `shoal cluster leave` on its machine, then join again")
        if info.roles is not None and self.peer.role not in info.roles:
            raise Stranger(
                f"{info.peer} is for {' and '.join(sorted(info.roles)) or 'nothing'}, not for "
                f"{self.peer.role[:_NAME_CHARS_MAX]}: use a machine that has joined as metadata"
            )
        if self.peer.role in SERVER_ROLES and not info.may_serve:
            raise Stranger(
                f"{info.peer} is for clients only (extendedKeyUsage), and a {self.peer.role} needs one for servers, too"
            )

    async def run(self) -> None:
        """Serve requests and carry calls until the connection ends, is closed, or this task is cancelled; then close
        the link.

        Raises what a handler raises, unless that is a ShoalError.
        """
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._outbox.run)
                    nursery.start_soon(self._notify_loop)
                    nursery.start_soon(self._waiters.run)
                    nursery.start_soon(self.progress.run)
                    try:
                        await self._read_loop(nursery)
                    finally:
                        # Close now, and not only when the tasks in the nursery have ended.
                        self.close(str(self._fault) if self._fault else "cancelled")
        finally:
            REGISTRY.release(self)
            self._room.give_back(self._reserved_bytes)
            self._link.close()

    def hand_over(self, take: Callable[[Bare], Callable[[], None]]) -> bool:
        """In place of :meth:`run`: ``take`` gives the parts of the link to native code, and returns what :meth:`close`
        has to call. If it raises, or this returns False, the connection is unchanged."""
        if self._ended or self._decoder.inside_frame or (parts := bare(self._link)) is None:
            return False
        self._interrupt = take(parts)
        self._link.close()
        del self._decoder  # with its buffer
        return True

    async def _first_event(self) -> Event:
        while (frame := self._decoder.next_frame()) is None:
            if not await self._receive():
                # A server with TLS closes like this after a hello without TLS.
                is_plain = self._dialler and self._link.info.carrier == "tcp"
                hint = ": does it need TLS (--config FILE)?" if is_plain else ""
                raise PeerUnreachable(f"{self._link.name}: closed before its hello{hint}")
        self.progress.frame_ended()
        return self._session.receive(frame, trio.current_time())

    async def _read_loop(self, nursery: trio.Nursery) -> None:
        try:
            # Another task may close the connection when this one is woken already, with bytes that are of no use then.
            while self._ended is None:
                if (frame := self._decoder.next_frame()) is not None:
                    self.progress.frame_ended()
                    await self._dispatch(frame, nursery)
                    continue
                await self._make_room()
                if not await self._receive():
                    return self.close("closed by the peer")
                if (gate := self._service.gate) is not None and gate.holds_back(self.peer.role):
                    await gate.wait()
        except ProtocolViolation as error:
            self._service.counters["frames_bad"] += 1
            log.warning("closing %s: %s", self._link.name, error)
            self._refuse(error)
            self.close(str(error))
        except ShoalError as error:
            self.close(str(error))

    async def _receive(self) -> bool:
        """Receive some bytes. Returns False at the end of the stream. Raises ProtocolViolation if that is inside a
        frame."""
        decoder = self._decoder
        if decoder.inside_frame:
            self.progress.await_rest()
        count = await self._link.receive_into(decoder.writable())
        if count == 0:
            decoder.end()
            return False
        decoder.received(count)
        self.heard_at = trio.current_time()
        self.progress.received(self.heard_at)
        return True

    async def _make_room(self) -> None:
        """Wait until this side may receive more.

        While a peer does not fetch its answers, its requests are not read. Queued requests of this side do not count:
        if both sides stopped reading because of them, neither would ever read an answer.
        """
        while self._outbox.unfetched:
            await self._outbox.wait_shrunk()
        large = self._decoder.large
        size_bytes = large.payload_bytes if large is not None and large.kind in _CARRY_REQUESTS else 0
        if size_bytes and self._reserved_bytes:
            return
        if not self._room.has_room(size_bytes):
            with self.progress.holding():
                await self._room.wait_for(size_bytes)
        self._room.take(size_bytes)
        self._reserved_bytes += size_bytes

    async def _dispatch(self, frame: Frame, nursery: trio.Nursery) -> None:
        event = self._session.receive(frame, now := trio.current_time())
        if isinstance(event, Answered):
            on_answer = self._on_answers.get(event.request_id)
            if on_answer is not None and not isinstance(event.outcome, ShoalError):
                on_answer(event.outcome)
            self._waiters.answered(event, now)
            self._want_credit.unpark()
        elif isinstance(event, Asked):
            self._room.take(frame.payload.nbytes - self._reserved_bytes)
            self._reserved_bytes = 0
            if event.request_id:
                prompt = self._prompts.get(event.method.number)
                if prompt is None or not self._answer_promptly(prompt, event):
                    nursery.start_soon(self._serve_request, event)
            elif (prompt := self._prompts.get(event.method.number)) is None or not self._answer_promptly(prompt, event):
                await self._notify_in.send(event)
        elif isinstance(event, Late):
            self._want_credit.unpark()
        elif isinstance(event, Waiting):
            self.progress.heard_wait()
        elif isinstance(event, Rejected):
            self._service.counters["requests_refused"] += 1
            self._refusals.note(event.reason, self)
            self._room.give_back(self._reserved_bytes)
            self._reserved_bytes = 0
            if event.answer:
                self._send([event.answer], answer=True)
        else:
            assert isinstance(event, Refused), event
            raise PeerUnreachable(f"the peer closed it: {event.reason}")

    # --- the serving side --------------------------------------------------------------------------------------------
    async def _serve_request(self, asked: Asked) -> None:
        try:
            answer = await self._answer(asked)
            if self._ended is None:
                self._send(answer, answer=True)
        finally:
            self._room.give_back(asked.payload.nbytes)

    def _answer_promptly(self, prompt: Prompt[Any, Any], asked: Asked) -> bool:
        """Carry out the request without a task of its own. Returns False if that is not possible."""
        if trio.current_time() >= asked.deadline:
            return False
        done = partial(self._done, asked)
        try:
            taken = prompt(
                Call(self.peer, asked.arrived, asked.deadline - asked.arrived, self), asked.request, asked.payload, done
            )
        except ShoalError as error:
            done(error)
            taken = True
        self._service.counters["requests"] += taken
        return taken

    def _done(self, asked: Asked, result: Any) -> None:
        """Send the answer of a prompt. Its request counts towards the payload budget until then."""
        self._room.give_back(asked.payload.nbytes)
        if self._ended is None and asked.request_id:
            self._send(self._frame_of(asked, result), answer=True)

    def _frame_of(self, asked: Asked, result: Any) -> list[Buffer]:
        """The frame of a body, a body and a payload, or an error."""
        if not isinstance(result, ShoalError):
            body, payload = result if isinstance(result, tuple) else (result, b"")
            buffers = buffers_of(payload)
            sent_bytes = size_of(buffers)
            try:
                head = self._session.reply(asked.request_id, asked.method, body, sent_bytes)
            except ShoalError as error:
                result = error
            else:
                if REGISTRY.is_timing:
                    self._count(asked, False, sent_bytes)
                return [head, *buffers]
        if REGISTRY.is_timing:
            self._count(asked, _is_failure(result), 0)
        self._refusals.note(result, self)
        return [self._session.error(asked.request_id, result)]

    def _count(self, asked: Asked, failed: bool, sent_bytes: int) -> None:
        took_s, received_bytes = trio.current_time() - asked.arrived, asked.payload.nbytes
        REGISTRY.served[asked.method.name].add(took_s, failed, received_bytes, sent_bytes)
        self.served.add(took_s, failed, received_bytes, sent_bytes)

    async def _answer(self, asked: Asked) -> list[Buffer]:
        """Carry out a request; returns the frame of its answer."""
        counters = self._service.counters
        counters["requests"] += 1
        try:
            with trio.move_on_at(asked.deadline) as limit:
                return self._frame_of(asked, await self._handle(asked, limit))
            counters["requests_expired"] += 1
            return self._frame_of(asked, DeadlineExceeded(f"{asked.method}: not done in time"))
        except ShoalError as error:
            return self._frame_of(asked, error)

    async def _handle(self, asked: Asked, limit: trio.CancelScope | None = None) -> Any:
        if trio.current_time() >= asked.deadline:
            raise DeadlineExceeded(f"{asked.method}: expired before it was begun")
        call = Call(self.peer, asked.arrived, asked.deadline - asked.arrived, self, limit)
        try:
            return await self._service.handler(asked.method)(call, asked.request, asked.payload)
        finally:
            self.progress.forget(call)

    async def _notify_loop(self) -> None:
        async for asked in self._notify_out:
            self._service.counters["notifications"] += 1
            try:
                await self._handle(asked)
            except ShoalError as error:
                log.debug("%s from %s failed: %s", asked.method, self._link.name, error)
            finally:
                self._room.give_back(asked.payload.nbytes)

    # --- sending -----------------------------------------------------------------------------------------------------
    def _send(self, frame: list[Buffer], *, answer: bool = False) -> None:
        """Send or queue a frame. Never raises: a broken link ends the connection."""
        self._outbox.send(frame, alone=self._session.in_flight <= _FEW_IN_FLIGHT, answer=answer)

    def _broken(self, error: ShoalError) -> None:
        """End the connection because its link does not send. The reader closes it: the caller may not be parked for its
        answer yet."""
        self._fault = error
        self._scope.cancel()

    def _say_wait(self) -> None:
        """Bytes that are queued already say as much when they arrive."""
        if self.peer.takes_waits and self._outbox.empty:
            self._send([WAIT_FRAME])

    def _refuse(self, reason: ShoalError) -> None:
        """Send the reason to the peer, if that is possible without waiting and without splitting a queued frame."""
        if not self._outbox.empty:
            return
        try:
            self._link.send_now([self._session.refusal(reason)])
        except ShoalError as error:
            log.debug("cannot notify %s that it was refused: %s", self._link.name, error)
