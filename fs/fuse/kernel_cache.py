"""KernelCache: invalidates what the kernel has cached.

Two rules prevent deadlocks (docs/internals/leases.md has the argument):

* No acknowledgement depends on the lock of a directory, which ``FUSE_NOTIFY_INVAL_ENTRY`` takes: a program that creates
  a file holds that lock while it waits for this mount, this mount waits for the leader, the leader for another mount,
  and that one for a program in the same situation. So names expire (`fs/meta/expiring_names.py`), and
  :meth:`KernelCache.expire_names` only ends that wait sooner. With :attr:`KernelCache.keeps_names` they are invalidated
  instead, by ``FUSE_NOTIFY_INC_EPOCH`` (Linux 6.16). That takes no lock, but the kernel drops every name, and detaches
  whatever is mounted on one.
* Pages may be locked until this mount has answered a request. So separate threads drop them, and no request that holds
  a page waits for these threads. An acknowledgement waits for them only for a limited time.

A notification also makes the kernel ignore a short reply to a READ: see `fs/fuse/reads_in_progress.py`.

A thread that waits for a page cannot be killed, and keeps the connection to the kernel open even after the descriptor
is closed. Then the process cannot end either, and reads on the mount get no answer. So no thread waits for a page while
a read of it is known to be in progress. And before the descriptor is closed, :meth:`KernelCache.detach` rejects the
kernel's remaining requests until no thread waits. If the process is killed, `fs/fuse/abort_helper.py` frees them.
"""

import errno
import logging
import math
import mmap
import os
import select
import struct
import threading
from collections import OrderedDict
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from functools import partial
from itertools import filterfalse
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FUSE_IO_BYTES_MAX, KIB
from shoalfs.fs.base.thread_state import is_in_stat, reads_of, state_of_own, states_of
from shoalfs.fs.fuse import reads_in_progress
from shoalfs.fs.fuse.last_pages import LastPages
from shoalfs.fs.fuse.reads_in_progress import Pause, Reading
from shoalfs.host import kernel_limits
from shoalfs.transport.rpc.threads import Threads
from shoalfs.transport.runner import Parked, Timer, park, wake

log = logging.getLogger("shoal.fs.kernel_cache")

_NOTIFY: Final = struct.Struct("=IiQ")  # struct fuse_out_header of linux/fuse.h: length, code, 0 for "no request"
_INVAL_INODE: Final = 2  # FUSE_NOTIFY_INVAL_INODE, with struct fuse_notify_inval_inode_out:
_RANGE: Final = struct.Struct("=Qqq")  # inode, offset, length; offset -1: the attributes alone, length 0: to the end
_INVAL_ENTRY: Final = 3  # FUSE_NOTIFY_INVAL_ENTRY, with struct fuse_notify_inval_entry_out and the name:
_ENTRY: Final = struct.Struct("=QII")  # directory, length of the name, flags
_EXPIRE_ONLY: Final = 1  # FUSE_EXPIRE_ONLY
_STORE: Final = 4  # FUSE_NOTIFY_STORE, with struct fuse_notify_store_out and the bytes:
_STORED: Final = struct.Struct("=QQI4x")  # inode, offset, length
_UNREADABLE: Final = memoryview(mmap.mmap(-1, mmap.PAGESIZE, prot=0))
_RESEND: Final = 7  # FUSE_NOTIFY_RESEND
_INC_EPOCH: Final = 8  # FUSE_NOTIFY_INC_EPOCH
_PAGES_S: Final = 1.0
_POLL_S: Final = 0.002
_QUICK_POLL_S: Final = 0.0003  # where an ordinary write or fsync waits for it
_BLOCKED_POLLS: Final = 2  # a single poll may meet the thread at another lock
_RANGES_MAX: Final = 64  # of one file; beyond that, all its pages are dropped
_THREADS: Final = 16  # threads that drop pages; each may wait for one file that is being read
_REQUEST: Final = struct.Struct("=IIQ")  # the beginning of struct fuse_in_header: length, opcode, number
_HEADERS_BYTES_MAX: Final = 64 * KIB  # the headers of a request
_WRITE_BYTES_MAX: Final = 1 << 32  # max_write has 32 bits
_UNANSWERED: Final = frozenset([2, 36, 42])  # FORGET, INTERRUPT, BATCH_FORGET
_REFUSING_S: Final = 10.0


def folio_bytes_max(release: str) -> int:
    """The largest folio of this Linux: the unit in which it locks, reads again, writes back and drops a file's pages.

    From 7.4 on one may fill a request (fuse_init_file_inode() in fs/fuse/file.c), and INIT does not show that. A folio
    is aligned to its size, a power of two. Only readahead makes large ones, and not behind the page of the file's end.
    """
    return mmap.PAGESIZE if kernel_limits.is_before(release, "7.4") else FUSE_IO_BYTES_MAX


class KernelCache:
    """The queue of inodes to be invalidated, bounded by their number. ``run`` must be running. ``on_forgetting`` is
    called before pages of an inode are invalidated: until that is done the kernel may not cache its attributes.
    ``is_read_natively``: whether the native extension is answering a READ of the file."""

    thread_states = staticmethod(states_of)
    state_of_own = staticmethod(state_of_own)
    reads_of = staticmethod(reads_of)
    is_in_stat = staticmethod(is_in_stat)

    def __init__(
        self,
        on_forgetting: Callable[[InodeId], None] = lambda ino: None,
        is_read_natively: Callable[[InodeId], bool] = lambda ino: False,
        spare: Callable[[int, bool], None] = lambda node, begins: None,
    ) -> None:
        self._on_forgetting = on_forgetting
        self.keeps_names = False
        self.has_epochs = False  # known from INIT, because trying one would detach mounts
        # See `fs/fuse/cleared_tails.py`. Nothing shows whether a later kernel has been mended.
        # failpoint: kernel_clears_tails
        self.clears_tails = not kernel_limits.is_before(os.uname().release, "6.17")
        self.folio_bytes_max = folio_bytes_max(os.uname().release)
        self._spare = spare  # see :meth:`Metering.spare`
        self.last_pages = LastPages(self.reads_of)
        self._is_read_natively = is_read_natively
        self._fd = -1  # Invariant: if not -1, it is the /dev/fuse of this mount, and open
        self._threads = Threads(math.inf)  # only counts the threads; their callers are bounded
        # Inodes whose pages are to be dropped, with an event for the end. At most one thread handles an inode: several
        # would wait for the same page.
        self._stale: OrderedDict[InodeId, trio.Event] = OrderedDict()
        # Offsets and lengths, for those of them of which only some pages are stale.
        self._stale_ranges: dict[InodeId, set[tuple[int, int]]] = {}
        self._dropping: dict[InodeId, trio.Event] = {}
        self.stale_tables: tuple[Container[InodeId], ...] = (self._stale, self._dropping)
        self._late: dict[InodeId, Pause] = {}  # inodes whose drop a READ has held up for too long
        self.postponed: set[InodeId] = set()  # inodes for which no notification may begin now
        self._notified: dict[InodeId, list[range]] = {}  # inodes whose notification has begun; READs refused since
        self._locking: set[int] = set()  # directories for whose locks threads wait, at most _THREADS
        self._idle: Parked = {}
        self._reads: dict[InodeId, dict[Reading, None]] = {}  # READs in progress, by file, in order of arrival
        self._node_of: Callable[[InodeId], int] = int

    def attach(self, fd: int, node_of: Callable[[InodeId], int]) -> None:
        """The filesystem is mounted: ``fd`` is its /dev/fuse, ``node_of`` returns the kernel's number of an
        inode."""
        self._fd = fd
        self._node_of = node_of

    def allow_names(self) -> None:
        """Let the kernel cache names, if it can invalidate them. Call this after INIT was answered: until then newer
        kernels refuse every notification, with the error that older ones have for one that they do not know."""
        try:
            self._notify(_INC_EPOCH)
        except OSError as error:
            log.info("FUSE_NOTIFY_INC_EPOCH is not available (%s): names cannot be invalidated", error.strerror)
        else:
            self.keeps_names = True

    async def detach(self) -> None:
        """The mount ends, and requests of the kernel are no longer answered. From now on nothing is invalidated, and
        the descriptor may be closed."""
        fd, self._fd = self._fd, -1
        if fd < 0:
            return
        with trio.move_on_after(_REFUSING_S) as timeout:
            while self._threads.is_busy:
                refuse_requests(fd)
                await trio.sleep(0.01)
        if timeout.cancelled_caught:
            log.warning("the kernel still waits for pages that are locked by reads")

    def is_recent(self) -> bool:
        """Whether the kernel has the later fixes to its caches.

        No flag shows evict_ctr (fs/fuse/inode.c) or what a direct write drops, but epochs came after both.
        """
        return self.has_epochs or self.keeps_names

    def forget_names(self) -> None:
        """Make the kernel look up every name again before its next use. Takes no lock."""
        if self.keeps_names:
            self.begin_epoch()

    def begin_epoch(self) -> None:
        """As :meth:`forget_names`, also for names that another process has given to the kernel."""
        if self.is_recent() and self._fd >= 0:
            try:
                self._notify(_INC_EPOCH)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                log.debug("no names to invalidate: the kernel has ended the connection")

    async def expire_names(self, names: Sequence[tuple[int, bytes]]) -> bool:
        """Make the kernel look these names up before their next use. Returns whether that was done.

        The directories are the kernel's numbers. Only for a kernel that has announced FUSE_HAS_EXPIRE_ONLY: any other
        would detach mounts. This waits for the directories' locks, so the caller must limit the time. The thread then
        goes on, and ends when it has had the locks.
        """
        nodes = {node for node, _ in names}
        if not self._locking.isdisjoint(nodes) or len(self._locking) + len(nodes) > _THREADS:
            return False
        expired: list[bool] = []

        def expire() -> None:
            self._locking.update(nodes)
            try:
                expired.append(all(self._expire(*name) in (0, errno.ENOENT) for name in names))
            finally:
                self._locking.difference_update(nodes)

        await self._in_thread(expire)
        return any(expired)

    async def drop_name(self, node: int, name: bytes) -> bool:
        """Make the kernel drop a name that no longer exists, and detach what is mounted below it. This waits for the
        lock of the directory ``node``. Returns whether the kernel had the name."""
        return await self._in_thread(self._expire, node, name, 0) == 0

    async def lock_directory(self, node: int, name: bytes | None = None) -> bool:
        """Wait until a thread has had the lock of the directory, by the notification for a name that cannot exist.
        With ``name``, that one expires, and False means that the kernel does not have it."""
        if name is None:
            return await self._in_thread(self._expire, node, b"/", 0) == errno.ENOENT
        return await self._in_thread(self._expire, node, name) == 0

    def _expire(self, node: int, name: bytes, flags: int = _EXPIRE_ONLY) -> int | None:
        """Returns 0 or the errno. ENOENT: the kernel does not have the name."""
        try:
            self._notify(_INVAL_ENTRY, _ENTRY.pack(node, len(name), flags), name + b"\0")
        except OSError as error:
            if error.errno != errno.ENOENT:
                log.debug("node %d: the kernel did not expire a name: %s", node, error)
            return error.errno
        return 0

    def forget_pages(self, ino: InodeId) -> None:
        """Make the kernel request attributes and pages of ``ino`` again, soon."""
        self._stale_ranges.pop(ino, None)
        if ino not in self._stale:
            self._on_forgetting(ino)
            self._stale[ino] = trio.Event()
            wake(self._idle, 1)

    def forget_range(self, ino: InodeId, offset_bytes: int, length_bytes: int) -> None:
        """As :meth:`forget_pages`, for these bytes. The stores of a mapping to other folios are not written back,
        which might be refused now."""
        ranges = self._stale_ranges.get(ino) if ino in self._stale else set()
        self.forget_pages(ino)
        if ranges is not None and len(ranges) < _RANGES_MAX:
            self._stale_ranges[ino] = ranges | {(offset_bytes, length_bytes)}

    def forget_attributes(self, ino: InodeId) -> bool:
        """Make the kernel request the attributes of ``ino``, including the size, again before their next use. Takes no
        lock that a request in progress could hold. False: the kernel does not have the inode."""
        return self._fd < 0 or self._forget(self._node_of(ino), -1)

    async def extend(self, ino: InodeId, size_bytes: int) -> None:
        """Raise the kernel's size of the file to this, if it is smaller. The kernel then locks a page, which the
        caller's own request may hold. So this returns as soon as the thread waits for that."""
        await self._until_blocked(self.extend_closed, ino, size_bytes)

    async def drop_range(self, ino: InodeId, offset_bytes: int, length_bytes: int) -> bool:
        """Drop these pages in ascending order, after the READs of them. False: the thread waits for one, which the
        caller's own request may hold."""
        await self._wait_for_reads(ino, offset_bytes, offset_bytes + length_bytes)
        has_ended = await self._until_blocked(self._forget, self._node_of(ino), offset_bytes, length_bytes)
        await self.last_pages.wait(ino)
        return has_ended

    async def answer_direct_read(self, unique: int, data: Buffer) -> None:
        """Reply to a READ whose target may be a mapping of this mount. The kernel ignores the handler's own reply.

        The thread that replies locks the target's pages (fuse_aio_complete_req() in Linux's fs/fuse/file.c). A drop may
        hold them until their WRITE is answered, so that thread must not be the event loop's.
        """
        await self._in_thread(self._reply, unique, data)

    def _reply(self, unique: int, data: Buffer) -> None:
        with suppress(FileNotFoundError):  # it was abandoned
            os.writev(self._fd, [_NOTIFY.pack(_NOTIFY.size + len(data), 0, unique), data])

    async def drop_unheld(self, ino: InodeId, offset_bytes: int, length_bytes: int) -> None:
        """As :meth:`drop_range`, to the end. The caller's request must hold none of these pages."""
        await self._wait_for_reads(ino, offset_bytes, offset_bytes + length_bytes)
        await self._in_thread(self._forget, self._node_of(ino), offset_bytes, length_bytes)
        await self.last_pages.wait(ino)

    async def extend_by_last_page(self, ino: InodeId, size_bytes: int) -> bool:
        """As :meth:`extend`, and the page that the kernel locks is the last one. False: it is locked already."""
        return await self._until_blocked(self._store_nothing, ino, size_bytes, 1, poll_s=_QUICK_POLL_S)

    async def running_call(self, ino: InodeId, ended: threading.Event) -> bool:
        """Whether a call holds the lock of the file, as a write(2), truncation or fsync does from beginning to end.

        ``ended`` is set once the lock has been free. The next calls may take it first, for some milliseconds.
        """
        return not await self._until_blocked(self._pass_lock, self._node_of(ino), ended, poll_s=_QUICK_POLL_S)

    def _pass_lock(self, node: int, ended: threading.Event) -> None:
        """fuse_reverse_inval_entry() in Linux's fs/fuse/dir.c locks the inode before it checks its type."""
        with suppress(OSError):
            self._notify(_INVAL_ENTRY, _ENTRY.pack(node, 1, 0), b"-\0")
        ended.set()

    async def _until_blocked(
        self, function: Callable[..., object], *arguments: object, poll_s: float = _POLL_S
    ) -> bool:
        """Call the function in a thread. Returns whether it has ended."""
        started: list[int] = []
        timer: Timer

        def call() -> None:
            started.append(threading.get_native_id())
            function(*arguments)

        def look(polls: int) -> None:
            nonlocal timer
            polls = polls + 1 if started and self.state_of_own(started[0]).state in "D?" else 0
            if polls == _BLOCKED_POLLS:
                scope.cancel()
            else:
                timer = Timer(trio.current_time() + poll_s, partial(look, polls))

        with trio.CancelScope() as scope:
            timer = Timer(trio.current_time() + poll_s, partial(look, 0))
            try:
                await self._in_thread(call)
            finally:
                timer.callback = None
        return not scope.cancelled_caught

    def extend_closed(self, ino: InodeId, size_bytes: int) -> None:
        """As :meth:`extend`, but waits for that page.

        FUSE_NOTIFY_STORE is the only notification that changes a size, and it takes at least one byte. A real byte
        could overwrite a newer one in the page cache. The kernel sets the size first, so unreadable bytes do.
        It then adds an empty page for the first of them. If possible that is a full one (`fs/fuse/last_pages.py`)."""
        if self._fd >= 0 and size_bytes:
            self._store_nothing(ino, size_bytes, min(size_bytes, size_bytes % mmap.PAGESIZE + 1))

    def _store_nothing(self, ino: InodeId, size_bytes: int, count: int) -> None:
        node = self._node_of(ino)
        try:
            self._notify_pages(node, _STORE, _STORED.pack(node, size_bytes - count, count), _UNREADABLE[:count])
        except OSError as error:
            if error.errno != errno.EFAULT:
                log.debug("inode %d: the kernel did not extend it: %s", ino, error)

    async def wait_for_pages(self, ino: InodeId) -> None:
        """Wait until the invalidations that were requested so far are done. Not in a request that holds pages."""
        if ino in self._stale:
            self._stale.move_to_end(ino, last=False)
        if (dropped := self._stale.get(ino, self._dropping.get(ino))) is not None:
            await dropped.wait()

    def is_forgetting(self, ino: InodeId) -> bool:
        """Whether an invalidation of pages of ``ino`` is still in progress."""
        return ino in self._stale or ino in self._dropping

    async def wait_for_recalled_pages(self, inodes: Sequence[InodeId]) -> None:
        """As :meth:`wait_for_pages`, but returns after a second if a page stays locked."""
        if not any(map(self.is_forgetting, inodes)):
            return
        with trio.move_on_after(_PAGES_S):
            for ino in inodes:
                await self.wait_for_pages(ino)
            return
        for ino in inodes:
            is_held = self.is_forgetting(ino) and (ino in self._reads or self._is_read_natively(ino))
            if is_held and ino not in self._late:
                self._late[ino] = Pause()
                for read in self._reads.get(ino, ()):
                    read.is_late = True

    async def run(self) -> None:
        """Carry out the invalidations until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(_THREADS):
                nursery.start_soon(self._drop_stale)

    def reading(self, ino: InodeId, offset_bytes: int = 0, size_bytes: int = 1) -> Reading:
        """Encloses the answer to a READ: the kernel has pages of ``ino`` locked until the answer is sent."""
        if ino in self._late:
            self._late[ino].note_read(offset_bytes)
        return Reading(self._reads, ino, range(offset_bytes, offset_bytes + size_bytes))

    def may_ignore_short_reads(self, ino: InodeId) -> bool:
        """Whether pages are being dropped. That lasts until all READs of these pages are answered that the kernel had
        made before, even those that had not arrived here."""
        return ino in self._notified

    def may_be_one_folio(self, offset_bytes: int, size_bytes: int) -> bool:
        """Whether a READ may be for a single folio. It leaves out the pages of that which lie behind the size."""
        folio_bytes = 1 << (size_bytes - 1).bit_length()
        return size_bytes <= mmap.PAGESIZE or (folio_bytes <= self.folio_bytes_max and not offset_bytes % folio_bytes)

    def may_be_retry(self, ino: InodeId, offset_bytes: int, size_bytes: int) -> bool:
        """Whether a READ may be one whose error a program would get, unlike one of readahead. A folio larger than a
        page is left to be read only by readahead that has failed."""
        was_refused = any(offset_bytes in refused for refused in self._notified.get(ino, ()))
        return size_bytes <= mmap.PAGESIZE or (was_refused and self.may_be_one_folio(offset_bytes, size_bytes))

    def refuse_read(self, ino: InodeId, start: int, end: int) -> None:
        """A READ of these bytes gets an error, so the kernel will request their folios one by one."""
        if ino in self._notified:
            self._notified[ino].append(range(start, end))
        if self.is_forgetting(ino):
            self._late.setdefault(ino, Pause()).note_refusal(start, end)

    async def _drop_stale(self) -> None:
        while True:
            ino = next(filterfalse(self._dropping.__contains__, self._stale), None)
            if ino is None:
                await park(self._idle)
                continue
            self._dropping[ino] = dropped = self._stale.pop(ino)
            ranges = self._stale_ranges.pop(ino, {(0, 0)})
            try:
                await self._wait_for_reads(ino)
                while ino in self._late and self._late[ino].poll():
                    await trio.sleep(reads_in_progress.POLL_S)
                    await self._wait_for_reads(ino)
                while ino in self.postponed:  # noqa: ASYNC110 - for milliseconds
                    await trio.sleep(_POLL_S)
                self._notified[ino] = []
                for offset_bytes, length_bytes in sorted(ranges):
                    await self._in_thread(self._forget, self._node_of(ino), offset_bytes, length_bytes)
                del self._notified[ino]
                await self.last_pages.wait(ino)
            finally:
                del self._dropping[ino]
                self._notified.pop(ino, None)
                if ino not in self._stale:
                    self._late.pop(ino, None)
                dropped.set()

    async def _wait_for_reads(self, ino: InodeId, start: int = 0, end: float = math.inf) -> None:
        """Wait for the READs of this range that are in progress now."""
        while self._is_read_natively(ino):  # noqa: ASYNC110 - its threads wake no task
            await trio.sleep(_POLL_S)
        for read in tuple(self._reads.get(ino, ())):
            if start < read.span.stop and read.span.start < end:
                await read.wait_end()

    async def _in_thread[T](self, function: Callable[..., T], *arguments: object) -> T | None:
        """Call a function that waits for pages in a thread, unless the mount has ended."""
        if self._fd >= 0:
            return await self._threads.run(partial(function, *arguments))
        await trio.lowlevel.checkpoint()
        return None

    def _forget(self, node: int, offset_bytes: int, length_bytes: int = 0) -> bool:
        """Invalidate attributes, and pages from ``offset_bytes`` on, unless that is -1. Returns whether it was done."""
        notify = self._notify if offset_bytes < 0 else partial(self._notify_pages, node)
        try:
            notify(_INVAL_INODE, _RANGE.pack(node, offset_bytes, length_bytes))
        except OSError as error:
            # ENOENT: the kernel has nothing of this inode.
            log.debug("node %d: the kernel did not invalidate it: %s", node, error)
            return False
        return True

    def _notify_pages(self, node: int, code: int, *body: bytes | memoryview) -> None:
        """A request that waits under a limit must not keep these pages locked."""
        self._spare(node, True)
        try:
            self._notify(code, *body)
        finally:
            self._spare(node, False)

    def _notify(self, code: int, *body: bytes | memoryview) -> None:
        """Send a notification to the kernel. Raises OSError."""
        os.writev(self._fd, [_NOTIFY.pack(_NOTIFY.size + sum(map(len, body)), code, 0), *body])


def resend_requests(fd: int) -> None:
    """Have the kernel send again all requests that were received and not answered, before any other."""
    try:
        os.write(fd, _NOTIFY.pack(_NOTIFY.size, _RESEND, 0))
    except OSError as error:
        log.debug("the kernel cannot resend requests: %s", error)  # the filesystem was unmounted


def _receive(fd: int) -> bytes:
    """One request. The kernel refuses a buffer that is too small for max_write, which the native extension has
    limited only if it has seen INIT: libfuse chooses 16 MiB where a page has 64 KiB."""
    size_bytes = FUSE_IO_BYTES_MAX
    while True:
        try:
            return os.read(fd, size_bytes + _HEADERS_BYTES_MAX)
        except OSError as error:
            size_bytes *= 4
            if error.errno != errno.EINVAL or size_bytes >= _WRITE_BYTES_MAX:
                raise


def refuse_requests(fd: int) -> None:
    """Answer every request that waits to be received with an error."""
    waiting = select.poll()
    waiting.register(fd, select.POLLIN)
    try:
        while any(events & select.POLLIN for _, events in waiting.poll(0)):
            _, opcode, number = _REQUEST.unpack_from(_receive(fd))
            if opcode not in _UNANSWERED:
                os.write(fd, _NOTIFY.pack(_NOTIFY.size, -errno.EIO, number))
    except OSError as error:
        log.debug("the kernel has closed the connection: %s", error)  # the filesystem was unmounted meanwhile
