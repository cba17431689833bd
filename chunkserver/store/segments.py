"""The segment files of a target: which ones take appends, what is on disk, when a file is sealed.

One segment takes appends at a time, and another one takes the large records. A place is allocated before the bytes are
written, so that several threads can write in parallel. The next segment is started when a record would not fit.

Large records are written past the page cache (:meth:`Disk.pwritev_direct`), one at a time, each behind all others of
its file. What is being written lies behind the end of the file, so the system has no page that holds some of it.
Therefore no change elsewhere, such as marking a record as deleted, can meet it. A large batch of small records counts
as one large record.

Files are ``00000012.open`` while their bytes may not be on disk and ``00000012.seg`` afterwards.

Sealing, in durable order: (1) fdatasync of the file; (2) rename; (3) sync of the directory. A crash before (3) leaves
``.open``, which is scanned as any unsealed segment is. A new file's name is synced before its first record is written.

``written`` goes up after a record's bytes are in the file. An fdatasync that began at ``written == n`` makes the first
n durable. A failed fdatasync is never repeated: the target is out of service then.

Sealed segments stay open for readers, within the target's share of the process's descriptors (descriptors.py). If the
process still runs out of descriptors, unused ones of these are closed.

If the filesystem has no holes (``holes`` is False), a deleted record keeps its space until its whole segment is
unlinked, so segments are small there.
"""

import contextlib
import errno
import logging
import resource
import threading
from collections import OrderedDict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.store.disk import Disk, after
from shoalfs.chunkserver.store.faults import SyncFailed

_log: Final = logging.getLogger("shoal.chunkserver.segments")
OPEN_SUFFIX = ".open"
SEALED_SUFFIX = ".seg"
_WITHOUT_HOLES_BYTES_MAX: Final = 64 * MIB  # of a segment: one large chunk, or several that may be deleted together
_ZEROS: Final = bytes(MIB)
_NO_HOLES: Final = (errno.EOPNOTSUPP, errno.ENOSYS)


SEGMENT_FILES_OPEN_MAX: Final = 256  # descriptors that one target keeps open to read sealed segments

_FILES_OPEN_MIN: Final = 4  # of one target: one segment for small records, one for large ones, and one that is read


class Descriptors:
    """Limits how many segment files the targets of a process keep open. ``files_max`` is for all targets together.
    Thread-safe."""

    def __init__(self, files_max: int) -> None:
        self._files_max = files_max
        self._targets = 0
        self._lock = threading.Lock()

    def join(self) -> None:
        """Share the files with one more target."""
        with self._lock:
            self._targets += 1

    def leave(self) -> None:
        with self._lock:
            self._targets -= 1

    @property
    def share(self) -> int:
        """How many files one target may have open. If it has more, it closes those that it used least recently."""
        return max(_FILES_OPEN_MIN, min(SEGMENT_FILES_OPEN_MAX, self._files_max // max(1, self._targets)))


@cache
def process_descriptors() -> Descriptors:
    """Half of the descriptors that this process may have at the first call. The other half is for connections, indexes
    and everything else."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return Descriptors(1 << 30 if soft == resource.RLIM_INFINITY else soft // 2)


class RecordSlot(NamedTuple):
    """Space for one record, or for a batch. ``direct``: for a large one."""

    segment: int
    position_bytes: int
    size_bytes: int
    direct: bool


@dataclass(eq=False)
class _Unsealed:
    """A segment whose bytes may not be on disk. Invariant: ``synced`` <= ``written``."""

    fd: int
    end_bytes: int
    direct_fd: int | None = None  # only of a segment for large records
    written: int = 0
    synced: int = 0
    in_flight: dict[int, int] = field(default_factory=dict)  # position -> size: allocated, not yet in the index
    sync_lock: threading.Lock = field(default_factory=threading.Lock)
    broken: bool = False  # an fdatasync failed: the next one would succeed and hide that bytes are lost

    @property
    def watermark_bytes(self) -> int:
        return min(self.in_flight, default=self.end_bytes)


def parse_name(name: str) -> tuple[int, bool] | None:
    """(number, sealed) of a segment's file name; None for any other."""
    for suffix, sealed in ((OPEN_SUFFIX, False), (SEALED_SUFFIX, True)):
        stem = name.removesuffix(suffix)
        if stem != name and len(stem) == 8 and stem.isdecimal():
            return int(stem), sealed
    return None


class Segments:
    """All segments in ``path``. Recovery calls :meth:`adopt` for each file before anything else happens."""

    def __init__(self, disk: Disk, path: str, segment_bytes_max: int, descriptors: Descriptors | None = None) -> None:
        self._disk = disk
        self._path = path
        self._segment_bytes_max = segment_bytes_max
        self._descriptors = descriptors or process_descriptors()
        self._descriptors.join()
        self.holes = True  # the filesystem can free the space of deleted records
        self._lock = threading.Lock()
        self._unsealed: dict[int, _Unsealed] = {}
        self._sealed: dict[int, int] = {}  # number -> size
        self._sealed_bytes = 0  # of all of them
        self._unnamed: list[int] = []  # sealed segments whose new names may not be on disk
        self._active: dict[bool, int] = {}  # those that take appends; True: large records; Invariant: keys of _unsealed
        self._direct = True  # until a file does not allow direct writes
        self._direct_turn = threading.Lock()  # held while a large record has a place and is not finished
        self._fds: OrderedDict[int, int] = OrderedDict()  # of sealed segments, least recently used first
        self._users: dict[int, int] = {}  # fd -> number of readers; only of sealed segments
        self._discarded: set[int] = set()  # fds to close when their last reader leaves

    @property
    def count(self) -> int:
        return len(self._unsealed) + len(self._sealed)

    @property
    def in_flight_bytes(self) -> int:
        with self._lock:
            return sum(size for segment in self._unsealed.values() for size in segment.in_flight.values())

    @property
    def occupied_bytes(self) -> int:
        """The sizes of all files, dead records and holes included."""
        with self._lock:
            return self._sealed_bytes + sum(segment.end_bytes for segment in self._unsealed.values())

    def ends(self) -> dict[int, int]:
        """The size of each segment."""
        with self._lock:
            return self._sealed | {number: segment.end_bytes for number, segment in self._unsealed.items()}

    def sealed(self) -> set[int]:
        with self._lock:
            return set(self._sealed)

    def allocated_bytes(self, number: int) -> int:
        """The disk space that the file takes; 0 if it does not exist any more."""
        with self._lock:
            if number not in self._sealed and number not in self._unsealed:
                return 0
            return self._disk.allocated(self.file(number, sealed=number in self._sealed))

    def file(self, number: int, *, sealed: bool) -> str:
        return f"{self._path}/{number:08}{SEALED_SUFFIX if sealed else OPEN_SUFFIX}"

    def do_without_holes(self) -> None:
        """The filesystem has no holes: use small segments from now on."""
        if self.holes:
            _log.warning(
                "%s: this filesystem cannot punch holes: the space of deleted chunks is freed only with their whole "
                "segment, which holds up to %d MiB",
                self._path,
                _WITHOUT_HOLES_BYTES_MAX // MIB,
            )
        self.holes = False
        self._segment_bytes_max = min(self._segment_bytes_max, _WITHOUT_HOLES_BYTES_MAX)

    def adopt(self, number: int, *, sealed: bool, end_bytes: int = 0) -> None:
        """Take over an existing file. An unsealed one counts as dirty; the highest takes small records again."""
        if sealed:
            self._note_sealed(number, end_bytes)
        else:
            fd = self._opened(self.file(number, sealed=False))
            self._unsealed[number] = _Unsealed(fd, end_bytes, written=1)
        self._active = {False: number} if not sealed else {}

    # --- appending ---------------------------------------------------------------------------------------------------

    def allocate(self, size_bytes: int, *, large: bool = False) -> RecordSlot:
        """Allocate space for a record. ``large``: wait until no other large one is being written.

        The caller must end with :meth:`finish` or :meth:`withdraw`; until then the segment is not sealed.
        """
        if not large or not self._direct:
            return self._allocate(size_bytes, direct=False)
        self._direct_turn.acquire()
        try:
            return self._allocate(size_bytes, direct=True)
        except BaseException:
            self._direct_turn.release()
            raise

    def _allocate(self, size_bytes: int, *, direct: bool) -> RecordSlot:
        with self._lock:
            number = self._active.get(direct)
            active = self._unsealed[number] if number is not None else None
            if active is None or (active.end_bytes and active.end_bytes + size_bytes > self._segment_bytes_max):
                active = self._start_segment(direct=direct)
            place = RecordSlot(self._active[direct], active.end_bytes, size_bytes, direct)
            active.end_bytes += size_bytes
            active.in_flight[place.position_bytes] = size_bytes
            return place

    def _start_segment(self, *, direct: bool) -> _Unsealed:
        number = max([0, *self._unsealed, *self._sealed]) + 1
        fd = self._opened(self.file(number, sealed=False), create=True)
        direct_fd = None
        try:
            if direct:
                direct_fd = self._disk.open_direct(self.file(number, sealed=False))
                self._direct = direct_fd is not None  # if not, this is the last segment for large records alone
            self._disk.sync_dir(self._path)
        except OSError:
            for opened in (fd, direct_fd):
                self._close(opened)
            raise
        self._active[direct] = number
        segment = self._unsealed[number] = _Unsealed(fd, 0, direct_fd)
        return segment

    def split(self, place: RecordSlot, sizes_bytes: Sequence[int]) -> list[RecordSlot]:
        """Divide the place of a batch that is written. The caller ends each part, in their order: the last one lets
        the next large record in."""
        starts = accumulate(sizes_bytes, initial=place.position_bytes)
        *parts, last = [
            RecordSlot(place.segment, at, size, False) for at, size in zip(starts, sizes_bytes, strict=False)
        ]
        with self._lock:
            self._unsealed[place.segment].in_flight |= {part.position_bytes: part.size_bytes for part in (*parts, last)}
        return [*parts, last._replace(direct=place.direct)]

    def write(self, place: RecordSlot, buffers: Sequence[Buffer]) -> None:
        """Write the record for which the place was allocated."""
        segment = self._unsealed[place.segment]
        done = 0
        if segment.direct_fd is not None:
            done = self._disk.pwritev_direct(segment.direct_fd, buffers, place.position_bytes)
        if done < place.size_bytes:
            rest = after([memoryview(buffer).cast("B") for buffer in buffers], done)
            self._disk.pwritev(segment.fd, rest, place.position_bytes + done)

    def end(self, number: int) -> int:
        """Where the file ends, or will end once what is in flight is written."""
        with self._lock:
            unsealed = self._unsealed.get(number)
        if unsealed is not None:
            return unsealed.end_bytes
        with self.use(number) as fd:
            return self._disk.size(fd)

    def watermarks(self) -> dict[int, int]:
        """Return for each unsealed segment the offset below which no record is on its way into the index."""
        with self._lock:
            return {number: segment.watermark_bytes for number, segment in self._unsealed.items()}

    def finish(self, place: RecordSlot) -> None:
        """The record is written and in the index."""
        with self._lock:
            segment = self._unsealed[place.segment]
            del segment.in_flight[place.position_bytes]
            segment.written += 1
        if place.direct:
            self._direct_turn.release()

    def withdraw(self, place: RecordSlot) -> None:
        """Free the place of a record that is not stored. What was written of it becomes zeros, which recovery takes for
        a gap. In a segment of large records the gap stays, because the file may already end behind it.

        If that fails, the place stays in flight: its segment is not sealed, and the next start scans it.
        """
        segment = self._unsealed[place.segment]
        try:
            self._erase(segment.fd, place)
            with self._lock:
                del segment.in_flight[place.position_bytes]
                segment.written += 1
                if segment.end_bytes == place.position_bytes + place.size_bytes and not place.direct:
                    segment.end_bytes = place.position_bytes
        finally:
            if place.direct:
                self._direct_turn.release()

    def _erase(self, fd: int, place: RecordSlot) -> None:
        if self.free(fd, place.position_bytes, place.size_bytes):
            return
        end = min(self._disk.size(fd), place.position_bytes + place.size_bytes)
        for position in range(place.position_bytes, end, len(_ZEROS)):
            self._disk.pwritev(fd, [memoryview(_ZEROS)[: end - position]], position)

    def free(self, fd: int, position_bytes: int, size_bytes: int) -> bool:
        """Free a part of a file on disk. Returns False, and changes nothing, if the filesystem has no holes."""
        if self.holes:
            try:
                self._disk.punch_hole(fd, position_bytes, size_bytes)
            except OSError as error:
                if error.errno not in _NO_HOLES:
                    raise
                self.do_without_holes()
        return self.holes

    # --- syncing -----------------------------------------------------------------------------------------------------

    def sync(self, number: int) -> None:
        """Return when everything that was written into the segment before this call is on disk.

        Threads that come while an fdatasync runs wait for it, and one of them runs the next one for all.
        """
        with self._lock:
            segment = self._unsealed.get(number)
            wanted = segment.written if segment is not None else 0
        if segment is None:
            return  # sealed: it is on disk
        with segment.sync_lock:
            if segment.synced >= wanted:
                return
            if segment.broken:
                raise SyncFailed(errno.EIO, f"an earlier fdatasync of segment {number} failed")
            with self._lock:
                covered = segment.written
            segment.broken = True
            self._disk.fdatasync(segment.fd)
            segment.broken = False
            segment.synced = covered

    def sync_in_place_change(self, number: int) -> None:
        """As :meth:`sync`, for bytes that were changed in place, also in a sealed segment."""
        with self._lock:
            segment = self._unsealed.get(number)
            if segment is not None:
                segment.written += 1
        if segment is not None:
            self.sync(number)
            return
        with self.use(number) as fd:
            self._disk.fdatasync(fd)

    def sync_all(self) -> None:
        """Return when every record is on disk that is in the index now."""
        with self._lock:
            numbers = list(self._unsealed)
            for segment in self._unsealed.values():
                segment.written += bool(segment.in_flight)  # a record enters the index before it is finished
        for number in numbers:
            self.sync(number)

    def dirty(self) -> list[int]:
        """Segments with bytes that may not be on disk, and those that are full and not sealed."""
        with self._lock:
            return [
                number
                for number, segment in self._unsealed.items()
                if segment.synced < segment.written or number not in self._active.values()
            ]

    def seal_full(self, kept: Collection[int] = ()) -> list[int]:
        """Seal the segments that take no more appends and have no record in flight, except ``kept``. Returns their
        numbers.

        Only one thread at a time may call it.
        """
        with self._lock:
            full = [
                number
                for number, segment in self._unsealed.items()
                if number not in self._active.values() and not segment.in_flight and number not in kept
            ]
        self._unnamed += [number for number in full if self._seal(number)]
        if self._unnamed:
            self._disk.sync_dir(self._path)
        sealed, self._unnamed = self._unnamed, []
        return sealed

    def _seal(self, number: int) -> bool:
        self.sync(number)
        with self._lock:
            segment = self._unsealed[number]
            if segment.synced < segment.written:
                return False  # a deletion marked a record meanwhile: the next round seals it
            self._disk.rename(self.file(number, sealed=False), self.file(number, sealed=True))
            del self._unsealed[number]
            self._fds[number] = segment.fd
            self._note_sealed(number, segment.end_bytes)
            self._let_go(self._descriptors.share)
        self._close(segment.direct_fd)
        return True

    def _note_sealed(self, number: int, size_bytes: int) -> None:
        self._sealed[number] = size_bytes
        self._sealed_bytes += size_bytes

    # --- reading -----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def use(self, number: int) -> Iterator[int]:
        """A descriptor of the segment, open inside the ``with`` block. Raises FileNotFoundError if the segment was
        removed."""
        with self._lock:
            fd = self._acquire(number)
        try:
            yield fd
        finally:
            with self._lock:
                unused = self._release(fd)
            self._close(unused)

    @contextlib.contextmanager
    def at_hand(self, number: int) -> Iterator[int | None]:
        """As :meth:`use`, but None if the descriptor is not open or another thread has the lock. Does not wait. The
        ``with`` block must not wait either, because it holds the lock."""
        if not self._lock.acquire(blocking=False):
            yield None
            return
        try:
            unsealed = self._unsealed.get(number)
            yield unsealed.fd if unsealed is not None else self._fds.get(number)
        finally:
            self._lock.release()

    def open_for_client(self, number: int, *, direct: bool) -> int | None:
        """As :meth:`Disk.open_for_client`. Raises FileNotFoundError if the segment was removed."""
        with self._lock:  # so that it is not sealed meanwhile
            return self._disk.open_for_client(self.file(number, sealed=number in self._sealed), direct=direct)

    def _acquire(self, number: int) -> int:
        unsealed = self._unsealed.get(number)
        if unsealed is not None:
            fd = unsealed.fd
        elif number in self._fds:
            fd = self._fds[number]
            self._fds.move_to_end(number)
        elif number in self._sealed:
            fd = self._fds[number] = self._opened(self.file(number, sealed=True))
        else:
            raise FileNotFoundError(errno.ENOENT, f"segment {number} is gone")
        self._users[fd] = self._users.get(fd, 0) + 1
        self._let_go(self._descriptors.share)
        return fd

    def _opened(self, path: str, *, create: bool = False) -> int:
        """Open the file. If the process has no descriptor left, close an unused one of a sealed segment for it."""
        while True:
            try:
                return self._disk.open(path, create=create)
            except OSError as error:
                unused = [number for number, fd in self._fds.items() if fd not in self._users]
                if error.errno not in (errno.EMFILE, errno.ENFILE) or not unused:
                    raise
                self._close(self._fds.pop(unused[0]))

    def _let_go(self, files_max: int) -> None:
        """Close sealed segments, the least recently used first, until at most ``files_max`` files are open. Unsealed
        ones count, and stay open."""
        while self._fds and len(self._fds) + len(self._unsealed) > files_max:
            self._close(self._discard(self._fds.popitem(last=False)[1]))

    def _release(self, fd: int) -> int | None:
        """End one use of a descriptor. Returns it if it is to be closed now."""
        self._users[fd] -= 1
        if self._users[fd]:
            return None
        del self._users[fd]
        if fd not in self._discarded:
            return None
        self._discarded.remove(fd)
        return fd

    def _discard(self, fd: int) -> int | None:
        """Give up a descriptor. Returns the descriptor if it is to be closed now; else its last reader closes it."""
        if fd not in self._users:
            return fd
        self._discarded.add(fd)
        return None

    def _close(self, fd: int | None) -> None:
        """Close a descriptor. If the file was removed, this frees its space, which may take seconds: do not hold the
        lock."""
        if fd is not None:
            self._disk.close(fd)

    # --- the end -----------------------------------------------------------------------------------------------------

    def is_sealed(self, number: int) -> bool:
        with self._lock:
            return number in self._sealed

    def remove(self, number: int) -> bool:
        """Unlink a sealed segment. Returns False if it is not sealed: it stays until it is. Readers keep their
        descriptor."""
        with self._lock:
            if number not in self._sealed:
                return False
            name = self.file(number, sealed=True)
            fd = self._fds.pop(number, None)
            if fd is None:
                fd = self._opened(name)  # so that the close frees its space, not the unlink
            try:
                self._disk.unlink(name)
                self._sealed_bytes -= self._sealed.pop(number)
            finally:
                unused = self._discard(fd)
        self._close(unused)
        return True

    def close(self) -> None:
        """Close every descriptor. No thread may use the segments any more."""
        assert not self._users
        self._descriptors.leave()
        for segment in self._unsealed.values():
            self._disk.close(segment.fd)
            self._close(segment.direct_fd)
        for fd in self._fds.values():
            self._disk.close(fd)
        self._fds.clear()
        self._unsealed.clear()
