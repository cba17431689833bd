"""What the kernel knows about a TCP connection (struct tcp_info, tcp(7))."""

import socket
import struct
from typing import Final, NamedTuple

_FIELDS: Final = struct.Struct("=BxB13xI32xII40xI16xQ20xI4xI")
_ESTABLISHED: Final = 1


class TcpState(NamedTuple):
    state: int
    timeouts: int  # in a row, of the oldest packet that is not acknowledged
    packet_bytes: int  # the most data in one packet
    data_age_ms: int  # since the peer's last
    acknowledgement_age_ms: int
    repeated_packets: int
    acknowledged_bytes: int
    least_round_trip_us: int  # which a busy peer or a queue does not raise
    sent_packets: int  # with data

    @property
    def is_open(self) -> bool:
        return self.state == _ESTABLISHED


def state_of(sock: socket.socket) -> TcpState:
    """Fields that the kernel lacks are 0."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _FIELDS.size)
    return TcpState._make(_FIELDS.unpack(info.ljust(_FIELDS.size, b"\0")))


def silent_s(sock: socket.socket) -> float:
    """The time since the last packet from the peer."""
    state = state_of(sock)
    return min(state.data_age_ms, state.acknowledgement_age_ms) / 1000


def round_trip_s(sock: socket.socket) -> float:
    """The time that a packet takes to the peer and back. 0 for a Unix socket."""
    return 0.0 if sock.family == socket.AF_UNIX else state_of(sock).least_round_trip_us / 1e6
