"""What a server reports to `shoal top` and `shoal profile`: running totals, of which the commands take differences."""

import heapq
import os
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict

from shoalfs.base.limits import CONNECTIONS_MAX
from shoalfs.base.method import Nothing
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.metrics.timings import Timing
from shoalfs.transport.wire.link_status import ACTIVITY, Activity, ServerTime, Traffic

if TYPE_CHECKING:
    from shoalfs.transport.rpc.connection import Connection
    from shoalfs.transport.rpc.service import Call

_RUN: Final = os.urandom(8)  # a process id is the same after each start in a container
_NAME_CHARS_MAX: Final = 100  # so that CONNECTIONS_MAX peers fit one frame


def report(
    asking: Connection, accepted: Collection[Connection], adopted_in_flight: int = 0, *, pauses: bool = False
) -> Activity:
    """The process times its requests from now on, until the connection ``asking`` ends or ``pauses``."""
    (REGISTRY.release if pauses else REGISTRY.time_for)(asking)
    connections = [connection for connection in accepted if connection is not asking]
    busiest = heapq.nlargest(CONNECTIONS_MAX, connections, key=lambda one: one.served.total_s)
    return Activity(
        run=_RUN,
        clock_s=time.monotonic(),
        cpu_s=time.process_time(),
        memory_bytes=_resident_bytes(),
        in_flight=adopted_in_flight + sum(connection.in_flight for connection in connections),
        total=_traffic([timing for method, timing in REGISTRY.served.items() if method != ACTIVITY.name]),
        peers={one.number: (one.peer.name[:_NAME_CHARS_MAX], _traffic([one.served])) for one in busiest},
    )


async def disk_time(
    timings: Callable[[], list[Timing]], call: Call, request: Nothing, payload: memoryview
) -> ServerTime:
    """The handler of DISK_TIME, once it is given the ``timings`` of the server's disks."""
    REGISTRY.time_for(call.connection)
    return ServerTime(**asdict(_traffic(timings())), main_s=time.thread_time())


def _traffic(timings: list[Timing]) -> Traffic:
    rows = [(sum(one.counts), one.errors, one.total_s, one.received_bytes, one.sent_bytes) for one in timings]
    return Traffic(*map(sum, zip(*rows, strict=True)))


def _resident_bytes() -> int:
    """Return this process's resident memory; 0 without /proc, or without a free descriptor."""
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0
