"""NativeReads: offers large files to the native extension, which reads them from local disks and from chunkservers.

The extension reports the READs that it had to leave to Python (fs/native/read/read_log.h). The part of the file around
such a READ is located and offered, if all of it lies here: in a mix of local and remote chunks Python's readahead would
see only some reads. Otherwise, once the part has had several small READs, it is offered at its chunkservers
(`fs/fuse/native_lines.py`); there the extension takes only scattered READs. Nothing is remembered of an offer. What the
extension lacks shows as another READ that it leaves.

An offer holds while the inode is leased and no handle on this mount can write to it. :class:`OpenHandles` withdraws it
in the step in which that ends. A READ that was taken before is answered with the bytes of before, as by Python; its
pages are locked until then, and are dropped afterwards (`fs/fuse/kernel_cache.py`).
"""

import logging
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple, Never

import trio
import xxhash

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import BLOCK_BYTES, DISK_SHED_MS, GET_MANY_CHUNKS_MAX, KIB, MIB
from shoalfs.chunkserver.client.local_messages import Location
from shoalfs.chunkserver.client.messages import Wanted
from shoalfs.chunkserver.client.shared_segments import SegmentId
from shoalfs.fs.base.memory import Budget
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.chunks.placement import Placement
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.fuse.mapped_files import MappedFiles
from shoalfs.fs.fuse.native_lines import NativeLines, key_of
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.page_versions import PageVersions
from shoalfs.fs.native.read_interface import Piece, Reads, Seen
from shoalfs.fs.vfs.connection import Connection
from shoalfs.mds.messages import OBJECT_STORE, Extent, Inode, Target

log = logging.getLogger("shoal.fs.native_reads")

FILE_BYTES_MIN: Final = 16 * MIB  # readahead has fetched a smaller one before it could be offered
WINDOW_BYTES: Final = 256 * MIB  # of a file, offered at a time
PIECES_MAX: Final = 65_536  # 256 GiB in chunks of 4 MiB; 40 MiB with their hashes

_EXTENTS_MAX: Final = 4_096  # in a window; in smaller pieces few READs would be taken
_AHEAD_BYTES: Final = 32 * MIB  # the next window is offered before a sequential reader gets there
_AGAIN_S: Final = 0.2  # a window is not offered more often
_REFUSED_S: Final = 2.0  # nor tried more often, if it could not be
_FULL_S: Final = 30.0  # all offers are not withdrawn more often to make room
_PAUSE_S: Final = 0.02  # between looks at READs that lead to no offer: a mount without local disks has only such
_TRIED_MAX: Final = 4_096
_OFFERS_AT_ONCE: Final = 4
_SMALL_BYTES: Final = 256 * KIB  # SCATTERED_BYTES_MAX of fs/native/remote/scattered.h
_SMALL_READS: Final = 16  # in a window, before it is offered at chunkservers: fewer do not pay for dials and offers


class _Window(NamedTuple):
    """``may_be_remote``: it is wanted for small READs."""

    ino: InodeId
    start: int
    may_be_remote: bool


class NativeReads:
    """``pages``: of a mount on which the kernel reports no opens, whose READs have to record the version that they
    read; otherwise None."""

    def __init__(
        self,
        native: Reads,
        connection: Connection,
        handles: OpenHandles,
        kernel: KernelCache,
        pages: PageVersions | None,
    ) -> None:
        self._native = native
        core = connection.parts.core
        self._metadata, self._files, self._local = core.metadata, core.files, connection.local
        self._session = core.session
        self._handles = handles
        self._kernel = kernel
        self._pages = pages
        self._placement = Placement(self._metadata.map)
        self._lines = NativeLines(native, connection.dial, self._files.counters)
        self._small_reads: Counter[tuple[InodeId, int]] = Counter()  # of windows
        self._not_before_s: dict[_Window, float] = {}
        self._emptied_s = -_FULL_S
        self._offering = 0
        self._offered = trio.Event()

    @asynccontextmanager
    async def running(self, budget: Budget, mapped: MappedFiles | None) -> AsyncIterator[None]:
        """``mapped`` is shown the READs, too."""
        returned, seen = (os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC) for _ in range(2))
        library = sys.modules[xxhash.xxh3_64_digest.__module__].__file__ or ""
        threads, pieces = max(1, budget.gets // 2), int(PIECES_MAX * budget.share)
        cache_blocks = budget.cache_bytes // BLOCK_BYTES
        can_verify = self._native.begin_reads(os.fsencode(library), threads, pieces, cache_blocks, returned, seen)
        if not can_verify:
            log.info("%s does not export xxHash: large files are read by Python, which is slower", library)
        self._local.share_with(self._native)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_seen, seen, nursery, can_verify, mapped)
                nursery.start_soon(self._watch_returned, returned)
                nursery.start_soon(self._watch_disks)
                nursery.start_soon(self._lines.run, budget.share)
                yield
                nursery.cancel_scope.cancel()
        finally:
            self._local.share_with(None)
            self._native.end_reads()
            os.close(returned)
            os.close(seen)

    async def _watch_returned(self, returned: int) -> Never:
        """A READ that was returned is served like a new one, as soon as the event loop has woken."""
        while True:
            await trio.lowlevel.wait_readable(returned)
            self._files.counters["native_reads_returned"] += os.eventfd_read(returned)

    async def _watch_disks(self) -> Never:
        """Python has other replicas for the READs of a disk that hangs."""
        await self._offered.wait()
        while True:
            await trio.sleep(1)
            self._native.give_up_reads(DISK_SHED_MS / 1000)

    async def _watch_seen(self, seen: int, nursery: trio.Nursery, offers: bool, mapped: MappedFiles | None) -> Never:
        while True:
            await trio.lowlevel.wait_readable(seen)
            os.eventfd_read(seen)
            reads = [Seen(*fields) for fields in self._native.seen_reads()]
            if mapped is not None:
                mapped.note(reads, nursery)
            for window in self._windows(reads) if offers else ():
                if self._is_due(window):
                    self._offering += 1
                    self._not_before_s[window] = trio.current_time() + _REFUSED_S
                    nursery.start_soon(self._try, window)
            if not all(read.is_taken for read in reads):
                await trio.sleep(_PAUSE_S)

    def _windows(self, reads: Sequence[Seen]) -> list[_Window]:
        """Those that these READs have missed, or are about to."""
        if len(self._small_reads) > _TRIED_MAX:
            self._small_reads.clear()
        found: dict[_Window, None] = {}
        for read in reads:
            ino, is_small = InodeId(read.node), read.size_bytes < _SMALL_BYTES
            here = read.offset_bytes // WINDOW_BYTES
            ahead = (read.offset_bytes + _AHEAD_BYTES) // WINDOW_BYTES
            if not read.is_taken or ahead != here:
                start = (ahead if read.is_taken else here) * WINDOW_BYTES
                self._small_reads[ino, start] += is_small
                found[_Window(ino, start, is_small and self._small_reads[ino, start] >= _SMALL_READS)] = None
        return list(found)

    def _is_due(self, window: _Window) -> bool:
        if len(self._not_before_s) > _TRIED_MAX:
            self._not_before_s.clear()
        if self._offering >= _OFFERS_AT_ONCE or trio.current_time() < self._not_before_s.get(window, 0.0):
            return False
        inode = self._metadata.known(window.ino)
        return inode is not None and inode.size_bytes >= FILE_BYTES_MIN and window.start < inode.size_bytes

    async def _try(self, window: _Window) -> None:
        """An offer is a hint: if it fails, Python goes on reading, and meets the error itself."""
        try:
            if await self._offer(window):
                self._not_before_s[window] = trio.current_time() + _AGAIN_S
                self._files.counters["native_read_offers"] += 1
                self._offered.set()
            elif window.may_be_remote:
                del self._small_reads[window.ino, window.start]
        except ShoalError as error:
            log.debug("inode %d is not read natively: %s", window.ino, error)
        except Exception as error:
            errno_of("an offer", f"inode {window.ino}", error)  # logs it
        finally:
            self._offering -= 1

    async def _offer(self, window: _Window) -> bool:
        ino, start, may_be_remote = window
        file, end = self._files.find(ino), start + WINDOW_BYTES
        if file is None or self._unchanging(ino) is None:
            return False
        extents = [extent for extent in await file.committed.extents(start, end) if not extent.is_inline]
        version = file.committed_inode.data_version
        if len(extents) > _EXTENTS_MAX:
            return False
        if self._placement.epoch != self._metadata.map.epoch:
            self._placement = Placement(self._metadata.map)
        pieces = await self._locate(extents)
        if pieces is None and may_be_remote and self._files.reader.node_cache is None:
            pieces = [piece for piece in map(self._at_server, extents) if piece is not None]
        inode = self._unchanging(ino)
        if not pieces or inode is None or inode.data_version != version:
            return False
        self._native.believe_until(self._session.leased_until)  # no other part sets it on a mount without opens
        if self._native.offer_pieces(ino, inode.size_bytes, start, end, pieces):
            return True
        if trio.current_time() >= self._emptied_s + _FULL_S:  # most may be of files that are no longer read
            self._emptied_s = trio.current_time()
            self._native.withdraw_all_pieces()
        return self._native.offer_pieces(ino, inode.size_bytes, start, end, pieces)

    def _unchanging(self, ino: InodeId) -> Inode | None:
        """The inode, if its committed bytes are what programs have to get, until it is withdrawn."""
        inode, file = self._metadata.known(ino), self._files.find(ino)
        if inode is None or file is None or file.is_dirty or file.is_lost or self._kernel.is_forgetting(ino):
            return None
        if self._pages is not None and not self._pages.still_good(inode):
            return None
        return inode if self._handles.is_only_read(ino) else None

    def _replicas(self, extent: Extent) -> list[Target]:
        """The targets with whole copies, in the order in which Python would ask."""
        return [] if extent.fragments else self._placement.replicas(extent.chunk, self._metadata.session, ())

    def _at_server(self, extent: Extent) -> Piece | None:
        """At the first replica to which there is a line. An object store is too slow for the threads to wait for."""
        for target in self._replicas(extent):
            is_fit = target.media != OBJECT_STORE and not self._placement.is_doubtful(target, ())
            if is_fit and self._lines.want(target.address):
                permit = self._session.permits.of(extent.chunk)
                line = key_of(target.address)
                return _piece(extent)._replace(line=line, target=target.id, chunk=extent.chunk, permit=permit)
        return None

    async def _locate(self, extents: Sequence[Extent]) -> list[Piece] | None:
        """None unless each is a whole copy on this machine, at the target that Python would ask first. Empty: they may
        be, but cannot be located now."""
        of_target: dict[Target, list[Extent]] = {}
        for extent in extents:
            targets = self._replicas(extent)
            if not targets or not self._local.may_try(targets[0]):
                return None
            of_target.setdefault(targets[0], []).append(extent)
        pieces: list[Piece] = []
        for target, there in of_target.items():
            for first in range(0, len(there), GET_MANY_CHUNKS_MAX):
                some = there[first : first + GET_MANY_CHUNKS_MAX]
                places = await self._local.places(target, [Wanted(e.chunk, e.chunk_bytes, e.chunk_hash) for e in some])
                if places is None:
                    return [] if self._local.may_try(target) else None
                pieces += [_in_segment(extent, *place) for extent, place in zip(some, places, strict=True)]
        return sorted(pieces)


def _piece(extent: Extent) -> Piece:
    return Piece(
        extent.offset_bytes, extent.length_bytes, extent.chunk_offset_bytes, extent.chunk_bytes, extent.chunk_hash
    )


def _in_segment(extent: Extent, segment: SegmentId, at: Location) -> Piece:
    return _piece(extent)._replace(
        segment=segment.key,
        position_bytes=at.position_bytes,
        hashes_offset_bytes=at.hashes_offset_bytes,
        data_offset_bytes=at.data_offset_bytes,
    )
