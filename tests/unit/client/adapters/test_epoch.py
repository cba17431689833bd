"""Batches of an epoch, for ranks and workers."""

import random

import pytest

from shoalfs.adapters.epoch import Share, announced


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize(
    ("files", "ranks", "batch"), [(100, 1, 10), (103, 4, 10), (7, 3, 2), (5, 8, 4), (64, 4, 16), (0, 2, 3)]
)
def test_ranks_get_all_files_in_equally_many_batches(files, ranks, batch, drop_last):
    order = random.Random(1).sample(range(files), files)
    shares = [Share(files, batch, rank, ranks, drop_last) for rank in range(ranks)]
    batches = [list(share.batches(order)) for share in shares]
    assert {len(one) for one in batches} == {len(shares[0])}
    seen = [file for one in batches for numbers in one for file in numbers]
    if drop_last:
        assert len(set(seen)) == len(seen) > files - ranks * batch
        assert all(len(numbers) == batch for one in batches for numbers in one)
    else:
        assert set(seen) == set(range(files))
        assert len(seen) < files + ranks
    for first in range(len(shares[0])):
        assert list(shares[-1].batches(order, first)) == batches[-1][first:]


@pytest.mark.parametrize("workers", [1, 2, 5])
@pytest.mark.parametrize("count", [0, 1, 4, 9, 100])
def test_each_worker_is_told_all_its_batches_once_and_in_order(workers, count):
    batches = [[number] * 1000 for number in range(count)]
    told = [[] for _ in range(workers)]
    for number, batch in enumerate(announced(iter(batches), workers, 1000)):
        worker = number % workers
        assert batch == batches[number]
        assert batch.is_first == (number < workers)
        if batch.is_first:
            told[worker].append(batch)
        assert batch in told[worker], "a surprise"
        told[worker] += batch.coming
        assert len(batch.coming) <= 8
    assert told == [batches[worker::workers] for worker in range(workers)]


def test_a_wrong_share_is_refused():
    with pytest.raises(ValueError, match="rank 2 of 2"):
        Share(10, 1, 2, 2)
    with pytest.raises(ValueError, match="batch_size 0"):
        Share(10, 0)
