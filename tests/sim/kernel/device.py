"""The simulated /dev/fuse, between the kernel and the real handlers and KernelCache of a mount.

A request is *received*, and its reply is *decided* when the handler returns, *written*, and *installed* by the thread
that asked. Seeded delays separate these events. What the event loop writes stays in order; its worker threads overtake.
A stopped mount receives and writes nothing, and the kernel goes on with what it has.
"""

import errno
import math
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from harness.in_process.expiring_table import ExpiringTable
from shoalfs.fs.base import thread_state
from shoalfs.fs.base.root import Root
from shoalfs.fs.base.thread_state import UNKNOWN, ThreadState
from shoalfs.fs.fuse import handlers, kernel_cache
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.fuse.credentials import CredentialsCache
from shoalfs.fs.fuse.readdirplus import DirectoryPages, Timeouts
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.fs.vfs.parts import Parts
from sim.broken import Broken
from sim.kernel.inodes import InodeTable
from sim.kernel.threads import Thread

_INVAL_INODE, _INVAL_ENTRY, _STORE, _INC_EPOCH = 2, 3, 4, 8  # of linux/fuse.h
_TIMEOUTS = Timeouts(300.0, 300.0)
_NO_FLAGS = bytes(40)

_request: ContextVar[tuple[int, int, int, bytes, int]] = ContextVar("request")
_worker: ContextVar[Thread | None] = ContextVar("worker", default=None)


def patch_process(patch: pytest.MonkeyPatch) -> None:
    """Replace what the mount's code asks of its process."""
    patch.setattr(handlers, "_current", _request.get)
    patch.setattr(kernel_cache, "threading", SimpleNamespace(get_native_id=lambda: _worker.get().number))
    patch.setattr(handlers, "may_have_open", _may_have_open)
    patch.setattr(thread_state, "Threads", _no_real_threads)


async def _may_have_open(thread: int, ino: int) -> bool:
    """Programs here duplicate no descriptor."""
    return not thread


def _no_real_threads(count: int) -> None:
    pytest.fail("the mount reads the real /proc in a real thread, so no seed would give the same history again")


def _after(timeout_s: float) -> Callable[[], float]:
    end_s = trio.current_time() + timeout_s
    return lambda: end_s - trio.current_time()


async def _no_process(thread: int) -> None:
    pass


class Device:
    def __init__(self, inodes: InodeTable, expire_name: Callable[[tuple[int, bytes]], Awaitable[None]]) -> None:
        self.inodes, self.scheduler, self.expire_name = inodes, inodes.scheduler, expire_name
        self.cache = _KernelCache(self)
        self.native = _Askers(self)
        self.requests = 0
        self.in_stat: set[int] = set()  # threads
        self.stops = 0
        self._resumed = trio.lowlevel.ParkingLot()
        self._unwritten: deque[Callable[[], object]] = deque()

    def mount(self, parts: Parts, nursery: trio.Nursery) -> None:
        """Programs take no locks and map nothing."""

        async def keep(number: int) -> None:
            """Only a mount of root does more."""

        self.nursery, vfs = nursery, parts.vfs
        mapped = MappedPages(parts.core.handles, self.cache, vfs.files)
        self.pages = DirectoryPages(vfs, lambda: self.cache.keeps_names, _TIMEOUTS)
        locks = FileLocks(SimpleNamespace(holds=lambda *_, flock: False), vfs.files)
        credentials = CredentialsCache(lambda pid: set(), trio.current_time)
        credentials.processes = SimpleNamespace(of=_no_process)  # the threads are not those of /proc
        self.operations = handlers.Operations(
            vfs, locks, credentials, self.cache, Root(), _TIMEOUTS, mapped, SimpleNamespace(keep=keep)
        )
        self.cache.attach(0, int)
        self.cache.allow_names()
        if self.inodes.machine.names_expire_s:
            early = self.cache.expire_names if self.inodes.machine.has_expire_only else None
            vfs.replies.names.start(self.inodes.machine.names_expire_s, int, after=_after, expire_early=early)
        nursery.start_soon(self.cache.run)

    def resume(self) -> None:
        self.stops -= 1
        self.flush()
        self._resumed.unpark_all()

    async def running(self) -> None:
        while self.stops:
            await self._resumed.park()

    def write(self, effect: Callable[[], object]) -> None:
        self._unwritten.append(effect)
        self.flush()

    def flush(self) -> None:
        while self._unwritten and not self.stops:
            self._unwritten.popleft()()

    def caller(self) -> SimpleNamespace:
        pid = self.scheduler.current().number if self.inodes.machine.shows_threads else 0
        return SimpleNamespace(pid=pid, uid=0, gid=0, umask=0)

    async def request(
        self,
        handler: Callable[..., Awaitable[Any]],
        *arguments: object,
        node: int = 0,
        body: bytes = _NO_FLAGS,
        pid: int = 0,
        on_written: Callable[[Any], None] = lambda reply: None,
    ) -> Any:
        """Returns when the reply is to be installed. Raises what the handler has turned into an errno. ``pid``: of
        the thread that has begun a request in the background."""
        thread, written = self.scheduler.current(), trio.Event()
        thread.state = "S"
        await self.scheduler.preempt()
        await self.running()
        self.flush()
        thread.last_request = self.requests = self.requests + 1
        self.native.named_in.pop(thread.number, None)
        _request.set((0, self.requests, node, body, pid or self.caller().pid))
        try:
            reply = await handler(*arguments)
        except pyfuse3.FUSEError as error:
            await self.running()
            raise error.__context__ from None

        def write() -> None:
            on_written(reply)
            thread.state = "R"
            written.set()

        self._unwritten.append(write)
        with trio.CancelScope(shield=True):
            if delay_s := self.scheduler.delay_s():
                with trio.move_on_after(delay_s):
                    await written.wait()
        self.flush()
        if not written.is_set():
            await written.wait()
        await self.scheduler.preempt()
        return reply


class _Askers(ExpiringTable):
    """A native extension that answers nothing, and records who has sent requests."""

    def __init__(self, device: Device) -> None:
        super().__init__()
        self._device = device

    def listen_to(self, thread: int, /) -> int:
        return self._device.requests

    def has_asked(self, thread: int, since: int, /) -> bool:
        return self._device.scheduler.threads[thread].last_request > since


class _KernelCache(kernel_cache.KernelCache):
    """The real one, except for its system calls and threads."""

    def __init__(self, device: Device) -> None:
        super().__init__()
        self._device, self._inodes, self.clears_tails = device, device.inodes, False
        self._blocking: list[Callable[[], Awaitable[None]]] = []  # the rest of a worker's system call

    def state_of_own(self, thread: int) -> ThreadState:
        self._device.flush()
        state = self._device.scheduler.threads[thread].state
        return UNKNOWN if self._device.stops and state == "S" else ThreadState(state, 0)

    async def thread_states(self, threads) -> dict[int, ThreadState]:
        states = {thread: self.state_of_own(thread) for thread in threads}
        await self._device.scheduler.preempt()
        return states

    async def is_in_stat(self, thread: int) -> bool | None:
        return thread in self._device.in_stat if thread else None

    async def reads_of(self, thread: int, states: str) -> tuple[ThreadState, int] | None:
        is_in_states = self.state_of_own(thread).state in states
        await self._device.scheduler.preempt()
        seen = self.state_of_own(thread)
        return (seen, self._device.scheduler.threads[thread].reads) if is_in_states and seen.state in states else None

    async def _in_thread(self, function: Callable[..., object], *arguments: object) -> None:
        device, ended = self._device, trio.Event()

        async def work() -> None:
            _worker.set(thread := device.scheduler.current())
            thread.state = "R"
            await device.scheduler.preempt()
            await device.running()
            function(*arguments)
            rests, self._blocking = self._blocking, []
            for rest in rests:
                await rest()
            thread.inodes.clear()
            await device.scheduler.preempt()
            ended.set()

        device.flush()
        device.nursery.start_soon(work)
        await ended.wait()

    def _notify(self, code: int, *body: Any) -> None:
        if code == _INVAL_INODE:
            self._invalidate(*struct.unpack("=Qqq", body[0]))
        elif code == _INVAL_ENTRY:
            node, length, flags = struct.unpack("=QII", body[0])
            assert _worker.get(), "the event loop waits for a directory"
            assert (flags, self._inodes.machine.has_expire_only) == (1, True), "mounts below the name are detached"
            self._blocking.append(partial(self._device.expire_name, (node, body[1][:length])))
        elif code == _STORE:
            self._store(*struct.unpack("=QQI4x", body[0]))
        elif code == _INC_EPOCH and self._inodes.machine.is_recent:
            self._device.write(self._next_epoch)
        else:
            raise OSError(errno.EINVAL, "unknown notification")

    def _next_epoch(self) -> None:
        self._inodes.epoch += 1

    def _send(self, node: int, effect: Callable[[Any], object]) -> Any:
        def apply() -> None:
            if node in self._inodes:
                effect(self._inodes[node])

        if _worker.get() is None:
            self._device.write(apply)
        else:
            apply()
        if node not in self._inodes:
            raise OSError(errno.ENOENT, "no such inode")
        return self._inodes[node]

    def _invalidate(self, node: int, offset_bytes: int, length_bytes: int) -> None:
        """fuse_reverse_inval_inode()"""
        inode = self._send(node, lambda inode: (inode.discard_replies(), inode.invalidate()))
        if offset_bytes >= 0:
            assert _worker.get(), "the event loop waits for pages"
            size = self._inodes.machine.page_bytes
            last = (offset_bytes + length_bytes - 1) // size if length_bytes else math.inf
            self._blocking.append(partial(self._inodes.hold(inode).drop_pages, offset_bytes // size, last))

    def _store(self, node: int, offset_bytes: int, length_bytes: int) -> None:
        """fuse_notify_store() of bytes that cannot be read. It leaves an empty page if there was none."""
        end_bytes = offset_bytes + length_bytes
        inode = self._send(node, lambda inode: end_bytes > inode.size_bytes and inode.written(end_bytes))
        index = offset_bytes // self._inodes.machine.page_bytes

        async def leave_page() -> None:
            (await inode.locked_page(index)).unlock()

        if _worker.get() is not None:
            self._blocking.append(leave_page)
        elif index in inode.pages and inode.pages[index].is_locked:
            raise Broken(f"deadlock: the event loop waits for a page of inode {node}, which a request has locked")
        raise OSError(errno.EFAULT, "bad address")
