"""The functions of the extension (module.c), and :func:`extension`, which loads it."""

from collections.abc import Callable
from functools import cache
from typing import Final, NamedTuple, NewType, Protocol, cast

from shoalfs.base.metrics.timings import Timing
from shoalfs.transport.native import loading

DiskHandle = NewType("DiskHandle", object)
ConnectionHandle = NewType("ConnectionHandle", object)
ServerHandle = NewType("ServerHandle", object)

COUNTERS: Final = ("requests", "requests_expired", "native_requests_declined", "requests_refused")


class Report(NamedTuple):
    """What has happened on a connection since the last report."""

    connection: ConnectionHandle
    error: int  # the errno with which it has ended, or 0. EBADMSG: the peer has violated the protocol
    is_busy: bool
    is_in_the_way: bool  # no thread is idle, and this peer has made no progress for longer than ``slow_ms``
    on_peer_ms: int  # for so long a thread has been sending the present answer, or receiving the request
    counts: tuple[int, ...]  # of COUNTERS
    timings: tuple[bytes, bytes]  # of GET and of GET_MANY, for add_timing()


class Extension(Protocol):
    def open_disk(
        self,
        read_rows: Callable[[bytes, int], bytes | None],
        segments_directory: bytes,
        cluster_id: bytes,
        rows_bytes: int,
        /,
    ) -> DiskHandle:
        """Native threads call ``read_rows`` as `Index.packed_rows`; None declines the request. ``rows_bytes``: for the
        cached rows of all disks together. May wait for the disk. Raises OSError."""

    def drop_rows(self, disk: DiskHandle, keys: bytes, /) -> None:
        """The rows of these joined keys have left the index."""

    def close_disk(self, disk: DiskHandle, /) -> None:
        """May wait for the disk."""

    def set_target(self, disk: DiskHandle, target: int, /) -> None:
        """Serve the requests for this target from it; 0: none."""

    def longest_s(self, disk: DiskHandle, /) -> float:
        """How long its oldest call has lasted; 0 if there is none."""

    def disk_report(self, disk: DiskHandle, /) -> tuple[int, bytes, bytes]:
        """Since the last report: the chunks read, the timing of reads, and `struct range` for reads that failed."""

    def adopt(self, fd: int, session: object, channel: object, /) -> ConnectionHandle:
        """As stream_adopt() in transport/native/stream.h. It has no access yet. Raises OSError."""

    def set_access(
        self, connection: ConnectionHandle, unlimited: bool, key: bytes, name: str, serials: bytes, /
    ) -> None:
        """Holds for each request that begins afterwards. See permits_new() in permits.h."""

    def interrupt(self, connection: ConnectionHandle, /) -> None:
        """Send nothing more on it. A later report says that it has ended."""

    def start(self) -> tuple[ServerHandle, int]:
        """A server, and its eventfd, which is signalled when a connection has ended. Raises OSError."""

    def stop(self, server: ServerHandle, /) -> None:
        """Interrupt its connections first. Waits for its threads, at most for a second."""

    def set_disks(self, server: ServerHandle, disks: list[DiskHandle], /) -> None: ...

    def serve(self, server: ServerHandle, connection: ConnectionHandle, /) -> None:
        """Call it once for a connection."""

    def reports(self, server: ServerHandle, slow_ms: int, /) -> list[tuple[object, ...]]:
        """The fields of a :class:`Report` for each connection that is not idle."""


@cache
def extension() -> Extension:
    """Raises UserError."""
    return cast("Extension", loading.load("shoalfs.chunkserver.native._chunk_reads", Extension))


def add_timing(timing: Timing, packed: bytes) -> None:
    """Add a `struct timing` of timing.h."""
    *counts, total_ns, errors, sent_bytes = memoryview(packed).cast("Q")
    for at, count in enumerate(counts):
        timing.counts[at] += count
    timing.total_s += total_ns / 1e9
    timing.errors += errors
    timing.sent_bytes += sent_bytes
