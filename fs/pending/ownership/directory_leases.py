"""DirectoryLeases: requests and releases write leases on directories in which this mount creates many files.

Under the lease the mount creates files locally (`fs/pending/calls/local_create.py`). It releases the lease when no file
was created for a while, or when not all names of the directory are known any more. The leader recalls it when another
client accesses the directory. A program that writes into many directories in turn, as into the classes of a data set,
may take longer than that while to come back. So a mount that stays busy waits as long as such a round has taken.

An **eager** mount requests the lease of a small directory before its first file. Otherwise a mount requests it after
several creates within a second, because other mounts have to drop the directory's names. Most directories of a tree are
too small to pay for that start. So a mount that is busy creating files requests the lease of a directory that it has
made itself before the first file there. A directory that a step makes (`fs/pending/calls/local_names.py`) is born with
its lease. Where steps are made, other changes of names count as creates do.
"""

import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile
from math import inf
from typing import Final

import trio

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LEASED_ENTRIES_MAX, RECALLED_ENTRIES_MAX
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.mds import messages as m

DIRECTORIES_WRITTEN_MAX: Final = 1_024  # directories of one mount with a write lease

log = logging.getLogger("shoal.fs.directory_leases")

_MADE: Final = 8  # files created within _WITHIN_S before the lease is requested
_WITHIN_S: Final = 1.0
_SHORTEST_S: Final = 1e-6  # a clock may not have moved
_NEW_MAX: Final = 65_536  # directories remembered as created locally: rsync makes many before it fills them
_AGAIN_S: Final = 1.0  # pause after the lease was refused, or the directory was too large
_BUSY_S: Final = 0.1
_IDLE_S: Final = 2.0
_ROUND_S_MAX: Final = 16.0
_LOOK_S: Final = 0.25

OnPage = Callable[[InodeId, Sequence[m.DirEntry]], None]
"""Gets the entries of a directory that is listed for its lease: the kernel looks up each before it removes it."""


@dataclass(slots=True)
class _Candidate:
    made: int
    since: float
    not_before: float = 0.0
    is_new: bool = False  # its first file was created at ``since``


class DirectoryLeases:
    """Requests and releases write leases on directories.

    :meth:`run` must be running. Bounds: DIRECTORIES_WRITTEN_MAX leases, and as many candidates.
    """

    def __init__(
        self,
        core: Core,
        queue: ChangeQueue,
        commits: Commits,
        on_page: OnPage,
        on_leased: Callable[[InodeId], None],
        on_requested: Callable[[m.Inode], None],
    ) -> None:
        self._defers = core.settings.defers
        self._records = core.records
        self.on_page = on_page
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._releases = core.releases
        self._queue = queue
        self._on_leased = on_leased  # :meth:`NativeCreates.grant`
        self._on_requested = on_requested  # :meth:`SiblingLeases.requested`
        self._commits = commits
        self._candidates = BoundedDict[InodeId, _Candidate](DIRECTORIES_WRITTEN_MAX)
        # The time of the last create in each leased directory, the longest ago first.
        self._own: OrderedDict[InodeId, float] = OrderedDict()
        # The same for the last that were released as idle.
        self._left = BoundedDict[InodeId, float](DIRECTORIES_WRITTEN_MAX)
        self._round_s = 0.0  # the longest time in which a program has come back to one of these
        self._offered: set[InodeId] = set()  # to the extension since the last check; that copies all their names
        self._doubtful: set[InodeId] = set()  # leased directories whose lease or names may be gone
        self._newest = InodeId(0), 0.0  # the last lease that was requested, and when it came
        self._wanted: dict[InodeId, None] = {}
        self._is_idle = True  # :meth:`run` waits without a timeout
        # One task at a time requests a lease, and no other releases it meanwhile.
        self._asking: dict[InodeId, trio.Event] = {}
        self.owned = self._own.keys(), self._asking.keys()  # the directories for which :meth:`owns` holds
        self._new = BoundedDict[InodeId, None](_NEW_MAX)
        self._last_creates: deque[float] = deque(maxlen=_MADE)  # when the last files were created, anywhere
        self._work = trio.Event()

    def made_directory(self, directory: InodeId) -> None:
        """This mount has made the directory."""
        self._new[directory] = None

    async def ask_first(self, directory: InodeId) -> bool:
        """A file is about to be created in the directory: an eager mount gets its lease first, if it is small. Returns
        whether the mount wants that of a large one. Raises ShoalError."""
        cache = self._cache
        if not self._defers(Deferred.SMALL_CHANGES) or directory in cache.writes or directory in cache.shared.claimable:
            return False
        if (candidate := self._candidates.get(directory)) is not None and trio.current_time() < candidate.not_before:
            return False
        if await self._entries(directory) > RECALLED_ENTRIES_MAX:
            return True
        if directory in self._own and directory not in self._asking and directory not in self._cache.writes:
            self._give_back(directory)  # the lease was recalled
        self._keep_at_most(DIRECTORIES_WRITTEN_MAX - 1)
        await self._ask_now(directory)
        if directory in self._own and (known := self._metadata.known(directory)) is not None:
            self._on_requested(known)
        return False

    async def before_create(self, directory: InodeId) -> None:
        """A file is about to be created in the directory: get its lease first, if a tree is being filled."""
        if self._defers(Deferred.NAMES):
            await self.before_change(directory)
        if directory in self._own and directory not in self._offered:
            self._offered.add(directory)
            self._on_leased(directory)  # the extension may have had to pause, or never have had the directory
        if directory not in self._new or not self.room:
            return
        if self.changes_per_s():
            await self._ask_now(directory)

    async def before_change(self, directory: InodeId) -> None:
        """Names in the directory are about to be changed: if its lease is wanted, wait for it. A listing is not leased
        while a change is on its way, so a directory that is changed without a pause would never be known."""
        if directory in self._wanted and self.room:
            del self._wanted[directory]
            await self._ask_now(directory)
        if (answered := self._asking.get(directory)) is not None:
            await answered.wait()

    def is_wanted(self, directory: InodeId) -> bool:
        """Whether :meth:`before_change` may wait."""
        return directory in self._wanted or directory in self._asking

    async def _ask_now(self, directory: InodeId) -> None:
        try:
            await self._ask(directory)
        finally:
            if self._is_idle:
                self._work.set()

    def changes_per_s(self) -> float:
        """How fast this mount creates files and changes names just now; 0: too slowly for leases to pay."""
        if len(self._last_creates) < _MADE:
            return 0.0
        took_s = trio.current_time() - self._last_creates[0]
        return _MADE / max(took_s, _SHORTEST_S) if took_s <= _WITHIN_S else 0.0

    def changed_without_lease(self) -> None:
        """Count for the rate a change that a step could make, and that needs no lease of a directory: one of
        attributes, or of a name in a shared directory."""
        self._last_creates.append(trio.current_time())

    @property
    def room(self) -> int:
        """How many more directories can be leased before another has to be released."""
        return max(0, DIRECTORIES_WRITTEN_MAX - len(self._own) - len(self._asking))

    def owns(self, directory: InodeId) -> bool:
        """Whether the lease of the directory is requested, or will be released, here."""
        return directory in self._own or directory in self._asking

    def is_busy(self, directory: InodeId) -> bool:
        """Whether programs are changing names there so fast that the lease is worth more than other clients' caches."""
        since_s = trio.current_time() - _BUSY_S
        if directory not in self._own or self._own[directory] <= since_s:
            return False
        # Before it had the lease, the mount could not be fast.
        is_new = self._newest[0] == directory and self._newest[1] > since_s
        return is_new or self.changes_per_s() * _BUSY_S >= _MADE

    def recalled(self, directory: InodeId) -> None:
        """Another mount wants the directory, and probably the rest of its tree: release those that are idle."""
        if directory not in self._own:
            return
        self._doubtful.add(directory)
        since_s = trio.current_time() - _BUSY_S
        for other in list(takewhile(lambda one: self._own[one] <= since_s, self._own)):
            if other != directory and other in self._own and other not in self._asking and other not in self._queue:
                self._give_back(other)
                self._releases.hurry()

    def keep(self, directory: InodeId) -> None:
        """Names in the directory will be changed soon, so its lease is not idle."""
        if directory in self._own:
            self._own[directory] = trio.current_time()
            self._own.move_to_end(directory)

    def born(self, directory: InodeId) -> None:
        """A step has made the directory, with its write lease."""
        self.made_directory(directory)  # the directory may be filled only after the lease is released
        self._adopt(directory)
        self._on_leased(directory)

    def leased_ahead(self, directory: InodeId) -> None:
        """The directory was leased and listed because programs are likely to create files there."""
        if not self.owns(directory) and self._is_usable(directory):
            self._adopt(directory)
            self._on_leased(directory)

    def _is_usable(self, directory: InodeId) -> bool:
        return self._cache.is_complete(directory) and self._metadata.has_write_lease(directory)

    def stepped_in(self, directory: InodeId, count: int = 1) -> None:
        """Count ``count`` steps that changed names in the directory, and track the write lease that they imply."""
        if not self.owns(directory) and self._cache.is_complete(directory):
            self._adopt(directory)
        self.made(directory, count)

    def _adopt(self, directory: InodeId) -> None:
        """Keep a lease that was not requested here. It takes the place of the one that was not used for longest."""
        self._keep_at_most(DIRECTORIES_WRITTEN_MAX - 1)
        self._own[directory] = trio.current_time()
        self._records.leasing((directory,))
        self._cache.filled.add(directory)
        if self._is_idle:
            self._work.set()

    def _keep_at_most(self, count: int) -> None:
        for oldest in list(islice(self._own, max(0, len(self._own) - count))):
            if oldest not in self._asking:
                self._give_back(oldest)

    def made(self, directory: InodeId, count: int = 1) -> None:
        """Count ``count`` creates in the directory, to decide whether its write lease is worth having.

        Where steps are made, other changes of names count too.
        """
        now_s = trio.current_time()
        self._last_creates.extend([now_s] * count)
        is_new = directory in self._new
        self._new.pop(directory, None)  # others may come to share it
        if directory in self._own:
            self._own[directory] = now_s
            self._own.move_to_end(directory)
            if not self._is_usable(directory):
                self._doubtful.add(directory)
                self._work.set()  # the lease has to be released before it can be requested again
            return
        candidate = self._candidates.get(directory)
        # A saturated leader makes each program slow, and would get several times the requests without the lease.
        is_own_tree = candidate is not None and candidate.is_new and self.changes_per_s()
        if candidate is None or (now_s - candidate.since > _WITHIN_S and not is_own_tree):
            candidate = self._count_again(directory, 0.0 if candidate is None else candidate.not_before, is_new=is_new)
        candidate.made += count
        # Programs that begin together: once one has its lease, its batches delay each close of the others too much.
        is_earned = candidate.made >= _MADE or (candidate.is_new and candidate.made > 1 and self.changes_per_s())
        if is_earned and now_s >= candidate.not_before:
            candidate.made = 0
            self._wanted[directory] = None
            self._work.set()

    def _count_again(self, directory: InodeId, not_before: float, *, is_new: bool = False) -> _Candidate:
        candidate = self._candidates[directory] = _Candidate(0, trio.current_time(), not_before, is_new)
        return candidate

    async def run(self) -> None:
        """Request leases and release unused ones, until cancelled."""
        while True:
            self._is_idle = True
            await self._work.wait()
            self._is_idle, self._work = False, trio.Event()
            while self._wanted:
                directory = next(iter(self._wanted))
                del self._wanted[directory]
                await self._ask(directory)
                self._keep_at_most(DIRECTORIES_WRITTEN_MAX)
            if not self._last_creates or trio.current_time() - self._last_creates[-1] > _IDLE_S:
                self._round_s = 0.0
            self._release_unused()
            self._offered.clear()
            if self._own:
                with trio.move_on_after(_LOOK_S):
                    await self._work.wait()  # set when another lease is wanted
                self._work.set()

    async def _ask(self, directory: InodeId) -> None:
        if self.owns(directory) or directory in self._cache.shared.leased or self._cache.is_stuck():
            return
        if not self._session.leased_until:  # before the first renewal no lease is of use
            return
        self._new.pop(directory, None)
        if (round_s := trio.current_time() - self._left.pop(directory, -inf)) <= _ROUND_S_MAX and self.changes_per_s():
            self._round_s = max(self._round_s, round_s)
        self._asking[directory] = trio.Event()
        try:
            if not self._cache.is_complete(directory) and await self._entries(directory) > LEASED_ENTRIES_MAX:
                self._not_soon(directory)
                return
            await self._commits.prepare()
            await self._releases.settle(directory)
            self._records.leasing((directory,))
            self._records.commit()
            await self._metadata.request_write_lease(directory)
            if not self._metadata.has_write_lease(directory):
                if directory not in self._cache.shared.claimable:  # then the leader says when that ends
                    self._not_soon(directory)
                self._cache.drop_write(directory)
                self._releases.add(directory)  # the request has opened it at the leader
                return
            self._own[directory] = trio.current_time()
            self._newest = directory, self._own[directory]
            self._cache.filled.add(directory)
            if not self._cache.is_complete(directory):
                await self._list(directory)
            await self._metadata.getattr(directory)  # its attributes had no lease while another mount wrote there
            self._on_leased(directory)
        except ShoalError as error:
            log.debug("directory %d is not leased for writing: %s", directory, error)
        finally:
            self._asking.pop(directory).set()

    async def _list(self, directory: InodeId) -> None:
        """Learn all names. Those that this mount changed during the listing are looked up: the directory's size is the
        number of known names. Raises ShoalError."""
        cache = self._cache
        known = self._metadata.known(directory) if self._defers(Deferred.SMALL_CHANGES) else None
        if known is not None and not known.size_bytes:
            with cache.ask() as asking:
                cache.learn_all(asking, directory)
            return
        async for page in self._metadata.list_all(m.MOUNT_CREDENTIALS, directory, LEASED_ENTRIES_MAX):
            self.on_page(directory, page.entries)
        for name in sorted((cache.names_in(directory) or ()) - cache.names(directory).keys()):
            await self._metadata.lookup(m.MOUNT_CREDENTIALS, directory, name)

    async def _entries(self, directory: InodeId) -> int:
        """The number of entries in the directory. Raises ShoalError."""
        return (await self._metadata.getattr(directory)).size_bytes

    def _not_soon(self, directory: InodeId) -> None:
        candidate = self._candidates.get(directory) or self._count_again(directory, 0.0)
        candidate.not_before = trio.current_time() + _AGAIN_S

    def _release_unused(self) -> None:
        """This looks only at the idle and the doubtful directories, since a busy mount has a thousand others."""
        since_s = trio.current_time() - max(_IDLE_S, 2 * self._round_s)
        idle = dict(takewhile(lambda used: used[1] < since_s, self._own.items()))
        self._left.update(idle)
        self._doubtful = {one for one in self._doubtful if one in self._own and not self._is_usable(one)}
        for directory in (*idle, *self._doubtful.difference(idle)):
            if directory in self._own and directory not in self._asking:
                self._give_back(directory)

    def _give_back(self, directory: InodeId) -> None:
        """Stop creating files locally in the directory, and release the lease unless it has pending files: then a later
        check does. They are committed when they are due, so that closed ones are created with their content."""
        if directory in self._cache.writes or directory not in self._cache.shared.leased:
            self._cache.drop_write(directory)  # in a directory that is shared by now, this would only end the claims
        if directory not in self._queue.files.directories:
            self._own.pop(directory, None)
            self._cache.filled.discard(directory)
            self._releases.add(directory)
