"""TreeWalk: lists a directory, and those below it that its caller wants, page by page."""

from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.mds import messages as m


class Page[D](NamedTuple):
    """A page that is still to be read. ``directory``: what the caller knows of the directory."""

    directory: D
    request: m.ReadDir


class TreeWalk[D]:
    """Hands out the pages that are left, the deepest first, so that the tree's depth bounds its memory.

    ``first`` asks for the first page of ``top``; those of other directories are asked for likewise. A listing leaves
    out the names that are made while it lasts, so it ends.
    """

    def __init__(self, readdir: Callable[[m.ReadDir], Awaitable[m.Listing]], first: m.ReadDir, top: D) -> None:
        self._readdir = readdir
        self._first = first
        self._left = [Page(top, first)]

    def add(self, ino: InodeId, directory: D) -> None:
        self._left.append(Page(directory, msgspec.structs.replace(self._first, ino=ino)))

    def __iter__(self) -> Iterator[Page[D]]:
        while self._left:
            yield self._left.pop()

    def batches(self, count: int) -> Iterator[list[Page[D]]]:
        """Yield up to ``count`` pages at a time, each of another directory, to be read concurrently."""
        while self._left:
            yield [self._left.pop() for _ in range(min(count, len(self._left)))]

    async def read(self, page: Page[D]) -> m.Listing:
        """Read a page, and note the next one. Raises what ``readdir`` raises, which ends that directory."""
        listing = await self._readdir(page.request)
        if not is_last(listing):
            self._left.append(Page(page.directory, page.request.after(listing)))
        return listing


def is_last(listing: m.Listing) -> bool:
    return listing.eof or not listing.entries
