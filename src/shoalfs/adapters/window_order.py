"""Shuffles an epoch of a frozen data set so that a worker can read several neighbouring files at once.

A *place* is the position of a file in the order of the image. A *run* is a few consecutive places, which take one read.
A *window* is the runs that a worker holds and mixes at a time.

Neighbours are alike: of one class, speaker or video. Two rules keep batches as mixed as those of a full shuffle. Runs
are so short that a window has several times as many as a batch has files. And a window is a stratified sample: it has
one run from each of that many equal parts of the image.
"""

from array import array
from collections.abc import Iterator, Sequence
from itertools import chain, groupby, islice, pairwise
from typing import Final

from shoalfs.adapters.epoch import Share, Shuffle
from shoalfs.datasets.order import Groups

_RUNS_MIN: Final = 1024  # in a window
_RUNS_PER_BATCH_FILE: Final = 4


class WindowOrder:
    """The order of one epoch, shuffled so that neighbouring files are read together.

    ``run_files`` 1: the window or the data set is too small for longer runs, and the shuffle is a full one.
    """

    def __init__(self, groups: Groups, share: Share, workers: int, window_bytes: int) -> None:
        self._groups = groups
        self._share = share
        self._workers = workers
        self._windows = max(1, -(-sum(groups.sizes) // (share.ranks * workers * window_bytes)))  # of each worker
        window_files = share.size // (workers * self._windows)
        self.run_files = max(1, window_files // max(_RUNS_MIN, _RUNS_PER_BATCH_FILE * share.batch_size))
        self._strata = window_files // self.run_files if self.run_files > 1 else 1

    def batches(self, to_ranks: Shuffle, in_rank: Shuffle) -> Iterator[list[int]]:
        """The rank's batches, which its workers get in turn. ``to_ranks`` must shuffle alike on all ranks."""
        share, length = self._share, self.run_files
        runs = self._stratified(range(0, share.files, length), to_ranks)
        places = array("I", chain.from_iterable(range(run, min(run + length, share.files)) for run in runs))
        is_own = bytearray(share.files + length)
        for place in _slice_of_rank(places, share):
            is_own[place] = True
        own_runs = array("I", (run for run in range(0, share.files, length) if 1 in is_own[run : run + length]))
        runs, file_at = self._stratified(own_runs, in_rank), self._groups.file_at
        files = array("I", (file_at[place] for run in runs for place in range(run, run + length) if is_own[place]))
        parts = _parts_of_workers(files, share.batch_size, self._workers)
        return _in_turn([self._mixed(part, in_rank) for part in parts], share)

    def _stratified(self, runs: Sequence[int], shuffle: Shuffle) -> Iterator[int]:
        """A random order that takes one run from each stratum in turn."""
        strata, turns = list(_shuffled_parts(runs, self._strata, shuffle)), list(range(self._strata))
        shuffle(turns)
        for number in range(max(map(len, strata))):
            yield from (strata[turn][number] for turn in turns if number < len(strata[turn]))

    def _mixed(self, files: Sequence[int], shuffle: Shuffle) -> Iterator[int]:
        return chain.from_iterable(_shuffled_parts(files, min(self._windows, len(files) or 1), shuffle))


def batches_by_chunks(
    groups: Groups, share: Share, workers: int, window_bytes: int, shuffle: Shuffle
) -> Iterator[list[int]]:
    """The order of release 0.3.0, in which its saved epochs are finished. Its windows have too few, whole groups."""

    def mixed(files: Sequence[int]) -> Iterator[int]:
        runs = [array("I", run) for _, run in groupby(files, groups.group_of.__getitem__)]
        left = list(range(len(runs)))
        shuffle(left)
        while left:
            window, size_bytes = array("I"), 0
            while left and size_bytes < window_bytes:
                window += runs[left.pop()]
                size_bytes += groups.sizes[groups.group_of[window[-1]]]
            shuffle(window)
            yield from window

    numbers = list(range(len(groups.members)))
    shuffle(numbers)
    own = _slice_of_rank(array("I", chain.from_iterable(groups.members[number] for number in numbers)), share)
    return _in_turn([mixed(part) for part in _parts_of_workers(own, share.batch_size, workers)], share)


def _shuffled_parts(items: Sequence[int], count: int, shuffle: Shuffle) -> Iterator[Sequence[int]]:
    for start, end in pairwise(number * len(items) // count for number in range(count + 1)):
        shuffle(part := array("I", items[start:end]))
        yield part


def _slice_of_rank(items: array[int], share: Share) -> array[int]:
    """The last ranks repeat items if there are too few."""
    first = share.rank * share.size % max(1, len(items))
    return items[first : first + share.size] + items[: max(0, first + share.size - len(items))]


def _parts_of_workers(files: Sequence[int], batch_size: int, workers: int) -> Iterator[Sequence[int]]:
    starts, first = range(0, len(files), batch_size), 0
    for worker in range(workers):
        count = sum(min(batch_size, len(files) - start) for start in starts[worker::workers])
        yield files[first : first + count]
        first += count


def _in_turn(of_workers: Sequence[Iterator[int]], share: Share) -> Iterator[list[int]]:
    return (list(islice(of_workers[number % len(of_workers)], share.batch_size)) for number in range(len(share)))
