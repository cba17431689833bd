"""MemoryGuard: acts when a mount nears its ceiling in spite of its budget (`fs/base/memory.py`).

The budget counts entries and assumes their usual size. Long names, large extent maps, many open files or holes in the
heap can take more. So the guard reads what the process really has. Near the ceiling it drops what can be fetched again,
gives free heap back, and lets one chunk at a time be fetched: readers wait, and nothing fails.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.limits import MIB
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.process import heap

log = logging.getLogger("shoal.fs.memory_guard")

_HIGH: Final = 0.85  # at this share of the ceiling the guard acts
_LOW: Final = 0.75  # at this share the guard lets readers go again
_LOOK_S: Final = 0.1
_AGAIN_S: Final = 1.0  # the pause between two drops: what is left after one is in use
_WRITING_S: Final = 5.0  # the time without pressure, until the heap is given back
_LENT_S: Final = 3_600.0  # the time without pressure, until the slabs are freed
_WARN_EVERY_S: Final = 600.0


def resident_bytes() -> int:
    """The memory of this process, with the pages of its program, but not what it shares with its supervisor."""
    with open("/proc/self/status", "rb") as file:
        return 1024 * sum(int(line.split()[1]) for line in file if line.startswith((b"RssAnon:", b"RssFile:")))


async def keep_heap_while_writing(
    files: FileTable, dirty_bytes_max: int, keep_slabs: Callable[[int, bool], None]
) -> None:
    """Keep freed memory for reuse while files are written, until cancelled.

    Only for a mount without a ceiling. Each commit of a large file frees more than the heap usually keeps, and the next
    writes would fault all of it in again. ``keep_slabs`` sets the same bound for the huge pages of gathered writes.
    Those stay for the next checkpoint, unless Linux needs them.
    """
    kept_bytes = heap.KEPT_BYTES + dirty_bytes_max
    keep_slabs(heap.KEPT_BYTES, False)
    while True:
        with trio.move_on_after(_LENT_S) as idle:
            await files.pressed()
        if idle.cancelled_caught:
            keep_slabs(heap.KEPT_BYTES, False)
            await files.pressed()
        heap.reuse_large_buffers(kept_bytes)
        keep_slabs(kept_bytes, False)
        with suppress(trio.TooSlowError):
            while True:
                with trio.fail_after(_WRITING_S):
                    await files.pressed()
                await trio.sleep(_AGAIN_S)
        heap.reuse_large_buffers()
        heap.give_back()
        keep_slabs(kept_bytes, True)


class MemoryGuard:
    """Watches the mount's memory, and shrinks its caches near the ceiling.

    ``used`` returns the bytes that count against ``ceiling_bytes``.
    """

    def __init__(
        self, ceiling_bytes: int, cache: LeaseCache, files: FileTable, used: Callable[[], int] = resident_bytes
    ) -> None:
        self._ceiling_bytes = ceiling_bytes
        self._cache = cache
        self._files = files
        self._used = used
        self._warn_at = 0.0

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            await trio.sleep(_LOOK_S)
            if not self._is_above(_HIGH):
                continue
            heap.give_back()
            if not self._is_above(_HIGH):
                continue
            with self._files.fetching_singly():
                while self._is_above(_LOW):
                    self._drop()
                    await trio.sleep(_AGAIN_S)

    def _is_above(self, share: float) -> bool:
        return self._used() > share * self._ceiling_bytes

    def _drop(self) -> None:
        self._files.counters["memory_drops"] += 1
        self._files.drop_cached()
        self._cache.shrink()
        heap.give_back()
        if self._is_above(_HIGH) and trio.current_time() >= self._warn_at:
            self._warn_at = trio.current_time() + _WARN_EVERY_S
            log.warning(
                "%d MiB are in use after dropping the caches, and the limit is %d MiB: reads are throttled: raise "
                "mount.memory",
                self._used() // MIB,
                self._ceiling_bytes // MIB,
            )
