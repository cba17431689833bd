"""DirectoryPages: parts of a directory for the kernel: names with attributes, and how long it may cache each.

One part is the reply to one READDIRPLUS. This module decides which entries it has, and what the kernel may cache. The
native extension packs the reply (fs/native/cache/entries.h).
"""

import stat
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import NamedTuple

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NAME_BYTES_MAX
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Shown
from shoalfs.fs.vfs.directory_stream import FIRST_ENTRIES
from shoalfs.fs.vfs.directory_stream import Listing as OpenListing
from shoalfs.fs.vfs.name_page import NamePage
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.messages import DirEntry, Inode, Listing

_DOT, _DOTDOT = 1, 2  # cookies of "." and ".."; those of the metadata service begin after them
_DIRENT_BYTES_MIN = 32
_ENTRY_BYTES_MAX = wire.entry_bytes(bytes(NAME_BYTES_MAX))
_DOTS_BYTES = wire.entry_bytes(b".") + wire.entry_bytes(b"..")
_keeps_name = itemgetter(3)


class Timeouts(NamedTuple):
    """The longest times for which the kernel may cache a name and attributes, in seconds."""

    entry_s: float
    attr_s: float


class Part(NamedTuple):
    """Entries, and how long the kernel may cache those that it may cache."""

    entries: list[Shown]
    entry_s: float
    attr_s: float


class DirectoryPages:
    """Makes the replies to listings of directories.

    ``keeps_names``: whether the kernel's names can be invalidated. ``on_sending`` gets each part, with its directory.
    """

    def __init__(
        self,
        vfs: Vfs,
        keeps_names: Callable[[], bool],
        timeouts: Timeouts,
        on_sending: Callable[[InodeId, Part], None] = lambda directory, part: None,
    ) -> None:
        self._vfs = vfs
        self._on_sending = on_sending
        self._keeps_names = keeps_names
        self._timeouts = timeouts

    async def after(self, handle: int, cookie: int, size_bytes: int, thread: int = 0, uid: int = 0) -> Part:
        """The entries after ``cookie`` (0: from the start) that fit into a reply of this size; none at the end. What
        the kernel may cache is decided last, in the step in which this returns, and in which the reply has to be sent.
        ``thread``: the one that requested them, if known, and ``uid`` its user. Raises ShoalError."""
        listing = self._vfs.listings.get(handle)
        directory, listing.wants_attributes = listing.ino, cookie > 0
        self._vfs.replies.listing_continued(handle)
        dots = self._dots(await self._vfs.attributes.directory(directory))[cookie:] if cookie < _DOTDOT else []
        room_bytes = size_bytes
        for count, dot in enumerate(dots):
            room_bytes -= wire.entry_bytes(dot[0])
            if room_bytes < 0:
                return Part(dots[:count], 0.0, 0.0)
        entries = await self._fitting(handle, cookie if cookie > _DOTDOT else 0, room_bytes)
        part = self._part(directory, dots, entries, thread, uid)
        self.sending(handle, directory, part, thread)
        return part

    def first_from_memory(self, listing: OpenListing, size_bytes: int, thread: int, uid: int) -> Part | None:
        """As :meth:`after` from the start; :meth:`sending` must follow. None: that has to wait."""
        room_bytes = size_bytes - _DOTS_BYTES
        if room_bytes < 0 or (found := listing.rewind_from_memory()) is None:
            return None
        directory, entries = found
        self._vfs.listed(listing.ino, entries)
        return self._part(listing.ino, self._dots(directory), _fitting(entries, room_bytes), thread, uid)

    def sending(self, handle: int, directory: InodeId, part: Part, thread: int) -> None:
        """The kernel gets the part now. Attributes that it may not cache may be older than those that it has, so it is
        made to discard them."""
        self._on_sending(directory, part)
        cacheable = []
        for _, inode, cookie, _, keeps_attributes in part.entries:
            if keeps_attributes:
                cacheable.append(inode.ino)
            elif cookie > _DOTDOT:
                self._vfs.kernel.forget_attributes(inode.ino)
        has_names = part.entry_s and self._keeps_names() and any(map(_keeps_name, part.entries))
        self._vfs.replies.sent_listing(thread, handle, cacheable, directory if has_names else None)

    def _part(self, directory: InodeId, dots: list[Shown], entries: Sequence[DirEntry], thread: int, uid: int) -> Part:
        shown = self._vfs.shown(directory, entries)
        if self._vfs.attributes.access_times is not None:
            shown = self._vfs.attributes.access_times.listed(shown)
        left_s = self._vfs.left_s() if self._vfs.replies.can_track(thread) else 0.0
        attr_s = min(self._timeouts.attr_s, left_s)
        owned = dots + self._vfs.outsiders.listed(shown, uid)
        if not (left_s and self._keeps_names()):
            self._vfs.repeats.listed(directory, shown)
            expiring = self._vfs.replies.names
            may_keep = expiring.timeout_s and not self._vfs.is_wanted_elsewhere(directory)
            names = [one[0] for one in shown if _keeps_name(one)] if may_keep else []
            return Part(owned, expiring.grant(thread, directory, names, left_s), attr_s)
        return Part(owned, min(self._timeouts.entry_s, left_s), attr_s)

    async def names_after(self, handle: int, cookie: int, size_bytes: int) -> bytes:
        """The reply to a READDIR, of which the kernel caches nothing. Raises ShoalError."""
        listing = self._vfs.listings.get(handle)
        self._vfs.replies.listing_continued(handle)
        if cookie < _DOTDOT:
            dots = (_DOT, b".", listing.ino), (_DOTDOT, b"..", (await self._vfs.parent_of(listing.ino)).ino)
            page = Listing((), eof=False, kinds=bytes([stat.S_IFDIR >> 12] * 2))
            return NamePage(page, msgspec.msgpack.encode(dots)).reply(cookie, size_bytes)
        cookie = cookie if cookie > _DOTDOT else 0
        if not listing.has_attributes(cookie):
            return (await listing.names_after(cookie)).reply(cookie, size_bytes, handle)
        entries = (await self._vfs.readdir(handle, cookie))[: size_bytes // _DIRENT_BYTES_MIN]
        self._vfs.offer_listed(listing.ino, entries)  # du(1) looks them up once it has all names
        return NamePage(Listing(entries, eof=False)).reply(cookie, size_bytes)

    def _dots(self, directory: Inode) -> list[Shown]:
        """The kernel uses only the number and the type of these. It asks for the attributes after each listing."""
        self._vfs.repeats.attributes(self._vfs.attributes.view(directory))
        parent = msgspec.structs.replace(directory, ino=directory.parent)
        return [(b".", directory, _DOT, False, False), (b"..", parent, _DOTDOT, False, False)]

    async def _fitting(self, handle: int, cookie: int, room_bytes: int) -> list[DirEntry]:
        fitting: list[DirEntry] = []
        while entries := await self._vfs.readdir(handle, cookie):
            fitting += (some := _fitting(entries, room_bytes))
            if len(some) < len(entries) or (not cookie and len(fitting) >= FIRST_ENTRIES):
                break  # the program may not need the attributes of the next page
            room_bytes -= sum([wire.entry_bytes(entry.name) for entry in entries])
            cookie = entries[-1].cookie
        return fitting


def _fitting(entries: Sequence[DirEntry], room_bytes: int) -> Sequence[DirEntry]:
    if len(entries) * _ENTRY_BYTES_MAX > room_bytes:
        for count, entry in enumerate(entries):
            room_bytes -= wire.entry_bytes(entry.name)
            if room_bytes < 0:
                return entries[:count]
    return entries
