"""Profiler: the mount's side of `shoal profile` (:mod:`shoalfs.fs.base.profile`).

The handlers are wrapped while a profile runs, and put back afterwards, so a mount that is not being profiled reads no
clock.
"""

import errno
import os
import resource
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.fs.base.profile import ATTRIBUTE, END, FILES_SHOWN_MAX, LAST, LEASE_S, Profile, Recording, SlowFile
from shoalfs.fs.fuse.binding import loader, pyfuse3
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.raw_handlers import Handler
from shoalfs.fs.fuse.root_inode import Root
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.native.protocol import Opcode, Request

_PROFILES_MAX: Final = 4
_PATH_BYTES_MAX: Final = 4_096  # so that an answer fits the 64 KiB of an attribute
_OF_FILE_HANDLES: Final = frozenset({"read", "write", "flush", "fsync", "release"})
_OF_NO_INODE: Final = frozenset({"readdir", "releasedir", "fsyncdir", "statfs"})
_TIMED: Final = [name for name, one in vars(Operations).items() if hasattr(one, "__wrapped__") and name[0] != "_"]


@dataclass(frozen=True)
class _Totals:
    """The totals of the process since its start; a profile shows differences."""

    at_s: float
    usage: resource.struct_rusage
    native: int
    called: dict[str, tuple[int, float]]

    @classmethod
    def now(cls) -> "_Totals":
        shim = loader.shim
        native = 0
        if shim is not None:
            native = shim.opened() + shim.looked_up() + shim.made() + shim.found_bare() + shim.read_counts()[0]
        called = {method: (sum(timing.counts), timing.total_s) for method, timing in REGISTRY.called.items()}
        return cls(monotonic(), resource.getrusage(resource.RUSAGE_SELF), native, called)


@dataclass
class _Running:
    began: _Totals = field(default_factory=_Totals.now)
    recording: Recording = field(default_factory=Recording)
    until_s: float = 0.0


class Profiler:
    """``native``: the handlers of requests that pyfuse3 does not know, by opcode."""

    def __init__(
        self, operations: Operations, native: dict[int, Handler], root: Root, cache: LeaseCache, handles: OpenHandles
    ) -> None:
        self._operations = operations
        self._native = native
        self._root = root
        self._cache = cache
        self._handles = handles
        self._running: dict[bytes, _Running] = {}
        self._undo: list[Callable[[], None]] = []  # Invariant: empty exactly if ``_running`` is
        self._unanswered = 0

    def offer(self) -> None:
        """Answer the attribute from now on."""
        other = self._operations.getxattr

        def getxattr(node: int, name: bytes, ctx: pyfuse3.RequestContext) -> Awaitable[bytes]:
            return self._answer(name, ctx.uid) if name.startswith(ATTRIBUTE) else other(node, name, ctx)

        vars(self._operations)["getxattr"] = getxattr

    async def _answer(self, name: bytes, uid: int) -> bytes:
        """Only for root and the mount's user, because it shows names of all users' files."""
        if uid not in (0, os.geteuid()):
            raise pyfuse3.FUSEError(errno.EPERM)
        if name.endswith(END):
            self._running.pop(name.removesuffix(END), None)
            self._expire()
            return b""
        self._expire()
        key, is_last = name.removesuffix(LAST), name.endswith(LAST)
        if key not in self._running:
            if len(self._running) >= _PROFILES_MAX:
                raise pyfuse3.FUSEError(errno.EBUSY)
            if not self._running:
                self._wrap()
            self._running[key] = _Running()
        running = self._running[key]
        running.until_s = monotonic() + LEASE_S
        now, began = _Totals.now(), running.began
        before = {method: began.called.get(method, (0, 0.0)) for method in now.called}
        slowest = running.recording.slowest(FILES_SHOWN_MAX if is_last else 0)
        with trio.CancelScope(shield=True):  # each request needs an answer, also at the end of the mount
            paths = await self._paths(set(slowest))
        profile = Profile(
            passed_s=now.at_s - began.at_s,
            user_s=now.usage.ru_utime - began.usage.ru_utime,
            system_s=now.usage.ru_stime - began.usage.ru_stime,
            requests=running.recording.requests,
            unanswered=self._unanswered,
            native=now.native - began.native,
            called={key: (n - before[key][0], s - before[key][1]) for key, (n, s) in now.called.items()},
            files=[SlowFile(ino, paths.get(ino), spent) for ino, spent in slowest.items()],
        )
        return msgspec.json.encode(profile)

    async def _paths(self, wanted: set[int]) -> dict[int, bytes]:
        """Search the cached names. The kernel keeps no name that is not among them."""
        found: dict[int, bytes] = {self._root.ino: b""}
        directories = deque([(self._root.ino, b"")])
        seen = {self._root.ino}  # a directory may be moved meanwhile
        while directories and not wanted <= found.keys():
            directory, above = directories.popleft()
            for name, ino in self._cache.names(directory).items():
                if ino is None or len(above) + len(name) >= _PATH_BYTES_MAX:
                    continue
                if ino in wanted:
                    found.setdefault(ino, above + name)
                if ino not in seen and self._cache.names(ino):
                    seen.add(ino)
                    directories.append((ino, above + name + b"/"))
            await trio.lowlevel.checkpoint()
        return found

    # --- timing ------------------------------------------------------------------------------------------------------

    def _wrap(self) -> None:
        REGISTRY.time_for(self)
        self._undo.append(partial(REGISTRY.release, self))
        for name in _TIMED:
            handler = getattr(self._operations, name)
            self._undo.append(partial(setattr, self._operations, name, handler))
            setattr(self._operations, name, partial(self._of_pyfuse3, name, handler))
        self._undo.append(partial(self._native.update, dict(self._native)))
        for opcode, native in self._native.items():
            self._native[opcode] = partial(self._of_native, Opcode(opcode).name.lower(), native)

    def _expire(self) -> None:
        now_s = monotonic()
        for key in [key for key, running in self._running.items() if running.until_s <= now_s]:
            del self._running[key]
        while self._undo and not self._running:
            self._undo.pop()()

    async def _of_pyfuse3(self, kind: str, handler: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        if kind == "getxattr" and arguments[1].startswith(ATTRIBUTE):
            return await handler(*arguments)
        return await self._timed(kind, self._inode_of(kind, arguments[0]), handler(*arguments))

    async def _of_native(self, kind: str, handler: Handler, request: Request) -> Any:
        return await self._timed(kind, self._root.inode(request.ino), handler(request))

    def _inode_of(self, kind: str, first: int) -> InodeId:
        """The inode of the current request, whose first argument is an inode or a handle; for a name, its directory."""
        if loader.shim is not None and (current := loader.shim.current()) is not None:
            return self._root.inode(current[2])
        if kind in _OF_FILE_HANDLES:
            return self._handles.file(first).file.ino if self._handles.has(first) else InodeId(0)
        return InodeId(0) if kind in _OF_NO_INODE else self._root.inode(first)

    async def _timed(self, kind: str, ino: InodeId, work: Awaitable[Any]) -> Any:
        began_s = monotonic()
        self._unanswered += 1
        try:
            return await work
        finally:
            took_s = monotonic() - began_s
            self._unanswered -= 1
            self._expire()
            for running in self._running.values():
                running.recording.add(kind, ino, took_s)
