"""DirectoryStreams: reads directories page by page, and fetches the next page ahead.

A page is as old as its request. That is enough for POSIX: names that exist all the time are listed exactly once
(cookies are stable), and rewinddir(3) starts with the present state. But the *attributes* of an entry may have changed,
and the kernel caches those that it gets. So callers that pass an entry on must take them from
:meth:`~shoalfs.fs.vfs.vfs.Vfs.newest` at that moment.

A directory of one page is listed again from memory while it and all its entries are leased and its names are unchanged:
rm(1) lists each directory twice, and Python's imports and `git status` list the same ones again and again. The root
of the mount is not, because commands list it to learn whether the mount reaches the leader (`host/mountpoint.py`).
Directories that a walk of a tree will reach soon are fetched into that memory, and used by the same rule.
"""

from bisect import bisect_right
from collections import OrderedDict
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX, READDIR_NAMES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.name_page import NamePage
from shoalfs.fs.vfs.tree_walks import TreeWalks
from shoalfs.mds import messages as m

_AHEAD_MAX: Final = 16  # pages that are being fetched ahead at a time
_KEPT_MAX: Final = 32_768  # entries of whole listings, about 100 bytes each; a directory counts as one more
FIRST_ENTRIES: Final = 10  # of a directory of several pages: enough for the kernel to see whether attributes are used
_NOTHING: Final = m.Listing((), eof=False)


@dataclass(slots=True, eq=False)
class _Ahead:
    """A page that is being fetched ahead, or was."""

    request: m.ReadDir
    done: trio.Event = field(default_factory=trio.Event)
    listing: m.Listing | None = None  # None: not received
    names: NamePage | None = None  # in its place, if only names were requested


class _Whole(NamedTuple):
    """All entries of a directory, as ``who`` has got them. ``directory``: the very object that was cached before the
    request. The cache replaces it with each change at the leader, and after each time without a lease."""

    who: m.Credentials
    directory: m.Inode
    entries: tuple[tuple[int, bytes, InodeId], ...]  # with their cookies


class Listing:
    """One opendir(3). Only one task at a time may use it; the kernel ensures that."""

    def __init__(self, listings: "DirectoryStreams", who: m.Credentials, ino: InodeId, losses_seen: int) -> None:
        self.ino = ino
        self.losses_seen = losses_seen  # see `fs/pending/lost_steps.py`
        self._listings = listings
        self.who = who
        # The kernel has requested them beyond the start. One that caches no names does so only for every other part.
        self.wants_attributes = False
        self._page = _NOTHING
        self._page_after = 0  # the cookie after which it begins
        self._ahead: _Ahead | None = None
        self._names: NamePage | None = None
        self._names_ahead: _Ahead | None = None

    async def after(self, cookie: int) -> tuple[tuple[m.DirEntry, ...], bool]:
        """The entries after ``cookie`` (0: from the start), none at the end; and whether they were received just now.
        Raises ShoalError. Cancelling it has no effect."""
        page = self._page.entries if cookie else ()  # rewinddir(3) must show files that were created since
        if page and self._page_after <= cookie < page[-1].cookie:
            self._fetch_ahead(page[-1].cookie)
            return page[bisect_right(page, cookie, key=attrgetter("cookie")) :], False
        if page and self._page.eof and cookie == page[-1].cookie:
            return (), False
        await self._turn_to(cookie)
        if cookie and self._page.entries:  # the kernel requests the first attributes whether or not they are needed
            self._fetch_ahead(self._page.entries[-1].cookie)
        return self._page.entries, True

    def has_attributes(self, cookie: int) -> bool:
        """Whether those of the entries after ``cookie`` are here, or will be needed."""
        page = self._page
        return self.wants_attributes or not cookie or (page.eof and self._page_after <= cookie)

    def rewind_names(self) -> None:
        """The kernel begins at the start. In a large directory it will request only names after the first entries,
        unless the program uses their attributes."""
        is_large = self._listings.is_large(self.ino)
        self._names = None
        self._names_ahead = self._listings.fetch_ahead(self._request(0, True)) if is_large else None

    async def names_after(self, cookie: int) -> NamePage:
        """The page that has them. Raises ShoalError."""
        page, ahead = self._names, self._names_ahead
        if page and page.covers(cookie):
            return page
        self._names_ahead = None
        if ahead is not None and ahead.request.cookie <= cookie:
            await ahead.done.wait()
            page = ahead.names
        if not (page and page.covers(cookie)):
            page = await self._listings.names(self._request(cookie, True))
        if not page.eof:
            self._names_ahead = self._listings.fetch_ahead(self._request(page.last, True))
        self._names = page
        return page

    def _fetch_ahead(self, cookie: int) -> None:
        if self._ahead is None and not self._page.eof:
            self._ahead = self._listings.fetch_ahead(self._request(cookie, False))

    async def _turn_to(self, cookie: int) -> None:
        ahead, self._ahead, listing = self._ahead, None, None
        if cookie and ahead and ahead.request.cookie == cookie:
            await ahead.done.wait()
            listing = ahead.listing
        if listing is None and cookie:
            listing = await self._listings.metadata.readdir(self._request(cookie, False))
        self._page, self._page_after = listing or await self._listings.first_page(self._request(0, False)), cookie

    def _request(self, cookie: int, names_only: bool) -> m.ReadDir:
        names = READDIR_NAMES_MAX if cookie else READDIR_NAMES_MAX // 2  # the program waits only for the first page
        count = names if names_only else READDIR_ENTRIES_MAX
        return m.ReadDir(self.who, self.ino, cookie, count, names_only=names_only, with_kinds=names_only)


class DirectoryStreams:
    """Fetches pages. Pages are fetched ahead only while :meth:`run` is running."""

    def __init__(self, core: Core, pending: PendingChanges, last_number: int) -> None:
        self.metadata = core.metadata
        self._cache = core.cache
        self._handles = core.handles
        self._pending = pending
        self._nursery: trio.Nursery | None = None
        self._fetching = 0  # at most _AHEAD_MAX
        self._open: dict[int, Listing] = {}
        self._wholes: OrderedDict[InodeId, _Whole] = OrderedDict()  # the least recently used first
        self._walks = TreeWalks()
        self._coming: dict[InodeId, _Ahead] = {}  # first pages that are being fetched for a walk
        self._kept = 0  # as _KEPT_MAX counts them
        self._last_number = (
            last_number  # numbers increase and are never reused, as those of files (fs/meta/open_handles.py)
        )

    def open(self, who: m.Credentials, ino: InodeId) -> int:
        """Returns the number of a new handle."""
        self._last_number += 1
        self.adopt(self._last_number, who, ino)
        return self._last_number

    def adopt(self, number: int, who: m.Credentials, ino: InodeId) -> None:
        self._open[number] = Listing(self, who, ino, self._pending.losses)

    def __contains__(self, number: int) -> bool:
        return number in self._open

    def get(self, number: int) -> Listing:
        return self._open[number]

    def close(self, number: int) -> None:
        del self._open[number]

    def is_large(self, ino: InodeId) -> bool:
        """Whether the directory is known to have several pages."""
        directory = self._cache.inode(ino)
        return directory is not None and directory.size_bytes > READDIR_ENTRIES_MAX

    async def names(self, request: m.ReadDir) -> NamePage:
        """Raises ShoalError."""
        request = msgspec.structs.replace(request, session=self.metadata.session)
        return NamePage(*await self.metadata.read_in_session(m.READDIR, request), request.cookie)

    async def first_page(self, request: m.ReadDir) -> m.Listing:
        """Raises ShoalError."""
        if (coming := self._coming.get(request.ino)) is not None:
            await coming.done.wait()
        listing = self._from_memory(request) or await self._from_leader(request)
        children = [entry.inode.ino for entry in listing.entries if entry.inode.is_dir]
        for ino in self._walks.listed(request.ino, children, trio.current_time()):
            if self._is_worth_fetching(ino) and (ahead := self.fetch_ahead(msgspec.structs.replace(request, ino=ino))):
                self._coming[ino] = ahead
        return listing

    def _is_worth_fetching(self, ino: InodeId) -> bool:
        """A directory that is cached has no writer elsewhere, whose lease the request would recall."""
        directory, whole = self._cache.inode(ino), self._wholes.get(ino)
        if directory is None or ino in self._coming or self._pending.has_changed(ino):
            return False
        fits = directory.size_bytes <= READDIR_ENTRIES_MAX * self._cache.share
        return fits and (whole is None or whole.directory is not directory)

    async def _from_leader(self, request: m.ReadDir) -> m.Listing:
        is_root = self._handles.node_of(request.ino) == ROOT_INODE
        directory = self._cache.inode(request.ino)
        if directory is not None and directory.size_bytes > request.count > FIRST_ENTRIES:
            request = msgspec.structs.replace(request, count=FIRST_ENTRIES)
        listing = await self.metadata.readdir(request)
        if directory is not None and not is_root and listing.eof and not any(one.damaged for one in listing.entries):
            entries = tuple([(entry.cookie, entry.name, entry.inode.ino) for entry in listing.entries])
            self._keep(_Whole(request.who, directory, entries))
        return listing

    def _from_memory(self, request: m.ReadDir) -> m.Listing | None:
        metadata, cache, ino = self.metadata, self._cache, request.ino
        whole = self._wholes.get(ino)
        if whole is None or whole.who != request.who or metadata.known(ino) is None:
            return None
        if cache.inode(ino) is not whole.directory or self._pending.has_changed(ino):
            return None
        entries = [m.DirEntry(at, name, inode) for at, name, one in whole.entries if (inode := cache.inode(one))]
        if len(entries) < len(whole.entries) or not cache.is_complete(ino):
            return None  # a listing brings the leases back in one request
        self._wholes.move_to_end(ino)
        metadata.hits += 1
        return m.Listing(tuple(entries), eof=True)

    def _keep(self, whole: _Whole) -> None:
        if (before := self._wholes.pop(whole.directory.ino, None)) is not None:
            self._kept -= len(before.entries) + 1
        self._wholes[whole.directory.ino] = whole
        self._kept += len(whole.entries) + 1
        while self._kept > _KEPT_MAX * self._cache.share:
            self._kept -= len(self._wholes.popitem(last=False)[1].entries) + 1

    def fetch_ahead(self, request: m.ReadDir) -> _Ahead | None:
        """Fetch a page in the background, unless too many are being fetched. If that fails, the reader requests it
        again."""
        if self._nursery is None or self._fetching >= _AHEAD_MAX:
            return None
        ahead = _Ahead(request)
        self._fetching += 1
        self._nursery.start_soon(self._fetch, request, ahead)
        return ahead

    async def _fetch(self, request: m.ReadDir, ahead: _Ahead) -> None:
        try:
            if request.names_only:
                ahead.names = await self.names(request)
            else:
                ahead.listing = await (self.metadata.readdir if request.cookie else self._from_leader)(request)
        except ShoalError:
            pass  # the reader requests the page again, and gets the error
        except Exception as error:
            errno_of("listing ahead", f"inode {request.ino}", error)  # logs it; the reader requests the page again
        finally:
            self._fetching -= 1
            if not request.cookie and not request.names_only:
                del self._coming[request.ino]
                self._pending.listed_ahead(request.ino)
            ahead.done.set()

    async def run(self) -> None:
        """Fetch pages ahead until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None
