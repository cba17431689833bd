"""ScanPrefetch: detects that a program reads the files of a directory, and fetches them before they are opened.

Training jobs read every file of a directory once, in no order. If each is requested separately, it costs a round trip
or two to the metadata leader, which is most of the cost of such a read. So when several names of one directory had to
be requested, the directory is listed. When several of its files had to be requested, the next ones are fetched in bulk:
attributes, inline bytes and extents, all under leases, and then the chunks of small files, many with each request.
A program that knows its order names the files instead (`fs/base/fetch_ioctl.py`).

This is only a hint: fetched data is used only if the inode is leased, with the data version that was fetched. So
nothing here needs an invalidation.

**Waste is bounded.** The window of a directory begins small, and grows while fetched files are used. If few are used,
it takes twice as many misses until the next window. In a shuffled epoch small windows look unused, so a sixteenth of
the directory's files, all missed, counts as proof. Files that were fetched and not opened have at most SCAN_BYTES_MAX
bytes: beyond, new files only replace those that are older than a minute. Chunks are in the read cache, where those that
were fetched and not opened take at most SCAN_CHUNK_BYTES_MAX. Chunks that were offered to the native extension stay in
memory as long, even if the cache has evicted them.
"""

import logging
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, GET_MANY_CHUNK_BYTES_MAX, MIB, SCAN_CHUNK_BYTES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.metadata_cache import FetchedFile, MetadataCache
from shoalfs.fs.vfs.named_files import NamedFile, find_files
from shoalfs.fs.vfs.native_opens import NativeOpens
from shoalfs.mds import messages as m

SCAN_BYTES_MAX: Final = 64 * MIB  # small files of one mount that were fetched before a program opened them
SCAN_FILES_MAX: Final = 131_072  # files whose numbers are remembered for this; as many as the leader leases

log = logging.getLogger("shoal.fs.scan_prefetch")

_NAMES_MISSED: Final = 6  # names requested before the directory is listed
_FILES_MISSED: Final = 3  # files requested before the first window is fetched
_MISSES_MAX: Final = 1 << 16  # however little is used
_WINDOW_MIN: Final = 64
_WINDOW_MAX: Final = 4_096
_USED_SHARE: Final = 8  # if at least one in this many files of a window was opened, the next may be larger
_EPOCH_SHARE: Final = 16  # if one in this many files of a directory was missed, all are taken to be read
_EPOCH_FILES_MIN: Final = 256
_OLD_S: Final = 60.0
_LOOK_S: Final = 0.005  # at 10,000 files a second that is less than half of the smallest window
_LOOK_MAX_S: Final = 0.1
_FILE_COST_BYTES: Final = 512  # of a fetched file, in addition to its bytes
_QUEUED_MAX: Final = 64
_AT_ONCE: Final = 2  # tasks, so that a long listing does not delay other directories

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
    file: FetchedFile
    directory: InodeId
    name: bytes
    since: float
    chunk_bytes: int  # the size of its chunks that were fetched too


class ScanPrefetch:
    """``fetch_many`` fetches chunks into a cache, which keeps ``chunk_bytes_max`` of them for a while, and raises
    nothing. ``on_page`` gets each page of a directory that is listed because its names are looked up one by one.
    :meth:`run` must be running."""

    def __init__(
        self,
        metadata: MetadataCache,
        fetch_many: Callable[[list[m.Extent], Callable[[ChunkId, memoryview], None]], Awaitable[None]],
        opens: NativeOpens,
        counters: Counter[str] | None = None,
        *,
        on_page: Callable[[InodeId, Sequence[m.DirEntry]], None] = lambda directory, entries: None,
        chunk_bytes_max: int = SCAN_CHUNK_BYTES_MAX,
        share: float = 1.0,
    ) -> None:
        self._share = share  # of SCAN_BYTES_MAX and SCAN_FILES_MAX, under a ceiling for the mount's memory
        self.counters: Counter[str] = Counter() if counters is None else counters
        self._metadata = metadata
        self._fetch_many = fetch_many
        self._chunk_bytes_max = chunk_bytes_max
        self._directories: OrderedDict[InodeId, _Directory] = OrderedDict()
        self._directory_of: dict[InodeId, InodeId] = {}  # of the files in _directories, except for removed ones
        self._ready: OrderedDict[InodeId, _Ready] = OrderedDict()
        self._ready_bytes = 0  # Invariant: the cost of _ready, at most SCAN_BYTES_MAX and one reply
        self._chunk_bytes = 0  # Invariant: the sum of its chunk_bytes, at most ``chunk_bytes_max``
        self._coming: dict[InodeId, trio.Event] = {}  # being fetched
        self._names_missed: Counter[InodeId] = Counter()
        self._names_threshold: dict[InodeId, int] = {}  # misses until it is listed; default: _NAMES_MISSED
        self._on_page = on_page
        self._opens = opens
        self._offering = trio.Event()  # something was offered to the native extension
        self._send, self._receive = trio.open_memory_channel[_Work](_QUEUED_MAX)

    # --- what is seen ------------------------------------------------------------------------------------------------

    def listed(self, directory: InodeId, entries: Iterable[m.DirEntry]) -> None:
        """A page of a listing has arrived."""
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
        """The file was removed: drop what was fetched of it."""
        ready = self._ready.pop(ino, None)
        if ready is not None:
            self._uncount(ready)
            self._opens.take_back(ino)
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

    def looked_up(self, who: m.Credentials, directory: InodeId, inode: m.Inode | None) -> None:
        """A name had to be requested; None if it does not exist. Several names that do not exist mean that a program
        fills the directory: once it is listed, new names need no request."""
        if inode is not None and not inode.is_file:
            return
        self._names_missed[directory] += _NAMES_MISSED // 2 if inode is None else 1
        if self._names_missed[directory] >= self._names_threshold.get(directory, _NAMES_MISSED):
            # It may be too large, or not leased because others change it all the time: then it is listed less and less
            # often.
            self._names_missed.pop(directory)
            self._names_threshold[directory] = 4 * self._names_threshold.get(directory, _NAMES_MISSED)
            self._ask(lambda: self._list(who, directory))
        if len(self._names_missed) + len(self._names_threshold) > SCAN_FILES_MAX * self._share:
            self._names_missed.clear()
            self._names_threshold.clear()

    def missed(self, ino: InodeId) -> None:
        """An open needed a request."""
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
        """The content of ``inode``, which is leased, if it was fetched and is still current. The next reader gets it
        from the file or the kernel."""
        ready = self._use(inode.ino)
        if ready is None:
            return None
        assert ready.file.inode is not None
        if ready.file.inode.data_version != inode.data_version:
            return None
        self.counters["scanned_used"] += 1
        return ready.file

    def _use(self, ino: InodeId) -> _Ready | None:
        """Return what was fetched of the file, and count it as used."""
        ready = self._ready.pop(ino, None)
        if ready is None:
            return None
        self._uncount(ready)
        directory = self._directories.get(ready.directory)
        if directory is not None:
            directory.used += 1
            if not directory.busy and 2 * directory.used >= directory.fetched > 0:
                # Before this window is used up, so that a program that reads all files need not wait.
                directory.window = min(2 * directory.window, _WINDOW_MAX)
                self._begin(ready.directory, directory)
        return ready

    def _note_read(self) -> int:
        """Count the fetched files that the native extension has read. Returns their number."""
        read = self._opens.read_through()
        for ino in read:
            ready = self._use(ino)
            if ready is not None:
                self._opens.was_read(ready.file)
                self.counters["scanned_used"] += 1
        return len(read)

    def coming(self, ino: InodeId) -> trio.Event | None:
        """Set when the fetch of this file has ended; None: there is none."""
        return self._coming.get(ino)

    # --- fetching ----------------------------------------------------------------------------------------------------

    def _ask(self, work: _Work) -> bool:
        try:
            self._send.send_nowait(work)
        except trio.WouldBlock:
            return False
        return True

    async def run(self) -> None:
        """Fetch until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(self._work)
            nursery.start_soon(self._watch_reads)

    async def _watch_reads(self) -> None:
        """The native extension wakes no task, so it is asked repeatedly while files that were offered to it wait to be
        read."""
        while True:
            await self._offering.wait()
            self._offering = trio.Event()
            pause_s = _LOOK_S
            while self._ready:
                await trio.sleep(pause_s)
                pause_s = _LOOK_S if self._note_read() else min(2 * pause_s, _LOOK_MAX_S)

    async def _work(self) -> None:
        async for work in self._receive:
            try:
                await work()
            except ShoalError as error:
                # The next open or lookup sends its own request, and gets the error.
                log.debug("a scan was not prefetched: %s", error)
            except Exception as error:
                errno_of("a prefetch", "a scan", error)  # logs it; the next open sends its own

    async def _list(self, who: m.Credentials, directory: InodeId) -> None:
        async with aclosing(self._metadata.list_all(who, directory, int(SCAN_FILES_MAX * self._share) // 4)) as pages:
            async for page in pages:
                self.listed(directory, page.entries)
                self._on_page(directory, page.entries)
                self.counters["scanned_pages"] += 1

    async def fetch_named(self, who: m.Credentials, directory: InodeId, paths: Iterable[bytes]) -> None:
        """Fetch the files at these paths below ``directory``, as far as there is memory. Raises ShoalError."""
        named = await find_files(self._metadata, who, directory, paths)
        self._note_read()
        self._drop_old()
        while named and self._ready_bytes < SCAN_BYTES_MAX * self._share:
            some = list({file.ino: file for file in named[:FETCH_BATCH_MAX] if self._is_missing(file.ino)}.values())
            answered = len(await self._fetch_some(some)) if some else 0
            named[:FETCH_BATCH_MAX] = some[max(1, answered) :]

    def _is_missing(self, ino: InodeId) -> bool:
        return ino not in self._ready and ino not in self._coming and not self._opens.has_all(ino)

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
        whole: dict[ChunkId, _Ready] = {}
        small_bytes = 0
        for file, (ino, directory, name) in zip(files, some, strict=False):
            if file.inode is not None and ino not in self._ready:
                chunk_bytes = _small_chunk_bytes(file)
                small_bytes += chunk_bytes
                if self._chunk_bytes + chunk_bytes > self._chunk_bytes_max:
                    chunk_bytes = 0
                if chunk_bytes:
                    chunks += file.extents
                ready = self._ready[ino] = _Ready(file, directory, name, now, chunk_bytes)
                self._ready_bytes += _cost(file)
                self._chunk_bytes += chunk_bytes
                if scanned is not None:
                    scanned.fetched += 1
                if file.inode.storage is m.Storage.INLINE:
                    self._offer(ready, file.data)
                elif chunk_bytes and (chunk := _only_chunk(file)) is not None:
                    whole[chunk] = ready
        if scanned is not None:
            scanned.chunk_bytes_mean = small_bytes // max(1, len(files))
        self.counters["scanned_files"] += len(files)
        if chunks:
            await self._fetch_many(chunks, partial(self._came, whole))
        return files

    def _came(self, whole: Mapping[ChunkId, _Ready], chunk: ChunkId, data: memoryview) -> None:
        """A chunk has arrived that may be all of a file."""
        ready = whole.get(chunk)
        if ready is not None and ready.file.inode is not None and self._ready.get(ready.file.inode.ino) is ready:
            self._offer(ready, data[: ready.file.inode.size_bytes])

    def _offer(self, ready: _Ready, data: bytes | memoryview) -> None:
        if self._opens.offer_fetched(ready.file, data, ready.directory, ready.name):
            self._offering.set()

    def _drop_old(self) -> None:
        before = trio.current_time() - _OLD_S
        while self._ready:
            ready = next(iter(self._ready.values()))
            if ready.since >= before:
                return
            ino, _ = self._ready.popitem(last=False)
            self._uncount(ready)
            self._opens.take_back(ino)

    def _uncount(self, ready: _Ready) -> None:
        self._ready_bytes -= _cost(ready.file)
        self._chunk_bytes -= ready.chunk_bytes


def _cost(file: FetchedFile) -> int:
    return len(file.data) + _FILE_COST_BYTES


def _only_chunk(file: FetchedFile) -> ChunkId | None:
    """The chunk that begins with all bytes of the file, if there is one."""
    if file.inode is None or len(file.extents) != 1:
        return None
    (extent,) = file.extents
    is_all = not extent.offset_bytes and extent.length_bytes == file.inode.size_bytes
    return extent.chunk if is_all and not extent.chunk_offset_bytes and not extent.fragments else None


def _small_chunk_bytes(file: FetchedFile) -> int:
    """The size of the chunks of a small file; 0 if it has others, which are fetched only when they are read."""
    if any(extent.fragments or extent.chunk_bytes > GET_MANY_CHUNK_BYTES_MAX for extent in file.extents):
        return 0
    return sum(extent.chunk_bytes for extent in file.extents)
