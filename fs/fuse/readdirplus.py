"""DirectoryPages: parts of a directory for the kernel: names with attributes, and how long it may cache each.

One part is the reply to one READDIRPLUS. This module decides which entries it has, and what the kernel may cache. The
native extension packs the reply (fs/native/cache/entries.h); without it pyfuse3 does (fs/fuse/handlers.py).
"""

import stat
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from shoalfs.fs.fuse.no_open import KnownFiles
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Shown
from shoalfs.fs.vfs.directory_stream import FIRST_ENTRIES
from shoalfs.fs.vfs.name_page import NamePage
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.messages import DirEntry, Inode, Listing

_DOT, _DOTDOT = 1, 2  # cookies of "." and ".."; those of the metadata service begin after them
_DIRENT_BYTES_MIN = 32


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
    """``keeps_names``: whether the kernel may cache names. ``known``: for mounts on which the kernel reports no
    opens."""

    def __init__(
        self,
        vfs: Vfs,
        keeps_names: Callable[[], bool],
        timeouts: Timeouts,
        known: KnownFiles | None = None,
    ) -> None:
        self._vfs = vfs
        self._keeps_names = keeps_names
        self._known = known
        self._timeouts = timeouts

    async def after(self, handle: int, cookie: int, size_bytes: int, thread: int = 0) -> Part:
        """The entries after ``cookie`` (0: from the start) that fit into a reply of this size; none at the end. What
        the kernel may cache is decided last, in the step in which this returns, and in which the reply has to be sent.
        ``thread``: the one that requested them, if known. Raises ShoalError."""
        directory = self._vfs.dir_inode(handle)
        self._vfs.listings_in_flight.taken_in(handle)
        self._vfs.listings.get(handle).wants_attributes = cookie > 0
        dots: list[Shown] = []
        if cookie < _DOT:
            dots.append(_dot(b".", self._vfs.attributes.view(await self._vfs.attributes.getattr(directory)), _DOT))
        if cookie < _DOTDOT:
            dots.append(_dot(b"..", self._vfs.attributes.view(await self._vfs.parent_of(directory)), _DOTDOT))
        room_bytes = size_bytes
        for count, dot in enumerate(dots):
            room_bytes -= wire.entry_bytes(dot[0])
            if room_bytes < 0:
                return Part(dots[:count], 0.0, 0.0)
        entries = await self._fitting(handle, cookie if cookie > _DOTDOT else 0, room_bytes)
        if self._known is not None:
            entries = [await self._announced(self._known, entry) for entry in entries]
        shown = self._vfs.shown(directory, entries)
        if self._vfs.attributes.access_times is not None:
            shown = self._vfs.attributes.access_times.listed(shown)
        if self._known is not None:
            shown = [_as_announced(one, entry) for one, entry in zip(shown, entries, strict=True)]
        left_s = self._vfs.left_s()
        attr_s = min(self._timeouts.attr_s, left_s)
        if not self._keeps_names():
            self._vfs.repeats.listed(directory, shown)
            return Part(dots + shown, 0.0, attr_s)
        if any(keeps_name for _, _, _, keeps_name, _ in shown):
            self._vfs.listings_in_flight.sent(handle, directory, thread)
        return Part(dots + shown, min(self._timeouts.entry_s, left_s), attr_s)

    async def names_after(self, handle: int, cookie: int, size_bytes: int) -> bytes:
        """The reply to a READDIR, of which the kernel caches nothing. Raises ShoalError."""
        listing = self._vfs.listings.get(handle)
        self._vfs.listings_in_flight.taken_in(handle)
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

    def add_reference(self, shown: Shown) -> None:
        """The kernel gets a reference to the inode with this entry."""
        if self._known is not None and shown[2] > _DOTDOT:
            self._known.add_reference(shown[1])

    async def _fitting(self, handle: int, cookie: int, room_bytes: int) -> list[DirEntry]:
        fitting: list[DirEntry] = []
        while entries := await self._vfs.readdir(handle, cookie):
            for entry in entries:
                room_bytes -= wire.entry_bytes(entry.name)
                if room_bytes < 0:
                    return fitting
                fitting.append(entry)
            if not cookie and len(fitting) >= FIRST_ENTRIES:
                break  # the program may not need the attributes of the next page
            cookie = entries[-1].cookie
        return fitting

    async def _announced(self, known: KnownFiles, entry: DirEntry) -> DirEntry:
        if entry.damaged:
            return entry
        inode = self._vfs.attributes.newest(entry.inode)
        await known.before_attributes(inode)
        return DirEntry(entry.cookie, entry.name, inode)


def _dot(name: bytes, inode: Inode, cookie: int) -> Shown:
    """The kernel uses only the inode number of these entries."""
    return name, inode, cookie, False, False


def _as_announced(shown: Shown, announced: DirEntry) -> Shown:
    """The kernel has to request attributes that changed since :meth:`KnownFiles.before_attributes`, which is then
    called again."""
    name, inode, cookie, keeps_name, keeps_attributes = shown
    return name, inode, cookie, keeps_name, keeps_attributes and inode.version == announced.inode.version
