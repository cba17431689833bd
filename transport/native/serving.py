"""The functions that extensions with threads for reads have in common (transport/rpc/read_module.c)."""

from typing import Final, NamedTuple, NewType, Protocol

from shoalfs.base.metrics.timings import Timing

ConnectionHandle = NewType("ConnectionHandle", object)
ServerHandle = NewType("ServerHandle", object)
Started = tuple[ServerHandle, int]
"""A server, and its eventfd, which is signalled when a connection has ended."""

COUNTERS: Final = ("requests", "requests_expired", "native_requests_declined", "requests_refused")


class Report(NamedTuple):
    """What has happened on a connection since the last report."""

    connection: ConnectionHandle
    error: int  # the errno with which it has ended, or 0. EBADMSG: the peer has violated the protocol
    is_busy: bool
    is_in_the_way: bool  # no thread is idle, and this peer has made no progress for longer than ``slow_ms``
    on_peer_ms: int  # for so long a thread has been sending the present answer, or receiving the request
    counts: tuple[int, ...]  # of COUNTERS
    timings: tuple[bytes, ...]  # of each method, for add_timing()


class Serving(Protocol):
    def adopt(self, fd: int, session: object, channel: object, /) -> ConnectionHandle:
        """As stream_adopt() in transport/native/stream.h. Raises OSError."""

    def interrupt(self, connection: ConnectionHandle, /) -> None:
        """Send nothing more on it. A later report says that it has ended."""

    def stop(self, server: ServerHandle, /) -> None:
        """Interrupt its connections first. Waits for its threads, at most for a second."""

    def serve(self, server: ServerHandle, connection: ConnectionHandle, /) -> None:
        """Call it once for a connection."""

    def reports(self, server: ServerHandle, slow_ms: int, /) -> list[tuple[object, ...]]:
        """The fields of a :class:`Report` for each connection that is not idle."""


def add_timing(timing: Timing, packed: bytes) -> None:
    """Add a `struct timing` of timing.h."""
    *counts, total_ns, errors, sent_bytes = memoryview(packed).cast("Q")
    for at, count in enumerate(counts):
        timing.counts[at] += count
    timing.total_s += total_ns / 1e9
    timing.errors += errors
    timing.sent_bytes += sent_bytes
