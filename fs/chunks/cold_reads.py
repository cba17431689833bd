"""ColdReads: readahead and retries for chunks that are in an object store.

Such reads differ from those of a disk in three ways:

* A request takes tens of milliseconds and costs money, so requests are large and readahead reaches far.
* Requests have slots of their own, so that a store which hangs holds up no read from a disk.
* A read waits for a target that is down, because no other target has the chunk. Another chunkserver may be taking
  the target over.
"""

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from shoalfs.base.errors import ChunkMissing, ShoalError, TargetDown
from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.base.limits import MIB, READAHEAD_BYTES_MIN
from shoalfs.fs.chunks.failed_targets import ANSWERS

COLD_GETS_IN_FLIGHT_MAX: Final = 32
COLD_READAHEAD_BYTES_MAX: Final = 112 * MIB  # leaves four of the slots to reads for which a program waits
COLD_TIMEOUT_S: Final = 60.0  # longer than a chunkserver needs to take over a bucket
_PAUSE_S: Final = 1.0
_REPEATED_S: Final = 1.0  # the mount and the kernel both repeat a failed read at once; they get the same error
_READING_S: Final = 2.0  # a file counts as being read for so long
_FILES_MAX: Final = 64


class _Outage(NamedTuple):
    """When the first of a target's consecutive failures began, and when the last one ended."""

    first_s: float
    last_s: float


class ColdReads:
    """The state of one mount's reads from object stores. ``cache_bytes`` is the size of its read cache."""

    def __init__(self, cache_bytes: int) -> None:
        self.slots = trio.CapacityLimiter(COLD_GETS_IN_FLIGHT_MAX)
        self._cache_bytes = cache_bytes
        self._reading: dict[InodeId, float] = {}  # when each file was read last, the oldest first
        self._outages: dict[TargetId, _Outage] = {}
        self._given_up: dict[ChunkId, tuple[float, str]] = {}  # until when each chunk is given up, and why
        # The timeouts of the reads that are in their first attempt. Each answer of the target extends them.
        self._limits: defaultdict[TargetId, set[trio.CancelScope]] = defaultdict(set)

    def window_bytes(self, ino: InodeId, *, is_last: bool) -> int:
        """Record a read of a file, and return how far to read ahead in it.

        The files that are being read share half of the cache, or they would evict each other's bytes before these are
        read. With ``is_last`` the read reaches the file's end, and the file gives its share back.
        """
        now, reading = trio.current_time(), self._reading
        reading.pop(ino, None)
        reading[ino] = now
        while len(reading) > _FILES_MAX or now - next(iter(reading.values())) > _READING_S:
            del reading[next(iter(reading))]
        share_bytes = self._cache_bytes // 2 // len(reading)
        if is_last:
            del reading[ino]
        return max(READAHEAD_BYTES_MIN, min(COLD_READAHEAD_BYTES_MAX, share_bytes))

    async def get(
        self,
        chunk: ChunkId,
        target: TargetId,
        attempt: Callable[[], Awaitable[tuple[memoryview | None, dict[TargetId, ShoalError]]]],
        refresh_map: Callable[[], Awaitable[object]],
    ) -> memoryview:
        """Repeat ``attempt``, which asks ``target`` for the chunk once, until it returns the bytes.

        A read has COLD_TIMEOUT_S. While its first attempt is under way, that time begins again whenever the target
        answers another read: the store is then busy, not broken. If the target has been failing for that long already,
        the read gets a single attempt.

        Raises ChunkMissing or ChunkCorrupt at once, and TargetDown with the last reason when the time is over.
        """
        until_s, reason = self._given_up.get(chunk, (-math.inf, ""))
        if trio.current_time() < until_s:
            raise TargetDown(reason)
        reason = f"target {target} gives no answer within {COLD_TIMEOUT_S:g} s"
        with trio.move_on_after(COLD_TIMEOUT_S) as limit:
            (limits := self._limits[target]).add(limit)
            while True:
                began_s = trio.current_time()
                try:
                    data, failures = await attempt()
                finally:
                    limits.discard(limit)
                if data is not None:
                    self._outages.pop(target, None)
                    for other in limits:
                        other.deadline = trio.current_time() + COLD_TIMEOUT_S
                    return data
                passing = [one for one in failures.values() if not isinstance(one, ANSWERS)]
                if not passing:
                    raise next(iter(failures.values()), ChunkMissing(f"no target may hold chunk {chunk:#x}"))
                reason = str(passing[0])
                if self._failing_s(target, began_s) >= COLD_TIMEOUT_S:
                    break
                await trio.sleep(_PAUSE_S)
                await refresh_map()
        now = trio.current_time()
        self._given_up = {other: entry for other, entry in self._given_up.items() if entry[0] > now}
        self._given_up[chunk] = (now + _REPEATED_S, reason)
        raise TargetDown(reason)

    def _failing_s(self, target: TargetId, began_s: float) -> float:
        """Record a failed attempt that began at ``began_s``, and return how long the target has been failing.

        After a long time without any attempt the count begins again, since the target may have worked meanwhile.
        """
        now, known = trio.current_time(), self._outages.get(target)
        first_s = began_s if known is None or began_s - known.last_s > COLD_TIMEOUT_S else known.first_s
        self._outages[target] = _Outage(first_s, now)
        return now - first_s
