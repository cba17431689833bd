"""Tails are merged in the background, one at a time."""

from collections import Counter

import trio
import trio.testing

from shoalfs.base.errors import LayoutConflict, PeerUnreachable
from shoalfs.fs.data.merging.merge_queue import MERGES_QUEUED_MAX, MergeQueue


class File:
    def __init__(self, *results):
        self.ino = 7
        self.results = list(results)
        self.asked = []

    async def merge(self, start, end):
        await trio.lowlevel.checkpoint()
        self.asked.append((start, end))
        result = self.results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result


async def test_one_after_the_other_and_a_failure_is_counted(nursery):
    counters = Counter()
    merger = MergeQueue(counters)
    file = File(16, LayoutConflict(), 0)
    for at in range(3):
        merger.ask(file, at, at + 1)
    nursery.start_soon(merger.run)
    await trio.testing.wait_all_tasks_blocked()
    assert file.asked == [(0, 1), (1, 2), (2, 3)]
    assert (counters["merges"], counters["pieces_merged"], counters["merges_failed"]) == (1, 16, 1)


async def test_what_was_in_vain_is_tried_again_a_few_times(nursery, autojump_clock):
    counters = Counter()
    merger = MergeQueue(counters)
    busy, other = File(*[LayoutConflict()] * 3, 16), File(PeerUnreachable())
    nursery.start_soon(merger.run)
    merger.ask(busy, 0, 9)
    merger.ask(other, 0, 9)
    await trio.sleep(0.5)
    merger.ask(busy, 5, 6)  # it will be looked at anyway
    await trio.sleep(100)
    assert busy.asked == [(0, 9)] * 4
    assert len(other.asked) == 1
    never = File(*[LayoutConflict()] * 100)
    merger.ask(never, 0, 9)
    await trio.sleep(1000)
    assert len(never.asked) == 7


def test_what_cannot_be_queued_is_dropped():
    counters = Counter()
    merger = MergeQueue(counters)
    for _ in range(MERGES_QUEUED_MAX + 2):
        merger.ask(File(), 0, 1)
    assert counters["merges_dropped"] == 2
