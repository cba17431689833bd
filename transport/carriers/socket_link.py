"""A link over a connected stream socket, for the unix and the tcp carrier.

It carries the handshake and the hello. Native code then goes on with its socket (bare_link.py).
"""

import os
import socket
from collections.abc import Callable, Sequence
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PeerUnreachable
from shoalfs.transport.native.payloads import BUFFERS_MAX
from shoalfs.transport.wire.link import LinkInfo, size_of, stall_limit, unsent_part

TCP_USER_TIMEOUT_MS: Final = 20_000  # bytes that the peer does not take for so long break the connection (tcp(7))
_SOCKET_BUFFER_BYTES: Final = 4 << 20  # asked for; the kernel's wmem_max and rmem_max may allow less


class SocketLink:
    """Sends and receives over one connected socket.

    ``peer`` is that of LinkInfo. If only the first bytes make it certain, ``meet`` is called when they have come. It
    returns the peer, or raises ShoalError, and the bytes are dropped.
    """

    def __init__(
        self, sock: socket.socket, name: str, peer: str = "", meet: Callable[[socket.socket], str] | None = None
    ) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._name = name
        self._peer = peer
        self._meet = meet
        self._emptied = True  # the last receive emptied the socket, so the next one must wait
        self._unsent: list[Buffer] = []

    @property
    def name(self) -> str:
        return self._name

    @property
    def info(self) -> LinkInfo:
        return LinkInfo(self._name.partition(":")[0], peer=self._peer)

    async def handshake(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_into(self, view: memoryview) -> int:
        if not self._emptied:
            await trio.lowlevel.checkpoint()
        while True:
            if self._emptied:
                await trio.lowlevel.wait_readable(self._sock)
            try:
                count = self._sock.recv_into(view)
            except BlockingIOError:
                self._emptied = True
                continue
            except OSError as error:
                raise self._broken(error) from error
            self._emptied = count < len(view)
            if self._meet is not None and count:
                self._peer, self._meet = self._meet(self._sock), None
            return count

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        assert not self._unsent
        return self._send(buffers)

    def _send(self, buffers: Sequence[Buffer]) -> bool:
        try:
            sent = self._sock.sendmsg(buffers[:BUFFERS_MAX])
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise self._broken(error) from error
        self._unsent = [] if sent == size_of(buffers) else unsent_part(buffers, sent)
        return not self._unsent

    async def drain(self) -> None:
        while self._unsent:
            with stall_limit(self):
                await trio.lowlevel.wait_writable(self._sock)
            self._send(self._unsent)

    def allow_pauses(self, allowed: bool) -> None:
        if self._sock.family != socket.AF_UNIX:
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0 if allowed else TCP_USER_TIMEOUT_MS)

    def close(self) -> None:
        trio.lowlevel.notify_closing(self._sock)
        self._sock.close()

    def _broken(self, error: OSError) -> PeerUnreachable:
        return PeerUnreachable(f"{self._name}: {error.strerror}")


def widen_buffers(sock: socket.socket) -> None:
    """Ask for socket buffers that hold a chunk. For unix sockets: the kernel sizes those of tcp."""
    for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        sock.setsockopt(socket.SOL_SOCKET, option, _SOCKET_BUFFER_BYTES)


async def connect(sock: socket.socket, address: str | tuple[object, ...]) -> None:
    """Connect a socket. Raises OSError. After a failure or cancellation the caller must close it."""
    sock.setblocking(False)
    await trio.lowlevel.checkpoint_if_cancelled()
    try:
        sock.connect(address)
    except BlockingIOError:
        if sock.family == socket.AF_UNIX:
            raise  # the listener's queue is full, and the kernel does not report when it has space again
    else:
        await trio.lowlevel.cancel_shielded_checkpoint()
        return
    await trio.lowlevel.wait_writable(sock)
    code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise OSError(code, os.strerror(code))


async def accept(sock: socket.socket) -> tuple[socket.socket, object]:
    """The next connection of a non-blocking listening socket. Raises OSError."""
    while True:
        await trio.lowlevel.wait_readable(sock)
        try:
            return sock.accept()
        except BlockingIOError, ConnectionAbortedError:
            continue  # the peer closed it while it was queued
