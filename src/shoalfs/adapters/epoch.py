"""The batches of an epoch, shared out to ranks and workers. Pure."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, MutableSequence, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

_FILES_ANNOUNCED: Final = 8192  # to one worker; a client keeps 16,384 files in its memory

type Shuffle = Callable[[MutableSequence[int]], None]


class Position(NamedTuple):
    """Where a rank is: the epoch, and its own next batch."""

    epoch: int
    batch: int


@dataclass(frozen=True, slots=True)
class Share:
    """The part of one rank. All ranks get the same number of batches: if the files cannot be divided evenly, some are
    repeated, or left out with ``drop_last``."""

    files: int
    batch_size: int
    rank: int = 0
    ranks: int = 1
    drop_last: bool = False

    def __post_init__(self) -> None:
        if self.batch_size < 1:
            raise ValueError(f"batch_size {self.batch_size}: must be at least 1")
        if not 0 <= self.rank < self.ranks:
            raise ValueError(f"rank {self.rank} of {self.ranks}: ranks are numbered from 0")

    @property
    def size(self) -> int:
        """Files of each rank."""
        if self.drop_last:
            return self.files // self.ranks // self.batch_size * self.batch_size
        return -(-self.files // self.ranks)

    def __len__(self) -> int:
        """Batches of each rank."""
        return -(-self.size // self.batch_size)

    def batches(self, order: Sequence[int], first: int = 0) -> Iterator[list[int]]:
        """The batches of this rank from number ``first`` on. ``order``: the numbers of all files."""
        for start in range(first * self.batch_size, self.size, self.batch_size):
            places = range(start, min(start + self.batch_size, self.size))
            yield [int(order[(place * self.ranks + self.rank) % self.files]) for place in places]


class Batch(list[int]):
    """The numbers of the files of a batch. ``coming``: further batches that the same worker will get, after those that
    were announced before. ``is_first``: earlier announcements are void. ``run_files``: as in
    `adapters/window_order.py`."""

    coming: Sequence[list[int]] = ()
    is_first: bool = False
    run_files: int = 1


def announced(batches: Iterable[list[int]], workers: int, batch_size: int, *, run_files: int = 1) -> Iterator[Batch]:
    """The same batches, with what each worker gets later. ``workers`` get them in turn."""
    depth = max(1, _FILES_ANNOUNCED // batch_size)
    source = iter(batches)
    window: deque[list[int]] = deque()
    number = 0
    while True:
        while len(window) <= depth * workers and (batch := next(source, None)) is not None:
            window.append(batch)
        if not window:
            return
        result = Batch(window.popleft())
        result.is_first, result.run_files = number < workers, run_files
        # window[n] comes n + 1 batches after this one.
        if result.is_first:
            result.coming = list(window)[workers - 1 :: workers]
        elif len(window) == depth * workers:
            result.coming = [window[-1]]
        yield result
        number += 1
