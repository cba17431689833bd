"""How the buffers of a chunkserver grow with its disks."""

from functools import cache
from typing import Final

from shoalfs.base.limits import MIB, PAYLOAD_IN_FLIGHT_BYTES_MAX
from shoalfs.base.machine_memory import total_bytes

_DISK_BYTES: Final = 64 * MIB  # twice what a disk that hangs may hold
_MEMORY_SHARE: Final = 16  # of the machine or cgroup, for the writes of clients; as much again for copies

_memory_bytes: Final = cache(total_bytes)


def further_bytes(disks: int) -> int:
    """What a server with so many disks may hold beyond PAYLOAD_IN_FLIGHT_BYTES_MAX."""
    return max(0, min(disks * _DISK_BYTES, _memory_bytes() // _MEMORY_SHARE) - PAYLOAD_IN_FLIGHT_BYTES_MAX)
