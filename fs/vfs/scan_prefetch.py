"""ScanPrefetch: detects that a program reads the files of a directory, and fetches them before they are opened.

It serves the Python client; a mount has `fs/vfs/directory_loader.py`.
Other mounts have `fs/vfs/directory_loader.py`.

Training jobs read every file of a directory once, in no order. If each is requested separately, it costs a round trip
or two to the metadata leader, which is most of the cost of such a read. So when several files of a listed directory
had to be requested, the next ones are fetched in bulk:
attributes, inline bytes and extents, all under leases, and then the chunks of small files, many with each request.
A program that knows its order names the files instead (`fs/base/fetch_ioctl.py`).

This is only a hint: fetched data is used only if the inode is leased, with the data version that was fetched. So
nothing here needs an invalidation.

**Waste is bounded.** The window of a directory begins small, and grows while fetched files are used. If few are used,
it takes twice as many misses until the next window. In a shuffled epoch small windows look unused, so a sixteenth of
the directory's files, all missed, counts as proof. Files that were fetched and not opened have at most SCAN_BYTES_MAX
bytes: beyond, new files only replace those that are older than a minute. Chunks are in the read cache, where those that
were fetched and not opened take at most SCAN_CHUNK_BYTES_MAX.
"""

import logging
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, GET_MANY_CHUNK_BYTES_MAX, MIB, SCAN_CHUNK_BYTES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.fetched_files import FetchedFiles, cost_bytes
from shoalfs.fs.meta.metadata_cache import FetchedFile, MetadataCache
from shoalfs.fs.vfs.named_files import NamedFile, find_files
from shoalfs.mds import messages as m

SCAN_BYTES_MAX: Final = 64 * MIB  # small files of one mount that were fetched before a program opened them
SCAN_FILES_MAX: Final = 131_072  # files whose numbers are remembered for this; as many as the leader leases

log = logging.getLogger("shoal.fs.scan_prefetch")

_FILES_MISSED: Final = 3  # files requested before the first window is fetched
_MISSES_MAX: Final = 1 << 16  # however little is used
_WINDOW_MIN: Final = 64
_WINDOW_MAX: Final = 4_096
_USED_SHARE: Final = 8  # if at least one in this many files of a window was opened, the next may be larger
_EPOCH_SHARE: Final = 16  # if one in this many files of a directory was missed, all are taken to be read
_EPOCH_FILES_MIN: Final = 256
_OLD_S: Final = 60.0
_QUEUED_MAX: Final = 64
_AT_ONCE: Final = 2  # tasks, so that a long window does not delay other directories

_Work = Callable[[], Awaitable[None]]


@dataclass(slots=True)
class _Directory:
    """``files``: inode numbers and names in the order in which they were listed, at most half of them ``removed``;
    ``next``: the first one that no window has reached."""

    files: list[tuple[InodeId, bytes]] = field(default_factory=list)
    removed: int = 0
    next: int = 0
    window: int = _WINDOW_MIN
    threshold: int = _FILES_MISSED
    missed: int = 0
    all_missed: int = 0  # since the last window that was as large as can be
    fetched: int = 0  # in the last window
    used: int = 0  # of these
    chunk_bytes_mean: int = 0  # the mean size of the chunks fetched with a file, for the last files
    busy: bool = False


@dataclass(slots=True)
class _Ready:
    """A file that was put into the store, and not opened."""

    cost_bytes: int
    directory: InodeId
    since: float
    chunk_bytes: int  # the size of its chunks that were fetched too


class FileScans(Protocol):
    """Fetches files before they are opened."""

    def listed(self, directory: InodeId, entries: Iterable[m.DirEntry]) -> None:
        """A page of a listing has arrived."""
        return

    def brings_names(self, directory: InodeId) -> bool:
        """Whether the names of the directory's files are about to come with these, so that it need not be listed."""
        return False

    def missed(self, ino: InodeId, *, is_open: bool = False) -> None:
        """An open needed a request. ``is_open``: it did not, but a read does."""

    def removed(self, ino: InodeId) -> None:
        """The file was removed: drop what was fetched of it."""
        return

    def take(self, inode: m.Inode) -> FetchedFile | None:
        """The content of ``inode``, which is leased, if it was fetched and is still current. The next reader gets it
        from the file or the kernel."""
        return None

    def coming(self, ino: InodeId) -> trio.Event | None:
        """Set when the fetch of this file has ended; None: there is none."""
        return None

    async def fetch_named(self, who: m.Credentials, directory: InodeId, paths: Iterable[bytes]) -> None:
        """Fetch the files at these paths below ``directory``, as far as there is memory. Raises ShoalError."""

    async def run(self) -> None:
        """Fetch until cancelled."""


class ScanPrefetch(FileScans):
    """``fetch_many`` fetches chunks into a cache, which keeps ``chunk_bytes_max`` of them for a while, and raises
    nothing. ``has_all``: whether a file can be read without a request. :meth:`run` must be running."""

    def __init__(
        self,
        metadata: MetadataCache,
        store: FetchedFiles,
        fetch_many: Callable[[list[m.Extent]], Awaitable[None]],
        has_all: Callable[[InodeId], bool],
        counters: Counter[str] | None = None,
        *,
        chunk_bytes_max: int = SCAN_CHUNK_BYTES_MAX,
        share: float = 1.0,
    ) -> None:
        self._share = share  # of SCAN_BYTES_MAX and SCAN_FILES_MAX, under a ceiling for the mount's memory
        self.counters: Counter[str] = Counter() if counters is None else counters
        self._metadata = metadata
        self._store = store
        self._fetch_many = fetch_many
        self._chunk_bytes_max = chunk_bytes_max
        self._directories: OrderedDict[InodeId, _Directory] = OrderedDict()
        self._directory_of: dict[InodeId, InodeId] = {}  # of the files in _directories, except for removed ones
        self._ready: OrderedDict[InodeId, _Ready] = OrderedDict()
        self._ready_bytes = 0  # Invariant: the cost of _ready, at most SCAN_BYTES_MAX and one reply
        self._chunk_bytes = 0  # Invariant: the sum of its chunk_bytes, at most ``chunk_bytes_max``
        self._coming: dict[InodeId, trio.Event] = {}  # being fetched
        self._has_all = has_all
        self._send, self._receive = trio.open_memory_channel[_Work](_QUEUED_MAX)

    # --- what is seen ------------------------------------------------------------------------------------------------

    def listed(self, directory: InodeId, entries: Iterable[m.DirEntry]) -> None:
        new = [
            (entry.inode.ino, entry.name)
            for entry in entries
            if entry.inode.is_file and not entry.damaged and entry.inode.ino not in self._directory_of
        ]
        if new:
            self._directories.setdefault(directory, _Directory()).files += new
            self._directory_of.update((ino, directory) for ino, _ in new)
        while len(self._directory_of) > SCAN_FILES_MAX * self._share:
            _, oldest = self._directories.popitem(last=False)
            for ino, _ in oldest.files:
                self._directory_of.pop(ino, None)

    def removed(self, ino: InodeId) -> None:
        self._store.drop(ino)
        ready = self._ready.pop(ino, None)
        if ready is not None:
            self._uncount(ready)
        number = self._directory_of.pop(ino, None)
        if number is None:
            return
        directory = self._directories[number]
        directory.removed += 1
        if 2 * directory.removed > len(directory.files):
            here = [file[0] in self._directory_of for file in directory.files]
            directory.next = sum(here[: directory.next])
            directory.files = [file for file, is_here in zip(directory.files, here, strict=True) if is_here]
            directory.removed = 0
            if not directory.files:
                del self._directories[number]

    def missed(self, ino: InodeId, *, is_open: bool = False) -> None:
        number = self._directory_of.get(ino)
        if number is None:
            return
        directory = self._directories[number]
        directory.missed += 1
        directory.all_missed += 1
        if directory.all_missed * _EPOCH_SHARE >= max(len(directory.files), _EPOCH_FILES_MIN) and not directory.busy:
            directory.all_missed = directory.missed = 0
            directory.window, directory.threshold = _WINDOW_MAX, _FILES_MISSED
            self._begin(number, directory)
        if directory.missed < directory.threshold or directory.busy:
            return
        directory.missed = 0
        if directory.fetched:
            if directory.used * _USED_SHARE >= directory.fetched:
                directory.window = min(2 * directory.window, _WINDOW_MAX)
                directory.threshold = _FILES_MISSED
            else:
                directory.window = max(directory.window // 2, _WINDOW_MIN)
                directory.threshold = min(2 * directory.threshold, _MISSES_MAX)
        self._begin(number, directory)

    def _begin(self, number: InodeId, directory: _Directory) -> None:
        """Start the fetch of the next window."""
        directory.busy = self._ask(lambda: self._fetch(number, directory))

    # --- what is had -------------------------------------------------------------------------------------------------

    def take(self, inode: m.Inode) -> FetchedFile | None:
        file = self._store.get(inode)
        self._store.drop(inode.ino)
        if self._use(inode.ino) and file is not None:
            self.counters["scanned_used"] += 1
        return file

    def _use(self, ino: InodeId) -> bool:
        """Count the file as used. False: no scan has fetched it."""
        ready = self._ready.pop(ino, None)
        if ready is None:
            return False
        self._uncount(ready)
        directory = self._directories.get(ready.directory)
        if directory is not None:
            directory.used += 1
            if not directory.busy and 2 * directory.used >= directory.fetched > 0:
                # Before this window is used up, so that a program that reads all files need not wait.
                directory.window = min(2 * directory.window, _WINDOW_MAX)
                self._begin(ready.directory, directory)
        return True

    def coming(self, ino: InodeId) -> trio.Event | None:
        return self._coming.get(ino)

    # --- fetching ----------------------------------------------------------------------------------------------------

    def _ask(self, work: _Work) -> bool:
        try:
            self._send.send_nowait(work)
        except trio.WouldBlock:
            return False
        return True

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(self._work)

    async def _work(self) -> None:
        async for work in self._receive:
            try:
                await work()
            except ShoalError as error:
                # The next open sends its own request, and gets the error.
                log.debug("a scan was not prefetched: %s", error)
            except Exception as error:
                errno_of("a prefetch", "a scan", error)  # logs it; the next open sends its own

    async def fetch_named(self, who: m.Credentials, directory: InodeId, paths: Iterable[bytes]) -> None:
        named = await find_files(self._metadata, who, directory, paths)
        self._drop_old()
        while named and self._ready_bytes < SCAN_BYTES_MAX * self._share:
            some = list({file.ino: file for file in named[:FETCH_BATCH_MAX] if self._is_missing(file.ino)}.values())
            answered = len(await self._fetch_some(some)) if some else 0
            named[:FETCH_BATCH_MAX] = some[max(1, answered) :]

    def _is_missing(self, ino: InodeId) -> bool:
        return ino not in self._ready and ino not in self._coming and not self._has_all(ino)

    async def _fetch(self, number: InodeId, directory: _Directory) -> None:
        """Fetch the next window of the directory."""
        try:
            self._drop_old()
            directory.fetched = directory.used = 0
            left = directory.window
            while (count := min(left, FETCH_BATCH_MAX, self._room(directory))) > 0:
                files = [NamedFile(ino, number, name) for ino, name in self._next(directory, count)]
                if not files:
                    return
                left -= len(files)
                while files:
                    fetched = await self._fetch_some(files, directory)
                    files = files[max(1, len(fetched)) :]
        finally:
            directory.busy = False

    def _room(self, directory: _Directory) -> int:
        """How many more of its files may be fetched, so that there is probably memory for their chunks, too. 0 if these
        are few: requests for one or two files save nothing."""
        if self._ready_bytes >= SCAN_BYTES_MAX * self._share:
            return 0
        if not directory.chunk_bytes_mean:
            return FETCH_BATCH_MAX
        room = (self._chunk_bytes_max - self._chunk_bytes) // directory.chunk_bytes_mean
        few = min(_WINDOW_MIN, self._chunk_bytes_max // directory.chunk_bytes_mean // 4)
        return room if room >= few else 0

    def _next(self, directory: _Directory, count: int) -> list[tuple[InodeId, bytes]]:
        """The next files of which nothing is known yet, going round at most once."""
        found: dict[InodeId, bytes] = {}  # a late reply may list a removed file again
        for _ in range(min(len(directory.files), 4 * _WINDOW_MAX)):
            ino, name = directory.files[directory.next % len(directory.files)]
            directory.next = (directory.next + 1) % len(directory.files)
            if ino in self._directory_of and self._is_missing(ino):
                found[ino] = name
                if len(found) == count:
                    break
        return list(found.items())

    async def _fetch_some(self, some: Sequence[NamedFile], scanned: _Directory | None = None) -> list[FetchedFile]:
        """Returns those that the reply covers. ``scanned``: the directory of whose window they are."""
        here, inos = trio.Event(), tuple(file.ino for file in some)
        self._coming.update(dict.fromkeys(inos, here))
        try:
            files = await self._metadata.fetch_files(inos)
        finally:
            for ino in inos:
                self._coming.pop(ino, None)
            here.set()
        now = trio.current_time()
        self.counters["scanned_requests"] += 1
        chunks: list[m.Extent] = []
        small_bytes = 0
        for file, (ino, directory, _) in zip(files, some, strict=False):
            if file.inode is not None and ino not in self._ready:
                chunk_bytes = _small_chunk_bytes(file)
                small_bytes += chunk_bytes
                if self._chunk_bytes + chunk_bytes > self._chunk_bytes_max:
                    chunk_bytes = 0
                if chunk_bytes:
                    chunks += file.extents
                self._store.put(ino, file)
                self._ready[ino] = _Ready(cost_bytes(file), directory, now, chunk_bytes)
                self._ready_bytes += cost_bytes(file)
                self._chunk_bytes += chunk_bytes
                if scanned is not None:
                    scanned.fetched += 1
        if scanned is not None:
            scanned.chunk_bytes_mean = small_bytes // max(1, len(files))
        self.counters["scanned_files"] += len(files)
        if chunks:
            await self._fetch_many(chunks)
        return files

    def _drop_old(self) -> None:
        before = trio.current_time() - _OLD_S
        while self._ready:
            ready = next(iter(self._ready.values()))
            if ready.since >= before:
                return
            self._store.drop(self._ready.popitem(last=False)[0])
            self._uncount(ready)

    def _uncount(self, ready: _Ready) -> None:
        self._ready_bytes -= ready.cost_bytes
        self._chunk_bytes -= ready.chunk_bytes


def _small_chunk_bytes(file: FetchedFile) -> int:
    """The size of the chunks of a small file; 0 if it has others, which are fetched only when they are read."""
    if any(extent.fragments or extent.chunk_bytes > GET_MANY_CHUNK_BYTES_MAX for extent in file.extents):
        return 0
    return sum(extent.chunk_bytes for extent in file.extents)
