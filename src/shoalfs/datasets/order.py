"""Groups the files of an image by chunk, and sorts them as they lie in it."""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final

from shoalfs.base.limits import CHUNK_BYTES_DEFAULT
from shoalfs.datasets.manifest import BLOCK, Row

GROUP_BYTES: Final = CHUNK_BYTES_DEFAULT
GROUP_BLOCKS: Final = GROUP_BYTES // BLOCK


class Groups:
    """Files, by their positions in ``rows``, that begin in the same GROUP_BYTES of the image. Equal files share their
    blocks, so a group also ends when it has GROUP_BYTES."""

    def __init__(self, rows: Iterable[Row]) -> None:
        self.group_of = array("I")
        self.members: list[array[int]] = []
        self.sizes: list[int] = []
        self._pieces: list[int] = []
        self._blocks = array("I")
        filling: dict[int, int] = {}
        for position, row in enumerate(rows):
            piece = row.block // GROUP_BLOCKS
            group = filling.get(piece)
            if group is None or self.sizes[group] >= GROUP_BYTES:
                group = filling[piece] = len(self.members)
                self.members.append(array("I"))
                self.sizes.append(0)
                self._pieces.append(piece)
            self._blocks.append(row.block)
            self.group_of.append(group)
            self.members[group].append(position)
            self.sizes[group] += max(row.size_bytes, BLOCK)

    def in_image_order(self) -> Iterator[Sequence[int]]:
        return (self.members[group] for group in sorted(range(len(self.members)), key=self._pieces.__getitem__))

    @cached_property
    def file_at(self) -> array[int]:
        """All files, in the order of the image."""
        block_of = self._blocks.__getitem__
        return array("I", (file for group in self.in_image_order() for file in sorted(group, key=block_of)))

    @cached_property
    def place_of(self) -> array[int]:
        """The index of each file in ``file_at``."""
        places = array("I", self.file_at)
        for place, file in enumerate(self.file_at):
            places[file] = place
        return places
