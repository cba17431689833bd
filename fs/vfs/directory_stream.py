"""DirectoryStreams: reads directories page by page, and fetches the next page ahead.

A page is as old as its request. That is enough for POSIX: names that exist all the time are listed exactly once
(cookies are stable), and rewinddir(3) starts with the present state. Names that are made after the first page are left
out, so a listing ends even if its reader renames each entry. But the *attributes* of an entry may have changed, and the
kernel caches those that it gets. So callers that pass an entry on must take them from
:meth:`~shoalfs.fs.vfs.vfs.Vfs.newest` at that moment.

A directory of one page is listed again from memory while it and all its entries are leased and its names are unchanged:
rm(1) lists each directory twice, and Python's imports and `git status` list the same ones again and again. The root
of the mount is not, because commands list it to learn whether the mount reaches the leader (`host/mountpoint.py`).
Directories that a walk of a tree will reach soon are fetched into that memory, and used by the same rule.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import filterfalse
from operator import attrgetter
from stat import S_ISDIR
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import NotAllowed, ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX, READDIR_NAMES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.name_page import NamePage
from shoalfs.fs.vfs.tree_walks import WINDOW, Expected, Rest, TreeWalks
from shoalfs.mds import messages as m

_AHEAD_MAX: Final = 16  # pages that are being fetched ahead at a time
_TOGETHER_MAX: Final = 1_500  # entries in one request for a walk; they fit a reply even with the longest names
_KEPT_MAX: Final = 32_768  # entries of whole listings, about 100 bytes each; a directory counts as one more
# The first entries of a directory of several pages: enough for the kernel to see whether attributes are used.
FIRST_ENTRIES: Final = 10
_ENTRIES_PER_SUBDIRECTORY_MAX: Final = 128  # so many attributes cost as much as a subdirectory that was not predicted
_NOTHING: Final = m.Listing((), eof=False)


@dataclass(slots=True, eq=False)
class _Ahead:
    """A page that is being fetched ahead, or was."""

    request: m.ReadDir
    done: trio.Event = field(default_factory=trio.Event)
    listing: m.Listing | None = None  # None: not received
    names: NamePage | None = None  # replaces ``listing`` if only names were requested


class _Whole(NamedTuple):
    """All entries of a directory, as ``who`` has got them. ``directory``: the very object that was cached before the
    request. The cache replaces it with each change at the leader, and after each time without a lease."""

    who: m.Credentials
    directory: m.Inode
    cookies: list[int]
    names: list[bytes]
    inos: list[InodeId]
    subdirectories: list[InodeId]


class Listing:
    """One opendir(3). Only one task at a time may use it; the kernel ensures that."""

    def __init__(self, listings: DirectoryStreams, who: m.Credentials, ino: InodeId, losses_seen: int) -> None:
        self.ino = ino
        self.losses_seen = losses_seen  # see `fs/pending/queue/losses.py`
        self._listings = listings
        self.who = who
        # The kernel has requested them beyond the start. One that caches no names does so only for every other part.
        self.wants_attributes = False
        self._page = _NOTHING
        self._page_after = 0  # the cookie after which the page begins
        self._end_cookie = 0  # the `end_cookie` of the first page since the last rewind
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

    def rewind_from_memory(self) -> tuple[m.Inode, tuple[m.DirEntry, ...]] | None:
        """As :meth:`after` from the start: the directory and all its entries. None: that needs a request."""
        if (found := self._listings.from_memory(self.who, self.ino)) is None:
            return None
        self._rewind(found[1])
        return found[0], self._page.entries

    def rewind_like(self, other: Listing) -> bool:
        """The same, if ``other`` has just done that for this user and directory, and nothing has changed since."""
        if is_same := self.ino == other.ino and self.who == other.who:
            self._rewind(other._page)
        return is_same

    def _rewind(self, whole: m.Listing) -> None:
        self._page, self._page_after, self.wants_attributes = whole, 0, False
        self._ahead = self._names = self._names_ahead = None
        self._end_cookie = whole.end_cookie

    def ends_at(self, cookie: int) -> bool:
        """Whether no entry follows this cookie, after a rewind."""
        entries = self._page.entries
        return self._page.eof and (not entries or entries[-1].cookie == cookie)

    def has_attributes(self, cookie: int) -> bool:
        """Whether the attributes of the entries after ``cookie`` are here, or will be needed."""
        page = self._page
        return self.wants_attributes or not cookie or (page.eof and self._page_after <= cookie)

    def rewind_names(self) -> None:
        """The kernel begins at the start. In a large directory it will request only names after the first entries,
        unless the program uses their attributes."""
        is_large = self._listings.is_large(self.ino)
        self._names = None
        self._names_ahead = self._listings.fetch_ahead(self._request(0, True)) if is_large else None

    async def names_after(self, cookie: int) -> NamePage:
        """The page with the names after ``cookie``. Raises ShoalError."""
        page, ahead = self._names, self._names_ahead
        if page and page.covers(cookie):
            return page
        self._names_ahead = None
        if ahead is not None and ahead.request.cookie <= cookie:
            await ahead.done.wait()
            page = ahead.names
        if not (page and page.covers(cookie)):
            page = await self._listings.names(self._request(cookie, True))
        self._end_cookie = self._end_cookie or page.end_cookie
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
        self._end_cookie = (cookie and self._end_cookie) or self._page.end_cookie

    def _request(self, cookie: int, names_only: bool) -> m.ReadDir:
        names = READDIR_NAMES_MAX if cookie else READDIR_NAMES_MAX // 2  # the program waits only for the first page
        count = names if names_only else READDIR_ENTRIES_MAX
        end = self._end_cookie if cookie else 0
        return m.ReadDir(
            self.who, self.ino, cookie, count, names_only=names_only, with_kinds=names_only, end_cookie=end
        )


class DirectoryStreams:
    """Fetches pages. Pages are fetched ahead only while :meth:`run` is running.

    ``on_ahead`` gets the entries of a large directory that a walk is about to look up.
    """

    def __init__(
        self,
        core: Core,
        pending: PendingChanges,
        last_number: int,
        on_ahead: Callable[[InodeId, Sequence[m.DirEntry]], None],
    ) -> None:
        self._on_ahead = on_ahead
        self.metadata = core.metadata
        self._cache = core.cache
        self._handles = core.handles
        self._pending = pending
        self._nursery: trio.Nursery | None = None
        self._fetching = 0  # pages that are being fetched, at most _AHEAD_MAX
        self._open: dict[int, Listing] = {}
        self._wholes: OrderedDict[InodeId, _Whole] = OrderedDict()  # the least recently used first
        self._walks = TreeWalks(self._entries_in)
        self._coming: dict[InodeId, trio.Event] = {}  # directories that are being fetched for a walk
        self._lists_many = True  # as far as known, the leader answers READDIR_MANY
        self._kept = 0  # the entries of whole listings, as _KEPT_MAX counts them
        self._last_number = (
            last_number  # numbers increase and are never reused, as those of files (fs/meta/open_handles.py)
        )

    def open(self, who: m.Credentials, ino: InodeId) -> int:
        """Begin a listing, and return the number of its handle."""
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
        """Fetch a page of names without attributes. Raises ShoalError."""
        request = msgspec.structs.replace(request, session=self.metadata.session)
        return NamePage(*await self.metadata.read_in_session(m.READDIR, request), request.cookie)

    async def first_page(self, request: m.ReadDir) -> m.Listing:
        """Return the first page of a listing, from memory or the leader. Raises ShoalError."""
        while (coming := self._coming.get(request.ino)) is not None:
            await coming.wait()
        if (found := self.from_memory(request.who, request.ino)) is not None:
            return found[1]
        listing = await self._from_leader(request)
        directory = self._cache.inode(request.ino)
        children: list[Expected] = [*_subdirectories(listing), *_rest(directory, listing)]
        parent = InodeId(0) if directory is None else directory.parent
        self._walk(request.who, self._walks.listed(request.ino, parent, children, trio.current_time()))
        return listing

    def _entries_in(self, item: Expected) -> int:
        if isinstance(item, Rest):
            return READDIR_ENTRIES_MAX
        directory = self._cache.inode(item)
        return 0 if directory is None or directory.size_bytes > READDIR_ENTRIES_MAX else directory.size_bytes

    def _walk(self, who: m.Credentials, predicted: list[Expected]) -> None:
        """Fetch the listings of these directories ahead, unless they are here."""
        if self._nursery is None:
            return
        room, is_busy = -1, len(self._coming) >= WINDOW
        for ino in predicted:  # the list grows by the subdirectories of those that are here
            if isinstance(ino, Rest):
                self._nursery.start_soon(self._fetch_rest, who, ino)
                continue
            if is_busy:
                continue
            directory, whole = self._cache.inode(ino), self._wholes.get(ino)
            if whole is not None and whole.directory is directory:
                self._pending.listed(directory)
                predicted += self._walks.fetched(ino, whole.subdirectories) if len(predicted) < WINDOW else ()
            elif directory is not None and self._is_worth_fetching(directory):
                if directory.size_bytes > room or not self._lists_many:
                    together, came, room = list[InodeId](), trio.Event(), _TOGETHER_MAX
                    self._nursery.start_soon(self._fetch_wholes, who, together, came)  # it begins after this loop
                room -= directory.size_bytes
                together.append(ino)
                self._coming[ino] = came

    async def _fetch_rest(self, who: m.Credentials, rest: Rest) -> None:
        """Fetch the next page of a large directory, for its subdirectories. After a failure the walk looks each up."""
        children: list[Expected] = []
        try:
            if (directory := self._cache.inode(rest.directory)) is not None:
                page = await self.metadata.readdir(m.ReadDir(who, rest.directory, rest.cookie, READDIR_ENTRIES_MAX))
                self._on_ahead(rest.directory, page.entries)
                children = [*filterfalse(self._is_here, _subdirectories(page)), *_rest(directory, page)]
        except ShoalError:
            pass
        except Exception as error:
            errno_of("listing ahead", f"inode {rest.directory}", error)  # logs the error
        self._walk(who, self._walks.fetched(rest, children))

    def _is_here(self, ino: InodeId) -> bool:
        """Whether the walk may have passed this directory while the page was under way."""
        return (whole := self._wholes.get(ino)) is not None and whole.directory is self._cache.inode(ino)

    async def _fetch_wholes(self, who: m.Credentials, inos: list[InodeId], came: trio.Event) -> None:
        """What fails is left to the reader, which requests it again and gets the error."""
        directories, predicted = list(map(self._cache.inode, inos)), list[Expected]()
        try:
            listings = await self.metadata.readdir_many(who, inos)
            predicted += inos[len(listings) :] if listings else ()  # the leader has cut its reply short
            for directory, listing in zip(directories, listings, strict=False):
                if directory and listing and (whole := self._keep(who, directory, listing)):
                    predicted += self._walks.fetched(directory.ino, whole.subdirectories)
        except NotAllowed:
            self._lists_many, predicted = False, [*inos] if len(inos) > 1 else []
        except ShoalError:
            pass
        except Exception as error:
            errno_of("listing ahead", f"inode {inos[0]}", error)  # logs the error
        finally:
            for ino in inos:
                del self._coming[ino]
            came.set()
        self._walk(who, predicted)

    def _is_worth_fetching(self, directory: m.Inode) -> bool:
        """A directory that is cached has no writer elsewhere, whose lease the request would recall."""
        fits = directory.size_bytes <= READDIR_ENTRIES_MAX * self._cache.share
        return fits and directory.ino not in self._coming and not self._pending.has_changed(directory.ino)

    async def _from_leader(self, request: m.ReadDir) -> m.Listing:
        directory = self._cache.inode(request.ino)
        if directory is not None and directory.size_bytes > request.count > FIRST_ENTRIES:
            request = msgspec.structs.replace(request, count=FIRST_ENTRIES)
        if directory is None and request.ino in self._cache.shared.leased:
            # Without their names, leases on the entries would save no request, and cost a recall each.
            request = msgspec.structs.replace(request, is_uncached=True)
        listing = await self.metadata.readdir(request)
        if directory is not None:
            self._keep(request.who, directory, listing)
        return listing

    def from_memory(self, who: m.Credentials, ino: InodeId) -> tuple[m.Inode, m.Listing] | None:
        """A program lists the directory. Returns it with all its entries, if they are here."""
        metadata, cache, whole = self.metadata, self._cache, self._wholes.get(ino)
        if whole is None or whole.who != who or metadata.known(ino) is None:
            return None
        if cache.inode(ino) is not whole.directory or self._pending.has_changed(ino):
            return None
        inodes = list(filter(None, map(cache.inode, whole.inos)))
        if len(inodes) < len(whole.inos) or not cache.is_complete(ino):
            return None  # a listing brings the leases back in one request
        self._wholes.move_to_end(ino)
        metadata.hits += 1
        if not self._walks.has_predicted(ino):
            self._pending.listed(whole.directory)
        self._walk(who, self._walks.listed(ino, whole.directory.parent, whole.subdirectories, trio.current_time()))
        return whole.directory, m.Listing(
            tuple(map(m.DirEntry, whole.cookies, whole.names, inodes, strict=False)), eof=True
        )

    def _keep(self, who: m.Credentials, directory: m.Inode, listing: m.Listing) -> _Whole | None:
        self._pending.listed(directory)
        entries = listing.entries
        inos = [entry.inode.ino for entry in entries if not entry.damaged]
        if not listing.eof or len(inos) < len(entries) or self._handles.node_of(directory.ino) == ROOT_INODE:
            return None
        if (before := self._wholes.pop(directory.ino, None)) is not None:
            self._kept -= len(before.inos) + 1
        cookies, names = [entry.cookie for entry in entries], [entry.name for entry in entries]
        whole = self._wholes[directory.ino] = _Whole(who, directory, cookies, names, inos, _subdirectories(listing))
        self._kept += len(inos) + 1
        while self._kept > _KEPT_MAX * self._cache.share:
            self._kept -= len(self._wholes.popitem(last=False)[1].inos) + 1
        return whole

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
                ahead.listing = await self.metadata.readdir(request)
        except ShoalError:
            pass  # the reader requests the page again, and gets the error
        except Exception as error:
            errno_of("listing ahead", f"inode {request.ino}", error)  # logs it; the reader requests the page again
        finally:
            self._fetching -= 1
            ahead.done.set()

    async def run(self) -> None:
        """Fetch pages ahead until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None


def _subdirectories(listing: m.Listing) -> list[InodeId]:
    return [entry.inode.ino for entry in listing.entries if S_ISDIR(entry.inode.mode)]


def _rest(directory: m.Inode | None, page: m.Listing) -> list[Rest]:
    """The entries after this page, if enough of the directory's are subdirectories."""
    if directory is None or page.eof or not page.entries:
        return []
    is_worth = (directory.nlink - 2) * _ENTRIES_PER_SUBDIRECTORY_MAX >= directory.size_bytes
    return [Rest(directory.ino, page.entries[-1].cookie)] if is_worth else []
