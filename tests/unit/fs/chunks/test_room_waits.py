"""How long a writer waits in a full pool."""

import errno
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from shoalfs.base.errors import PosixError
from shoalfs.fs.chunks.room_waits import SETTLE_S, STARVED_S, URGENT_S, RoomWaits
from shoalfs.mds.client.outages import Outages
from shoalfs.mds.messages.space import RoomOutlook


class FullPool:
    session = 1

    def __init__(self, *, is_freeing=False, room_bytes=0):
        self.room_bytes, self.attempts, self.urgent = room_bytes, 0, 0
        self.outages, self.waits = Outages(trio.current_time), RoomWaits(self, lambda: None)
        self.is_freeing, self.delays_s, self.asked = is_freeing, {}, 0

    async def read(self, method, request):
        self.asked += 1
        self.urgent += request.is_starved
        await trio.sleep(self.delays_s.get(self.asked, 0))
        return SimpleNamespace(body=RoomOutlook(self.room_bytes, self.is_freeing))

    async def report_removals(self):
        """Nothing has been removed."""

    async def store(self):
        self.attempts += 1
        raise PosixError(errno.ENOSPC)

    async def waited_s(self):
        began_s = trio.current_time()
        with pytest.raises(PosixError):
            await self.waits.run(1, 100, self.store)
        return pytest.approx(trio.current_time() - began_s, abs=0.3)


async def test_only_the_first_write_waits_in_a_pool_that_stays_full(autojump_clock):
    pool = FullPool()
    assert [await pool.waited_s(), await pool.waited_s()] == [SETTLE_S, 0]


async def test_write_right_after_a_removal_gets_its_room_although_the_last_one_failed(autojump_clock):
    pool = FullPool()
    await pool.waited_s()

    async def commit_removal():
        await trio.sleep(1)
        pool.room_bytes = 100

    pool.report_removals = commit_removal
    assert await pool.waits.run(1, 100, AsyncMock(side_effect=[PosixError(errno.ENOSPC), "stored"])) == "stored"


async def test_removal_that_is_stuck_delays_a_refusal_only_so_long(autojump_clock):
    pool = FullPool()
    pool.report_removals = trio.sleep_forever
    assert [await pool.waited_s(), await pool.waited_s()] == [SETTLE_S, SETTLE_S]


async def test_wait_ends_if_others_take_all_that_is_freed(autojump_clock):
    pool = FullPool(is_freeing=True)
    assert await pool.waited_s() == STARVED_S
    assert pool.urgent / pool.asked == pytest.approx(1 - URGENT_S / STARVED_S, abs=0.01)


async def test_room_that_fits_no_group_is_tried_once_and_at_the_end(autojump_clock):
    pool = FullPool(room_bytes=150)
    assert await pool.waited_s() == SETTLE_S
    assert pool.attempts == 3


async def test_election_uses_up_no_patience(autojump_clock):
    pool = FullPool()
    pool.delays_s[2] = 5
    assert await pool.waited_s() == SETTLE_S + 5


async def test_writers_share_their_requests(autojump_clock):
    pool = FullPool()
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(pool.waited_s)
    assert pool.asked <= 10 * SETTLE_S + 20
    assert trio.current_time() == pytest.approx(SETTLE_S, abs=0.3)


async def test_promised_bytes_are_retried_although_only_the_reserves_have_room(autojump_clock):
    store = AsyncMock(side_effect=[PosixError(errno.ENOSPC), PosixError(errno.ENOSPC), "stored"])
    assert await RoomWaits(FullPool(), lambda: None, in_reserves=True).run(1, 100, store) == "stored"
