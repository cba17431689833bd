"""Mappings: the files whose pages in the kernel may hold stores that this mount has not received. Pure.

FUSE reports neither mmap(2) nor a store. But a writable shared mapping needs a handle for reading and writing, which
the kernel releases only after it has written all pages back.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from shoalfs.base.ids import InodeId


@dataclass(slots=True)
class Mappings:
    _handles: Counter[InodeId] = field(default_factory=Counter)  # for reading and writing. Invariant: no zero entries
    _cached: set[InodeId] = field(default_factory=set)  # those of them of which the kernel may have read holes
    _writes: dict[int, InodeId] = field(default_factory=dict)  # of pages, in progress, in the order of their numbers
    _writes_begun: int = 0

    def add_handle(self, ino: InodeId) -> None:
        self._handles[ino] += 1

    def remove_handle(self, ino: InodeId) -> None:
        self._handles[ino] -= 1
        if not self._handles[ino]:
            del self._handles[ino]
            self._cached.discard(ino)

    def is_mappable(self, ino: InodeId) -> bool:
        return ino in self._handles

    def note_cached(self, ino: InodeId) -> None:
        """The kernel may have read pages of the file, as it does before the first store into a hole."""
        if ino in self._handles:
            self._cached.add(ino)

    def may_fill_holes(self, ino: InodeId) -> bool:
        return ino in self._cached

    @contextmanager
    def writing(self, ino: InodeId) -> Iterator[None]:
        """Encloses a WRITE of pages."""
        number, self._writes_begun = self._writes_begun, self._writes_begun + 1
        self._writes[number] = ino
        try:
            yield
        finally:
            del self._writes[number]

    def is_writing(self, ino: InodeId) -> bool:
        return ino in self._writes.values()

    def count_writes(self) -> tuple[int, int]:
        """How many WRITEs of pages have begun, and how many of the first ones have all ended."""
        return self._writes_begun, next(iter(self._writes), self._writes_begun)
