"""What the read engine and Python say to each other. Pure."""

import struct
from typing import Final, Protocol

RANGE: Final = struct.Struct("=QIIIBB16s34s")
"""struct range of api.h: chunk, its size, offset, length, fragment, the permit's size, hash, permit."""
EXTENT: Final = struct.Struct(f"=QQ{RANGE.format[1:]}")
"""struct extent of contents.h: where it begins and ends in the file, and a range."""

COUNTERS: Final = (
    "native_gets",
    "chunks_fetched_together",
    "local_reads",
    "local_reads_missed",
    "fetched_bytes",
    "node_cache_bytes",
    "reads_hedged",
    "gets_pipelined",
    "bytes_read_in_place",
    "node_cache_written_bytes",
    "node_cache_skipped_bytes",
)

type Result = list[list[memoryview]]
"""The verified bytes of each range. If they are fewer than the range has, the engine has failed to read it."""


class Sink(Protocol):
    def end(self) -> bool:
        """Take the buffer back: no thread touches it afterwards. Returns whether it has all its bytes, verified."""


class Windows(Protocol):
    """How far an engine wants programs to be read ahead of, and the memory for that."""

    def ahead_bytes(self) -> int:
        """The readahead, of all streams together, that keeps the servers busy."""

    def wide_bytes(self, piece_bytes: int, is_fragment: bool, /) -> int:
        """As :meth:`ahead_bytes`, for chunks or fragments of this size if they need more; else 0."""

    def wants_extra(self) -> bool:
        """Whether large chunks were read ahead recently. If so, call :meth:`limit_extra` now and then."""

    def limit_extra(self, size_bytes: int, /) -> None:
        """The cache may grow by so much for their readahead. It shrinks here when that has ended."""


class NodeCaching(Protocol):
    """What an engine does with the cache on the node's disk (fs/engine/node_cache.c)."""

    def set_node_cache(self, directory: bytes, direct: bool, /) -> None:
        """Look for chunks there first. Misses wait for the first :meth:`set_room`.
        ``direct``: reads of more than 16 KiB do not fill the page cache."""

    def wants_room(self) -> bool:
        """Whether misses since the last :meth:`take_kept` have found little room, or none. It signals the eventfd."""

    def take_kept(self) -> tuple[list[int], int, int, int, int]:
        """Return what the engine has kept since the last call: by how much each folder has grown, the bytes of chunks
        in those files, and the errno of a write that has failed, or 0.

        Then the room that the engine still has, and the size of the files that wait to be written. An engine that has
        not used or wanted any room since the last call gives it up.
        """

    def set_room(self, more_bytes: int, expects_more: bool, asks_server: bool, /) -> None:
        """Add to the room for new files; a negative number takes all of it away. ``expects_more``: files that do not
        fit wait for the next call. ``asks_server``: misses are left to :meth:`take_misses` instead."""

    def take_misses(self) -> list[tuple[int, int, bytes]]:
        """A ticket, a target and a packed RANGE for each; those for which programs wait come first. :meth:`end_miss`
        must follow. At most 32 are taken and not ended."""

    def end_miss(self, ticket: int, data: memoryview | None, /) -> None:
        """Answer a miss that the engine has left to Python.

        ``data``: the verified bytes of the range. None: the engine fetches them from a chunkserver.
        """


class Engine(Windows, NodeCaching, Protocol):
    """The native read engine.

    Only :meth:`read_here` waits for a disk or a server. ``fragment`` is a fragment's place plus one, or 0 for a whole
    chunk.
    """

    def submit(self, ticket: int, ranges: bytes, is_ahead: bool = False, /) -> Result | None:
        """Read ranges, packed as RANGE. None: the result comes from :meth:`finished`. ``is_ahead``: they are fetched
        after those for which programs wait."""

    def fill(self, ticket: int, one_range: bytes, buffer: memoryview, bypasses_cache: bool, /) -> Sink | None:
        """Have the threads fill ``buffer``; :meth:`finished` says when they are done. None: only Python can read the
        range. ``bypasses_cache``: what they have to fetch from a server, they receive straight into the buffer."""

    def read_here(
        self, streams: Streams, node: int, size_bytes: int, extents: bytes, offset: int, buffer: memoryview, /
    ) -> bool | None:
        """Fill ``buffer`` from a file of this size with these extents, packed as EXTENT, and read ahead. Any thread may
        call this, and waits without the interpreter's lock. At most FUSE_IO_BYTES_MAX, within the file.

        None: the range has other bytes than those of chunks. False: the engine has failed. Raises what a signal's
        handler raises. No thread touches the buffer afterwards."""

    def finished(self) -> list[tuple[int, Result]]:
        """Call this first when the eventfd was signalled: only afterwards is it signalled again."""

    def peek(self, chunk: int, fragment: int, start: int, end: int, /) -> memoryview | None:
        """Cached bytes from ``start`` on, as far as one run has them."""

    def spend(self, chunk: int, fragment: int, start: int, end: int, /) -> None:
        """A program has got these bytes."""

    def put(self, chunk: int, fragment: int, start: int, data: memoryview, is_written: bool, /) -> None:
        """Copy verified blocks into the cache."""

    def clear(self) -> None: ...

    def set_map(self, salt: int, targets: bytes, groups: bytes, /) -> None:
        """See map_set_targets() and map_set_groups() in engine.h. Raises ValueError."""

    def wanted_links(self) -> list[int]:
        """Servers to dial. For each, :meth:`add_link` or :meth:`no_link` must follow."""

    def add_link(self, server: int, fd: int, session: object, owner: object, channel: object = None, /) -> None:
        """Continue a connection on a duplicate of ``fd``, and keep ``owner`` as long, which keeps ``channel``.
        Raises OSError."""

    def no_link(self, server: int, pause_ms: int, /) -> None:
        """The dial has failed. If the server has no other link, its reads go to other copies for so long."""

    def set_cut(self, server: int, is_cut: bool, /) -> None:
        """Whether this path is down. If so, what waits for it takes another route at once."""

    def work_of(self, server: int, /) -> tuple[int, int]:
        """All bytes that it has sent, and the microseconds in which it owed any."""

    def end_links(self) -> None:
        """Send nothing more on the present connections. Their reads are routed again."""

    def close_links(self, idle_ms: int, /) -> list[tuple[int, int]]:
        """Close those that have failed, or were unused for so long. Returns the server of each, and an errno or 0.
        Those whose servers are late begin to fail here, so call it often while :meth:`review` returns True."""

    def review(self) -> bool:
        """Move and hedge what waits for slow servers. Call it after each signal of the eventfd, and then often for as
        long as it returns True."""

    def trouble(self, chunk: int, fragment: int, /) -> tuple[int, bool]:
        """The target because of which a recent read of this has failed, or 0; and whether it was merely slow."""

    def forget_error(self, chunk: int, fragment: int, /) -> None:
        """Drop what :meth:`trouble` has of this, unless the target was merely slow."""

    def take_work(self) -> list[tuple[int, int, int, int, int]]:
        """Return the work since the last call, for each target.

        That is the target, its replies, their bytes, the microseconds until they began, and those in which its server
        owed any. The last comes with one target of each server.
        """

    def unlocated(self, target: int, /) -> list[tuple[int, int, int]]:
        """Target, number and size of chunks that may be on local disks, at most GET_MANY_CHUNKS_MAX. Unless ``target``
        is 0, they are those of one target, and :meth:`located` must follow."""

    def set_location(
        self, target: int, chunk: int, segment: int, position: int, hashes_offset: int, data_offset: int, /
    ) -> None: ...

    def located(self, target: int, remote_ms: int, /) -> None:
        """Chunks without a location are requested from the server; for ``remote_ms`` all of this target are."""

    def add_segment(self, key: int, fd: int, /) -> None: ...

    def recall_segments(self) -> None: ...

    def keep_neighbours(self, size_bytes: int, /) -> None:
        """A read fetches the 2 MiB around it, and the cache holds at least so much. 0: as in a new engine."""

    def free_idle(self, idle_ms: int, /) -> int:
        """Free some of the buffers that were unused for so long. Returns the bytes of the unused ones that are left."""

    def give_up(self, waited_ms: int, /) -> int:
        """Request from the servers what has waited so long for a local disk. Returns the number of such reads."""

    def limit_threads(self, count: int, /) -> None: ...

    def take_counts(self) -> list[int]:
        """The COUNTERS since the last call."""

    def close(self) -> object:
        """All reads fail from now on. Views stay valid."""


class Streams(Protocol):
    def advise(
        self,
        node: int,
        offset: int,
        end: int,
        limit: int,
        cache_bytes: int,
        shared_bytes: int,
        cold_bytes: int,
        is_certain: bool,
        wide_bytes: int,
        /,
    ) -> tuple[int, int, int]:
        """Record a read (struct reading of readahead.h). Returns start and end of what to fetch ahead, which may be
        nothing, and the step at whose multiples the requests should end."""


class Module(Protocol):
    def new_streams(self) -> Streams: ...

    def new_engine(
        self, cache_bytes: int, spent_bytes_max: int, threads: int, cores: int, timeout_ms: int, wake: int, /
    ) -> Engine:
        """Make a read engine.

        ``cores``: that the process can keep busy. ``wake``: an eventfd, which is signalled when there is something for
        Python to do. Raises OSError.
        """
