"""PacketProbe: finds out whether a path passes packets of full size, and whether it loses any.

It sends the beginning of a long TLS handshake message over a new connection, and never ends it. A server of any release
only collects these bytes. Its kernel acknowledges them however busy the server is, so the result depends on the network
alone. One packet is under way at a time: the probe causes no congestion, and a lost acknowledgement counts as well.
"""

import socket
from contextlib import suppress
from typing import Final

import trio

from shoalfs.transport.carriers.tcp_state import state_of
from shoalfs.transport.wire.link_status import DROPS_LARGE, LOSES_PACKETS

LOSSY_PACKETS: Final = 3  # of those below; fewer may be chance

_PACKETS: Final = 100
_PACKET_BYTES: Final = 1_000
_COUNTING_S: Final = 3.0  # a server waits 5 s for a handshake
_POLL_S_MIN: Final = 0.001
_POLL_S_MAX: Final = 0.02

# RFC 8446, 4 and 5.1
_RECORD_BYTES_MAX: Final = 1 << 14
_HANDSHAKE_RECORD: Final = bytes((22, 3, 1))
_CLIENT_HELLO: Final = bytes((1,)) + (1 << 17).to_bytes(3, "big")


class PacketProbe:
    """One probe of a path, whose fields show how far it has come.

    ``losses_max``: it counts losses up to this number.
    """

    def __init__(self, losses_max: int = 0) -> None:
        self.is_connected = self.passes_large = False
        self.losses = 0
        self._losses_max = losses_max

    @property
    def cause(self) -> str:
        """What is wrong with a path that connects, or empty. Valid once the probe has had its time."""
        if self.is_connected and not self.passes_large:
            return DROPS_LARGE
        return LOSES_PACKETS if self.losses and self.losses == self._losses_max else ""

    async def run(self, sock: socket.socket, *, has_tls: bool) -> None:
        """Send a packet of full size and some small ones, and count the losses.

        ``sock`` has just connected. The caller limits the time. Without TLS the path is a loopback device.
        """
        self.is_connected = True
        if has_tls:
            await _send(sock, _CLIENT_HELLO.ljust(min(state_of(sock).packet_bytes, _RECORD_BYTES_MAX), b"\0"))
        self.passes_large = True
        until = trio.current_time() + _COUNTING_S
        for number in range(_PACKETS if has_tls else 0):
            before = state_of(sock)
            if self.losses == self._losses_max or not before.is_open or trio.current_time() >= until:
                return
            await _send(sock, bytes(_PACKET_BYTES - number))  # Linux delays the acknowledgements of equal packets
            self.losses += state_of(sock).repeated_packets > before.repeated_packets


async def _send(sock: socket.socket, content: bytes) -> None:
    """One record. Returns when it is acknowledged, or the server has closed the connection."""
    wanted_bytes, pause_s = state_of(sock).acknowledged_bytes, _POLL_S_MIN
    with suppress(OSError):  # the server has closed it
        wanted_bytes += sock.send(_HANDSHAKE_RECORD + len(content).to_bytes(2, "big") + content, socket.MSG_NOSIGNAL)
    await trio.lowlevel.checkpoint()
    # The connection's first packet counts as a byte, so 0 means a kernel that does not count.
    while (state := state_of(sock)).is_open and 0 < state.acknowledged_bytes < wanted_bytes:
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, _POLL_S_MAX)
