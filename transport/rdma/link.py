"""The link that both sides use once they have agreed on verbs.

The extension drives the queue pair; verbs_flow.h describes the protocol. As over TCP, the event loop moves small
frames, and a native thread moves each large payload (`transport/native/payloads.py`).
"""

import errno
from collections.abc import Sequence
from typing import Final, Protocol

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import Overloaded, PeerUnreachable, ProtocolViolation
from shoalfs.transport.native.payloads import BUFFERS_MAX, Kind, is_job, run_job, stop_jobs
from shoalfs.transport.rdma.native_channel import COUNTERS, Direction, Extension
from shoalfs.transport.rdma.port_table import NoVerbs
from shoalfs.transport.wire.link import Link, LinkInfo, size_of, stall_limit, unsent_part

RDMA_LINGER_MS: Final = 2_000  # a closed connection waits at most this long until the peer has received everything


class QueuePair(Protocol):
    """What a link needs of a connected queue pair. ``traffic`` has the values of COUNTERS."""

    name: str
    device: str
    native: Extension

    @property
    def traffic(self) -> Sequence[int]: ...

    @property
    def is_memory_short(self) -> bool:
        """Whether the rest of the registered memory, or of the descriptors, is for ordinary connections."""
        ...

    def channel(self, socket: int) -> object:
        """Hand the pair to the extension. Raises OSError."""
        ...

    def close(self) -> None:
        """Destroy the queue pair. Another one can use its memory afterwards. This never fails."""
        ...


class VerbsLink:
    """A link over an RDMA queue pair.

    ``beside`` is the TCP link, whose end shows that the peer is gone, and ``socket`` its descriptor. :meth:`close`
    closes it and the pair. Raises NoVerbs.
    """

    def __init__(self, pair: QueuePair, beside: Link, socket: int) -> None:
        self._pair, self._native = pair, pair.native
        self._beside, self._socket = beside, socket
        try:
            self._channel = pair.channel(socket)
        except OSError as error:
            raise NoVerbs(f"{pair.device}: {error.strerror}") from error
        self._descriptors = self._native.descriptors(self._channel)
        self._unsent: list[Buffer] = []

    @property
    def name(self) -> str:
        return self._pair.name

    @property
    def info(self) -> LinkInfo:
        return LinkInfo("verbs", self._pair.device, counters=dict(zip(COUNTERS, self._pair.traffic, strict=True)))

    async def handshake(self) -> None:
        """Send a message without bytes, and wait until it has arrived. If that fails or is cancelled, the caller closes
        the pair, and may go on with the TCP link."""
        try:
            self._native.flush(self._channel, False)
            await self._wait(Direction.SENDING)
            self._move(Direction.SENDING, ())  # raises the failure, if that has ended the wait
        except BaseException:
            self._release()
            raise

    async def receive_into(self, view: memoryview) -> int:
        await self._wait(Direction.RECEIVING)
        return await self._in_job(Kind.RECEIVE, [view]) or self._move(Direction.RECEIVING, [view])

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        assert not self._unsent
        self._unsent = unsent_part(buffers, 0 if is_job(size_of(buffers)) else self._move(Direction.SENDING, buffers))
        return not self._unsent

    async def drain(self) -> None:
        while unsent := self._unsent:
            with stall_limit(self):
                await self._wait(Direction.SENDING)
            sent_bytes = await self._in_job(Kind.SEND, unsent) or self._move(Direction.SENDING, unsent)
            self._unsent = unsent_part(unsent, sent_bytes)

    def allow_pauses(self, allowed: bool) -> None:
        """Do nothing. Nothing is posted without credit, so the device never waits for a peer that does not read."""

    async def _wait(self, direction: Direction) -> None:
        """Wait until a move in this direction would not return 0, except at the end of the stream."""
        if is_ready := self._native.expect(self._channel, direction, False):
            await trio.lowlevel.checkpoint()
        while not is_ready:
            await trio.lowlevel.wait_readable(self._descriptors[direction])
            is_ready = self._native.expect(self._channel, direction, True)

    async def _in_job(self, kind: Kind, buffers: Sequence[Buffer]) -> int:
        """Move large buffers in a native thread. Returns the bytes moved: 0 if no job pays, or the link has failed."""
        if self._channel is None or not is_job(size_of(buffers)):
            return 0
        return (await run_job(kind, buffers[:BUFFERS_MAX], self._socket, self._channel)).done_bytes

    def _move(self, direction: Direction, buffers: Sequence[Buffer]) -> int:
        try:
            return self._native.move(self._channel, direction, tuple(buffers))
        except OSError as error:
            if error.errno == errno.EBADMSG:
                raise ProtocolViolation(error.strerror or "") from None
            raise PeerUnreachable(f"{self.name}: {error.strerror}") from None

    def offer_channel(self) -> object | None:
        """A channel that a native stream may adopt, before this link is used again. Raises Overloaded."""
        if self._pair.is_memory_short:
            raise Overloaded(f"{self.name}: the rest of the memory and open files for RDMA is for ordinary connections")
        return None if self._unsent else self._channel

    def close(self) -> None:
        """Close the link. What was handed over is still delivered: the queue pair stays for RDMA_LINGER_MS at most."""
        stop_jobs(self._socket)
        self._unsent = []
        if self._native.is_adopted(self._channel):
            self._release()
            self._beside.close()
        else:
            self._native.flush(self._channel, True)  # without credit, the peer learns it from the TCP connection
            trio.lowlevel.spawn_system_task(self._linger)

    async def _linger(self) -> None:
        try:
            with trio.move_on_after(RDMA_LINGER_MS / 1000):
                await self._wait(Direction.SENDING)
        finally:
            self._release()
            self._pair.close()
            self._beside.close()

    def _release(self) -> None:
        for descriptor in self._descriptors:
            trio.lowlevel.notify_closing(descriptor)
        self._native.end(self._channel)
        self._channel = None
