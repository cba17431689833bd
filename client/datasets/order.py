"""Groups the files of an image by chunk, and shuffles an epoch so that each group is read by one process. Pure."""

from array import array
from collections.abc import Callable, Iterable, Iterator, MutableSequence, Sequence
from itertools import groupby, islice
from typing import Final, TypeAlias

from shoalfs.base.limits import CHUNK_BYTES_DEFAULT
from shoalfs.client.datasets.manifest import BLOCK, Row

GROUP_BYTES: Final = CHUNK_BYTES_DEFAULT
GROUP_BLOCKS: Final = GROUP_BYTES // BLOCK

Shuffle: TypeAlias = Callable[[MutableSequence[int]], None]


class Groups:
    """Files, by their positions in ``rows``, that begin in the same GROUP_BYTES of the image. Equal files share their
    blocks, so a group also ends when it has GROUP_BYTES."""

    def __init__(self, rows: Iterable[Row]) -> None:
        self.group_of = array("I")
        self.members: list[array[int]] = []
        self.sizes: list[int] = []
        self._pieces: list[int] = []
        filling: dict[int, int] = {}
        for position, row in enumerate(rows):
            piece = row.block // GROUP_BLOCKS
            group = filling.get(piece)
            if group is None or self.sizes[group] >= GROUP_BYTES:
                group = filling[piece] = len(self.members)
                self.members.append(array("I"))
                self.sizes.append(0)
                self._pieces.append(piece)
            self.group_of.append(group)
            self.members[group].append(position)
            self.sizes[group] += max(row.size_bytes, BLOCK)

    def in_image_order(self) -> Iterator[Sequence[int]]:
        return (self.members[group] for group in sorted(range(len(self.members)), key=self._pieces.__getitem__))

    def share(self, shuffle: Shuffle, rank: int, count: int) -> "array[int]":
        """``count`` files for this rank, group by group. All ranks must shuffle alike. The last ones repeat files if
        there are too few."""
        groups, files = list(range(len(self.members))), array("I")
        shuffle(groups)
        for group in groups:
            files += self.members[group]
        first = rank * count % max(1, len(files))
        return files[first : first + count] + files[: max(0, first + count - len(files))]

    def batches(
        self, files: Sequence[int], shuffle: Shuffle, window_bytes: int, batch_size: int, workers: int
    ) -> Iterator[list[int]]:
        """The batches of a :meth:`share`, which ``workers`` get in turn. Each worker has a run of the files."""
        starts = range(0, len(files), batch_size)
        runs, first = [], 0
        for worker in range(workers):
            count = sum(min(batch_size, len(files) - start) for start in starts[worker::workers])
            runs.append(self._mixed(files[first : first + count], shuffle, window_bytes))
            first += count
        for number in range(len(starts)):
            yield list(islice(runs[number % workers], batch_size))

    def _mixed(self, files: Sequence[int], shuffle: Shuffle, window_bytes: int) -> Iterator[int]:
        """The files, with their groups in a new order, and shuffled within windows of groups."""
        runs = [array("I", run) for _, run in groupby(files, self.group_of.__getitem__)]
        left = list(range(len(runs)))
        shuffle(left)
        while left:
            window, size_bytes = array("I"), 0
            while left and size_bytes < window_bytes:
                window += runs[left.pop()]
                size_bytes += self.sizes[self.group_of[window[-1]]]
            shuffle(window)
            yield from window
