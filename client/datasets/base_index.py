"""BaseIndex: finds the entries of the version before by key and by content."""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import Final

from shoalfs.client.datasets.manifest import Manifest, pages_of
from shoalfs.client.datasets.temporary import zeros

_SPREAD_MAX: Final = 4  # reading this many keys in a row costs less than a search for one


class _Table:
    """A hash table with chaining that stores only the numbers of entries. 0, the root's number, ends a chain."""

    def __init__(self, entries: int) -> None:
        self._first, self._next = zeros(4 * entries).cast("I"), zeros(4 * entries).cast("I")

    def update(self, numbered: Iterable[tuple[bytes, int]]) -> None:
        first, following, size = self._first, self._next, len(self._first)
        for value, number in numbered:
            slot = hash(value) % size
            following[number], first[slot] = first[slot], number

    def candidates(self, value: bytes) -> Iterator[int]:
        number = self._first[hash(value) % len(self._first)]
        while number:
            yield number
            number = self._next[number]


class BaseIndex:
    """Raises OSError."""

    def __init__(self, manifest: Manifest) -> None:
        self.manifest = manifest
        count = manifest.header.entries
        self._keys, self._contents = _Table(count), _Table(count)
        self.modes, self.stamps = zeros(2 * count).cast("H"), zeros(8 * count).cast("q")
        for page in pages_of(manifest.numbers[1:]):
            rows = manifest.columns(page)
            self._keys.update(zip(manifest.keys(page), page, strict=True))
            self._contents.update(dict(zip(rows.sha256s, page, strict=True)).items())
            self.modes[page.start : page.stop] = array("H", rows.modes)
            self.stamps[page.start : page.stop] = array("q", rows.stamps)

    def find(self, key: bytes) -> int:
        """0: no entry below the root has this key."""
        for number in self._keys.candidates(key):
            if self.manifest.key(number) == key:
                return number
        return 0

    def find_siblings(self, keys: Sequence[bytes]) -> list[int]:
        """As :meth:`find` of each. They are of one directory, so unless that is huge, they lie close together."""
        first, last = self.find(min(keys)), self.find(max(keys))
        if not 0 < first <= last < first + _SPREAD_MAX * len(keys):
            return list(map(self.find, keys))
        between = range(first, last + 1)
        return list(map(dict(zip(self.manifest.keys(between), between, strict=True)).get, keys, repeat(0)))

    def block_of(self, sha256: bytes) -> int | None:
        rows = map(self.manifest.row, self._contents.candidates(sha256))
        return next((row.block for row in rows if row.sha256 == sha256), None)
