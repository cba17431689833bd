"""What the native extension and Python say to each other. Pure."""

import sys
from collections.abc import Callable, Collection, Sequence
from enum import IntFlag
from mmap import mmap
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.fs.native.given_interface import GivenNames, KernelNames
from shoalfs.fs.native.load_interface import Metering
from shoalfs.fs.native.miss_interface import Misses, ReaderLinks
from shoalfs.fs.native.read_interface import Reads
from shoalfs.mds import messages as m

type Shown = tuple[bytes, m.Inode, int, bool, bool]
"""An entry as the kernel receives it: the name, the inode as programs here see it, the cookie, and whether the kernel
may keep the name and the attributes while leases last."""

type OpenedFile = tuple[int | None, int, int, int, int]
"""Of a loaded file: its data version if the kernel's pages are current, seconds and nanoseconds of its access time, its
extents, and ``in_cache``."""

type RawRequest = tuple[int, int, int, int, int, int, bytes]
"""The opcode, the request's number, the node, user, group and thread, and the body."""

type NodeNames = Sequence[tuple[int, bytes | None]]
"""Names, each with the kernel's number of its directory. None: all names in it."""

type Copies = tuple[list[tuple[int, int, bytes, int]], list[tuple[int, bytes, int, bool]]]
"""Of inodes: the node, its parts, a struct fuse_attr, and the size that goes with the extents. Of names: the directory,
the name, its node or 0, and whether that is loaded with it."""

NOT_INHERITED: Final = -1
NO_USER: Final = -1
OUTSIDERS_MAX: Final = 16

SharedTimes = tuple[int, int, float]
"""The last three fields of :class:`~shoalfs.fs.meta.shared_inodes.Times`."""


class Part(IntFlag):
    """What the extension may answer from the record of an inode (`fs/native/cache/records.h`)."""

    OPENS = 1  # opens for reading, their closes, and reads of inline bytes
    ATTRIBUTES = 2
    XATTRS = 4  # the answer that an inode has no extended attributes
    EXTENTS = 8
    GRANTED = 16  # the attributes of a directory in which it creates files; it updates them, so they outlast names
    LOADED = 32  # Python keeps nothing of the file, whose parts and name end together
    ALL = 63
    SPARING = 64  # no part: of all names of a directory, only the missing and the single ones end


class Buffered(NamedTuple):
    """A file that the native extension has buffered: the fields of `fs/native/create/buffered_handover.c`."""

    parent_node: int
    name: bytes
    ino: InodeId
    handle: int
    mode: int
    umask: int
    flags: int
    uid: int
    gid: int
    is_closed: bool
    made_ns: int
    written_ns: int
    data: bytes  # the one run that was written; only in its first version
    attributes: tuple[int | None, int | None, int | None, int, int, int]  # the first fields of NewAttributes
    directory_ns: int
    is_flushed: bool  # it has a place among the closed files, although its handle may not be released
    is_synced: bool  # it is taken over for an fsync
    offset_bytes: int  # where the run of written bytes begins
    hole_end_bytes: int  # its size, if it ends with a hole; else 0
    keeps_place: bool  # a later close may not take another place
    is_flushed_empty: bool  # all its bytes were written after the close that gave it the place
    was_read: bool  # through its handle
    origin_node: int  # the directory from which it was moved; 0: none
    origin_ns: int
    allocated_bytes: int = 0  # the end of what fallocate has promised
    place: int = 0  # its number in the queue, if it has one
    version: int = 0  # how many changes of its name, times or mode have taken places of their own
    mapped: m.Credentials | None = None  # added by Python: see :meth:`Creates.create_only_for`
    claimed_ns: int | None = None  # likewise, if its name is claimed: the leader's time when it got the name

    @property
    def leased_ns(self) -> int | None:
        """The time that it gives its directory; None if that is shared, so that the leader dates it."""
        return self.directory_ns if self.claimed_ns is None else None

    def request(self, parent: InodeId, data: bytes = b"", mapped: m.Credentials | None = None) -> m.Create:
        """What the file has become. The kernel has allowed it, so the leader need not know the user's groups."""
        given = m.NewAttributes(*self.attributes, self.leased_ns, self.is_closed, self.claimed_ns)
        who = mapped or self.mapped or m.Credentials(self.uid, self.gid, (), self.uid != 0)
        return m.Create(who, parent, self.name, self.mode, True, self.umask, self.ino, data, attributes=given)

    def change_since(self, before: Buffered, old_parent: InodeId, parent: InodeId) -> m.Step:
        """The step that makes this version of the file from the one before: a rename, or a change of times or mode."""
        who = m.Credentials(self.uid, self.gid, (), self.uid != 0)
        mode, _, _, atime_ns, mtime_ns, ctime_ns = self.attributes
        if (old_parent, before.name) != (parent, self.name):
            op, body = m.Op.RENAME, msgspec.msgpack.encode(m.Rename(who, old_parent, before.name, parent, self.name))
        else:
            new_mode = None if mode == before.attributes[0] else mode
            new_atime_ns = None if atime_ns == before.attributes[3] else atime_ns
            request = m.SetAttr(who, self.ino, new_mode, atime_ns=new_atime_ns, mtime_ns=mtime_ns)
            op, body = m.Op.SETATTR, msgspec.msgpack.encode(request)
        return m.Step(op, msgspec.Raw(body), self.ino, InodeId(0), ctime_ns)

    def with_handle_of(self, later: Buffered) -> Buffered:
        """This version of the file, open or closed as a later one is."""
        fields = ("handle", "flags", "is_closed", "is_synced", "keeps_place", "was_read")
        return self._replace(**{name: getattr(later, name) for name in fields})

    def dating_step(self, origin: InodeId) -> m.Step:
        """The step that gives the directory from which it was moved the times of that rename."""
        body = msgspec.msgpack.encode(m.SetAttr(self.request(origin).who, origin, mtime_ns=m.NOW))
        return m.Step(m.Op.SETATTR, msgspec.Raw(body), origin, InodeId(0), self.origin_ns)


class Records(Protocol):
    """The records of inodes and names (`fs/native/cache/records.h`). An offer holds until it is invalidated."""

    def invalidate(self, nodes: Sequence[int] | None, names: NodeNames | None, parts: Part, /) -> list[tuple[int, int]]:
        """End these ``parts`` of the inodes, and the names with the ATTRIBUTES of their directories, in one step. None
        stands for all, but for loaded files only with LOADED, or with OPENS if they are open. Returns when no earlier
        reply about them is left to write: the files whose handles Python counts from now on, with their numbers."""

    def copies(self) -> Copies:
        """All records, for `fs/vfs/cache_check.py`."""

    def offer(self, node: int, keep: bool, data: bytes | memoryview | None = None, is_watched: bool = False, /) -> bool:
        """From now on the extension opens the inode for reading, flushes and closes it. keep: the kernel's cached pages
        of it are current. data: all its contents, as bytes or a memoryview, so that the extension answers its reads
        too; None releases earlier data. is_watched: see :meth:`just_used`. False if the file is loaded, or there is no
        room."""

    def just_opened(self) -> list[int]:
        """Inodes that the extension has opened since the last call, except with O_NOATIME; each once, in no order."""

    def just_used(self) -> list[int]:
        """As :meth:`just_opened`, the watched files that it has opened in any way, or closed. None is left out."""

    def count_open(self) -> int:
        """How many of the handles that the extension has opened, and counts, are still open."""

    def offer_name(self, parent: int, name: bytes, attributes: bytes, /) -> bool:
        """From now on the name refers to the inode with these attributes (a struct fuse_attr), or does not exist if
        they are empty. False if there is no memory."""

    def offer_single(self, parent: int, name: bytes, node: int, /) -> None:
        """A name in a shared directory, which the kernel may not cache. The inode's attributes are offered apart."""

    def offer_shared(self, node: int, attributes: bytes, is_bare: bool, times: SharedTimes, /) -> None:
        """A shared directory that is not offered yet (`fs/native/cache/shared.h`). No invalidation ends this."""

    def withdraw_shared(self, node: int, /) -> SharedTimes | None:
        """End the offer of a shared directory. Returns its times as they are now, or None."""

    def is_in_long_run(self, thread: int, /) -> bool:
        """Whether the thread has just changed many names without a pause (`fs/native/cache/shared.h`)."""

    def set_clock(self, offset_ns: int, /) -> None:
        """From now on the time of day is CLOCK_BOOTTIME plus this (`mds/client/cluster_clock.py`)."""

    def offer_attributes(self, node: int, attributes: bytes, /) -> None:
        """Set the attributes of the inode, a struct fuse_attr."""

    def offer_listed(self, parent: int, entries: list[Shown], /) -> None:
        """Offer name and attributes of each entry for which the kernel may cache both. entries: as for
        pack_entries()."""

    def offer_bare(self, nodes: Sequence[int], /) -> None:
        """Report from now on that these inodes have no extended attributes and no access control list."""

    def offer_acl(self, node: int, acl: bytes, /) -> None:
        """Add the access control list, or its absence (empty), to the inode's attributes, if those are offered. It ends
        with them."""

    def unread_files(self, before_s: int, /) -> bytearray:
        """The loaded files with an earlier access time, as an array of 64-bit numbers."""

    def take_shown(self) -> list[int]:
        """Files that are no longer loaded, and whose attributes the kernel may still cache from that time."""

    def opened_file(self, node: int, /) -> OpenedFile | None:
        """Return the extension's record of a loaded file, or None if the file is not loaded."""

    def set_loaded_atime(self, node: int, atime_ns: int, /) -> bool:
        """Set the access time of a loaded file. Returns False if the file is not loaded."""


class Loading(Misses, Protocol):
    """The extension's table of loaded files (``loaded.c``, ``loaded_replies.c``)."""

    def opened(self) -> int:
        """How many opens were answered here."""

    def offer_pieces(self, node: int, size_bytes: int, extents: bytes, /) -> bool:
        """As in :class:`Reads`."""

    def load(
        self,
        parent: int,
        name: bytes,
        inode: m.Inode,
        data_version: int,
        keep: bool,
        is_bare: bool,
        in_cache: bool,
        data: bytes,
        extents: bytes,
        /,
    ) -> None:
        """Add a file, with all its bytes or with all its extents, packed as struct extent. keep: the kernel's pages of
        it are current. A file that is there already gets only its bytes back. Without memory nothing is added."""

    def not_loaded(self, names: bytes, with_data: bool, /) -> tuple[list[InodeId], int, int]:
        """Parse the payload of a Listing.

        Returns the inodes that are not loaded, the number of names, and the last cookie. ``with_data``: an inline file
        is loaded only if its bytes are still there. Raises ValueError.
        """

    def check_opens(self, root_uid: int | None, /) -> None:
        """Ids are mapped, unless ``root_uid`` is None: leave those opens of loaded files to Python for which the
        kernel's check may not be the leader's. ``root_uid``: the owner of root's files, or NO_USER."""

    def show_outsiders(self, uids: tuple[int, ...], /) -> None:
        """Python shows some inodes of NOBODY as an outsider's (`fs/vfs/outsiders.py`). So until the next check_opens(),
        the attributes of NOBODY's inodes are left to Python, except for those of loaded files: with a mark they are
        shown as they are, and without one as the caller's, if that is one of these at most OUTSIDERS_MAX users."""

    def load_fetched(
        self,
        parent: int,
        names: bytes,
        inos: tuple[InodeId, ...],
        left_out: set[InodeId],
        items: bytes,
        payload: bytes | memoryview,
        /,
    ) -> tuple[int, list[tuple[int, bytes, bytes, bytes]]]:
        """Load the packed ``items`` of the reply to a FETCH_FILES for ``inos``, which are in the order of ``names``.
        ``parent`` 0: each name has its own in place of the cookie. Returns the number of items, and parent, name, item
        and inline bytes of those that were left out, are known or are unusual. Raises ValueError."""

    def idle_files(self, idle_s: float, bytes_max: int, /) -> bytearray:
        """What to evict, as an array of 64-bit numbers. Of directories that were not used for so long: the files whose
        inline bytes are here; and all files, as long as the rest would take more than bytes_max."""

    def loaded_bytes(self) -> int:
        """The memory that the loaded files take."""

    def loaded_in(self, directory: int, /) -> int:
        """How many of its files are loaded."""

    def prefetch_loaded(self, parent: int, name: bytes, /) -> bool:
        """Fetch the chunks of a small file that is about to be read. False: it is not loaded."""

    def loaded_name(self, node: int, /) -> tuple[int, bytes, int] | None:
        """The directory, the name and the number of names of a file, if it is loaded."""

    def loaded_counts(self) -> tuple[int, int]:
        """Lookups and first opens of loaded files."""


class Expiring(Protocol):
    """The extension's grants of expiring names (``expiring.c``), for `fs/meta/expiring_names.py`.

    A directory is the kernel's number; 0 stands for all.
    """

    def expire_names(self, timeout_s: float, is_inherited: bool, /) -> bool:
        """From now on the extension grants existing names in its replies to LOOKUP. False: there is no kernel."""

    def grant_names(self, thread: int, directory: int, names: list[bytes], /) -> bool:
        """Record that the kernel gets them. False: the directory is paused, or the thread cannot be tracked."""

    def age_names(self) -> None:
        """Add one to the age of all names."""

    def name_age(self, directory: int, name: bytes | None, /) -> int:
        """The age since the name was last granted, or less. ``name`` None: any name."""

    def pause_names(self, directory: int, is_paused: bool, /) -> None:
        """Begin or end a time without grants. Returns when no earlier reply is left to write."""

    def threads_with_names(self, directory: int, /) -> list[int]:
        """The threads whose last request was answered with granted names."""


class Threads(Expiring, Protocol):
    """What the extension knows of the threads that send requests (``askers.c``)."""

    def listen_to(self, thread: int, /) -> int:
        """Start recording the thread's requests. Returns the current counter, for has_asked()."""

    def has_asked(self, thread: int, since: int, /) -> bool:
        """Whether the thread is known to have sent a synchronous request since that value of the counter."""

    def entries_sent(self, within_s: float, /) -> bytes:
        """Each thread whose last request was answered here with an entry in this time: see `replies_in_flight.py`."""


class Creates(Protocol):
    """The files that the extension creates itself (``creates.c``, ``buffered_handover.c``)."""

    def on_buffered(self, take: Callable[[int, bool], None], /) -> memoryview:
        """Register take(node, over). It is called before Python gets a request that concerns files created here: one
        file, all files of a directory, or all files (0). It must call take_buffered(). over: the extension creates no
        more files in that directory until it is granted again.

        Returns the last place in the queue that was taken, as a 64-bit number that Python raises, too."""

    def create_in(
        self, node: int, names: Sequence[bytes] | None, gid: int, permitted: int, acl: bytes, kind: int = 0, /
    ) -> bool:
        """From now on the extension creates files in this directory. names: all that exist in the directory or may
        exist; None if it is shared, and only the names of :meth:`offer_claimed` are free. gid: the group that they
        inherit. permitted: the permission bits of the default access control list, which replace the umask. Either may
        be NOT_INHERITED. acl: the directory's own list, which the kernel requests before each create. kind: unless it
        is 0, changes of its closed files may be steps, and the extension renames them between leased directories of
        the same kind. False if the table is full,
        or the directory is granted already."""

    def offer_claimed(self, node: int, name: bytes, /) -> int:
        """Let the extension give this name in a shared directory to one file, until :meth:`may_exist`. Returns how many
        names it has used there since the last call."""

    def create_only_as(self, ids: tuple[Collection[int], Collection[int]] | None, /) -> None:
        """From now on new files get only these owners and groups, at most OWNERS_MAX of each; None: any."""

    def create_only_for(self, node: int, uid: int, gid: int, owner: int, group: int, /) -> None:
        """In this directory, create files only for the caller with this uid (or NO_USER) and gid. They are shown with
        this owner and group, which only Python changes."""

    def may_exist(self, node: int, name: bytes, /) -> None:
        """Record that the name may exist in this directory, if that is granted."""

    def create_no_more(self, node: int, /) -> None:
        """End the grant of this directory. The caller must take over the files created there."""

    def describe(self, node: int, attributes: bytes, /) -> None:
        """Set the attributes of a granted directory, a struct fuse_attr with all changes that Python knows. The
        extension adds its own creates."""

    def give_numbers(self, first: int, count: int, /) -> None:
        """Provide inode numbers for new files. They replace the unused ones."""

    def limit_buffered(self, bytes_max: int, files_max: int, /) -> int:
        """Accept no more bytes, or files, than this. Returns the most bytes that it may have from now on."""

    def is_crowded(self) -> bool:
        """Whether it is near these limits. It then passes on the lookups of missing names."""

    def buffered_in(self, node: int, /) -> tuple[int, int]:
        """How many of its files have their names in this leased directory, and the last time that they gave it."""

    def numbers_left(self) -> int:
        """How many inode numbers are unused."""

    def wake_at_close(self, fd: int, /) -> bool:
        """Write to this eventfd (-1: none) when the next file is closed. False: it may have closed ones now."""

    def queue_closed(self, spared_ns: int, /) -> list[tuple[Any, ...]]:
        """Return what has taken places since the last call, in their order, with the fields of :class:`Buffered`. It
        stays here, and no longer changes. If ``spared_ns`` is not 0, the last file is left out until its release, and
        for one more call, unless it is older."""

    def take_buffered(self, node: int, open_before_ns: int = 0, /) -> list[tuple[Any, ...]]:
        """Take over this file, those of this directory, or all (0): the last version of each, as :class:`Buffered`.
        With ``open_before_ns``, only those without a place that were created before that time."""

    def end_committed(self, place: int, /) -> list[InodeId]:
        """Drop and return the queued files that are not open, and have no later place than this."""


class Journaling(Protocol):
    """The extension's entries in the journal (``journal.c``)."""

    def use_journal(
        self, memory: mmap, fd: int, start_bytes: int, first_handle: int, catch_up: Callable[[], None], /
    ) -> None:
        """From now on record each file that is created here, with its bytes in the memfd from that offset on.
        ``catch_up`` is called when a request waits for :meth:`buffered_recorded`, or for room in the journal."""

    def journal_entries(self) -> bytes:
        """The last entry of each version of each file, until :meth:`buffered_recorded` has followed its end."""

    def read_entry(self, state: bytes, /) -> tuple[int, int, tuple[Any, ...]]:
        """Decode an entry of a predecessor: the number and the opcode of the last request that must not be applied
        twice, and the fields of :class:`Buffered`. Raises ValueError."""

    def buffered_recorded(self) -> None:
        """The journal has the end of the files that were taken or dropped, and the directories that were granted."""


class BurstCounts(Protocol):
    """The level of each thread's closes and changes of names (``bursts.h``)."""

    def define_bursts(self, threshold: float, falls_per_s: float, /) -> None:
        """From now on the extension passes on the closes and changes of a thread whose level is lower."""

    def is_in_burst(self, thread: int, /) -> bool:
        """Whether its level has reached the threshold."""

    def count_in_burst(self, thread: int, /) -> None:
        """Raise its level by one. It has not fallen since :meth:`is_in_burst`."""


class Tables(Records, Threads, KernelNames, Protocol):
    """What is answered without Python because it was offered before."""

    def believe_until(self, boottime_s: float, /) -> None:
        """Set when the leases expire, in seconds of CLOCK_BOOTTIME. After that the extension answers nothing."""


class Active(Creates, Loading, Protocol):
    """How the extension takes files over."""


class Gathering(Protocol):
    """The writes that the extension gathers (``gathering.c``)."""

    def on_writes(
        self, ask: Callable[[int, int, int, bool, int], None], take: Callable[[bool], None], wake: int, /
    ) -> None:
        """Register ask(handle, offset, size, is_full, thread) for a WRITE that the extension may not accept; it tries
        again afterwards. take(ends) is called before Python gets a request that may see gathered writes, and must call
        take_writes(ends). An exception of either ends the process. ``wake``: an eventfd, or -1."""

    def record_writes(self, memory: mmap, size_bytes: int, entry_bytes_min: int, position: int, /) -> None:
        """Record writes in this memory before their replies, from ``position`` on. There must be no permit."""

    def permit_writes(
        self,
        handle: int,
        node: int,
        start: int,
        end: int,
        window_bytes: int,
        bytes_max: int,
        bytes_due: int,
        recorded_bytes: int,
        /,
    ) -> None:
        """Accept writes of the handle to the bytes [start, end), until the runs have ``bytes_max``; write to ``wake``
        when they have ``bytes_due``. This replaces its earlier permit. Beyond GATHERED_HANDLES_MAX it does nothing.

        Unless ``recorded_bytes`` is 0, its writes are recorded, and the extension counts as full after that many bytes.
        """

    def keep_slabs(self, size_bytes: int, lends: bool, /) -> None:
        """Gather long streams in huge pages, and keep so much of those for reuse. 0, as at first: use only the heap.
        ``lends``: Linux may take the memory of those that are unused now, if it needs that."""

    def take_writes(self, ends: bool, /) -> tuple[list[tuple[int, int, memoryview | bytearray, int, int]], int]:
        """Hand the gathered writes over to Python.

        Returns the handle, offset, bytes, number of writes and time of each run, in order, and where they end in the
        recorder. Bytes that came in small writes are in a bytearray. ``ends``: all permits end.
        """


class Shim(Tables, Active, Journaling, BurstCounts, Reads, ReaderLinks, Gathering, Metering, GivenNames, Protocol):
    """The whole extension: its parts, and the functions of ``fuse_shim.c`` and ``entries.c``."""

    def install(
        self,
        take: Callable[[int, int, int, int, int, int, bytes], bool],
        opcodes: bytes,
        flags: int,
        max_background: int,
        /,
    ) -> None:
        """Pass requests with these opcodes to take(opcode, unique, nodeid, uid, gid, pid, body) -> bool; False passes
        the request on to libfuse. Those flags that the kernel supports are added to the reply to INIT."""

    def detach(self) -> None:
        """End the session: intercept no more requests, and never write to its descriptor again."""

    def reply(self, unique: int, error: int, body: bytes, /) -> bool:
        """Answer a request that was taken, once. False if the kernel does not wait for it any more. Raises OSError."""

    def reply_and_peek(self, unique: int, body: bytes, node: int, unlinked_ns: int, /) -> RawRequest | None:
        """Within take(): answer a request. Returns the next one if it comes at once, is for take() too, and cannot
        concern a new file, while leases last. It may be answered in the same way; otherwise it is received as usual.
        ``node``, unless 0: the request has changed this directory, whose attributes the kernel discards first.
        ``unlinked_ns``, unless 0: the extension's copy of them has one file less from that time on."""

    def take_trace(self, for_s: float, /) -> tuple[bytes, int]:
        """The requests that were answered since the last call, and for how many each stands (core/trace.h). Tracing
        goes on for ``for_s``."""

    def claim_traced(self, unique: int, /) -> tuple[int, int, int] | None:
        """Python times this request itself. Returns its user, its thread and the offset of a READ, if it is traced."""

    def current(self) -> tuple[int, int, int, bytes, int] | None:
        """The request that libfuse is processing: opcode, number, node, at most 64 bytes of its body, and thread. Valid
        in a handler until its first await."""

    def save(self) -> bytes:
        """The same request as it came: its header, and that part of its body."""

    def resume(self, saved: bytes) -> None:
        """Make a saved request the current one again, for a handler that begins late."""

    def granted(self) -> int | None:
        """The flags that were added to the reply to INIT. None if the extension has seen no INIT: then pyfuse3's calls
        bypass it."""

    def pause_threads(self) -> None:
        """Return when no receiving thread reads or answers a request any more."""

    def use_threads(self, count: int, score: int = ..., /) -> None:
        """Let so many threads receive requests while most are reads of leased files. Call this after INIT. ``score``:
        with a low one they begin sooner (``receivers.c``), for tests."""

    def serve(self, limit: int, /) -> int:
        """Answer at most this many requests. Returns 1: a request waits for pyfuse3; 0: there is none; 2: there may be
        more; -1: unknown, because libfuse receives the requests."""

    def linger(self, events: int, timeout_s: float, /) -> bool:
        """Call instead of letting the event loop sleep on its epoll descriptor: answers requests meanwhile. True: one
        waits for pyfuse3. False: the event loop has work, or the timeout has ended."""

    def keep_names(self, entry_s: float, attr_s: float, /) -> None:
        """Set how long the kernel may cache the extension's replies, within the leases. 0: not at all."""

    def keep_opens(self, memory: mmap, /) -> None:
        """From now on, record each handle that the extension opens in this mapping."""

    def looked_up(self) -> int:
        """How many lookups the extension has answered."""

    def created(self) -> int:
        """How many files the extension has created."""

    def found_bare(self) -> int:
        """How many requests for extended attributes the extension has answered."""

    def pack_dirents(
        self,
        names: bytes | bytearray | memoryview,
        kinds: bytes,
        cookie: int,
        size_bytes: int,
        handle: int = 0,
        eof: bool = False,
        /,
    ) -> bytes:
        """The reply to a READDIR from the payload of a Listing.
        With a ``handle`` the extension may answer the requests that read on (cache/dirents.h). Raises ValueError."""

    def pack_entries(self, entries: list[Shown], entry_s: float, attr_s: float, /) -> bytes:
        """The body of the reply to a READDIRPLUS. entries: a list of (name, inode, cookie, keeps_name,
        keeps_attributes); where these are true, the kernel may keep the name and the attributes for so long."""


class NothingNative(Tables):
    """Stands in for the extension in the Python client, which has no kernel to answer: nothing is taken."""

    def invalidate(self, nodes: Sequence[int] | None, names: NodeNames | None, parts: Part, /) -> list[tuple[int, int]]:
        return []

    def copies(self) -> Copies:
        return [], []

    def unread_files(self, before_s: int, /) -> bytearray:
        return bytearray()

    def take_shown(self) -> list[int]:
        return []

    def offer(self, node: int, keep: bool, data: bytes | memoryview | None = None, is_watched: bool = False, /) -> bool:
        return False

    def just_opened(self) -> list[int]:
        return []

    def just_used(self) -> list[int]:
        return []

    def count_open(self) -> int:
        return 0

    def believe_until(self, boottime_s: float, /) -> None:
        pass

    def offer_name(self, parent: int, name: bytes, attributes: bytes, /) -> bool:
        return False

    def offer_single(self, parent: int, name: bytes, node: int, /) -> None:
        pass

    def offer_shared(self, node: int, attributes: bytes, is_bare: bool, times: SharedTimes, /) -> None:
        pass

    def withdraw_shared(self, node: int, /) -> SharedTimes | None:
        return None

    def is_in_long_run(self, thread: int, /) -> bool:
        return False

    def set_clock(self, offset_ns: int, /) -> None:
        pass

    def offer_attributes(self, node: int, attributes: bytes, /) -> None:
        pass

    def offer_listed(self, parent: int, entries: list[Shown], /) -> None:
        pass

    def offer_bare(self, nodes: Sequence[int], /) -> None:
        pass

    def offer_acl(self, node: int, acl: bytes, /) -> None:
        pass

    def listen_to(self, thread: int, /) -> int:
        return 0

    def entries_sent(self, within_s: float, /) -> bytes:
        return b""

    def has_asked(self, thread: int, since: int, /) -> bool:
        return False

    def expire_names(self, timeout_s: float, is_inherited: bool, /) -> bool:
        return False

    def grant_names(self, thread: int, directory: int, names: list[bytes], /) -> bool:
        return False

    def age_names(self) -> None:
        pass

    def name_age(self, directory: int, name: bytes | None, /) -> int:
        return sys.maxsize

    def pause_names(self, directory: int, is_paused: bool, /) -> None:
        pass

    def threads_with_names(self, directory: int, /) -> list[int]:
        return []

    def is_given(self, parent: int, name: bytes, /) -> bool:
        return False

    def given_in(self, parent: int, age: int, count_max: int, /) -> list[bytes] | None:
        return []

    def opened_file(self, node: int, /) -> OpenedFile | None:
        return None

    def set_loaded_atime(self, node: int, atime_ns: int, /) -> bool:
        return False
