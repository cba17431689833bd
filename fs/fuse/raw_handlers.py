"""NativeOps: handlers for requests that pyfuse3 does not know. Like `fs/fuse/handlers.py` they make no decisions.

The native extension passes the requests. They have their own workers, so waits for locks cannot occupy those of
pyfuse3. Each is answered exactly once, also if its handler fails, is interrupted, or is cancelled because the mount
ends. The number of tasks is bounded by the threads that call into this mount, and by LOCK_WAITS_MAX for locks.
"""

import errno
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.fs.base import fetch_ioctl
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.base.root import Root
from shoalfs.fs.fuse.bursts import Bursts
from shoalfs.fs.fuse.credentials import CredentialsCache
from shoalfs.fs.fuse.readdirplus import DirectoryPages, Timeouts
from shoalfs.fs.meta.open_handles import OPENED_NATIVELY
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Shim
from shoalfs.fs.native.protocol import InitFlags, Opcode
from shoalfs.fs.vfs.file_locks import FileLocks, whole_file
from shoalfs.fs.vfs.file_ranges import FileRanges
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.messages import Credentials, Lock, LockKind
from shoalfs.transport.runner import Workers

if TYPE_CHECKING:
    from shoalfs.fs.fuse.prompt_handlers import PromptOps

log = logging.getLogger("shoal.fs.raw_handlers")

_FLAGS: Final = (
    InitFlags.READDIRPLUS_AUTO  # after the first part of a listing, attributes only for programs that use them
    | InitFlags.AUTO_INVAL_DATA  # a read checks the attributes, which fencing needs; libfuse's default may change
    | InitFlags.HANDLE_KILLPRIV_V2
    | InitFlags.DONT_MASK  # the umask is separate from the mode, because a default access control list replaces it
    | InitFlags.DIRECT_IO_ALLOW_MMAP  # for files that are open with O_APPEND (Linux 6.6)
    | InitFlags.PARALLEL_DIROPS  # otherwise one slow lookup delays all others in its directory
    | InitFlags.HAS_SYNCFS
)
_LOCK_FLAGS: Final = InitFlags.POSIX_LOCKS | InitFlags.FLOCK_LOCKS
_BACKGROUND_MAX: Final = 768  # reads into the page cache at a time; fewer than the mount has workers

_COPY_MAX: Final = (1 << 31) - (1 << 20)  # the most that the reply to the older of the two requests can hold

_WHOLE: Final = Root()

Handler = Callable[[wire.Request], Awaitable[bytes]]


class NativeOps:
    """One method per operation. ``locks`` None: the kernel keeps the locks, for this machine only. ``last`` is called
    before the native extension drops its state. ``always``: flags with which every file is opened."""

    def __init__(
        self,
        shim: Shim,
        vfs: Vfs,
        locks: FileLocks | None,
        ranges: FileRanges,
        credentials: CredentialsCache,
        pages: DirectoryPages,
        timeouts: Timeouts,
        root: Root = _WHOLE,
        *,
        last: Callable[[], None] = lambda: None,
        always: int = 0,
        bursts: Bursts | None = None,
    ) -> None:
        self._shim = shim
        self._last = last
        self._always = always
        self._bursts = bursts or Bursts()
        self._vfs = vfs
        self._locks = locks
        self._ranges = ranges
        self._credentials = credentials
        self._pages = pages
        self._ino = root.to_inode
        self._timeouts = timeouts
        self._handlers: dict[int, Handler] = {
            Opcode.STATX: self._statx,
            Opcode.STATFS: self._statfs,
            Opcode.SYNCFS: self._syncfs,
            Opcode.SETXATTR: self._setxattr,
            Opcode.FALLOCATE: self._fallocate,
            Opcode.LSEEK: self._lseek,
            Opcode.READDIR: self._readdir,
            Opcode.READDIRPLUS: self._readdirplus,
            Opcode.COPY_FILE_RANGE: self._copy_file_range,
            Opcode.COPY_FILE_RANGE_64: self._copy_file_range_64,
            Opcode.TMPFILE: self._tmpfile,
            Opcode.IOCTL: self._fetch,
        }
        if locks is not None:
            self._handlers |= {Opcode.GETLK: self._getlk, Opcode.SETLK: self._setlk, Opcode.SETLKW: self._setlkw}
        self.flags = _FLAGS if locks is None else _FLAGS | _LOCK_FLAGS  # for the reply to INIT
        self._workers: Workers  # set within :meth:`running`
        self._prompt: PromptOps | None = None  # also set by :meth:`running`
        # Requests that are not answered yet. Invariant: a request is in here until its answer.
        self._open: set[int] = set()
        # Requests that a signal may end, with their cancel scopes. The others are short, and an interrupted program
        # would not know whether they were applied.
        self._waiting: dict[int, trio.CancelScope] = {}

    @property
    def handlers(self) -> dict[int, Handler]:
        """The handlers by opcode. They may be replaced at any time."""
        return self._handlers

    @asynccontextmanager
    async def running(self, prompt: PromptOps | None = None) -> AsyncIterator[None]:
        """Accept requests while the block runs. Those that are open at its end are answered with EIO, also if it is
        cancelled. ``prompt`` is tried first."""
        self._prompt = prompt
        try:
            async with trio.open_nursery() as nursery:
                self._workers = Workers(nursery)
                opcodes = bytes([*self._handlers, Opcode.INTERRUPT, *(prompt.opcodes if prompt else ())])
                self._shim.install(self._take, opcodes, self.flags, _BACKGROUND_MAX)
                try:
                    yield
                finally:
                    nursery.cancel_scope.cancel()
        finally:
            log.info(
                "the native extension answered %d lookups, %d opens and %d getxattrs, and created %d files",
                *(
                    self._shim.looked_up() + self._shim.loaded_counts()[0],
                    self._shim.opened(),
                    self._shim.found_bare(),
                    self._shim.created(),
                ),
            )
            self._last()
            # Also answers a request that was received and not passed to any handler. Its program may hold a page
            # locked, for which a thread of this process waits. Then the process could never end.
            self._shim.detach()

    def _take(self, opcode: int, unique: int, ino: int, uid: int, gid: int, pid: int, body: bytes) -> bool:
        """Take a request that the native extension passes on. False: the request is not handled here."""
        if self._prompt is not None and opcode in self._prompt.opcodes:
            is_answered = self._prompt.answer((opcode, unique, ino, uid, gid, pid, body))
            if is_answered or opcode not in self._handlers:
                return is_answered
        if opcode == Opcode.INTERRUPT:
            number = wire.interrupted(body)
            self.interrupt(number)
            return number in self._open
        self._open.add(unique)
        if opcode == Opcode.SETLKW:
            self._waiting[unique] = trio.CancelScope()
        request = wire.Request(opcode, unique, ino, uid, gid, pid, body)
        self._workers.start(self._carry_out(self._handlers[opcode], request))
        return True

    def interrupt(self, unique: int) -> None:
        """End this request, if it waits for a lock."""
        if unique in self._waiting:
            self._waiting[unique].cancel()

    async def _carry_out(self, handler: Handler, request: wire.Request) -> None:
        failure, body = errno.EIO, b""
        try:
            failure, body = 0, await handler(request)
        except Exception as error:
            failure = errno_of(Opcode(request.opcode).name.lower(), f"inode {request.ino}", error)
        finally:
            self._waiting.pop(request.unique, None)
            self._open.remove(request.unique)
            self._answer(request.unique, failure, body)

    def _answer(self, unique: int, failure: int, body: bytes) -> None:
        try:
            self._shim.reply(unique, failure, b"" if failure else body)
        except OSError as error:
            log.warning("cannot reply to FUSE request %d: %s", unique, error.strerror)

    async def _adopt(self, request: wire.Request, handle: int) -> None:
        """Take over the handle of the request, if the native extension has opened it."""
        if handle >= OPENED_NATIVELY and not self._vfs.files.has_handle(handle):
            await self._vfs.files.adopt(handle, InodeId(request.ino))

    def _who(self, request: wire.Request) -> Awaitable[Credentials]:
        return self._credentials.of(request.pid, request.uid, request.gid)

    # --- attributes --------------------------------------------------------------------------------------------------

    async def _statx(self, request: wire.Request) -> bytes:
        inode = await self._vfs.attributes.settled(await self._vfs.attributes.stat(self._ino(request.ino)))
        seen, left_s = self._vfs.attributes.for_kernel(inode)
        return wire.statx(self._vfs.outsiders.shown(seen, request.uid), min(self._timeouts.attr_s, left_s))

    async def _statfs(self, request: wire.Request) -> bytes:
        """Answer STATFS. pyfuse3 does not say for which inode, and that decides which pool and quotas apply."""
        return wire.statfs(await self._vfs.statfs(self._ino(request.ino)))

    async def _syncfs(self, request: wire.Request) -> bytes:
        await self._vfs.syncfs()
        return b""

    # --- directories -------------------------------------------------------------------------------------------------

    async def _readdir(self, request: wire.Request) -> bytes:
        return await self._pages.names_after(*wire.readdirplus(request.body))

    async def _readdirplus(self, request: wire.Request) -> bytes:
        asked = wire.readdirplus(request.body)
        if not asked.cookie:
            self._vfs.listings.get(asked.handle).rewind_names()
        part = await self._pages.after(asked.handle, asked.cookie, asked.size_bytes, request.pid, request.uid)
        return self._shim.pack_entries(*part)

    # --- ranges ------------------------------------------------------------------------------------------------------

    async def _fallocate(self, request: wire.Request) -> bytes:
        asked = wire.fallocate(request.body)
        await self._adopt(request, asked.handle)
        await self._ranges.allocate(
            asked.handle, asked.offset_bytes, asked.length_bytes, asked.mode, keeps_set_id=not request.uid
        )
        self._vfs.changed(self._ino(request.ino))
        return b""

    async def _lseek(self, request: wire.Request) -> bytes:
        asked = wire.lseek(request.body)
        await self._adopt(request, asked.handle)
        return wire.offset(await self._ranges.seek(asked.handle, asked.offset_bytes, asked.whence))

    async def _copy_file_range(self, request: wire.Request) -> bytes:
        return wire.written(await self._copy(request, _COPY_MAX))

    async def _copy_file_range_64(self, request: wire.Request) -> bytes:
        return wire.offset(await self._copy(request, FILE_SIZE_BYTES_MAX))

    async def _copy(self, request: wire.Request, length_max: int) -> int:
        asked = wire.copy_file_range(request.body)
        await self._adopt(request, asked.handle)
        done_bytes = await self._ranges.copy(
            asked.handle,
            asked.offset_bytes,
            asked.target_handle,
            asked.target_offset_bytes,
            min(asked.length_bytes, length_max),
            keeps_set_id=not request.uid,
        )
        # Linux has shortened the request to the size that it knows, and would end the program's next call there.
        await self._vfs.attributes.update_kernel(self._ino(request.ino), is_for_read=True)
        return done_bytes

    async def _tmpfile(self, request: wire.Request) -> bytes:
        asked = wire.tmpfile(request.body)
        inode, handle, caching = await self._vfs.tmpfile(
            await self._who(request), self._ino(request.ino), asked.mode, asked.flags | self._always, asked.umask
        )
        return wire.created(
            self._vfs.outsiders.shown(inode, request.uid, is_new=True),
            handle,
            entry_timeout_s=0.0,  # there is no name to cache
            attr_timeout_s=min(self._timeouts.attr_s, self._vfs.attributes.attributes_left_s(inode.ino)),
            keep=caching.keep,
            direct=caching.direct,
        )

    async def _setxattr(self, request: wire.Request) -> bytes:
        asked = wire.setxattr(request.body)
        await self._vfs.xattrs.set(await self._who(request), self._ino(request.ino), *asked)
        await self._bursts.changed(request.pid, self._ino(request.ino))
        self._vfs.attributes_changed(self._ino(request.ino))
        return b""

    async def _fetch(self, request: wire.Request) -> bytes:
        """The only ioctl that the native extension passes on."""
        paths = fetch_ioctl.paths_of(wire.ioctl_argument(request.body))
        await self._vfs.fetch_named(await self._who(request), self._ino(request.ino), paths)
        return wire.IOCTL_DONE

    # --- locks -------------------------------------------------------------------------------------------------------

    async def _getlk(self, request: wire.Request) -> bytes:
        assert self._locks is not None
        asked = wire.lock(request.body)
        found = await self._locks.test(_lock(request, asked))
        if found is None:
            return wire.locked(asked.start_bytes, asked.end_bytes, LockKind.UNLOCK, 0)
        return wire.locked(found.start_bytes, found.end_bytes, found.kind, found.pid)

    async def _setlk(self, request: wire.Request) -> bytes:
        await self._lock(request, wait=False)
        return b""

    async def _setlkw(self, request: wire.Request) -> bytes:
        await self._lock(request, wait=True)
        return b""

    async def _lock(self, request: wire.Request, *, wait: bool) -> None:
        assert self._locks is not None
        asked = wire.lock(request.body)
        await self._adopt(request, asked.handle)
        interrupted = self._waiting.get(request.unique)
        await self._locks.set(asked.handle, _lock(request, asked), wait=wait, interrupted=interrupted)


def _lock(request: wire.Request, asked: wire.Lock) -> Lock:
    lock = Lock(
        InodeId(request.ino), asked.is_flock, asked.owner, asked.start_bytes, asked.end_bytes, asked.kind, asked.pid
    )
    return whole_file(lock) if asked.is_flock else lock
