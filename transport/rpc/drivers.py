"""A driver moves the bytes between a connection's wire and its link.

The reactor drives sockets, natively. Tasks drive all other links: RDMA, the memory of simulations, and any link until
its hello. Both act on input in rounds (`transport/runner.py`).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final, Protocol

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PeerUnreachable, ShoalError
from shoalfs.transport.carriers.bare_link import SocketParts
from shoalfs.transport.native.payloads import extension
from shoalfs.transport.native.sockets import NEWS_END, NEWS_INPUT, NEWS_OUTPUT
from shoalfs.transport.rpc import reactor
from shoalfs.transport.runner import Parked, run_round, wake
from shoalfs.transport.wire.frame import Wire
from shoalfs.transport.wire.link import Link, Stalled, size_of, stall_limit

_FEW_IN_FLIGHT: Final = 3  # the calls of one program, beside two of the background
_STALL_POLL_S: Final = 1.0


class Output(Protocol):
    """What is not sent yet, and how much of that is answers."""

    @property
    def queued_bytes(self) -> int: ...

    @property
    def answer_bytes(self) -> int: ...


class Driver(ABC):
    """The base of the classes that send and receive for one connection.

    ``broken`` is called when sending fails; it must not raise. ``is_alive``: whether a peer that takes no bytes is
    worth waiting for.
    """

    output: Output

    def __init__(
        self, link: Link, wire: Wire, broken: Callable[[ShoalError], None], is_alive: Callable[[], bool]
    ) -> None:
        self._link = link
        self._wire = wire
        self._broken = broken
        self._is_alive = is_alive
        self._idle = trio.lowlevel.ParkingLot()  # the task in `run`
        self.shrunk: Parked = {}  # woken when some of a long queue is sent

    @abstractmethod
    def send(self, frame: list[Buffer], is_answer: bool = False) -> None:
        """Send a frame, whose buffers must not be changed afterwards. With more than a few requests in flight it is
        queued, so that others share its system call."""

    @abstractmethod
    def send_last(self, head: bytes) -> None:
        """Send a last frame before :meth:`close`, if that is possible without waiting."""

    @abstractmethod
    async def receive(self, on_input: Callable[[], bool]) -> bool:
        """Fill the wire and call ``on_input``, until that returns False. Returns False at the end of the stream.
        Raises ShoalError, and what ``on_input`` raises."""

    @abstractmethod
    async def run(self) -> None:
        """Look after the queue, until it is cancelled or the link is broken."""

    def close(self) -> None:
        self._link.close()


class SocketDriver(Driver):
    """Making one raises OSError."""

    def __init__(
        self,
        link: Link,
        wire: Wire,
        broken: Callable[[ShoalError], None],
        is_alive: Callable[[], bool],
        parts: SocketParts,
    ) -> None:
        super().__init__(link, wire, broken, is_alive)
        self._reactor, self._fd = reactor.current(), parts.sock.fileno()
        self._socket = extension().Socket(self._fd, self._reactor.poller, wire, parts.session, parts.cipher)
        self.output = self._socket
        self._reader: tuple[trio.lowlevel.Task, Callable[[], bool]] | None = None  # None: the socket is paused
        self._has_ended = False
        self._failure: Exception | None = None  # of ``on_input``
        self._reactor.callbacks[self._fd] = self._hear

    def send(self, frame: list[Buffer], is_answer: bool = False) -> None:
        self._socket.send(frame, self._wire.in_flight <= _FEW_IN_FLIGHT, is_answer)

    def send_last(self, head: bytes) -> None:
        self.send([head])

    async def receive(self, on_input: Callable[[], bool]) -> bool:
        if not self._has_ended:
            self._reader = trio.lowlevel.current_task(), on_input
            self._socket.pause(False)
            try:
                await trio.lowlevel.wait_task_rescheduled(self._stop_reading)
            finally:
                if self._failure is not None:  # also if this task was cancelled meanwhile
                    raise self._failure
            return True  # the caller takes the last frames, before its next call shows an end
        if failure := self._socket.input_failure:
            raise PeerUnreachable(f"{self._link.name}: {failure}")
        return False

    def _stop_reading(self, _: object = None) -> trio.lowlevel.Abort:
        self._reader = None
        self._socket.pause(True)
        return trio.lowlevel.Abort.SUCCEEDED

    def _hear(self, news: int) -> None:
        if news & NEWS_END:
            self._has_ended = True
        if (reader := self._reader) is not None:
            try:
                if (news & NEWS_INPUT and not reader[1]()) or self._has_ended:
                    self._wake_reader()
            except Exception as error:
                self._failure = error
                self._wake_reader()
        if news & NEWS_OUTPUT:
            if failure := self._socket.output_failure:
                self._broken(PeerUnreachable(f"{self._link.name}: {failure}"))
            if self._socket.queued_bytes:
                self._idle.unpark()
            wake(self.shrunk)

    def _wake_reader(self) -> None:
        if (reader := self._reader) is not None:
            self._stop_reading()
            trio.lowlevel.reschedule(reader[0])

    async def run(self) -> None:
        socket = self._socket
        while True:
            if not socket.queued_bytes:
                await self._idle.park()
            sent_bytes = socket.sent_bytes
            try:
                with stall_limit(self._link):
                    while socket.queued_bytes and socket.sent_bytes == sent_bytes:  # noqa: ASYNC110 - fewer wake-ups
                        await trio.sleep(_STALL_POLL_S)
            except Stalled as error:
                if socket.sent_bytes == sent_bytes and not self._is_alive():
                    return self._broken(error)

    def close(self) -> None:
        self._socket.close()
        del self._reactor.callbacks[self._fd]
        super().close()


class TaskDriver(Driver):
    def __init__(
        self, link: Link, wire: Wire, broken: Callable[[ShoalError], None], is_alive: Callable[[], bool]
    ) -> None:
        super().__init__(link, wire, broken, is_alive)
        # Invariant: `queued_bytes` is the size of `_queue`, plus `_link_bytes`, which were given to the link and are
        # not sent in full. The two counts of answer bytes say how much of each is answers.
        self._queue: list[Buffer] = []
        self.queued_bytes = 0
        self.answer_bytes = 0
        self._link_bytes = 0
        self._link_answer_bytes = 0
        self.output = self

    def send(self, frame: list[Buffer], is_answer: bool = False) -> None:
        if self.queued_bytes or self._wire.in_flight > _FEW_IN_FLIGHT:
            self._queue += frame
            self._count(size_of(frame), is_answer)
        else:
            self._send_now(frame, is_answer)

    def send_last(self, head: bytes) -> None:
        if not self.queued_bytes:
            self._send_now([head], is_answer=False)

    def _send_now(self, frame: list[Buffer], is_answer: bool) -> None:
        try:
            if not self._link.send_now(frame):
                self._count(size_of(frame), is_answer)
                self._link_has_all()
        except ShoalError as error:
            self._broken(error)

    def _count(self, size_bytes: int, is_answer: bool) -> None:
        self.queued_bytes += size_bytes
        self.answer_bytes += size_bytes if is_answer else 0
        self._idle.unpark()

    def _link_has_all(self) -> None:
        self._link_bytes = self.queued_bytes
        self._link_answer_bytes = self.answer_bytes

    async def receive(self, on_input: Callable[[], bool]) -> bool:
        while count := await self._link.receive_into(self._wire.writable()):
            self._wire.received(count)
            if not run_round(on_input):
                return True
        return False

    async def _drain(self) -> None:
        while True:
            try:
                return await self._link.drain()
            except Stalled:
                if not self._is_alive():
                    raise

    async def run(self) -> None:
        try:
            while True:
                if not self.queued_bytes:
                    await self._idle.park()
                if self._link_bytes:
                    await self._drain()
                else:
                    batch, self._queue = self._queue, []
                    self._link_has_all()
                    if not self._link.send_now(batch):
                        await self._drain()
                self.queued_bytes -= self._link_bytes
                self.answer_bytes -= self._link_answer_bytes
                self._link_bytes = self._link_answer_bytes = 0
                wake(self.shrunk)
        except ShoalError as error:
            self._broken(error)
