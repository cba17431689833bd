"""A node's account of its thread covers the last minute, no more and no less."""

import trio

from shoalfs.mds.messages import StoreRoom
from shoalfs.mds.messages.node_usage import ThreadLoad
from shoalfs.mds.node_usage import UsageMeter


class Thread:
    def __init__(self):
        self.running_s = self.waiting_s = 0.0
        self.meter = UsageMeter(StoreRoom, lambda: self.running_s + self.waiting_s, lambda: self.running_s)

    async def spend(self, seconds, running, waiting=0.0, every_s=1):
        for _ in range(seconds // every_s):
            await trio.sleep(every_s)
            self.running_s += running * every_s
            self.waiting_s += waiting * every_s
            self.meter.sample()
        return self.meter.thread_load()


async def test_load_is_unknown_in_the_first_minute(autojump_clock):
    thread = Thread()
    assert thread.meter.thread_load() is None
    assert await thread.spend(60, 1.0) is None
    assert await thread.spend(1, 1.0) == ThreadLoad(100, 0)


async def test_burst_counts_by_its_length_and_is_forgotten(autojump_clock):
    thread = Thread()
    assert await thread.spend(600, 0.0) == ThreadLoad(0, 0)
    assert await thread.spend(15, 0.6, 0.4) == ThreadLoad(15, 10)
    assert await thread.spend(60, 0.0) == ThreadLoad(0, 0)


async def test_late_samples_give_the_same_load(autojump_clock):
    assert await Thread().spend(300, 0.3, 0.6, every_s=100) == ThreadLoad(30, 60)
