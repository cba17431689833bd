"""BaseIndex: finds the entries of the version before by key and by content."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import repeat
from typing import Final

from shoalfs.datasets.manifest import Manifest, hash_prefix, pages_of
from shoalfs.datasets.temporary import zeros

_SPREAD_MAX: Final = 8  # reading this many keys in a row costs less than a search for one
_STRIDE_MIN: Final = 32
_SAMPLES_MAX: Final = 1 << 16
_ABSENT: Final = (0, 0, 0)


class BaseIndex:
    """Finds the entries of the previous version by key and by content.

    Keys are searched by halves, first among samples in memory. Contents are in a hash table with chaining that stores
    only the numbers of entries; 0, the root's number, ends a chain. Raises OSError.
    """

    def __init__(self, manifest: Manifest) -> None:
        self.manifest = manifest
        count = manifest.header.entries
        self._stride = max(_STRIDE_MIN, count // _SAMPLES_MAX)
        self._samples = list(map(manifest.key, manifest.numbers[self._stride :: self._stride]))
        self._first, self._next = first, following = zeros(4 * count).cast("I"), zeros(4 * count).cast("I")
        for page in pages_of(manifest.numbers[1:]):
            for prefix, number in dict(zip(manifest.hash_prefixes(page), page, strict=True)).items():
                slot = prefix % count
                following[number], first[slot] = first[slot], number

    def position(self, key: bytes) -> int:
        """How many entries have lower keys."""
        numbers, start = self.manifest.numbers, bisect_right(self._samples, key) * self._stride
        return bisect_left(numbers, key, start, min(start + self._stride, len(numbers)), key=self.manifest.key)

    def find(self, key: bytes) -> int:
        """Return the number of the entry with this key, or 0 if no entry below the root has it."""
        number = self.position(key)
        return number if number in self.manifest.numbers and self.manifest.key(number) == key else 0

    def find_siblings(self, keys: list[bytes]) -> Sequence[Sequence[int]]:
        """Return the numbers, modes and stamps of these keys, which are 0 for a new key.

        They are of one directory, so unless that is huge, they lie close together.
        """
        manifest, between = self.manifest, range(self.position(min(keys)), self.position(max(keys) + b"\0"))
        if not 0 < len(between) <= _SPREAD_MAX * len(keys):
            return list(zip(*map(self._described, keys), strict=True))
        present, columns = manifest.keys(between), (between, manifest.columns(between).modes, manifest.stamps(between))
        if present == keys:
            return columns
        rows = dict(zip(present, zip(*columns, strict=True), strict=True))
        return list(zip(*map(rows.get, keys, repeat(_ABSENT)), strict=True))

    def _described(self, key: bytes) -> tuple[int, int, int]:
        row = self.manifest.row(number := self.find(key))
        return (number, row.mode, row.stamp) if number else _ABSENT

    def block_of(self, sha256: bytes) -> int | None:
        number = self._first[hash_prefix(sha256) % len(self._first)]
        while number:
            if (row := self.manifest.row(number)).sha256 == sha256:
                return row.block
            number = self._next[number]
        return None
