"""What a target needs from an object store, and the errors that it may answer with.

The interface is small, so that tests have a second implementation that fails in every way that stores document. A
bucket here is the part of a store below one prefix; names are relative to that. Nothing is ever overwritten but the
small objects that ``replace`` is for. All calls block, for a limited time; they are made from worker threads.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import TargetDown


class StoreAway(TargetDown):
    """The object store does not answer, or refuses the request. It may answer later, without an operator or with one.

    The text is one line with what to do. It never has credentials in it.
    """


class StoredElsewhere(StoreAway):
    """Another chunkserver serves the target. This one takes over when that one is dead."""


class NoSuchObject(Exception):
    """There is no object of this name."""


class ObjectExists(Exception):
    """An object of this name is there already."""


class Listed(NamedTuple):
    name: str
    size_bytes: int


class Bucket(Protocol):
    """Every call may raise StoreAway. After that a change may have been carried out or not, or later."""

    @property
    def url(self) -> str:
        """The bucket's address, for people and without credentials."""

    @property
    def counters(self) -> Counter[str]:
        """Requests by kind and bytes in both directions, since the start."""

    def create(self, name: str, data: Buffer) -> None:
        """Store a new object, durable when this returns. Raises ObjectExists, and changes nothing then."""

    def replace(self, name: str, data: bytes) -> None:
        """Store an object in place of the one with this name, if there is one."""

    def read(self, name: str) -> bytes:
        """A whole small object. Raises NoSuchObject."""

    def read_ranges(self, name: str, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        """The bytes of each (offset, length). They are shorter where the object ends before. Neighbours are fetched
        together if that takes less time. Raises NoSuchObject."""

    def stream(self, name: str, start: int, length: int) -> Iterator[memoryview]:
        """The bytes of a range in pieces, none empty, as they come. They are fewer if the object ends before. Nothing
        happens until the first is asked for. Raises NoSuchObject."""

    def listed(self, folder: str) -> list[Listed]:
        """All objects below the folder, in the order of their names."""

    def folders(self, folder: str) -> list[str]:
        """The folders that lie directly in this one, as :meth:`listed` takes them."""

    def delete(self, names: Sequence[str]) -> None:
        """Remove objects. Missing ones are no error."""
