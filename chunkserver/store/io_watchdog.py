"""Times the calls to a target's disk, to distinguish a disk that hangs from one that is slow.

A disk fails in three ways: its calls fail, its bytes rot, or its calls do not return. The last happens with a
controller that retries for minutes, a network that is cut, or a process in state D. Only the time of each single call
shows it: a queue may be long, and a batch may take its time, while each call returns.

A task that waits for a thread in such a call can stop waiting. The thread cannot be ended, and is left behind.
"""

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Final

import outcome
import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import TargetDown
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.metrics.timings import Timing, Timings
from shoalfs.chunkserver.store.disk import Disk, Space
from shoalfs.chunkserver.store.faults import Meaning, meaning

NO_ANSWER: Final = "its disk does not answer"
_LOOKS_PER_LIMIT: Final = 16


class Call:
    """Notes a call while its ``with`` block runs. When it ends inside another call, that one counts as begun again,
    because there was progress."""

    __slots__ = ("_name", "_outer", "_thread", "_watch")

    def __init__(self, watch: Watch, name: str) -> None:
        self._watch = watch
        self._name = name

    def __enter__(self) -> None:
        watch, thread = self._watch, threading.get_ident()
        self._thread = thread
        self._outer = watch.under_way.get(thread)
        watch.under_way[thread] = (self._name, watch.clock_s())

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        watch = self._watch
        if REGISTRY.is_timing:
            failed = isinstance(error, OSError) and meaning(error) is Meaning.BROKEN
            watch.timings[self._name].add(watch.clock_s() - watch.under_way[self._thread][1], failed)
        if self._outer is None:
            del watch.under_way[self._thread]
        else:
            watch.under_way[self._thread] = (self._outer[0], watch.clock_s())


class Watch:
    """Watches the calls to one target's disk. A call that lasts for longer than ``limit_ms`` is taken for one that
    never returns. ``under_way``: the call of each thread, and when it began; only that thread changes the entry."""

    def __init__(self, limit_ms: int, clock_s: Callable[[], float] = time.monotonic) -> None:
        self.limit_s: Final = limit_ms / 1000
        self.clock_s: Final = clock_s
        self.under_way: dict[int, tuple[str, float]] = {}
        self.native_longest_s: Callable[[], float] = lambda: 0.0  # of the calls of native threads
        self.timings = Timings(Timing)  # of the calls that have returned, while the process times them

    @property
    def look_s(self) -> float:
        """Seconds between two checks."""
        return self.limit_s / _LOOKS_PER_LIMIT

    def call(self, name: str) -> Call:
        """A ``with`` block that is a call to the disk, or may become one: a page of a mapped file may have to be
        read."""
        return Call(self, name)

    @property
    def longest_s(self) -> float:
        """How long the oldest call has lasted; 0 if there is none."""
        return self._oldest()[0]

    def _oldest(self) -> tuple[float, str]:
        now_s = self.clock_s()
        calls = [(now_s - began_s, name) for name, began_s in list(self.under_way.values())]
        return max([*calls, (self.native_longest_s(), "read")])

    @property
    def late(self) -> str:
        """One line about the call that lasts for too long; empty if none does."""
        lasted_s, name = self._oldest()
        if lasted_s <= self.limit_s:
            return ""
        return f"{NO_ANSWER}: {name} has not returned for {lasted_s:.0f} s"


class DiskHangs(TargetDown):
    """A thread was left behind in a call to a disk. ``watch`` shows when the call has returned."""

    def __init__(self, text: str, watch: Watch) -> None:
        super().__init__(text)
        self.watch = watch


async def in_time[T](watch: Watch, what: str, work: Callable[[], T]) -> T:
    """Run ``work()`` in a thread. Raises what it raises, and DiskHangs with ``what`` if one of its calls to the disk
    hangs. The thread is left behind then, or after a cancellation."""
    found: outcome.Outcome[T] | None = None
    async with trio.open_nursery() as nursery:

        async def look() -> None:
            while not watch.late:  # noqa: ASYNC110 - threads set no events
                await trio.sleep(watch.look_s)
            nursery.cancel_scope.cancel()

        nursery.start_soon(look)
        # It has a limiter of its own, because threads that are left behind would use up a shared one.
        found = await trio.to_thread.run_sync(
            partial(outcome.capture, work), abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
        )
        nursery.cancel_scope.cancel()
    if found is None:
        raise DiskHangs(f"{what}: {watch.late or NO_ANSWER}", watch)
    return found.unwrap()


class WatchedDisk:
    """A disk whose calls are all timed, except the one that never waits."""

    def __init__(self, disk: Disk, watch: Watch) -> None:
        self._disk = disk
        self._watch = watch

    def boot_id(self) -> str:
        return self._disk.boot_id()

    def make_dirs(self, path: str) -> None:
        with self._watch.call("mkdir"):
            self._disk.make_dirs(path)

    def list_dir(self, path: str) -> list[str]:
        with self._watch.call("readdir"):
            return self._disk.list_dir(path)

    def open(self, path: str, *, create: bool = False) -> int:
        with self._watch.call("open"):
            return self._disk.open(path, create=create)

    def make(self, path: str) -> int:
        with self._watch.call("open"):
            return self._disk.make(path)

    def others(self, path: str) -> str:
        with self._watch.call("stat"):
            return self._disk.others(path)

    def close(self, fd: int) -> None:
        with self._watch.call("close"):
            self._disk.close(fd)

    def lock(self, fd: int) -> bool:
        with self._watch.call("flock"):
            return self._disk.lock(fd)

    def size(self, fd: int) -> int:
        with self._watch.call("fstat"):
            return self._disk.size(fd)

    def allocated(self, path: str) -> int:
        with self._watch.call("stat"):
            return self._disk.allocated(path)

    def pwritev(self, fd: int, buffers: Sequence[Buffer], offset: int) -> None:
        with self._watch.call("write"):
            self._disk.pwritev(fd, buffers, offset)

    def open_direct(self, path: str) -> int | None:
        with self._watch.call("open"):
            return self._disk.open_direct(path)

    def open_for_client(self, path: str, *, direct: bool) -> int | None:
        with self._watch.call("open"):
            return self._disk.open_for_client(path, direct=direct)

    def pwritev_direct(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        with self._watch.call("write"):
            return self._disk.pwritev_direct(fd, buffers, offset)

    def preadv(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        with self._watch.call("read"):
            return self._disk.preadv(fd, buffers, offset)

    def preadv_nowait(self, fd: int, buffers: Sequence[Buffer], offset: int) -> bool:
        return self._disk.preadv_nowait(fd, buffers, offset)

    def truncate(self, fd: int, size: int) -> None:
        with self._watch.call("truncate"):
            self._disk.truncate(fd, size)

    def punch_hole(self, fd: int, offset: int, length: int) -> None:
        with self._watch.call("fallocate"):
            self._disk.punch_hole(fd, offset, length)

    def fdatasync(self, fd: int) -> None:
        with self._watch.call("fdatasync"):
            self._disk.fdatasync(fd)

    def drop_cache(self, fd: int) -> None:
        with self._watch.call("fadvise"):
            self._disk.drop_cache(fd)

    def sync_dir(self, path: str) -> None:
        with self._watch.call("fsync"):
            self._disk.sync_dir(path)

    def rename(self, old: str, new: str) -> None:
        with self._watch.call("rename"):
            self._disk.rename(old, new)

    def unlink(self, path: str) -> None:
        with self._watch.call("unlink"):
            self._disk.unlink(path)

    def space(self, path: str) -> Space:
        with self._watch.call("statfs"):
            return self._disk.space(path)
