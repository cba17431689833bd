"""Budget: how a mount divides its memory. Pure.

Each cache, buffer and table of a mount has a bound. Without a ceiling they add up to more than 1.5 GiB, which no
workload reaches in all of them at once. With a ceiling each is lowered, so that their sum fits.
"""

from dataclasses import dataclass, replace
from typing import Final

from shoalfs.base.limits import (
    CHUNK_BYTES_DEFAULT,
    DIRTY_BYTES_DEFAULT,
    DIRTY_BYTES_USUAL_MAX,
    MIB,
    READ_CACHE_BYTES_DEFAULT,
)

# Concurrent fetches of the read engine, of a chunk each at most; with few cores and servers it uses fewer.
FETCHES_MAX: Final = 256
GETS_IN_FLIGHT_MAX: Final = 32  # Python's concurrent reads from disks; as many may go to object stores
PUTS_IN_FLIGHT_MIN: Final = 16  # chunks that one mount stores at one time; 64 MiB of default chunks fill 10 Gbit/s
PUTS_IN_FLIGHT_MAX: Final = 64

_PROGRAM_BYTES: Final = 80 * MIB  # the interpreter with its modules and threads, and the buffers of connections
# At their full bounds: names 60, inodes 160, files 64, their inline bytes 128, scans 90, versions of pages 30, and the
# tables of the native extension 108.
_TABLES_BYTES: Final = 640 * MIB
_ROOMY_BYTES: Final = 2_048 * MIB  # the default bounds fit
_EXTRA_CACHE_BYTES_MAX: Final = 4_096 * MIB
_SCANS_BYTES: Final = 90 * MIB
_LOADED_BYTES_MAX: Final = 6_144 * MIB  # after a failover the mount walks all loaded files in one step
# A share of the memory that the program itself leaves free. The remaining quarter is for holes in the heap, replies on
# their way to the kernel, fragments being encoded, and the kernel's own memory for the process.
_DIRTY, _CACHE, _GETS, _TABLES = 0.15, 0.20, 0.10, 0.30


def dirty_bytes_for(room_bytes: int) -> int:
    """The default limit on a mount's uncommitted bytes, given the free memory of its machine or container."""
    return max(DIRTY_BYTES_DEFAULT, min(room_bytes // 16, DIRTY_BYTES_USUAL_MAX))


@dataclass(frozen=True, slots=True)
class Budget:
    """The memory limits of a mount's parts.

    ``gets``: chunks that are being fetched at a time; further readers wait. ``share``: of the bounds of all tables.
    ``ceiling_bytes`` 0: there is none.
    """

    dirty_bytes: int = DIRTY_BYTES_DEFAULT
    cache_bytes: int = READ_CACHE_BYTES_DEFAULT
    gets: int = FETCHES_MAX
    share: float = 1.0
    ceiling_bytes: int = 0

    @property
    def puts(self) -> int:
        """Large chunks that are being stored at a time: a quarter of the written bytes."""
        return max(PUTS_IN_FLIGHT_MIN, min(self.dirty_bytes // CHUNK_BYTES_DEFAULT // 4, PUTS_IN_FLIGHT_MAX))

    def loaded_bytes(self, room_bytes: int) -> int:
        """The memory limit for the native extension's loaded files: about 375 bytes each, and their unread inline
        bytes.

        ``room_bytes``: the memory that would be free without them.
        """
        if self.ceiling_bytes:
            return min(2 * self.cache_bytes, int(_SCANS_BYTES * self.share))
        may_grow = self.cache_bytes >= READ_CACHE_BYTES_DEFAULT
        return max(2 * self.cache_bytes, min(room_bytes // 8, _LOADED_BYTES_MAX) if may_grow else 0)

    def extra_cache_bytes(self, room_bytes: int) -> int:
        """How much the read cache may grow while large chunks are read ahead. ``room_bytes``: the free memory."""
        if self.ceiling_bytes or self.cache_bytes != READ_CACHE_BYTES_DEFAULT:
            return 0
        return min(room_bytes // 16, _EXTRA_CACHE_BYTES_MAX)

    def within(self, total_bytes: int, *, outside_bytes: int = 0) -> Budget:
        """The budget of a mount without a ceiling, in a container or on a machine with so much memory.

        A cache of another size than the default is the user's choice, and stays.
        """
        if total_bytes >= _ROOMY_BYTES:
            return self
        lowered = self.under(total_bytes, outside_bytes=outside_bytes)
        is_default = self.cache_bytes == READ_CACHE_BYTES_DEFAULT
        return lowered if is_default else replace(lowered, cache_bytes=self.cache_bytes)

    def under(self, ceiling_bytes: int, *, outside_bytes: int = 0) -> Budget:
        """This budget, lowered to fit the ceiling. ``outside_bytes``: memory that is used outside of this process."""
        ceiling_bytes -= outside_bytes
        free_bytes = ceiling_bytes - _PROGRAM_BYTES
        assert free_bytes > 0, ceiling_bytes
        return replace(
            self,
            dirty_bytes=min(self.dirty_bytes, int(free_bytes * _DIRTY)),
            cache_bytes=min(self.cache_bytes, int(free_bytes * _CACHE)),
            gets=min(self.gets, max(2, int(free_bytes * _GETS) // CHUNK_BYTES_DEFAULT)),
            share=min(self.share, free_bytes * _TABLES / _TABLES_BYTES),
            ceiling_bytes=ceiling_bytes,
        )
