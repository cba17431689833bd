"""ImageMemory: a mount that serves only frozen data sets keeps the neighbours of each file that is read, if all fit.

An epoch reads every file of an image once, at random. Fetched alone, a file costs a request, and the blocks at its
edges come twice. Large runs cost less than half as much, but only if each stays in memory until all its files have been
read. The engine frees it then (fs/engine/cache.c).

After an epoch the kernel has all files, and asks only for those that it has evicted. They are fetched alone, until they
are so many that their neighbours are probably gone, too.
"""

from collections.abc import Callable
from typing import Final, Never

import trio

from shoalfs.base import machine_memory
from shoalfs.base.limits import IMAGE_MEMORY_SHARE, READ_CACHE_BYTES_DEFAULT
from shoalfs.fs.base.memory import Budget
from shoalfs.fs.engine.interface import Engine
from shoalfs.mds.messages import Inode

_IMAGES_MAX: Final = 64
_NEARLY_ALL: Final = 0.9  # a share of the images' bytes: an epoch that pauses here has ended
_MANY: Final = 1 / 16
_LOOK_S: Final = 0.5
_IDLE_S: Final = 60.0


class ImageMemory:
    """The memory for images exceeds the read cache only if the user has set no limit."""

    def __init__(
        self, engine: Engine, budget: Budget, room_bytes: Callable[[], int] = machine_memory.room_bytes
    ) -> None:
        self._engine = engine
        self._cache_bytes = budget.cache_bytes
        self._may_grow = not budget.ceiling_bytes and budget.cache_bytes == READ_CACHE_BYTES_DEFAULT
        self._room_bytes = room_bytes
        self._sizes: dict[int, int] = {}  # the images' sizes by inode
        self._has_other_files = False
        self._held_bytes = 0
        self._is_after_epoch = False
        self._read_bytes = 0  # bytes read since the last epoch ended

    def note(self, inode: Inode) -> None:
        """Note that this file is being read."""
        if self._has_other_files or inode.ino in self._sizes:
            return
        self._has_other_files = not inode.is_sealed or len(self._sizes) == _IMAGES_MAX
        self._sizes = {} if self._has_other_files else self._sizes | {inode.ino: inode.used_bytes}
        self._is_after_epoch = False
        self._decide()

    async def run(self, count_read_bytes: Callable[[], int]) -> Never:
        """Frees the memory when the machine needs it, or no program reads."""
        counted, read_s = count_read_bytes(), trio.current_time()
        while True:
            await trio.sleep(_LOOK_S)
            before, counted = counted, count_read_bytes()
            self._follow_epochs(counted - before)
            self._decide()
            if counted != before:
                read_s = trio.current_time()
            elif self._held_bytes > self._cache_bytes and trio.current_time() > read_s + _IDLE_S:
                self._engine.clear()

    def _follow_epochs(self, more_bytes: int) -> None:
        self._read_bytes += more_bytes
        share = self._read_bytes / max(1, sum(self._sizes.values()))
        if share >= (1 if more_bytes else _NEARLY_ALL):
            self._is_after_epoch, self._read_bytes = True, 0
        elif share >= _MANY:
            self._is_after_epoch = False

    def _decide(self) -> None:
        wanted = 0 if self._is_after_epoch else sum(self._sizes.values())
        needed_room = wanted if wanted == self._held_bytes else IMAGE_MEMORY_SHARE * wanted
        if wanted > self._cache_bytes and not (self._may_grow and needed_room <= self._room_bytes()):
            wanted = 0
        if wanted != self._held_bytes:
            self._held_bytes = wanted
            self._engine.keep_neighbours(wanted)
