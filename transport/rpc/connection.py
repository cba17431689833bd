"""One connection: :class:`Connection` makes calls and serves those of the peer, over a link and a session.

Its driver calls it when bytes have come, and it acts on each frame at once. The task in :meth:`Connection.run` wakes
only if receiving has to pause. Other tasks are timers, and the workers of handlers; the session's credits bound these.

Nothing that a peer sends disturbs another connection: a bad frame ends only its own, and is counted and logged once. A
handler that raises anything but a ShoalError has a bug: the exception leaves :meth:`Connection.run`.
"""

import itertools
import logging
from collections.abc import Callable
from math import inf
from typing import Final

import msgspec
import trio

from shoalfs.base.buffers import Buffer, Payload
from shoalfs.base.certificate import RIGHTS, ROLE_URI, SERVER_ROLES, is_proof, name_of
from shoalfs.base.errors import (
    DeadlineExceeded,
    PeerUnreachable,
    ProtocolViolation,
    ShoalError,
    VersionMismatch,
    WrongCluster,
)
from shoalfs.base.limits import (
    LINK_REASON_CHARS_MAX,
    REQUEST_TIMEOUT_MS_DEFAULT,
    REQUEST_TIMEOUT_MS_MAX,
    SEND_QUEUED_BYTES_MAX,
)
from shoalfs.base.method import AnyMethod, Method
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.metrics.timings import Timing
from shoalfs.transport.carriers.bare_link import Bare, bare, socket_parts, tls_ends, tls_of
from shoalfs.transport.carriers.local_peer import Stranger
from shoalfs.transport.native.payloads import extension
from shoalfs.transport.rpc.connection_limit import ServerFull
from shoalfs.transport.rpc.drivers import Driver, SocketDriver, TaskDriver
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.rpc.progress import Progress
from shoalfs.transport.rpc.responder import Responder
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.rpc.waiters import Finished, Reply, Waiter, Waiters
from shoalfs.transport.runner import Parked, is_cancelled, park, resume_woken, run_round, wake
from shoalfs.transport.wire.frame import Kind, allocate_body
from shoalfs.transport.wire.link import Link, buffers_of, size_of
from shoalfs.transport.wire.link_status import LinkStatus
from shoalfs.transport.wire.session import (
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

__all__ = ["Connection", "Reply"]

log = logging.getLogger("shoal.transport.rpc")
_NAME_CHARS_MAX: Final = 100  # of a peer's name, where it is shown
_CUT_OFF: Final = "the stream ended inside a frame"
_numbers: Final = itertools.count(1)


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
        self.is_for_reads = hello.reads_only  # the native threads that serve reads take only requests
        self.is_for_chunks = hello.cleartext  # its dialler asks for cleartext where that is allowed
        self.takes_all = not (self.is_for_reads or self.is_for_chunks)
        self.is_cleartext = False
        self.ends: tuple[str, str] | None = None  # the local and the remote IP address; known after `greet`, with TLS
        self._session = Session(hello, service.methods, extension().Wire, dialler=dialler)
        self._wire = self._session.wire
        self._scope = trio.CancelScope()
        self._interrupt: Callable[[], None] = self._scope.cancel
        self.ended: str | None = None  # why it ended; set once
        self.heard_at = trio.current_time()  # when the peer last sent anything
        self.proved = ""  # the identity of the peer, see LinkInfo; known after `greet`
        self.client_name = ""  # the name in its certificate, if that is for the role `client` and no other
        self.lacks_role = False  # it has a certificate, which names no role
        self.number = next(_numbers)
        self.served = Timing()  # the requests of this peer, while the process times them
        self._fault: ShoalError | None = None  # why sending failed; this ends the connection
        self.progress = Progress(link, self._say_wait, self._broken)
        self._driver: Driver = TaskDriver(link, self._wire, self._broken, self.progress.is_peer_slow)
        self._responder: Responder  # once it runs
        self._waiters = Waiters(link, self._session, self.progress)
        self._want_credit: Parked = {}
        self._reserved_bytes = 0  # of the payload budget, for the large frame that is being received
        self._is_held_back = False  # by the service's gate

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
        return self._wire.in_flight

    @property
    def queued_bytes(self) -> int:
        return self._driver.output.queued_bytes

    @property
    def backlogged(self) -> bool:
        """Whether more than SEND_QUEUED_BYTES_MAX is queued for this peer."""
        return self._driver.output.queued_bytes > SEND_QUEUED_BYTES_MAX

    # --- the calling side --------------------------------------------------------------------------------------------
    async def call[Q: msgspec.Struct, A: msgspec.Struct](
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
        began, buffers = trio.current_time(), buffers_of(payload) if payload else []
        if is_cancelled():
            await trio.lowlevel.checkpoint()
        if not self._wire.may_request or (buffers and self.backlogged):
            await self._wait_turn(method, timeout_ms, has_payload=bool(buffers))
        request_id = self._ask(waiter := Waiter(method, timeout_ms, began, on_answer=on_answer), request, buffers)
        try:
            await park(waiter.caller)
        finally:
            if (result := waiter.result) is None:
                self._waiters.abandon(request_id)
        if isinstance(result, ShoalError):
            raise result
        assert result is not None
        return result

    def begin_call[Q: msgspec.Struct, A: msgspec.Struct](
        self,
        method: Method[Q, A],
        request: Q,
        done: Finished[A],
        payload: Payload = b"",
        *,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> bool:
        """As :meth:`call`, without a task: ``done`` gets the result later, at the latest from :meth:`close`. False: the
        call would have to wait or the connection has ended, and nothing was sent. Raises BadMessage."""
        buffers = buffers_of(payload) if payload else []
        if self.ended or not self._wire.may_request or (buffers and self.backlogged):
            return False
        self._ask(Waiter(method, timeout_ms, trio.current_time(), done), request, buffers)
        return True

    def notify_now[Q: msgspec.Struct, A: msgspec.Struct](
        self, method: Method[Q, A], request: Q, payload: Payload = b""
    ) -> None:
        """Queue a one-way message, in order with others. The caller heeds ``backlogged``.

        Raises PeerUnreachable if the connection is closed, BadMessage if the message is too large. A return does not
        prove its arrival.
        """
        buffers = buffers_of(payload)
        self._driver.send([self._session.notification(method, request, size_of(buffers)), *buffers])

    def close(self, reason: str = "closed by this side") -> None:
        """End the connection: outstanding calls raise PeerUnreachable, and :meth:`run` returns soon."""
        if self.ended is not None:
            return
        self.ended = f"{self._link.name}: {reason}"
        self._session.close()
        wake(self._want_credit)
        wake(self._driver.shrunk)
        self._interrupt()
        self._interrupt = self._scope.cancel
        self._waiters.end(self.ended)

    async def _wait_turn(self, method: AnyMethod, timeout_ms: int, *, has_payload: bool) -> None:
        """Wait for credit; with a payload also for a short queue, so that small requests overtake it and a cancelled
        one is never sent. Raises DeadlineExceeded."""
        began = trio.current_time()
        while self.ended is None and (not self._wire.may_request or (has_payload and self.backlogged)):
            deadline = self.progress.deadline(began, timeout_ms / 1000)
            if trio.current_time() >= deadline:
                lack = "the peer takes no bytes" if self._wire.may_request else "no credit in time"
                raise DeadlineExceeded(f"{method} to {self._link.name}: {lack}")
            if self._wire.may_request:
                wake(self._want_credit, 1)  # this caller may have been woken for that credit
            with trio.move_on_at(deadline):
                await park(self._driver.shrunk if self._wire.may_request else self._want_credit)
                began = trio.current_time()

    def _ask(self, waiter: Waiter, request: msgspec.Struct, buffers: list[Buffer]) -> int:
        """Send a request; returns its id. Raises as :meth:`call`."""
        assert 0 < waiter.timeout_ms <= REQUEST_TIMEOUT_MS_MAX, waiter.timeout_ms
        waiter.sent_bytes = size_bytes = size_of(buffers) if buffers else 0
        try:
            request_id, head = self._session.request(
                waiter.method, request, size_bytes, waiter.timeout_ms, trio.current_time()
            )
        except ShoalError:
            wake(self._want_credit, 1)  # another caller may use the credit for which this one was woken
            raise
        self._driver.send([head, *buffers])
        self._waiters.add(request_id, waiter)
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
                await (self._greet_server() if self._dialler else self._greet_dialler())
        except BaseException as error:
            if isinstance(error, (ProtocolViolation, VersionMismatch, WrongCluster, Stranger, ServerFull)):
                self._driver.send_last(self._session.refusal(error))
            self._link.close()
            raise

    async def _greet_server(self) -> None:
        self.ends, cleartext = tls_ends(self._link), self._service.cleartext
        asks = self.is_for_chunks and cleartext.allows(self)
        await _send_first(self._link, self._session.greeting(self._link.info.reason, cleartext=asks))
        await self._hear_hello()
        if self.peer.cleartext:
            if not asks or self.peer.role != "chunkserver":
                raise ProtocolViolation(f"{self._link.name}: the server leaves TLS, which this side does not allow")
            self._leave_tls()
        if self.is_for_chunks:
            cleartext.watch(self, asks)

    async def _greet_dialler(self) -> None:
        answer, cleartext = await self._hear_hello(), self._service.cleartext
        if self.peer.role == "client" and not self.peer.reads_only:
            self._service.limit.admit_client()
        if not (self.peer.cleartext and is_proof(self.proved)):
            return await _send_first(self._link, answer)
        self.ends = tls_ends(self._link)
        agrees = cleartext.allows(self)
        await _send_first(self._link, self._session.greeting(cleartext=agrees))
        if agrees:
            self._leave_tls()
        return cleartext.watch(self, agrees)

    async def _hear_hello(self) -> bytes:
        """Wait for the peer's hello. Returns the answer that an acceptor has to send."""
        event = await self._first_event()
        if isinstance(event, Refused):
            raise event.reason
        assert isinstance(event, Greeted), event
        self._meet()
        return event.answer

    def _leave_tls(self) -> None:
        tls = tls_of(self._link)
        assert tls is not None, "it has ends"
        if self._wire.inside_frame:
            raise ProtocolViolation("bytes behind the hello that ends TLS")
        tls.leave_tls()
        self._session.confine_to_chunks()
        self.is_cleartext = True
        self._service.counters["connections_cleartext"] += 1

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
            roles, role = " and ".join(sorted(info.roles)) or "nothing", self.peer.role[:_NAME_CHARS_MAX]
            able = " or ".join(kind for kind, rights in RIGHTS.items() if role in rights) or "metadata"
            remedy = f"{'this is for operators: ' * (role == 'admin')}use a machine that has joined as {able}"
            raise Stranger(f"{info.peer} is for {roles}, not for {role}: {remedy}")
        if self.peer.role in SERVER_ROLES and not info.may_serve:
            raise Stranger(
                f"{info.peer} is for clients only (extendedKeyUsage), and a {self.peer.role} needs one for servers, too"
            )
        if self.client_name and (refusal := self._service.client_refusal(self.client_name)):
            raise refusal

    async def run(self) -> None:
        """Serve requests and carry calls until the connection ends, is closed, or this task is cancelled; then close
        the link.

        Raises what a handler raises, unless that is a ShoalError.
        """
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    try:
                        await self._serve(nursery)
                    finally:
                        # Close now, and not only when the tasks in the nursery have ended.
                        self.close(str(self._fault) if self._fault else "cancelled")
        finally:
            REGISTRY.release(self)
            self._room.give_back(self._reserved_bytes)
            self._driver.close()

    def hand_over(self, take: Callable[[Bare], Callable[[], None]]) -> bool:
        """Hand the connection to native code, in place of :meth:`run`.

        ``take`` gets the parts of the link, and returns what :meth:`close` has to call. If it raises, or this returns
        False, the connection is unchanged.
        """
        if self.ended or self._wire.inside_frame or (parts := bare(self._link)) is None:
            return False
        self._interrupt = take(parts)
        self._link.close()
        self._wire.drop_buffer()
        return True

    async def _first_event(self) -> Event:
        while (event := self._session.next_event(trio.current_time())) is None:
            if not await self._driver.receive(lambda: False):
                if self._wire.inside_frame:
                    raise ProtocolViolation(_CUT_OFF)
                # A server with TLS closes like this after a hello without TLS.
                is_plain = self._dialler and self._link.info.carrier == "tcp"
                hint = ": does it need TLS (--config FILE)?" if is_plain else ""
                raise PeerUnreachable(f"{self._link.name}: closed before its hello{hint}")
        self.heard_at = trio.current_time()
        return event

    async def _serve(self, nursery: trio.Nursery) -> None:
        if (parts := socket_parts(self._link)) is not None:
            assert not self._driver.output.queued_bytes
            try:
                self._driver = SocketDriver(self._link, self._wire, self._broken, self.progress.is_peer_slow, parts)
            except OSError as error:
                log.warning("closing %s: %s", self._link.name, error.strerror)
                return self.close(str(error.strerror))
        self._responder = Responder(self, self._session, self._driver, self._service, self._room, nursery)
        for part in (self._driver, self.progress):
            nursery.start_soon(part.run)
        try:
            await self._read_loop()
        except ProtocolViolation as error:
            self._service.counters["frames_bad"] += 1
            log.warning("closing %s: %s", self._link.name, error)
            self._driver.send_last(self._session.refusal(error))
            self.close(str(error))
        except ShoalError as error:
            self.close(str(error))
        finally:
            self._responder.end()

    # --- receiving ---------------------------------------------------------------------------------------------------
    async def _read_loop(self) -> None:
        while self.ended is None:
            if self._is_held_back and self._service.gate is not None:
                await self._service.gate.wait()
                self._is_held_back = False
            if not run_round(self._take_frames, trio.current_time()):
                await self._make_room()
            elif not await self._driver.receive(self._received):
                if self._wire.inside_frame:
                    raise ProtocolViolation(_CUT_OFF)
                self.close("closed by the peer")

    def _received(self) -> bool:
        """The wire has more bytes. Returns whether further ones may be received."""
        self.heard_at = now = trio.current_time()
        if self.progress.frame_since < inf:
            self.progress.received(now)
        if (gate := self._service.gate) is not None and gate.holds_back(self._session.peer.role):
            self._is_held_back = True
            return False
        return self._take_frames(now)

    def _take_frames(self, now: float) -> bool:
        """Act on all whole frames. Returns whether more may be received without :meth:`_make_room`.

        While a peer does not fetch its answers, its requests are not read. Queued requests of this side do not count:
        if both sides stopped reading because of them, neither would ever read an answer.
        """
        wire = self._wire
        while wire.inside_frame:
            if self.ended or self._responder.is_full:
                return False
            if (event := self._session.next_event(now)) is None:
                break
            self.progress.frame_since = inf
            if type(event) is Asked:
                if event.payload:
                    self._room.take(event.payload.nbytes - self._reserved_bytes)
                    self._reserved_bytes = 0
                self._responder.take(event)
            elif type(event) is Answered:
                if self._want_credit:
                    wake(self._want_credit, 1)
                self._waiters.finish(event, now)
                if wire.inside_frame:  # a recall should not overtake the reply that grants its lease
                    resume_woken()
            else:
                self._take_other(event)
        if self.ended or self._driver.output.answer_bytes > SEND_QUEUED_BYTES_MAX:
            return False
        if (self._room.held_bytes or wire.inside_frame) and not self._has_room():
            return False
        if wire.inside_frame:
            self._allocate()
            self.progress.await_rest()
        else:
            self.progress.frame_since = inf  # also after a frame whose payload was skipped
        return True

    def _has_room(self) -> bool:
        """A frame that has its memory always goes on: only its end frees that."""
        return bool(self._reserved_bytes) or self._room.has_room(self._wanted_bytes())

    def _wanted_bytes(self) -> int:
        """What the frame that is being received needs of the payload budget."""
        large = self._wire.large
        return 0 if large is None or large[0] == Kind.REPLY else large[2]

    def _allocate(self) -> None:
        if self._wire.large is not None:
            self._reserved_bytes = self._wanted_bytes()
            self._room.take(self._reserved_bytes)
            allocate_body(self._wire)

    async def _make_room(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        await self._responder.wait_for_room()
        while self._driver.output.answer_bytes > SEND_QUEUED_BYTES_MAX:
            await park(self._driver.shrunk)
            await trio.lowlevel.checkpoint()  # the reader begins rounds, so it has to leave this one
        if not self._has_room():
            with self.progress.holding():
                await self._room.wait_for(self._wanted_bytes())
        self._allocate()

    def _take_other(self, event: Event) -> None:
        if isinstance(event, Late):
            wake(self._want_credit, 1)
        elif isinstance(event, Waiting):
            self.progress.heard_wait()
        elif isinstance(event, Rejected):
            self._room.give_back(self._reserved_bytes)
            self._reserved_bytes = 0
            self._responder.reject(event)
        else:
            assert isinstance(event, Refused), event
            raise PeerUnreachable(f"the peer closed it: {event.reason}")

    # --- sending -----------------------------------------------------------------------------------------------------
    def _broken(self, error: ShoalError) -> None:
        """End the connection because its link does not send. The reader closes it: the caller may not be parked for its
        answer yet."""
        self._fault = error
        self._scope.cancel()

    def _say_wait(self) -> None:
        """Bytes that are queued already say as much when they arrive."""
        if not (self.is_for_reads or self.peer.reads_only or self._driver.output.queued_bytes):
            self._driver.send([self._wire.one_way(Kind.WAIT, 0, b"", 0)])
