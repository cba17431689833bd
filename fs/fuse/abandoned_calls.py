"""AbandonedCalls: ends a program's wait for a request, without ending the request.

Once a FUSE request has been read, only its reply wakes the caller, even after SIGKILL. So a program could not be killed
while the mount waits for a server. Here a request that waits is **abandoned**: answered with an error if its caller is
being killed, or once it has waited out the user's limit during an outage.

Its handler goes on, and the kernel ignores the second reply. Cancelling it instead would leave the outcome of a commit
unknown, and that commit may have the writes of other programs. So an abandoned call is applied once, later. Then:

* a later change of the same inode waits for it, as the kernel's locks would have made it, and so does the last close;
* after a close, all later changes wait for the file (`fs/pending/closing/late_closes.py`). So order holds whatever
  /proc says;
* a handle that it has opened is closed, because the kernel does not know it;
* after a change the kernel's caches are dropped, because the kernel took it for failed.

**A WRITE of mapped pages has no caller.** It may name the thread that began the write-back, but has the stores of all
who map the file. So only a limit abandons it, and it is never refused. The kernel then takes its pages for clean, and
munmap(2) returns. So READs of these pages wait for it, and so does every call that must follow a close.

Callers are found by looking at /proc. FUSE_INTERRUPT would not do: it comes for any signal, only for the first one, and
not for the FLUSH with which a killed process closes its files. A caller may outlive a signal that looked fatal. So a
change is answered with EIO, never with EINTR, after which programs repeat a call.
"""

import errno
import logging
import os
import struct
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, Never

import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_fence import CALL, LossFence, Naming
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.base.thread_state import Fate, fates_of
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.raw_handlers import Handler
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Shim
from shoalfs.fs.native.protocol import Opcode
from shoalfs.fs.pending.changes import LateCloses
from shoalfs.mds.client.outages import Outages
from shoalfs.mds.messages import Credentials
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.abandoned_calls")

# Each abandoned call keeps a worker; with a limit, further calls fail at once until the outage ends.
ABANDONED_MAX: Final = 1_024

_LOOK_S: Final = 0.5
_HURRIED_LOOK_S: Final = 0.005  # a killed process closes its files one after the other
_HURRY_S: Final = 1.0
_PROC_S: Final = 2.0  # a read of /proc may wait for the same outage

_HEADER: Final = struct.Struct("=IIQQIII4x")  # struct fuse_in_header
_RELEASE_BODY: Final = bytes(24)  # struct fuse_release_in, without a flock to release
_CREATED: Final = struct.Struct("=Q120xQ")  # the node in struct fuse_entry_out, and the handle behind that
# Offsets in the body.
_SECOND_NODE_AT: Final = {"rename": 0, "link": 0, "copy_file_range": 16, "copy_file_range_64": 16}

_CHANGES: Final = frozenset(
    {
        "setattr", "mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename", "create", "write", "setxattr",
        "removexattr", "fallocate", "copy_file_range", "copy_file_range_64",
    }
)  # fmt: skip
_NAMING: Final = frozenset({"mknod", "mkdir", "symlink", "link", "rename", "create"})
_LOCKING: Final = frozenset({"flush", "setlk", "setlkw"})  # a FLUSH releases the locks of its owner
_IN_TURN: Final = _CHANGES | _LOCKING | {"open", "fsync", "fsyncdir"}
_AFTER_LATE_CLOSES: Final = _IN_TURN - _LOCKING - {"write"}  # the handlers of those decide for themselves
_LAST_CLOSES: Final = frozenset({"release", "releasedir"})  # no program waits for these
_LOOKS: Final = frozenset({"lookup", "getattr", "readlink", "read", "access", "getxattr", "listxattr"})
_OF_NATIVE_OPS: Final = frozenset({"setxattr", "fallocate", "copy_file_range", "copy_file_range_64", "setlk", "setlkw"})

_Key = bytes | wire.Request  # bytes come from :meth:`Shim.save`


class _Abandoned(NamedTuple):
    nodes: frozenset[int]
    is_change: bool
    is_ordered: bool  # later requests of _IN_TURN wait for it
    ended: trio.Event
    pages: range | None  # the bytes of a WRITE of mapped pages


def request_of(key: _Key) -> wire.Request:
    if not isinstance(key, bytes):
        return key
    _, opcode, unique, node, uid, gid, thread = _HEADER.unpack_from(key)
    return wire.Request(opcode, unique, node, uid, gid, thread, key[_HEADER.size :])


def _nodes(name: str, request: wire.Request) -> frozenset[int]:
    if (at := _SECOND_NODE_AT.get(name)) is None:
        return frozenset({request.ino})
    return frozenset({request.ino, *struct.unpack_from("=Q", request.body, at)})


def _is_change(name: str, request: wire.Request) -> bool:
    return name in _CHANGES or (name == "open" and bool(struct.unpack_from("=I", request.body)[0] & os.O_TRUNC))


def _is_pages(name: str, request: wire.Request) -> bool:
    return name == "write" and wire.write_flags(request.body) is None


def _is_fenceable(name: str, request: wire.Request) -> bool:
    return _is_change(name, request) and not _is_pages(name, request)


def _naming(name: str, request: wire.Request, inode_of: Callable[[int], InodeId]) -> Naming | None:
    if name not in _NAMING:
        return None
    who = Credentials(request.uid, request.gid, is_checked=True)
    moved = (inode_of(request.ino), wire.old_name(request)) if name == "rename" else None
    return Naming(who, set(map(inode_of, _nodes(name, request))), moved)


def _bytes_of(request: wire.Request) -> range:
    """The range of a READ or WRITE."""
    offset_bytes, length_bytes = wire.write_range(request.body)
    return range(offset_bytes, offset_bytes + length_bytes)


def _is_no_second_reply(record: logging.LogRecord) -> bool:
    """Filter the log of pyfuse3, which logs an error when the kernel no longer knows the request that it answers."""
    return not record.getMessage().endswith(f"failed with {os.strerror(errno.ENOENT)}")


class AbandonedCalls:
    """Ends a program's wait for a request, without ending the request.

    :meth:`run` must be running. ``limit_s`` 0: none. ``drop_caches``: of the mount and of the kernel. ``interrupt``
    gets the number of a SETLKW, and ends its wait. ``forget_range`` gets the node, offset and length of each write(2)
    through the page cache that fails, here or in its handler (`fs/fuse/refused_writes.py`).
    """

    def __init__(
        self,
        shim: Shim,
        late: LateCloses,
        fence: LossFence,
        outages: Outages,
        limit_s: float,
        drop_caches: Callable[[], object],
        interrupt: Callable[[int], object],
        forget_range: Callable[[int, int, int], object],
        fates: Callable[[Collection[int]], Awaitable[Mapping[int, Fate]]] = fates_of,
    ) -> None:
        self._shim = shim
        self._late = late
        self._fence = fence
        self._outages = outages
        self._limit_s = limit_s or inf
        self._drop_caches = drop_caches
        self._interrupt = interrupt
        self._forget_range = forget_range
        self._fates = fates
        self._calls: dict[_Key, str] = {}  # all calls that are in a handler, with its name
        self._paused: set[_Key] = set()
        # For each call that waits: since when, and the last look at /proc.
        self._seen: dict[_Key, tuple[float, float]] = {}
        self._abandoned: dict[_Key, _Abandoned] = {}
        self._orphans: list[bytes] = []  # a RELEASE for each handle that the kernel has not got
        self._release: Callable[[int], Awaitable[None]]

    def watch(self, operations: Operations, native: dict[int, Handler]) -> None:
        """Wrap all handlers that may wait. Other wrappers must come later: only these can hold a request back."""
        for name in (_IN_TURN | _LAST_CLOSES | _LOOKS) - _OF_NATIVE_OPS:
            setattr(operations, name, self._watched(name, getattr(operations, name), is_native=False))
        for opcode, handler in native.items():
            native[opcode] = self._watched(Opcode(opcode).name.lower(), handler, is_native=True)
        self._refused, self._inode_of = operations.refused, operations.inode_of
        self._release = lambda handle: operations.release(pyfuse3.FileHandleT(handle))
        logging.getLogger("pyfuse3").addFilter(_is_no_second_reply)

    def _watched(
        self, name: str, handler: Callable[..., Awaitable[Any]], *, is_native: bool
    ) -> Callable[..., Awaitable[Any]]:
        calls, abandoned, save, count_reply = self._calls, self._abandoned, self._shim.save, self._shim.count_reply
        late, fence = self._late.files if name in _AFTER_LATE_CLOSES else (), self._fence

        async def handle(*arguments: Any) -> Any:
            key, result = arguments[0] if is_native else save(), None
            calls[key] = name
            CALL.set((fence.losses, key))
            try:
                if fence.resumed is not None:
                    await self._wait_out_pause(name, key)
                if abandoned:
                    await self._wait_for_turn(name, key)
                if late and (name != "open" or _is_change(name, request_of(key))):
                    await self._before_handler(name, key, self._late.wait)
                if fence.is_up and _is_fenceable(name, request := request_of(key)):
                    naming = _naming(name, request, self._inode_of)
                    await self._before_handler(name, key, partial(fence.admit, request.pid, request.uid, naming))
                result = await handler(*arguments)
            except pyfuse3.FUSEError:
                if name == "write":
                    await self._write_failed(key, *arguments)
                raise
            finally:
                del calls[key]
                if type(key) is bytes:
                    count_reply(key, result)
                if abandoned and key in abandoned:
                    self._end(name, key, result)
            return result

        return handle

    async def _wait_out_pause(self, name: str, key: _Key) -> None:
        """Hold back a change, or a lock, until the fence is resumed (`fs/fuse/pause.py`)."""
        request = request_of(key)
        if not (_is_change(name, request) or name in ("setlk", "setlkw", "tmpfile")):
            return
        self._paused.add(key)
        try:
            with self._late.pages_waiting(wire.handle(request.body)) if _is_pages(name, request) else nullcontext():
                while (resumed := self._fence.resumed) is not None:
                    await self._before_handler(name, key, resumed.wait)
        finally:
            self._paused.remove(key)

    async def _write_failed(self, key: _Key, number: int, offset_bytes: int, data: bytes) -> None:
        request = request_of(key)
        try:
            with suppress(trio.Cancelled):  # as in `fs/fuse/handlers.py`
                if wire.is_direct_write(request.body):
                    if key not in self._abandoned:
                        await self._refused.before_rollback(number)
                elif wire.write_flags(request.body) is not None:
                    try:
                        # failpoint: drop_refused_bytes
                        await self._refused.drop_bytes(number, offset_bytes, data)
                    finally:
                        self._forget_range(request.ino, offset_bytes, len(data))
        except Exception as error:  # it would end pyfuse3
            errno_of("write", request.ino, error)  # logs it

    async def _wait_for_turn(self, name: str, key: _Key) -> None:
        request = request_of(key)
        is_pages = _is_pages(name, request)
        is_refusable = self._limit_s < inf and not (is_pages or name in _LAST_CLOSES or name == "flush")
        if is_refusable and len(self._abandoned) >= ABANDONED_MAX and self._outages.lasting():
            raise pyfuse3.FUSEError(errno.EIO) if isinstance(key, bytes) else PosixError(errno.EIO)
        if not (earlier := [one for one in self._abandoned.values() if self._follows(name, request, one)]):
            return
        with self._late.pages_waiting(wire.handle(request.body)) if is_pages else nullcontext():
            for one in earlier:
                await one.ended.wait()
        if isinstance(key, bytes):
            self._shim.resume(key)

    def _follows(self, name: str, request: wire.Request, earlier: _Abandoned) -> bool:
        """Whether a request that arrives now has to wait for an abandoned one."""
        if earlier.nodes & _nodes(name, request):
            if name == "read" and earlier.pages is not None:
                wanted = _bytes_of(request)
                return wanted.start < earlier.pages.stop and earlier.pages.start < wanted.stop
            return name in _LAST_CLOSES or (earlier.is_ordered and name in _IN_TURN)
        if earlier.pages is None:
            return False
        if name == "write":
            return bool((wire.write_flags(request.body) or 0) & os.O_DSYNC)
        if name == "flush":
            return self._late.is_writer(wire.handle(request.body))
        return _is_change(name, request) or name in ("fsync", "fsyncdir", "setlk")

    def changing_users(self) -> set[int]:
        """The users with a change in a handler, unless it waits for the end of a pause."""
        begun = ((name, request_of(key)) for key, name in self._calls.items() if key not in self._paused)
        return {request.uid for name, request in begun if _is_change(name, request)}

    async def _before_handler(self, name: str, key: _Key, wait: Callable[[], Awaitable[None]]) -> None:
        if not isinstance(key, bytes):
            await wait()
            return
        try:
            await wait()
        except Exception as error:  # it would end pyfuse3
            raise pyfuse3.FUSEError(errno_of(name, request_of(key).ino, error)) from None
        except trio.Cancelled:  # as in `fs/fuse/handlers.py`
            raise pyfuse3.FUSEError(errno.EIO) from None
        self._shim.resume(key)

    def _end(self, name: str, key: _Key, result: Any) -> None:
        """The handler of an abandoned request has ended. ``result`` None: it has failed, or returns nothing."""
        ended, request = self._abandoned.pop(key), request_of(key)
        ended.ended.set()
        if ended.is_change:
            self._drop_caches()
        if result is None or name not in ("open", "create", "tmpfile"):
            return
        if name == "tmpfile":
            node, handle = _CREATED.unpack_from(result)
        else:
            node, handle = (request.ino, result.fh) if name == "open" else (result[1].st_ino, result[0].fh)
        header = _HEADER.pack(_HEADER.size + len(_RELEASE_BODY), Opcode.RELEASE, request.unique, node, 0, 0, 0)
        self._orphans.append(header + struct.pack("=Q", handle) + _RELEASE_BODY[8:])

    async def run(self) -> Never:
        """Look at the requests that wait, until cancelled."""
        hurry_until_s = -inf
        async with trio.open_nursery() as nursery:
            while True:
                if trio.current_time() < hurry_until_s:
                    await trio.sleep(_HURRIED_LOOK_S)
                else:
                    await next_period(_LOOK_S)
                while self._orphans:
                    nursery.start_soon(self._close, self._orphans.pop())
                if await self._look():
                    hurry_until_s = trio.current_time() + _HURRY_S
        raise AssertionError

    async def _close(self, release: bytes) -> None:
        self._shim.resume(release)
        with suppress(pyfuse3.FUSEError):  # the handler has logged it
            await self._release(struct.unpack_from("=Q", release, _HEADER.size)[0])

    def _due(self, now_s: float) -> dict[_Key, int]:
        """The requests that were there at the last look, too, each with its caller's thread, or 0."""
        before, self._seen, due = self._seen, {}, {}
        for key, name in self._calls.items():
            if key in self._abandoned or name in _LAST_CLOSES:
                continue
            since_s, looked_s = self._seen[key] = before.get(key, (now_s, -inf))
            if key in before and now_s - looked_s >= _LOOK_S / 2:
                request = request_of(key)
                if _is_pages(name, request) and len(self._abandoned) >= ABANDONED_MAX:
                    continue  # it waits, and the kernel sends no more than its max_background
                self._seen[key] = since_s, now_s
                # failpoint: caller_of_pages
                due[key] = 0 if _is_pages(name, request) else request.pid
        return due

    async def _look(self) -> bool:
        """Abandon the requests whose callers are ending, or have waited too long. Returns whether one was ending."""
        due = self._due(now_s := trio.current_time())
        fates: Mapping[int, Fate] = {}
        if threads := set(filter(None, due.values())):
            with trio.move_on_after(_PROC_S):
                fates = await self._fates(threads)
        is_outage, is_any_ending = bool(self._outages.lasting()), False
        for key in filter(self._calls.__contains__, due):
            name, since_s, fate = self._calls[key], self._seen[key][0], fates.get(due[key])
            # A process that exits ignores signals from then on, and the results of its closes.
            if fate is Fate.KILLED or (fate is Fate.EXITS and is_outage):
                self._abandon(name, key, errno.EIO if _is_change(name, request_of(key)) else errno.EINTR)
                is_any_ending = True
            elif now_s - since_s >= self._limit_s and (self._outages.is_leader_away if name == "setlkw" else is_outage):
                log.warning("%s fails with EIO after mount.outage_limit_ms, and may still be applied", name)
                self._abandon(name, key, errno.EIO)
        return is_any_ending

    def _abandon(self, name: str, key: _Key, failure: int) -> None:
        if key in self._abandoned:
            return
        request = request_of(key)
        is_change = _is_change(name, request)
        is_ordered = is_change or name in _LOCKING
        # failpoint: abandoned_pages
        pages = _bytes_of(request) if _is_pages(name, request) else None
        self._abandoned[key] = _Abandoned(_nodes(name, request), is_change, is_ordered, trio.Event(), pages)
        if name == "setlkw":
            self._interrupt(request.unique)  # the unlock that it waits for would wait for it
        elif name == "flush":
            self._late.add_abandoned(wire.handle(request.body))
        elif name == "write" and wire.is_direct_write(request.body):
            self._refused.expect_rollback(wire.handle(request.body))
        elif name == "setattr":
            self._refused.truncation_abandoned()
        try:
            self._shim.reply(request.unique, failure, b"")
        except OSError as error:
            log.warning("cannot reply to FUSE request %d: %s", request.unique, error.strerror)

    async def answer_within(self, limit_s: float) -> Never:
        """Abandon every request that has waited this long, for any reason: a little later the kernel would abort the
        connection. Runs until cancelled."""
        self._limit_s = min(self._limit_s, 2 * limit_s)  # never reached, but with a limit ABANDONED_MAX applies
        since_s: dict[_Key, float] = {}
        while True:
            await next_period(_LOOK_S)
            now_s = trio.current_time()
            since_s = {key: since_s.get(key, now_s) for key in self._calls if key not in self._abandoned}
            for key in [key for key in since_s if now_s - since_s[key] >= limit_s]:
                name = self._calls[key]
                log.warning("%s fails before the kernel's request timeout, and may still be applied", name)
                self._abandon(name, key, errno.ENOLCK if name == "setlkw" else errno.EIO)
