"""The metrics of a mount. Its handlers are wrapped only if it has an endpoint, so other mounts pay nothing.

Requests that the native extension answers are counted by it, and not timed. What the kernel answers from its own caches
never reaches the mount.
"""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from time import perf_counter
from typing import Any, Final

from shoalfs.base.metrics.families import Family, counter, gauge, timed
from shoalfs.base.metrics.timings import Timing, Timings
from shoalfs.fs.fuse.binding import loader, pyfuse3
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.raw_handlers import Handler, NativeOps
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.vfs.parts import Parts

_FAILURES: Final = frozenset({errno.EIO, errno.ETIMEDOUT, errno.ENOSPC})  # others, such as ENOENT, are answers
_NAMES: Final = {int(opcode): opcode.name.lower() for opcode in wire.Opcode}
_requests: Final = Timings(Timing)  # a process has one mount


def time_handlers(operations: Operations) -> None:
    """Time each request that pyfuse3 passes to ``operations`` and that has a reply: those with a decorated handler."""
    for name, function in vars(Operations).items():
        if hasattr(function, "__wrapped__") and not name.startswith("_"):
            setattr(operations, name, _timed(name, getattr(operations, name)))


def _timed(name: str, handler: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    timing, reads, writes = _requests[name], name == "read", name == "write"

    async def handle(*arguments: Any) -> Any:
        began_s = perf_counter()
        try:
            result = await handler(*arguments)
        except pyfuse3.FUSEError as error:
            timing.add(perf_counter() - began_s, error.errno in _FAILURES)
            raise
        timing.add(perf_counter() - began_s, False, result if writes else 0, len(result) if reads else 0)
        return result

    return handle


def time_prompt(opcode: int, took_s: float) -> None:
    """Record the duration of a request that `fs/fuse/prompt_handlers.py` has answered."""
    _requests[_NAMES[opcode]].add(took_s, False)


class TimedNativeOps(NativeOps):
    """Times the requests that pyfuse3 has no handler for."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._timings = {opcode: _requests[_NAMES[opcode]] for opcode in self._handlers}
        self._begun: dict[int, tuple[Timing, float]] = {}  # requests until their answer, which each one gets

    async def _carry_out(self, handler: Handler, request: wire.Request) -> None:
        self._begun[request.unique] = self._timings[request.opcode], perf_counter()
        await super()._carry_out(handler, request)

    def _answer(self, unique: int, failure: int, body: bytes) -> None:
        timing, began_s = self._begun.pop(unique)
        timing.add(perf_counter() - began_s, failure in _FAILURES)
        super()._answer(unique, failure, body)


def of_mount(parts: Parts, dirty_limit_bytes: int) -> Iterator[Family]:
    core, pending, shim = parts.core, parts.pending, loader.shim
    metadata, files, counts = core.metadata, core.files, pending.counts
    yield from timed("mount_request", "requests of the kernel", _requests, "op")
    files.engine.count()
    events = Counter(write_backs_failed=0)
    events.update(files.counters)
    native = {"open": shim.opened(), "lookup": shim.looked_up(), "create": shim.created(), "xattr": shim.found_bare()}
    native["read"], native_bytes, _ = shim.read_counts()
    native["write"] = events.pop("native_writes", 0)
    lookups, first_opens = shim.loaded_counts()
    native["lookup"] += lookups
    events["scanned_used"] += first_opens
    yield counter("mount_native_answers", "Requests that the native extension has answered.", native, "op")
    read_bytes = _requests["read"].sent_bytes + native_bytes
    yield counter("mount_read_bytes", "Bytes of reads, but for small files that the extension answers.", read_bytes)
    written_bytes = _requests["write"].received_bytes + events.pop("native_written_bytes", 0)
    yield counter("mount_written_bytes", "Bytes of writes, but for new small files.", written_bytes)
    hits = {"metadata": metadata.hits, "scanned_files": events["scanned_used"]}
    yield counter("mount_cache_hits", "Answers from the memory of the mount.", hits, "cache")
    yield gauge("mount_cached_entries", "Size of the cache of leased metadata.", len(core.cache))
    yield gauge("mount_lease_seconds", "How long the leases still hold; 0 without a leader.", metadata.left_s())
    yield gauge("mount_dirty_bytes", "Memory of written data that is not committed.", files.dirty_bytes)
    yield gauge("mount_dirty_limit_bytes", "The value of mount.dirty_bytes.", dirty_limit_bytes)
    yield gauge("mount_pending_creates", "Files that were created here and are not committed.", counts.files)
    yield counter("mount_steps", "Changes of names that returned before their commit.", counts.steps_made)
    yield gauge("mount_pending_steps", "Those of them that are not committed yet.", counts.steps)
    yield counter("mount_step_losses", "How often some of them were lost.", pending.losses)
    yield counter("mount_lost_changes", "Changes and files that were lost after their calls returned.", counts.lost)
    yield counter("mount_events", "Failures, retries, prefetches, scans and merges.", events, "event")
