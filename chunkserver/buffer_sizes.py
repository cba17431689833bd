"""How the buffers of a chunkserver grow with its disks."""

from collections.abc import Callable
from functools import cache
from typing import Final, Never

from shoalfs.base import huge_pages
from shoalfs.base.limits import MIB, PAYLOAD_IN_FLIGHT_BYTES_MAX
from shoalfs.base.machine_memory import total_bytes
from shoalfs.process.shared_timer import next_period

_DISK_BYTES: Final = 64 * MIB  # twice what a disk that hangs may hold
_MEMORY_SHARE: Final = 16  # of the machine or cgroup, for the writes of clients; as much again for copies
_LOOK_S: Final = 10.0
_IDLE_LOOKS: Final = 60  # checkpoints come minutes apart

_memory_bytes: Final = cache(total_bytes)


def further_bytes(disks: int) -> int:
    """What a server with so many disks may hold beyond PAYLOAD_IN_FLIGHT_BYTES_MAX."""
    return max(0, min(disks * _DISK_BYTES, _memory_bytes() // _MEMORY_SHARE) - PAYLOAD_IN_FLIGHT_BYTES_MAX)


async def keep_buffers_while_needed(further: Callable[[], int]) -> Never:
    """Keep about as many buffers for reuse as writes may hold, and free those that stay idle. Writes come in bursts
    when the disks are slower than the network, and Linux would clear new memory for each burst."""
    try:
        while True:
            for _ in range(_IDLE_LOOKS):
                wanted_bytes = min(PAYLOAD_IN_FLIGHT_BYTES_MAX + further(), _memory_bytes() // _MEMORY_SHARE // 2)
                huge_pages.keep_at_most(max(wanted_bytes, huge_pages.KEPT_BYTES_MAX))
                await next_period(_LOOK_S)
            huge_pages.free_idle()
    finally:
        huge_pages.keep_at_most(huge_pages.KEPT_BYTES_MAX)
