"""PageStores: writes what programs have stored into pages that the kernel writes back, and nothing else of these pages.

Ranks on several machines fill their own rows of one mapped array, and rows share pages. A page has the stores of this
machine, and around them what it was given (`fs/meta/given_pages.py`), which other clients may have changed since.

Changed and unchanged bytes alternate in most data, so each run of changed ones would be a tiny extent. Instead the
pages are written whole, under a write lease, with the file's present bytes around the stores. If no other client has
changed the file, those are the pages as they are. Only without a lease is each run written by itself.

**The lease must last until whole pages are committed**, or they would land on what the next holder has stored. Pages
without a reservation, as in a full pool, are not kept. So a recall waits for their WRITE, which waits for no other
client: calls that do have committed all earlier bytes first (`fs/pending/ownership/range_leases.py`).
"""

import errno
import logging
import re
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.limits import KIB
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.given_pages import Copy, GivenPages
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.mds.messages import Extent, Storage

log = logging.getLogger("shoal.fs.page_stores")

_FEW_RUNS: Final = 16  # so few runs are written without waiting for a lease
_LEASE_S: Final = 3.0  # the leader refuses a contended lease for a second, but one beyond a quota for ever
_RETRY_S: Final = 0.05
_ATTEMPTS_MAX: Final = 200
_NEAR_BYTES: Final = 256 * KIB  # pages so close to each other are leased together
_CHANGED: Final = b"\0" + b"\xff" * 255
_INVERTED: Final = bytes(range(255, -1, -1))
_RUN: Final = re.compile(rb"\xff+")


def changes(before: Buffer, after: Buffer) -> bytes:
    """A mask with 0xFF for each byte that differs, and 0 for the others."""
    return (int.from_bytes(before) ^ int.from_bytes(after)).to_bytes(len(after)).translate(_CHANGED)


def merged(present: Buffer, pages: Buffer, mask: bytes) -> bytes:
    """The bytes of ``pages`` where the mask has 0xFF, and elsewhere those of ``present``. Stores beyond its end
    are dropped, as by a truncation."""
    pages, mask = pages[: len(present)], mask[: len(present)]
    others = int.from_bytes(present)
    return (others ^ ((others ^ int.from_bytes(pages)) & int.from_bytes(mask))).to_bytes(len(mask))


@dataclass(slots=True)
class _Leasing:
    """The state of one file. The kernel sends hundreds of WRITEs at once, one for each run of dirty pages."""

    lock: trio.Lock = field(default_factory=trio.Lock)  # for one request at a time
    waiting: list[tuple[int, int]] = field(default_factory=list)
    last_end: int = 0
    refused_s: float | None = None  # since when pages have waited in vain

    def around(self, start: int, end: int) -> tuple[int, int]:
        """The range with this WRITE, and those that wait near it."""
        for low, high in sorted(self.waiting):
            end = max(end, high) if low <= end + _NEAR_BYTES else end
        for low, high in sorted(self.waiting, reverse=True):
            start = min(start, low) if high >= start - _NEAR_BYTES else start
        return start, end

    def has_waited(self) -> bool:
        if self.refused_s is None:
            self.refused_s = trio.current_time()
        return trio.current_time() > self.refused_s + _LEASE_S


class _Present(NamedTuple):
    """Bytes of the file. They are valid as long as one of the other fields stays the same."""

    data: Buffer
    tenure: object
    foreign_changes: int


class PageStores:
    def __init__(self, core: Core, pending: PendingChanges, attributes: Attributes) -> None:
        self._attributes = attributes
        self._metadata = core.metadata
        self._files = core.files
        self._mappings = core.handles.mappings
        self._watched = core.handles.watched
        self._leases = pending.ranges
        self._is_reserved = pending.credits.is_reserved
        self._leasing = WeakKeyDictionary[GivenPages, _Leasing]()

    async def write(self, handle: FileHandle, given: GivenPages, start: int, pages: Buffer) -> None:
        """The stores are kept under a lease, or committed. Raises ShoalError."""
        file, end = given.file, start + len(pages)
        if given.inherited(start, end):
            await self._record_inherited(given, start, pages)
        leasing = self._leasing.get(given) or self._leasing.setdefault(given, _Leasing())
        is_next = 0 < start - leasing.last_end <= _NEAR_BYTES
        self._leases.note_write(file.ino, leasing.last_end if is_next else start, end)
        leasing.last_end, mask, present = end, None, None
        for _ in range(_ATTEMPTS_MAX):
            tenure = await self._lease(file, leasing, start, end)
            handle.check_locks()
            if tenure is not None and given.is_current(start, end):
                return await self._write_whole(given, start, pages, pages)
            if mask is None:
                mask = changes(await self._given_bytes(given, start, pages), pages)
                if b"\xff" not in mask:
                    return None
            elif tenure is None:
                if mask.count(b"\xff\0") < _FEW_RUNS or leasing.has_waited():
                    break
                if _is_sparse_inline(file):
                    await self._leave_inode(handle, leasing, start, pages, mask)
                else:
                    await trio.sleep(_RETRY_S)
            elif present is not None and (present.tenure == tenure or present.foreign_changes == file.foreign_changes):
                return await self._write_whole(given, start, pages, merged(present.data, pages, mask))
            else:
                before = file.foreign_changes
                present = _Present(await file.read(start, len(pages)), tenure, before)
        assert mask is not None
        self._files.counters["pages_written_in_runs"] += 1
        await self._write_runs(handle, start, pages, mask)
        given.note_bytes(start, pages)
        return given.outdate(start, end)

    async def _record_inherited(self, given: GivenPages, start: int, pages: Buffer) -> None:
        """Record what pages from before a takeover were given. Raises PosixError(EIO) if nothing tells their stores
        from bytes that another client has replaced."""
        file = given.file
        await self._attributes.getattr(file.ino)
        present = bytes(await file.read(start, len(pages)))
        # The predecessor's last commit, if its reply was lost, also counts as another client's.
        may_be_stale = file.ino in self._watched and not given.is_unshared
        for low, high in given.inherited(start, start + len(pages)):
            data = present[low - start : high - start]
            if may_be_stale and data != pages[low - start : low - start + len(data)]:
                why = "its pages are from before a takeover, and another mount may have changed the file"
                log.error("inode %d: stores to mapped bytes from %d on are refused: %s", file.ino, start, why)
                raise PosixError(errno.EIO, why)
            given.note_bytes(low, data.ljust(high - low, b"\0"))
            given.outdate(low, high)  # the file may have changed during the read

    async def _leave_inode(self, handle: FileHandle, leasing: _Leasing, start: int, pages: Buffer, mask: bytes) -> None:
        """The leader leases ranges only of a file with extents. The commit of one run gives it some."""
        async with leasing.lock:
            if _is_sparse_inline(handle.file):
                await self._write_runs(handle, start, pages, mask[: mask.index(b"\xff\0") + 1])
                self._metadata.contended.discard(handle.file.ino)
                leasing.refused_s = None

    async def _lease(self, file: FileData, leasing: _Leasing, start: int, end: int) -> object:
        """Request the lease, and wait until the file takes a write at once. Returns as :meth:`_tenure`."""
        if not self._leases.covers(file.ino, start, end):
            leasing.waiting.append((start, end))
            try:
                async with leasing.lock:
                    if not self._leases.covers(file.ino, start, end):
                        await self._leases.request(file, *leasing.around(start, end))
            finally:
                leasing.waiting.remove((start, end))
        if self._metadata.has_write_lease(file.ino):
            await self._metadata.getattr(file.ino)
        await file.wait_room()
        if (tenure := self._tenure(file, start, end)) is not None:
            leasing.refused_s = None
        return tenure

    def _tenure(self, file: FileData, start: int, end: int) -> object:
        """Return a token for this mount's present right to write to a range.

        It is None unless a write to the range is kept, and the file knows of all that others have written there. Two
        tokens are equal only if no other client has written there in between.
        """
        if not self._leases.keeps(file, start, end):
            return None
        if not self._metadata.has_write_lease(file.ino):
            return self._leases.tenure(file)
        if (inode := self._metadata.known(file.ino)) is None:
            return None
        self._attributes.seen(inode)
        return file.foreign_changes

    async def _write_whole(self, given: GivenPages, start: int, pages: Buffer, data: Buffer) -> None:
        """The file takes the bytes before any other task runs."""
        file, before = given.file, given.file.foreign_changes
        if data and self._is_reserved(file, start + len(data), len(data)):
            await file.write(start, data)
        elif data:
            with file.kept.paused(), self._mappings.relying_on_lease(file.ino):
                dropped = file.dropped
                await file.write(start, data, is_kept=False)
                await flush_own(file, dropped)
        given.note_bytes(start, pages)
        if data != pages or given.file.foreign_changes != before:
            given.outdate(start, start + len(pages))

    async def _write_runs(self, handle: FileHandle, start: int, pages: Buffer, mask: bytes) -> None:
        file = handle.file
        with file.kept.paused():
            await self._leases.give_up(file.ino)
            if start + len(mask) > file.size_bytes:  # after a takeover, that may be the size at the open
                await self._attributes.getattr(file.ino)
            dropped = file.dropped
            for run in _RUN.finditer(mask, 0, max(0, file.size_bytes - start)):
                await file.wait_room()
                handle.check_locks()
                await file.write(start + run.start(), pages[run.start() : run.end()], is_kept=False)
            await flush_own(file, dropped)

    async def _given_bytes(self, given: GivenPages, start: int, pages: Buffer) -> bytearray:
        """What the pages were given. Raises PosixError(EIO)."""
        try:
            return await _recorded_bytes(given, start, pages)
        except ShoalError:
            await self._metadata.refresh_map()
        try:
            return await _recorded_bytes(given, start, pages)  # the records may have left a deleted chunk meanwhile
        except ShoalError as error:
            what = f"inode {given.file.ino}: stores to mapped bytes from {start} on are lost"
            log.error("%s: what the pages had before cannot be read: %s: run `shoal status`", what, error)
            raise PosixError(errno.EIO, str(error)) from error


async def _recorded_bytes(given: GivenPages, start: int, pages: Buffer) -> bytearray:
    """Where the pages never had a record, each byte counts as stored. Raises ShoalError."""
    if given.is_forgotten(start, start + len(pages)):
        raise PosixError(errno.EIO, "the kernel has sent them long after it dropped them")
    found, extents = bytearray(pages).translate(_INVERTED), []
    for one in given.contents(start, start + len(pages)):
        if isinstance(one, Extent):
            extents.append(one)
            continue
        data = one.data if isinstance(one, Copy) else bytes(one.end_bytes - one.offset_bytes)
        found[one.offset_bytes - start : one.offset_bytes - start + len(data)] = data
    read = await all_of([partial(given.file.committed.read_extent, extent) for extent in extents])
    for extent, views in zip(extents, read, strict=True):
        found[extent.offset_bytes - start : extent.end_bytes - start] = b"".join(views)
    return found


def _is_sparse_inline(file: FileData) -> bool:
    """Whether it is too large for its inode, and has had no write since it got that size."""
    inode = file.committed_inode
    return inode.storage is Storage.INLINE and inode.size_bytes > inode.inline_bytes_max


async def flush_own(file: FileData, dropped: PosixError | None, *, durable: bool = False) -> None:
    """Flush for a call that has written bytes which are not kept. ``dropped``: that attribute of the file before it
    wrote. Another call's commit may have had the bytes, and have failed."""
    await file.flush(durable=durable)
    if file.dropped is not None and file.dropped is not dropped:
        raise PosixError(file.dropped.errno, str(file.dropped))
