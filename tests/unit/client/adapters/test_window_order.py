"""The order of frozen data sets with a window: complete, as mixed as a full shuffle, and with few reads."""

import random
import zlib
from collections import Counter
from itertools import chain
from statistics import fmean
from types import SimpleNamespace

import pytest

from shoalfs.adapters.epoch import Share
from shoalfs.adapters.frozen_batches import FrozenBatches
from shoalfs.adapters.window_order import WindowOrder, batches_by_chunks
from shoalfs.base.limits import MIB
from shoalfs.datasets.manifest import BLOCK, FILE, NO_BYTES, Row
from shoalfs.datasets.order import Groups


def packed(places, blocks=1):
    return Groups(Row(FILE, blocks * BLOCK, NO_BYTES, 1 + blocks * place, 0) for place in places)


def epoch(order, number=1):
    return list(order.batches(random.Random(0).shuffle, random.Random(number).shuffle))


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize(("files", "ranks", "workers"), [(0, 1, 1), (1, 3, 2), (5, 2, 4), (20_003, 3, 2)])
def test_ranks_get_each_file_and_equal_batches(files, ranks, workers, drop_last):
    groups, seen = packed(range(files)), set()
    for rank in range(ranks):
        share = Share(files, 32, rank, ranks, drop_last)
        order = WindowOrder(groups, share, workers, 16 * MIB)
        batches, later = epoch(order), epoch(order, 2)
        assert list(map(len, batches)) == list(map(len, share.batches(range(files))))
        assert set(chain(*batches)) == set(chain(*later))
        assert files < 32 or batches != later
        seen.update(*batches)
    assert len(seen) == min(files, ranks * share.size)


@pytest.mark.parametrize(
    ("classes", "blocks", "batch_size", "ranks", "workers", "window_mib"),
    [
        (10, 1, 64, 1, 8, 256),
        (10, 1, 64, 1, 2, 8),
        (10, 1, 64, 2, 1, 16),
        (1000, 27, 256, 1, 4, 256),
        (1000, 1, 256, 1, 2, 32),
        (100, 1, 1024, 1, 1, 64),
    ],
)
def test_sorted_classes_mix_as_in_a_full_shuffle(classes, blocks, batch_size, ranks, workers, window_mib):
    files = 30_000
    groups, share = packed(range(files), blocks), Share(files, batch_size, 0, ranks, drop_last=True)

    def is_mixed(batches):
        """By the classes in a batch, and by chi-squared of one batch and of ten in a row."""
        counts = [Counter(file * classes // files for file in batch) for batch in batches]
        tens = [sum(counts[at : at + 10], Counter()) for at in range(0, len(counts), 10)]
        chi = [fmean(map(chi_squared, some)) / (classes - 1) for some in (counts, tens)]
        expected = classes * (1 - (1 - 1 / classes) ** batch_size)
        return fmean(map(len, counts)) > 0.97 * expected and chi[0] < 1.1 and chi[1] < 1.4

    def chi_squared(counts):
        return classes * sum(count**2 for count in counts.values()) / counts.total() - counts.total()

    assert is_mixed(share.batches(random.Random(1).sample(range(files), files)))
    assert is_mixed(epoch(WindowOrder(groups, share, workers, window_mib * MIB)))
    assert not is_mixed(batches_by_chunks(groups, share, workers, window_mib * MIB, random.Random(1).shuffle))


def test_worker_reads_runs_once_and_holds_one_window():
    places, fetched, reads = random.Random(1).sample(range(32_768), 32_768), [], []

    class Files(SimpleNamespace):
        def __len__(self):
            return len(places)

        def read(self, indices):
            wanted = {places[index] for index in indices}
            reads.extend(place for place in wanted if place - 1 not in wanted)
            fetched.extend(indices)
            return [b"%d" % index for index in indices]

    files = Files(groups=packed(places))
    order = WindowOrder(files.groups, Share(len(places), 64), 2, 32 * MIB)
    worker = FrozenBatches(files, order.run_files)
    for number, batch in enumerate(epoch(order)[::2]):
        assert worker.read(batch) == [b"%d" % index for index in batch]
        assert (len(fetched) - 64 * number) * BLOCK <= 32 * MIB
    assert len(fetched) == len(places) // 2 >= 8 * len(reads)


def test_order_by_chunks_is_that_of_release_0_3_0():
    batches = batches_by_chunks(packed(range(3001), 27), Share(3001, 32, 1, 2), 3, 16 * MIB, random.Random(1).shuffle)
    assert zlib.crc32(repr(list(batches)).encode()) == 2611931593
