"""Profiler: the mount's side of `shoal profile` (:mod:`shoalfs.fs.base.profile`).

The handlers are wrapped while a profile runs, and put back afterwards, so a mount that is not being profiled reads no
clock. The native extension times the requests that it answers (fs/native/core/trace.h).
"""

import errno
import os
import resource
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from time import monotonic, thread_time
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.errors import Overloaded
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Method, Nothing
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.fs.base.profile import (
    ATTRIBUTE,
    END,
    FILES_SHOWN_MAX,
    JOB,
    LAST,
    LEASE_S,
    Origin,
    Profile,
    Recording,
    SlowFile,
    Sources,
)
from shoalfs.fs.base.root import Root
from shoalfs.fs.fuse.binding import loader, pyfuse3
from shoalfs.fs.fuse.credentials import CredentialsCache
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.job_load import JobLoad
from shoalfs.fs.fuse.job_threads import JobThreads
from shoalfs.fs.fuse.raw_handlers import Handler
from shoalfs.fs.fuse.slow_files import ask_about, paths_seen_by
from shoalfs.fs.meta.core import Core
from shoalfs.fs.native.protocol import Opcode, Request
from shoalfs.fs.vfs.connection import Dispatcher
from shoalfs.mds.messages import OBJECT_STORE, Credentials
from shoalfs.mds.messages.insight import PROFILE_MS, RECORD_PROFILE, Profiled
from shoalfs.transport.rpc.service import Call

TRACED: Final = struct.Struct("=8xQQdIIII")  # node, offset, seconds, opcode, uid, thread, size
_PROFILES_MAX: Final = 4  # profiles of the whole mount, for its owner; as many for the leader
_JOBS_PER_USER_MAX: Final = 16
_JOBS_MAX: Final = 64
_LEADER: Final = -1  # stands for the leader in place of a user
_KINDS: Final = {1: "lookup", 3: "getattr", 14: "open", 15: "read", 16: "write", 22: "getxattr", 35: "create"}
_KINDS.update({opcode.value: opcode.name.lower() for opcode in Opcode})
_PATH_BYTES_MAX: Final = 4_096  # so that an answer fits the 64 KiB of an attribute
_TIMED: Final = [name for name, one in vars(Operations).items() if hasattr(one, "__wrapped__") and name[0] != "_"]


def _delayed_s() -> float:
    """How long this thread has waited for a processor; 0 in a kernel without these statistics."""
    with suppress(OSError), open("/proc/thread-self/schedstat", "rb") as file:
        return int(file.read().split()[1]) / 1e9
    return 0.0


@dataclass(frozen=True)
class _Totals:
    """The totals of the process since its start; a profile shows differences."""

    at_s: float
    usage: resource.struct_rusage
    native: int
    called: dict[str, tuple[int, float]]
    sources: Sources
    held_s: dict[str, float]
    delayed_s: float = field(default_factory=_delayed_s)
    main_s: float = field(default_factory=thread_time)

    @classmethod
    def now(cls, core: Core, load: JobLoad) -> _Totals:
        load.exchange()
        shim = loader.shim
        native = shim.opened() + shim.looked_up() + shim.created() + shim.found_bare() + shim.read_counts()[0]
        native += shim.loaded_counts()[0] + core.files.counters["native_writes"]
        called = {method: (sum(timing.counts), timing.total_s) for method, timing in REGISTRY.called.items()}
        usage, sources = resource.getrusage(resource.RUSAGE_SELF), _with_misses(core, _sources(core))
        return cls(monotonic(), usage, native, called, sources, dict(load.meters.held_s))


def _sources(core: Core) -> Sources:
    core.files.engine.count()
    inline_bytes = sum(timing.received_bytes for method, timing in REGISTRY.called.items() if method.startswith("mds."))
    return Sources.counted(core.files.counters, inline_bytes)


def _with_misses(core: Core, sources: Sources) -> Sources:
    """What the node's cache had to fetch counts for where it is stored."""
    cache = core.files.reader.node_cache
    if cache is None:
        return sources
    missed = cache.missed_bytes.total()
    cold = sum(cache.missed_bytes[target.id] for target in core.session.map.targets if target.media == OBJECT_STORE)
    hits, warm = sources.node_cache - missed, sources.chunkservers + missed - cold
    return Sources(hits, warm, sources.cold_tier + cold, sources.metadata)


@dataclass
class _Running:
    """A profile in progress. ``job`` None: it covers the whole mount."""

    began: _Totals
    job: JobThreads | None
    recording: Recording = field(default_factory=Recording)
    until_s: float = 0.0


class Profiler:
    """Times the mount's requests while a profile runs.

    ``native``: the handlers of requests that pyfuse3 does not know, by opcode.
    """

    def __init__(
        self, operations: Operations, native: dict[int, Handler], root: Root, core: Core, load: JobLoad
    ) -> None:
        self._load = load
        self._operations = operations
        self._native = native
        self._root = root
        self._core = core
        self._cache = core.cache
        self._credentials = CredentialsCache(pyfuse3.get_sup_groups, trio.current_time)
        self._running: dict[tuple[int, object], _Running] = {}  # by user and name
        self._undo: list[Callable[[], None]] = []  # Invariant: empty exactly if ``_running`` is
        self._unanswered: dict[object, tuple[str, InodeId, float]] = {}  # requests, with the time of their arrival

    def offer(self, calls: Dispatcher) -> None:
        """Answer the attribute and the leader from now on."""
        other = self._operations.getxattr

        def getxattr(node: int, name: bytes, ctx: pyfuse3.RequestContext) -> Awaitable[bytes]:
            return (
                self._answer(name, ctx.uid, ctx.gid, ctx.pid) if name.startswith(ATTRIBUTE) else other(node, name, ctx)
            )

        vars(self._operations)["getxattr"] = getxattr
        calls.service.add(RECORD_PROFILE, self._answer_leader)

    async def _answer(self, name: bytes, uid: int, gid: int, thread: int) -> bytes:
        """Answer a read of a profile's attribute.

        Only root and the mount's user may profile the whole mount, because that shows names of all users' files.
        """
        is_owner, is_job = uid in (0, os.geteuid()), name.startswith(JOB)
        if not (is_owner or is_job):
            raise pyfuse3.FUSEError(errno.EPERM)
        if name.endswith(END):
            self._end((uid, name.removesuffix(END)))
            return b""
        self._expire()
        key = uid, name.removesuffix(LAST)
        job, count_max = (JobThreads(uid, thread, is_owner), _JOBS_PER_USER_MAX) if is_job else (None, _PROFILES_MAX)
        if key not in self._running and not self._begin(key, job, count_max):
            raise pyfuse3.FUSEError(errno.EBUSY)
        with trio.CancelScope(shield=True):  # each request needs an answer, also at the end of the mount
            running, with_files = self._running[key], name.endswith(LAST)
            user = await self._credentials.of(thread, uid, gid) if with_files and not is_owner else None
            answer = await self._report(running, with_files=with_files, user=user)
        return answer  # noqa: RET504 - to mypy a cancel scope may end without a return

    async def _answer_leader(self, call: Call, request: Nothing, payload: memoryview) -> Profiled:
        with self._of_whole_mount(_LEADER, _PROFILES_MAX) as running:
            await trio.sleep(PROFILE_MS / 1000)
            for kind, ino, began_s in self._unanswered.values():  # or a mount that waits would seem idle
                running.recording.add(kind, ino, monotonic() - max(began_s, running.began.at_s))
            return Profiled(await self._report(running, with_files=True))

    @contextmanager
    def totals_for(self, uid: int) -> Iterator[Callable[[], Awaitable[bytes]]]:
        """A profile without files, which any user may see. Raises Overloaded."""
        with self._of_whole_mount(uid, _JOBS_PER_USER_MAX) as running:
            yield partial(self._report, running, with_files=False)

    @contextmanager
    def _of_whole_mount(self, uid: int, count_max: int) -> Iterator[_Running]:
        key = uid, object()
        if not self._begin(key, None, count_max):
            raise Overloaded("too many profiles of this mount are running")
        try:
            yield self._running[key]
        finally:
            self._end(key)

    def _begin(self, key: tuple[int, object], job: JobThreads | None, count_max: int) -> bool:
        """Begin a profile. False: the user has ``count_max`` of this kind, or ordinary users have too many together."""
        own = sum(uid == key[0] and (one.job is None) == (job is None) for (uid, _), one in self._running.items())
        if own >= count_max or (key[0] > 0 and len(self._running) >= _JOBS_MAX):
            return False
        if not self._running:
            self._wrap()
        self._take_trace(LEASE_S)
        self._running[key] = _Running(_Totals.now(self._core, self._load), job, until_s=monotonic() + LEASE_S)
        return True

    def _end(self, key: tuple[int, object]) -> None:
        self._running.pop(key, None)
        self._expire()

    async def _report(self, running: _Running, *, with_files: bool, user: Credentials | None = None) -> bytes:
        """``user``: the ordinary user who gets the files; None for the mount's owner, who may see all paths."""
        running.until_s, is_owner = monotonic() + LEASE_S, user is None
        self._take_trace(LEASE_S)
        if running.job is not None:
            await running.job.settle()
        now, began, recording = _Totals.now(self._core, self._load), running.began, running.recording
        before = {method: began.called.get(method, (0, 0.0)) for method in now.called}
        slowest = recording.slowest(FILES_SHOWN_MAX if with_files else 0)
        paths = await self._paths_for(slowest, is_owner=is_owner)
        unnamed = slowest.keys() - paths.keys()
        contended, named = await ask_about(
            self._ask, slowest, unnamed, now.at_s - began.at_s, self._root.ino, is_owner=is_owner
        )
        paths |= {ino: path for ino, path in named.items() if len(path) < _PATH_BYTES_MAX}
        if user is not None:
            paths = await paths_seen_by(user, paths, self._root.ino, self._ask, self._cache.inode)
        profile = Profile(
            passed_s=now.at_s - began.at_s,
            user_s=now.usage.ru_utime - began.usage.ru_utime,
            system_s=now.usage.ru_stime - began.usage.ru_stime,
            requests=recording.requests,
            unanswered=len(self._unanswered),
            native=now.native - began.native,
            called={key: (n - before[key][0], s - before[key][1]) for key, (n, s) in now.called.items()},
            files=[
                SlowFile(ino, paths.get(ino), spent, ino in recording.read_inodes, contended.get(ino))
                for ino, spent in slowest.items()
            ],
            native_requests=recording.native_requests,
            reads=recording.reads(),
            sources=now.sources.since(began.sources),
            delayed_s=now.delayed_s - began.delayed_s,
            main_s=now.main_s - began.main_s,
            polled_s=recording.polled_s,
            held_s={name: s - was for name, s in now.held_s.items() if s > (was := began.held_s.get(name, 0))},
            has_node_cache=self._core.files.reader.node_cache is not None,
        )
        return msgspec.json.encode(profile)

    async def _paths_for(self, inos: Iterable[int], *, is_owner: bool) -> dict[int, bytes]:
        """Find the paths of inodes, as far as the caller may see them.

        Only the owner sees files with several names: the known one may be in a private directory.
        """
        places: dict[int, tuple[int, bytes]] = {}  # what to search for, and the name below that
        for ino in inos:
            if (loaded := loader.shim.loaded_name(ino)) is not None:
                place, has_one_name = (self._root.inode(loaded[0]), loaded[1]), loaded[2] == 1
            else:
                inode = self._cache.inode(InodeId(ino))
                place, has_one_name = (InodeId(ino), b""), inode is not None and (inode.is_dir or inode.nlink == 1)
            if is_owner or has_one_name:
                places[ino] = place
        found = await self._paths({above for above, _ in places.values()})
        return {ino: (found[at] + b"/" + name).strip(b"/") for ino, (at, name) in places.items() if at in found}

    async def _ask[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> A:
        return (await self._core.session.read(method, request)).body

    async def _paths(self, wanted: set[int]) -> dict[int, bytes]:
        """Search the cached names."""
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
        self._undo.append(partial(self._take_trace, 0.0))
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
        current = loader.shim.current()
        assert current is not None, "the request has bypassed the native extension"
        return await self._timed(kind, self._root.inode(current[2]), current[1], handler(*arguments))

    async def _of_native(self, kind: str, handler: Handler, request: Request) -> Any:
        return await self._timed(kind, self._root.inode(request.ino), request.unique, handler(request))

    async def _timed(self, kind: str, ino: InodeId, unique: int, work: Awaitable[Any]) -> Any:
        traced = loader.shim.claim_traced(unique)
        origin, began_s, result = Origin(*traced or ()), monotonic(), None
        self._unanswered[work] = kind, ino, began_s
        try:
            result = await work
            return result
        finally:
            took_s = monotonic() - began_s
            del self._unanswered[work]
            self._expire()
            is_refused = result is None
            read_bytes = len(result) if kind == "read" and result is not None else None

            def add(recording: Recording) -> None:
                recording.add(kind, ino, took_s)
                if read_bytes is not None:
                    recording.add_read(ino, origin, read_bytes)
                elif kind == "setlk":
                    recording.add_lock_attempt(ino, began_s, took_s, is_refused=is_refused)

            self._record(origin, add)

    def _take_trace(self, for_s: float) -> None:
        """Record what the native extension has answered, and have it trace for so much longer."""
        records, weight = loader.shim.take_trace(for_s)

        def add(kind: str, ino: InodeId, origin: Origin, took_s: float, size_bytes: int, recording: Recording) -> None:
            recording.add_native(kind, ino, took_s, weight)
            if kind == "read":
                recording.add_read(ino, origin, size_bytes, weight)

        for node, offset_bytes, took_s, opcode, uid, thread, size_bytes in TRACED.iter_unpack(records):
            kind, ino, origin = _KINDS.get(opcode, "other"), self._root.inode(node), Origin(uid, thread, offset_bytes)
            self._record(origin, partial(add, kind, ino, origin, took_s, size_bytes))

    def _record(self, origin: Origin, add: Callable[[Recording], None]) -> None:
        """Add a request to the recordings to which it belongs."""
        for running in self._running.values():
            if running.job is None:
                add(running.recording)
            else:
                running.job.if_sent(origin, partial(add, running.recording))
