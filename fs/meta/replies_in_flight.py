"""RepliesInFlight: invalidates the kernel's names and attributes, also those that it has yet to install.

The kernel installs a reply when the thread that asked runs next. A notification makes it discard the replies to earlier
requests (attr_version and epoch in Linux's fs/fuse), with three exceptions:

* an inode that it has yet to build from a lookup, create or listing: the notification fails with ENOENT. Older kernels
  also forget a notification when they evict the inode;
* attributes in a reply to SETATTR, LINK or CREATE, which it installs unconditionally;
* names in a listing, which it dates from their installation (fuse_direntplus_link()).

The rule: such a reply is *in flight* until its thread is known to have run. An invalidation that concerns it is then
repeated, and a recall waits for that. A reply that cannot be tracked must not be cacheable.
"""

import struct
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio
from msgspec import Struct

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.base.thread_state import UNKNOWN
from shoalfs.fs.meta.expiring_names import ExpiringNames
from shoalfs.fs.native.interface import Threads
from shoalfs.transport.waiting import wait_for

THREADS_MAX: Final = 16_384
TRACKED_S: Final = 30.0
SENT_ENTRY: Final = struct.Struct("=QdQ")  # an entry of the native extension: thread, age in seconds, inode
UNCONDITIONAL: Final = 1 << 63  # a flag in the thread field of SENT_ENTRY
_INSTALL_TICKS: Final = 3  # ticks of 10 ms, rounded: far more processor time than any installation takes
_POLL_S: Final = 0.002


class _Reply(Struct, eq=False):
    thread: int
    sent_s: float
    requests: int  # the extension's counter of requests
    inodes: Collection[InodeId]
    is_unconditional: bool = False
    size_bytes: int = 0  # the size that the reply sets, if known
    directory: InodeId | None = None  # the directory of which the reply has cacheable names
    cpu_ticks: int | None = None  # the processor time of the thread, at some time after the reply
    is_installed: bool = False


@dataclass(slots=True, eq=False)
class Overtaken:
    """What has to be invalidated again when ``reply`` is installed."""

    reply: _Reply
    inodes: list[InodeId]
    has_names: bool


class RepliesInFlight:
    """A thread waits for one reply at a time, so this keeps the last of each. The native extension records its own
    replies, and all threads' requests. :meth:`repeat_invalidations` must be called soon after
    :meth:`wait_overtaken` has returned True, and until none is left."""

    def __init__(self, kernel: Kernel, threads: Threads, clock: Callable[[], float]) -> None:
        self._kernel = kernel
        self._threads = threads
        self._clock = clock
        self._last: OrderedDict[int, _Reply] = OrderedDict()
        self._unconditional: dict[InodeId, list[_Reply]] = {}  # the unconditional replies, by inode
        self._listings: dict[int, _Reply] = {}  # by the handle of an open directory
        self._overtaken: list[Overtaken] = []
        self._more_overtaken = trio.Event()
        self._followed: list[_Reply] = []  # replies with expiring names, until they are installed
        self.names = ExpiringNames(threads, self._follow, lambda: self._look_at(self._followed))

    def can_track(self, thread: int) -> bool:
        """Threads outside the mount's PID namespace all have the number 0."""
        last = self._last
        while last and self._clock() - next(iter(last.values())).sent_s > TRACKED_S:
            self._forget(last.popitem(last=False)[1])
        return thread != 0 and (len(last) < THREADS_MAX or thread in last)

    def sent(
        self, thread: int, inodes: Collection[InodeId], *, is_unconditional: bool = False, size_bytes: int = 0
    ) -> bool:
        """A reply with attributes of these inodes is written in this step. False: the kernel must not cache them."""
        if not self.can_track(thread):
            return False
        if (previous := self._last.pop(thread, None)) is not None:
            self._forget(previous)
        requests = self._threads.listen_to(thread)
        self._last[thread] = reply = _Reply(thread, self._clock(), requests, inodes, is_unconditional, size_bytes)
        for ino in inodes if is_unconditional else ():
            self._unconditional.setdefault(ino, []).append(reply)
        return True

    def _forget(self, reply: _Reply) -> None:
        reply.is_installed = True
        for ino in reply.inodes if reply.is_unconditional else ():
            self._unconditional[ino].remove(reply)
            if not self._unconditional[ino]:
                del self._unconditional[ino]

    def sent_listing(self, thread: int, handle: int, inodes: Collection[InodeId], directory: InodeId | None) -> None:
        """As :meth:`sent`, after :meth:`can_track`. ``directory`` None: the kernel may cache no name."""
        if self.sent(thread, inodes):
            self._listings[handle] = reply = self._last[thread]
            reply.directory = directory

    def listing_continued(self, handle: int) -> None:
        """Another request has arrived for the open directory; the kernel sends one at a time."""
        if (reply := self._listings.pop(handle, None)) is not None:
            reply.is_installed = True

    def invalidate(self, inodes: Collection[InodeId], directories: Collection[InodeId] | None) -> list[Overtaken]:
        """Invalidate these attributes, and the names in these directories (None: in all). The mount must have dropped
        its own copies. Returns the argument for :meth:`wait`."""
        recalled = set(inodes)
        # Before the notifications: a reply that is found installed afterwards may have been installed after them.
        concerned = []
        for reply in self._replies():
            named = recalled.intersection(reply.inodes)
            has_names = reply.directory is not None and (directories is None or reply.directory in directories)
            if (named or has_names) and not self._has_asked_again(reply):
                concerned.append(Overtaken(reply, list(named), has_names))
        if directories is None or directories:
            self._kernel.forget_names()
        if directories is None:
            self.names.expire_all()
        absent = {ino for ino in inodes if not self._kernel.forget_attributes(ino)}
        for one in concerned:
            if not one.reply.is_unconditional and self._kernel.is_recent():
                one.inodes = [ino for ino in one.inodes if ino in absent]
        overtaken = [one for one in concerned if one.inodes or one.has_names]
        self._overtaken += overtaken
        if overtaken:
            self._more_overtaken.set()
        return overtaken

    async def wait_overtaken(self, due_s: float) -> bool:
        """Wait until an invalidation overtakes a reply. False: none has until ``due_s``. For one task."""
        self._more_overtaken = trio.Event()
        return await wait_for(self._more_overtaken, due_s)

    async def wait(self, overtaken: list[Overtaken], within_s: float) -> None:
        """Return when these invalidations have been repeated. After ``within_s`` they are left to the background."""
        if not overtaken:
            return
        with trio.move_on_after(within_s):
            while overtaken := await self._repeat(overtaken):  # noqa: ASYNC110 - there is no event for that
                await trio.sleep(_POLL_S)

    def may_set_size(self, ino: InodeId, below_bytes: int) -> bool:
        """Whether an unconditional reply about the inode is in flight, with a size below this, as far as
        :meth:`look_at_sizes` has found."""
        return any(one.size_bytes < below_bytes and not self._has_run(one) for one in self._unconditional.get(ino, ()))

    async def look_at_sizes(self, ino: InodeId) -> None:
        """Find out whether the unconditional replies about the inode are still in flight."""
        await self._look_at(self._unconditional.get(ino, ()))

    async def repeat_invalidations(self, within_s: float) -> bool:
        """Repeat the invalidations that overtook replies which the kernel has installed since.

        Takes at most ``within_s``. Returns whether some are left.
        """
        if self._overtaken or self._followed:
            with trio.move_on_after(within_s):
                await self._repeat(self._overtaken)
                await self._look_at(self._followed)
            self._overtaken = [one for one in self._overtaken if one.inodes or one.has_names]
            self._followed = [reply for reply in self._followed if not self._has_run(reply)]
        return bool(self._overtaken)

    def _follow(self, thread: int) -> Callable[[], bool]:
        self._followed.append(reply := _Reply(thread, self._clock(), self._threads.listen_to(thread), ()))
        return partial(self._has_run, reply)

    async def _repeat(self, overtaken: list[Overtaken]) -> list[Overtaken]:
        """Repeat the invalidations whose replies have been installed.

        Returns the others, whose replies are in flight.
        """
        await self._look_at(one.reply for one in overtaken)
        for one in overtaken:
            if (one.inodes or one.has_names) and self._has_run(one.reply):
                if one.has_names:
                    self._kernel.forget_names()
                for ino in one.inodes:
                    self._kernel.forget_attributes(ino)
                one.inodes, one.has_names = [], False
        return [one for one in overtaken if one.inodes or one.has_names]

    def _replies(self) -> Iterator[_Reply]:
        yield from self._last.values()
        entries = self._threads.entries_sent(TRACKED_S)
        now_s, requests = self._clock(), self._threads.listen_to(0)
        for thread, age_s, ino in SENT_ENTRY.iter_unpack(entries):
            yield _Reply(thread & ~UNCONDITIONAL, now_s - age_s, requests, (ino,), thread >= UNCONDITIONAL)

    def _has_asked_again(self, reply: _Reply) -> bool:
        return reply.is_installed or self._threads.has_asked(reply.thread, reply.requests)

    def _has_run(self, reply: _Reply) -> bool:
        return self._has_asked_again(reply) or self._clock() - reply.sent_s > TRACKED_S

    async def _look_at(self, replies: Iterable[_Reply]) -> None:
        """Writing a reply makes its thread runnable, and it does not sleep interruptibly before the installation."""
        if not (in_flight := [reply for reply in replies if not self._has_run(reply)]):
            return
        states = await self._kernel.thread_states({reply.thread for reply in in_flight})
        for reply in in_flight:
            if (found := states[reply.thread]) == UNKNOWN:
                continue
            if reply.cpu_ticks is None:
                reply.cpu_ticks = found.cpu_ticks
            reply.is_installed |= found.state not in "RD" or found.cpu_ticks >= reply.cpu_ticks + _INSTALL_TICKS
