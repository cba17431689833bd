"""The interface between Python and ``known.c``, ``misses.c`` and ``reader_links.c``. Pure."""

from collections.abc import Container, Mapping
from typing import Final, NamedTuple, Protocol

from shoalfs.base.ids import InodeId

READER_LINKS_MAX: Final = 4
UNOPENED_MAX: Final = 64  # lookups in a row that fetch a content although nothing is opened

type Miss = tuple[InodeId, InodeId, int]
"""A directory, the file that was loaded from it, and the number of its inline bytes."""


class Known(NamedTuple):
    """Python's own tables, which the extension reads in place. So their owners never replace them. All are built-in
    containers. The first two are those of :class:`LeasedDirectories`."""

    leases: Mapping[InodeId, object]
    invalidated: Mapping[InodeId, int]
    names: Mapping[InodeId, Container[bytes]]  # the names that Python has cached
    pages: Mapping[InodeId, int]  # the data versions that the kernel may have
    directories: tuple[Container[InodeId], ...]  # directories in which only Python looks up
    inodes: tuple[Container[InodeId], ...]  # inodes that only Python loads


class Misses(Protocol):
    def share_known(self, known: Known, /) -> None:
        """Tell the extension what Python knows. Until then it loads nothing from replies."""

    def expect_opens(self) -> None:
        """Python has opened a file for which it needed a request."""

    def missed_reply(self, directory: InodeId, name: bytes, /) -> tuple[object, bytes, bytes] | None:
        """Return the reader's reply to the last miss, if that was for this name.

        That is the lease under which the reader was asked, and the body and the payload of its reply, unchecked.
        """


class ReaderLinks(Protocol):
    def allow_misses(self, root: InodeId, wake: int, /) -> None:
        """Let the extension ask readers, unless the eventfd ``wake`` is -1. That is signalled at the first miss after
        take_misses() has returned none, and when it has many to return."""

    def take_misses(self) -> list[Miss]:
        """The misses that have loaded a file since the last call. Beyond 1,024 they are left to Python."""

    def add_reader(self, place: int, fd: int, session: object, owner: object, channel: object, /) -> None:
        """Continue a connection, as :meth:`Engine.add_link` does. Raises OSError."""

    def close_reader(self, place: int, /) -> None:
        """The lookups that wait for it are served again, by Python."""

    def review_readers(self) -> tuple[list[float | None], bool]:
        """For each place, how many seconds its oldest request has waited; None: it has no connection. And whether a
        miss has found no quick reader since the last call."""
