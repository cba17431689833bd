"""Which commands an entry gets: how many, and which may pass which."""

import random
from itertools import combinations

import pytest

from shoalfs.base.limits import COMMAND_BYTES_MAX, ENTRY_BYTES_MAX, ENTRY_ITEMS_MAX
from shoalfs.mds.leader.command_queue import CommandQueue, Waiting


def add(queue, subjects, *items, size_bytes=100):
    request = [Waiting(0, None, size_bytes, count, set(subjects), at) for at, count in enumerate(items)]
    queue.add(request, subjects)
    return request


def test_small_request_passes_the_commits_of_a_job():
    queue = CommandQueue()
    ranks = [add(queue, [rank], 1_000) for rank in range(256)]
    add(queue, [200], 1)
    small = add(queue, ["other"], 1)
    assert queue.take(only_small=False) == small + ranks[0]


def test_large_request_waits_only_for_earlier_small_ones():
    queue = CommandQueue()
    (large,) = add(queue, ["large"], 1_000)
    for number in range(5_000):
        add(queue, [number], 1)
    assert large in queue.take(only_small=False)


@pytest.mark.parametrize("seed", range(10))
def test_entries_are_bounded_and_each_subject_keeps_its_order(seed):
    chance, queue, added, entries = random.Random(seed), CommandQueue(), [], []
    for _ in range(150):
        items = chance.choices((1, 8, 30, 128, 2_000), (20, 10, 5, 2, 1), k=chance.randint(1, 3))
        size_bytes = chance.choice((*[100] * 20, COMMAND_BYTES_MAX))
        added += add(queue, chance.sample(range(60), 2), *items, size_bytes=size_bytes)
        if chance.random() < 0.15:
            entries.append(queue.take(only_small=chance.random() < 0.3))
    while entry := queue.take(only_small=False):
        entries.append(entry)
    for entry in filter(None, entries):
        items = sorted(one.items for one in entry)
        assert sum(items) <= ENTRY_ITEMS_MAX or sum(items[:-1]) <= ENTRY_ITEMS_MAX // 2
        assert sum(one.size_bytes for one in entry) < ENTRY_BYTES_MAX
    order = [added.index(one) for entry in entries for one in entry]
    assert sorted(order) == list(range(len(added))) != order
    assert all(a < b for a, b in combinations(order, 2) if added[a].submission & added[b].submission)
    assert add(queue, range(60), 1) == queue.take(only_small=True), "no subject is left behind"
