"""Where the time of a mount goes, as the mount records it for `shoal profile`.

The command reads an extended attribute of the mount's root, whose name it makes up: ATTRIBUTE, then hex digits. The
first read begins a profile; each read returns a :class:`Profile` of the time since, as JSON. With LAST behind the name
it includes the files; with END it ends the profile, as does LEASE_S without a read. So the mount needs no socket, and a
command that is killed leaves nothing behind. Every read can be repeated: programs do that to learn a value's size.

A name that begins with JOB is open to every user. It records only the requests of the reader's descendants.
"""

import hashlib
import heapq
from collections import Counter, defaultdict
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.bounded_dict import BoundedDict

ATTRIBUTE: Final = b"system.shoal.profile."
JOB: Final = ATTRIBUTE + b"job."
LAST: Final = b".last"
END: Final = b".end"
LEASE_S: Final = 10.0
FILES_SHOWN_MAX: Final = 10
FILES_KEPT: Final = 4_096  # the slowest files; up to as many others are candidates
PLACES_KEPT: Final = 32_768  # offsets of the first reads, to see whether they are repeated
THREADS_KEPT: Final = 4_096
_POLL_S_MAX: Final = 5.0  # a later attempt to lock is no part of the same wait


def socket_name(point: str) -> bytes:
    """The abstract Unix socket of a read-only mount of root (`fs/fuse/profile_socket.py`)."""
    return b"\0shoalfs/profile/" + hashlib.sha256(point.encode(errors="surrogateescape")).hexdigest().encode()


class Spent(msgspec.Struct):
    """Time that was spent on requests of one kind. Requests overlap, so it may be more than the time that passed."""

    requests: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0

    def add(self, took_s: float, weight: int = 1) -> None:
        self.requests += weight
        self.total_s += weight * took_s
        self.longest_s = max(self.longest_s, took_s)


class Contended(msgspec.Struct, frozen=True):
    """What the leader has counted for an inode meanwhile, for all clients: see `mds/locks/contention.py`."""

    is_dir: bool
    recalls: int
    waits: int
    waited_ms: int


class SlowFile(msgspec.Struct, frozen=True):
    """A file on which much time was spent. ``path`` begins at the mount's root; None if no name was found."""

    ino: int
    path: bytes | None
    spent: Spent
    was_read: bool = False
    contended: Contended | None = None


class Sources(msgspec.Struct, frozen=True):
    """The bytes that a client has fetched, for all its users and with readahead."""

    node_cache: int = 0
    chunkservers: int = 0
    cold_tier: int = 0
    metadata: int = 0  # inline data

    @classmethod
    def counted(cls, counters: Counter[str], inline_bytes: int = 0) -> Sources:
        return cls(counters["node_cache_bytes"], counters["fetched_bytes"], counters["cold_bytes"], inline_bytes)

    @property
    def chunk_bytes(self) -> int:
        return self.node_cache + self.chunkservers + self.cold_tier

    def since(self, before: Sources) -> Sources:
        return Sources(*(max(0, getattr(self, name) - getattr(before, name)) for name in self.__struct_fields__))


class Reads(msgspec.Struct, frozen=True):
    """The kernel's READs. ``files``: those at the start of a file. ``repeated_percent``: of the first PLACES_KEPT."""

    size_bytes: int = 0
    files: int = 0
    threads: int = 0
    repeated_percent: int = 0


class Origin(NamedTuple):
    """Who sent a request, and the offset of a READ. The defaults: unknown."""

    uid: int = -1
    thread: int = 0
    offset_bytes: int = -1


class Profile(msgspec.Struct, frozen=True):
    """What a mount has recorded since a profile began.

    ``passed_s``: since the profile began. ``user_s`` and ``system_s``: processor time of the mount's process.
    ``requests``: those of the kernel, by kind; ``unanswered``: how many more are in progress; ``native``: how many the
    native extension has answered. ``called``: requests to servers and their seconds, by method. ``files``: only in the
    last answer. ``native_requests``: the extension's, by kind; estimated from a sample if there are many.
    """

    passed_s: float
    user_s: float
    system_s: float
    requests: dict[str, Spent]
    unanswered: int
    native: int
    called: dict[str, tuple[int, float]]
    files: list[SlowFile]
    native_requests: dict[str, Spent] = {}
    reads: Reads = Reads()
    sources: Sources = Sources()
    has_node_cache: bool = False
    delayed_s: float = 0.0  # how long the mount's main thread has waited for a processor
    polled_s: float = 0.0  # the time between a refused lock and the next attempt
    main_s: float = 0.0  # processor time of the mount's main thread
    held_s: dict[str, float] = {}  # by limit: for how long it has held requests back, of any job on this mount


class Recording:
    """The kernel's requests, by kind and by inode. Of a scan over millions of files only the slowest are kept: a file
    that is dropped begins at zero when it is used again."""

    def __init__(self) -> None:
        self.requests = defaultdict[str, Spent](Spent)
        self.native_requests = defaultdict[str, Spent](Spent)
        self._files = defaultdict[int, Spent](Spent)
        self._read_bytes = self._read_files = 0
        self.read_inodes: set[int] = set()  # the inodes in ``_files`` that were read
        self.polled_s = 0.0
        self._refused_s = BoundedDict[int, float](FILES_KEPT)  # by inode: when its lock was last refused
        self._readers: set[int] = set()
        self._places: dict[tuple[int, int], bool] = {}  # by inode and offset: whether it was read again

    def add(self, kind: str, ino: int, took_s: float) -> None:
        """Count one request and its time. ``ino`` is 0 if it is for no file."""
        self.requests[kind].add(took_s)
        self._add_to_file(ino, took_s, 1)

    def add_native(self, kind: str, ino: int, took_s: float, weight: int) -> None:
        """As :meth:`add`, for ``weight`` requests that the native extension has answered."""
        self.native_requests[kind].add(took_s, weight)
        self._add_to_file(ino, took_s, weight)

    def add_read(self, ino: int, origin: Origin, size_bytes: int, weight: int = 1) -> None:
        self.read_inodes.add(ino)
        self._read_bytes += weight * size_bytes
        self._read_files += weight * (origin.offset_bytes == 0)
        if len(self._readers) < THREADS_KEPT:
            self._readers.add(origin.thread)
        place = ino, origin.offset_bytes
        if origin.offset_bytes >= 0 and size_bytes and (place in self._places or len(self._places) < PLACES_KEPT):
            self._places[place] = place in self._places

    def add_lock_attempt(self, ino: int, began_s: float, took_s: float, *, is_refused: bool) -> None:
        """A program that polls a lock waits between its requests."""
        if 0 < (gap_s := began_s - self._refused_s.pop(ino, began_s)) <= _POLL_S_MAX:
            self.polled_s += gap_s
        if is_refused:
            self._refused_s[ino] = began_s + took_s

    def reads(self) -> Reads:
        repeated_percent = 100 * sum(self._places.values()) // max(1, len(self._places))
        return Reads(self._read_bytes, self._read_files, len(self._readers), repeated_percent)

    def _add_to_file(self, ino: int, took_s: float, weight: int) -> None:
        if ino:
            self._files[ino].add(took_s, weight)
            if len(self._files) >= 2 * FILES_KEPT:
                self._files = defaultdict(Spent, self.slowest(FILES_KEPT))
                self.read_inodes.intersection_update(self._files)

    def slowest(self, count: int) -> dict[int, Spent]:
        """Return the ``count`` files on which most time was spent, by inode, the slowest first."""
        return dict(heapq.nlargest(count, self._files.items(), key=lambda item: item[1].total_s))
