"""ExpiringNames: lets a kernel cache names that the mount cannot invalidate, for so short a time that a recall waits.

An invalidation detaches what is mounted below the name. Waiting needs neither a lock nor the kernel. To keep it rare:

* only names that exist are cached, and only from lookups and listings. So no create waits;
* a recall waits only if the kernel has lately got one of its names (`fs/native/cache/expiring.h`);
* then the directory is *paused*: the kernel gets no cacheable names of it, so that further recalls find none. If many
  directories are paused, all are;
* one wait serves for all names that the kernel had got before it, so removing a tree does not wait for each directory;
* such a wait also runs in the background while the kernel has names, so no recall waits for one that has expired.

The kernel counts a timeout from when it installs the reply. So a wait begins when the threads that got names have run.

A newer kernel can also be told that a name has expired (FUSE_EXPIRE_ONLY), which detaches nothing. That takes the lock
of the directory, whose holder may be waiting for this very recall. So it only shortens the wait, and never replaces it.
"""

import math
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final

import trio

from shoalfs.base.ids import InodeId
from shoalfs.fs.native.interface import Expiring

TIMEOUT_MS_MAX: Final = 250
# Ticks of 0.1 s: a recall's wait for pages, a thread that installs a name 4 s late, and the timeout.
RECENT_TICKS: Final = 55
PAUSE_TICKS: Final = 100
PAUSED_MAX: Final = 8  # directories
BACKGROUND_THREADS_MAX: Final = 64  # with more, only a recall begins a wait
EARLY_MAX: Final = 64  # names of one recall; more are waited out
_ALL: Final = 0  # stands for all directories
_COARSE: Final = 6  # CLOCK_MONOTONIC_COARSE
_MARGIN_JIFFIES: Final = 3  # the kernel rounds a timeout up, and keeps the name for its last jiffy
_POLL_S: Final = 0.002

Name = tuple[InodeId, bytes]
ExpireEarly = Callable[[list[tuple[int, bytes]]], Awaitable[bool]]
Countdown = Callable[[float], Callable[[], float]]


def after_kernel_timeout(timeout_s: float) -> Callable[[], float]:
    """Start a countdown of ``timeout_s`` as the kernel measures it. Returns a function that gives the time left.

    The kernel counts in jiffies, which stand still with the processor that advances them, as the coarse clock does.
    """
    end_s = time.monotonic() + timeout_s + _MARGIN_JIFFIES * time.clock_getres(_COARSE)
    return lambda: end_s - time.clock_gettime(_COARSE)


@dataclass(slots=True, eq=False)
class _Pause:
    resume_tick: int
    in_flight: list[Callable[[], bool]]  # each says whether its thread has run
    left_s: Callable[[], float] | None = None  # None: some reply is in flight


class ExpiringNames:
    """Does nothing before :meth:`start`. :meth:`tick` must be called at most ten times a second. ``follow`` returns a
    function that says whether the thread has installed its last reply, as far as ``look`` has found."""

    def __init__(
        self, native: Expiring, follow: Callable[[int], Callable[[], bool]], look: Callable[[], Awaitable[None]]
    ) -> None:
        self.timeout_s = 0.0
        self._native = native
        self._follow = follow
        self._look = look
        self._node_of: Callable[[InodeId], int] = int
        self._after: Countdown = after_kernel_timeout
        self._paused: dict[int, _Pause] = {}
        self._inherited: _Pause | None = None  # any recall may concern one of those (`fs/meta/moved_names.py`)
        self._unleased: _Pause | None = None  # the last wait for names that have lost their lease without a recall
        self._expire_early: ExpireEarly | None = None
        # The directory of each lookup and listing that waits for a reply. Its program holds the lock, as a reader.
        self.reading: Final[dict[object, InodeId]] = {}
        self._ticks = 0
        self._expired_tick = -math.inf  # the kernel has no name that it got before this one
        self._expiring: dict[int, _Pause] = {}  # the next such ticks, each with the wait for it; nothing is paused
        self._moved_tick = -math.inf  # when a cached name last changed its directory

    def start(
        self,
        timeout_s: float,
        node_of: Callable[[InodeId], int],
        *,
        is_inherited: bool = False,
        after: Countdown = after_kernel_timeout,
        expire_early: ExpireEarly | None = None,
    ) -> None:
        """Begin to let the kernel cache names for ``timeout_s``, if the extension can.

        ``is_inherited``: the kernel may have any name from the mount's previous process. ``expire_early``: as
        :meth:`KernelCache.expire_names`, if the kernel can.
        """
        if not self.timeout_s and self._native.expire_names(timeout_s, is_inherited):
            self.timeout_s, self._node_of, self._after = timeout_s, node_of, after
            self._expire_early = expire_early
            if is_inherited:
                self._inherited = _Pause(0, [], after(timeout_s))

    def grant(self, thread: int, directory: InodeId, names: list[bytes], left_s: float) -> float:
        """How long the kernel may cache these names, which are leased for ``left_s`` and sent in this step."""
        if self.timeout_s and left_s and names and self._native.grant_names(thread, self._node_of(directory), names):
            return min(self.timeout_s, left_s)
        return 0.0

    def tick(self) -> None:
        if self.timeout_s:
            self._ticks += 1
            self._native.age_names()
            self._note_expiry()
            for pause in self._paused.values():
                self._left_s(pause, math.inf)
            for node in [node for node, pause in self._paused.items() if pause.resume_tick <= self._ticks]:
                del self._paused[node]
                self._native.pause_names(node, False)
            knows_threads = self._inherited is None or self._ticks > RECENT_TICKS
            if knows_threads and not self._expiring and self._may_have(_ALL, None) and self._has_few_threads():
                self._native.pause_names(_ALL, True)  # returns when the replies with earlier names are written
                self._native.pause_names(_ALL, False)
                self._begin_expiry({})

    def _has_few_threads(self) -> bool:
        """Whether few enough threads have got names for a wait to check them all.

        Each wait reads the state of every thread whose last request has got a name, also if it sleeps since.
        """
        return len(self._native.threads_with_names(_ALL)) <= BACKGROUND_THREADS_MAX

    def expire_all(self) -> None:
        """Names may have lost their lease without a recall. Each :meth:`wait_out` includes them from now on."""
        if self.timeout_s and self._native.name_age(_ALL, None) <= RECENT_TICKS:
            self._unleased = self._pause(_ALL)

    async def wait_out(
        self, names: Iterable[tuple[InodeId, bytes | None]] | None, within_s: float, *, holds_lock: bool = False
    ) -> None:
        """Return when the kernel has none of these names (None: all; of a directory, or of the mount). The mount must
        have dropped its own copies. A thread that has not run after ``within_s`` is not waited for any longer.
        ``holds_lock``: the caller's request has locked the directory."""
        if not self.timeout_s:
            return
        asked = [(_ALL, None)] if names is None else [(self._node_of(directory), name) for directory, name in names]
        self._note_expiry()
        cached = [(node, name) for node, name in asked if self._may_have(node, name)]
        pauses, limit_s = {self._pause(node) for node, _ in cached}, trio.current_time() + within_s
        single = [(node, name) for node, name in cached if name]
        may_hurry = not holds_lock and 0 < len(single) == len(cached) <= EARLY_MAX
        if not (may_hurry and await self._end_early(single, pauses, limit_s)):
            await self._wait(pauses, limit_s)
        await self._wait({*filter(None, (self._unleased, self._inherited))}, limit_s)

    async def _begin_wait(self, pauses: set[_Pause], limit_s: float) -> float:
        """Wait until the threads that got names have run. Returns the time that the names then have left."""
        while True:
            if any(pause.left_s is None for pause in pauses):
                with trio.move_on_at(limit_s):
                    await self._look()
            self._note_expiry()
            left_s = max([self._left_s(pause, limit_s) for pause in pauses])
            if all(pause.left_s is not None for pause in pauses):
                return left_s
            await trio.sleep(_POLL_S)

    async def _wait(self, pauses: set[_Pause], limit_s: float) -> None:
        while pauses and (left_s := await self._begin_wait(pauses, limit_s)) > 0:  # noqa: ASYNC110 - a timeout ends it
            await trio.sleep(max(left_s, _POLL_S))

    async def _end_early(self, names: list[tuple[int, bytes]], pauses: set[_Pause], limit_s: float) -> bool:
        """Tell the kernel that the names have expired. False: that was not done before they expire by themselves.

        A thread that has yet to install a reply would give a name its timeout back, so the threads run first. And a
        thread that waits for the lock keeps new readers out, so it does not queue behind a reader that may be stuck.
        """
        if self._expire_early is None:
            return False
        left_s = await self._begin_wait(pauses, limit_s)
        if left_s > 0 and not any(pause.in_flight for pause in pauses):
            with trio.move_on_after(left_s):
                nodes = {node for node, _ in names}
                readers = [key for key, directory in self.reading.items() if self._node_of(directory) in nodes]
                while not self.reading.keys().isdisjoint(readers):  # noqa: ASYNC110 - too rare for an event in each
                    await trio.sleep(_POLL_S)
                return await self._expire_early(names)
        return False

    async def moved(self, thread: int, old: Name, new: Name, *, is_leased: bool, within_s: float) -> None:
        """The kernel is about to rename, by which the old name's timeout goes to the new one. The reply must be sent in
        the step in which this returns. ``is_leased``: a change of the new name would be recalled."""
        if not self.timeout_s or self._native.name_age(self._node_of(old[0]), old[1]) > RECENT_TICKS:
            return
        if old[0] != new[0]:
            self._moved_tick = self._ticks
        if not (is_leased and self._native.grant_names(thread, self._node_of(new[0]), [new[1]])):
            await self.wait_out([old], within_s, holds_lock=True)

    def may_have_in(self, directory: InodeId, name: bytes | None = None) -> bool:
        """Whether a recall of this name, or of all names of the directory, may have to wait."""
        self._note_expiry()
        return bool(self.timeout_s) and self._may_have(self._node_of(directory), name)

    def _may_have(self, node: int, name: bytes | None) -> bool:
        return self._native.name_age(node, name) <= min(RECENT_TICKS, self._ticks - self._expired_tick)

    def _pause(self, node: int) -> _Pause:
        if (pause := self._paused.get(node) or self._paused.get(_ALL)) is not None:
            return pause
        if len(self._paused) >= PAUSED_MAX:
            node = _ALL
        self._native.pause_names(node, True)
        # A reply about a name's old directory would prolong the name in its new one.
        threads = self._native.threads_with_names(_ALL if self._ticks - self._moved_tick <= RECENT_TICKS else node)
        followed = {thread: self._follow(thread) for thread in threads}
        pause = self._paused[node] = _Pause(self._ticks + PAUSE_TICKS, [*followed.values()])
        if self._ticks not in self._expiring:
            self._begin_expiry(followed)
        return pause

    def _begin_expiry(self, followed: dict[int, Callable[[], bool]]) -> None:
        """Begin the wait for all names from before this tick. Their replies must have been written."""
        in_flight = [followed.get(one) or self._follow(one) for one in self._native.threads_with_names(_ALL)]
        self._expiring[self._ticks] = _Pause(0, in_flight)

    def _note_expiry(self) -> None:
        if ended := [tick for tick, wait in self._expiring.items() if self._left_s(wait, math.inf) <= 0]:
            self._expired_tick = max(ended)
            self._expiring = {tick: wait for tick, wait in self._expiring.items() if tick > self._expired_tick}

    def _left_s(self, pause: _Pause, limit_s: float) -> float:
        if pause.left_s is None:
            pause.in_flight = [has_run for has_run in pause.in_flight if not has_run()]
            if pause.in_flight and trio.current_time() < limit_s:
                return _POLL_S
            pause.left_s = self._after(self.timeout_s)
        return pause.left_s()
