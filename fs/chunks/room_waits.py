"""RoomWaits: lets writers wait in a full pool for as long as the leader is freeing space (`mds/space/reclaim.py`)."""

import errno
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import SessionGone, ShoalError
from shoalfs.base.ids import PoolId
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.mds.messages.space import GET_ROOM, MAKE_ROOM, GetRoom, MakeRoom, RoomOutlook

# The time until the leader has heard of full targets, of closed files, and of a client that has died.
SETTLE_S: Final = 3.0
STARVED_S: Final = 120.0  # other writers may take all that is freed, for ever
URGENT_S: Final = 40.0  # longer than a client that has died can delay the deletion of garbage

_POLL_S: Final = 0.1
_ASK_AGAIN_S: Final = 0.5
_RESERVES_RETRY_S: Final = 1.0
_FORGOTTEN_S: Final = 10.0


@dataclass(slots=True)
class _Shortage:
    """A shortage of one pool. It outlasts a wait, so that in a pool which stays full only the first writer waits."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    outlook: RoomOutlook = field(default_factory=lambda: RoomOutlook(0, is_freeing=False))
    asked_s: float = -inf
    # Both count answers, so an election or a stalled machine does not shorten the wait.
    idle: int = 0  # answers in a row that said that nothing is being freed
    starved: int = 0  # answers that said otherwise, since a writer that waited last got space

    @property
    def has_hope(self) -> bool:
        return self.idle * _POLL_S < SETTLE_S and self.starved * _POLL_S < STARVED_S


class RoomWaits:
    """Asks the leader for room in a full pool, and waits while that may come.

    ``forget_full`` makes the next attempt try the targets that were full. ``in_reserves``: attempts may use the
    reserves, whose room the leader does not report.
    """

    def __init__(self, metadata: Metadata, forget_full: Callable[[], None], *, in_reserves: bool = False) -> None:
        self._in_reserves = in_reserves
        self._retry_s = _RESERVES_RETRY_S if in_reserves else inf
        self._metadata = metadata
        self.forget_full = forget_full
        self._shortages = defaultdict[PoolId, _Shortage](_Shortage)

    async def may_fit(self, pool: PoolId, size_bytes: int) -> bool:
        """Whether writes of so many bytes would get room. This frees none. A file that was just removed takes a moment
        to count."""
        for _ in range(round(SETTLE_S / _ASK_AGAIN_S)):
            room = (await self._metadata.read(GET_ROOM, GetRoom(self._metadata.session, pool))).body
            if size_bytes <= room.size_bytes:
                return True
            await trio.sleep(_ASK_AGAIN_S)
        return False

    async def run[T](self, pool: PoolId, size_bytes: int, attempt: Callable[[], Awaitable[T]]) -> T:
        """As :meth:`retry`, with the first attempt."""
        try:
            return await attempt()
        except ShoalError as error:
            return await self.retry(pool, size_bytes, error, attempt)

    async def retry[T](
        self, pool: PoolId, size_bytes: int, refusal: ShoalError, attempt: Callable[[], Awaitable[T]]
    ) -> T:
        """Repeat an attempt that has ended with ``refusal``, if that is ENOSPC, whenever there may be room for so many
        bytes. Raises its last error, or SessionGone.

        The reported room is a sum, which may fit on no group. A failed attempt leaves copies on the targets that had
        room, and the leader frees nothing else while there is such garbage. So the same room is tried only once."""
        if refusal.errno != errno.ENOSPC:
            raise refusal
        shortage, request = self._shortages[pool], MakeRoom(self._metadata.session, pool, size_bytes)
        tried_s, tried_bytes = trio.current_time(), -1
        with self._metadata.outages.waiting(f"space to be freed in pool {pool}"):
            if not (shortage.has_hope or self._in_reserves):
                await self._report_removals()
            while True:
                is_last = not await self._has_hope(shortage, request)
                if self._metadata.session != request.session:
                    raise SessionGone
                room_bytes = shortage.outlook.available_bytes
                may_fit = room_bytes >= size_bytes and (is_last or room_bytes != tried_bytes)
                if may_fit or trio.current_time() >= tried_s + self._retry_s:
                    self.forget_full()
                    try:
                        result = await attempt()
                    except ShoalError as error:
                        if error.errno != errno.ENOSPC:
                            raise
                        tried_s, tried_bytes = trio.current_time(), room_bytes
                    else:
                        shortage.idle = shortage.starved = 0
                        return result
                if is_last:
                    raise refusal

    async def _report_removals(self) -> None:
        """Let the leader hear of the files that programs have just removed, because its next answer decides. Removals
        that are stuck behind another change free nothing, and their own calls report why."""
        with trio.move_on_after(SETTLE_S), suppress(ShoalError):
            await self._metadata.report_removals()

    async def _has_hope(self, shortage: _Shortage, request: MakeRoom) -> bool:
        """Get a new outlook. Writers that wait together share a request."""
        seen_s = shortage.asked_s
        async with shortage.lock:
            if shortage.asked_s == seen_s:
                if shortage.has_hope:
                    await trio.sleep_until(shortage.asked_s + _POLL_S)
                is_recent = trio.current_time() <= shortage.asked_s + _FORGOTTEN_S
                if is_recent and shortage.starved * _POLL_S >= URGENT_S:
                    request = msgspec.structs.replace(request, is_starved=True)
                shortage.outlook = (await self._metadata.read(MAKE_ROOM, request)).body
                before_s, shortage.asked_s = shortage.asked_s, trio.current_time()
                if shortage.asked_s > before_s + _FORGOTTEN_S:
                    shortage.idle = shortage.starved = 0
                if shortage.outlook.is_freeing:
                    shortage.idle, shortage.starved = 0, shortage.starved + 1
                else:
                    shortage.idle += 1
        return shortage.has_hope
