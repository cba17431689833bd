"""Handles: what this mount has open: file handles, and the number of handles on each inode.

Files that were offered to the native extension are opened and closed there, without Python code. Either the extension
counts the opens of an inode, or this module does: before the number is read here, the extension's count is taken over
(`fs/meta/invalidation.py`). Handles that the extension opens have numbers of their own
(OPENED_NATIVELY and up). Such a handle becomes a :class:`FileHandle` when something is done with it.
"""

import errno
import os
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import trio
from msgspec import Struct

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.tally import Counting, Tally
from shoalfs.fs.base.root import Root
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.invalidation import Invalidator
from shoalfs.fs.meta.mappings import Mappings
from shoalfs.fs.native.interface import NothingNative, Part, Shown, Tables
from shoalfs.transport.waiting import Lock

OPENED_NATIVELY: Final = 1 << 63  # the first number of handles that the native extension opens


class Unrepeated(NamedTuple):
    """A WRITE that `fs/fuse/cleared_tails.py` has refused. ``thread`` None: that has gone on without it."""

    offset_bytes: int
    data: Buffer
    thread: int | None


class FileHandle(Struct):
    """One open(2). ``append`` and ``sync`` are as at the open: a WRITE brings its own flags."""

    file: FileData
    read: bool
    write: bool
    append: bool  # O_APPEND: its writes pass the page cache, also after fcntl(2) has cleared the flag
    sync: bool  # O_SYNC, O_DSYNC or `-o sync`: each write is durable
    lost: bool = False  # fenced: a lock that may have protected its reads or writes was lost while it was open
    losses_seen: int = 0  # see `fs/pending/queue/losses.py`
    is_direct: bool = False  # the native extension has expected a small file, and lets writes pass the page cache
    has_pages: bool = True  # False: the kernel drops its pages of the file at this open
    was_closed: bool = False  # close(2) was called; a mapping or a duplicate may keep the handle
    refusal: int = 0  # the errno of mapped pages that were refused, until an fsync of this handle has returned it
    appending: Lock | None = None  # made by the first append
    unrepeated: tuple[Unrepeated, ...] = ()
    refused_size_bytes: int | None = None  # of the last truncation, if `fs/fuse/refused_writes.py` has refused it
    flags: int | None = None  # of open(2); None if an earlier process of the mount has answered that
    foreign_changes: int | None = None  # the file's counter at the open

    @classmethod
    def opened(cls, file: FileData, flags: int, losses_seen: int) -> FileHandle:
        """Make a handle for a file that was opened with these flags of open(2)."""
        access = flags & os.O_ACCMODE
        is_append, is_sync = bool(flags & os.O_APPEND), bool(flags & (os.O_SYNC | os.O_DSYNC))
        read, write = access != os.O_WRONLY, access != os.O_RDONLY
        handle = cls(file, read, write, is_append, is_sync, losses_seen=losses_seen, flags=flags)
        handle.foreign_changes = file.foreign_changes
        return handle

    def check_locks(self) -> None:
        """Raise PosixError(EIO) if a lost lock has fenced this handle.

        A call that has waited checks again before it changes the file.
        """
        if self.lost:
            raise PosixError(errno.EIO, "a lock of this client was lost while the file was open: open it again")


@dataclass
class OpenHandles:
    """The tables. Numbers increase and are never reused, so that a late request for a closed handle finds nothing
    instead of another handle."""

    native: Tables = field(default_factory=NothingNative)
    mappings: Mappings = field(default_factory=Mappings)
    on_watched: Callable[[InodeId], None] = lambda ino: None  # see :meth:`ChangingFiles.watch`
    watched: set[InodeId] = field(default_factory=set)  # the open files that got that call; only with a supervisor
    invalidator: Invalidator = field(init=False)
    _next: int = 1
    _files: dict[int, FileHandle] = field(default_factory=dict)
    # Handles on each open inode, except for those that the native extension still counts. Invariant: no zero
    # entries; inodes in here are not offered.
    _held: dict[InodeId, int] = field(default_factory=dict)
    # Inodes that were reported to the leader as open here, in any way: it needs a report when they are closed. An open
    # inode that is not in here is leased, and the leader recalls it before its last name is removed
    # (docs/internals/leases.md).
    registered: set[InodeId] = field(default_factory=set)
    # Inodes of which this mount is removing a name. Invariant: no zero entries.
    unlinking: Counter[InodeId] = field(default_factory=Counter)
    # Inodes with a write(2) in progress that waits for the leader. Their pages are locked, and a commit of another
    # client may wait until they are dropped.
    _waiting_writes: Tally[InodeId] = field(default_factory=Tally)
    _until_writes: dict[trio.CancelScope, set[InodeId]] = field(default_factory=dict)  # see :meth:`until_write_waits`
    # Open files of which a lock was lost. Invariant: each is in ``_held``.
    _lost: set[InodeId] = field(default_factory=set)
    # Open files with refused pages of which no program knows, and the errno: see `fs/vfs/refused_stores.py`.
    unreported: dict[InodeId, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.mount_at(Root())
        self.invalidator = Invalidator(self)
        self.has: Callable[[int], bool] = self._files.__contains__
        self.file: Callable[[int], FileHandle] = self._files.__getitem__
        # The open inodes, without native opens: of a file with only these, all that is kept could be fetched again.
        self.held: Collection[InodeId] = self._held.keys()
        self.is_held: Callable[[InodeId], bool] = self._held.__contains__

    def mount_at(self, root: Root) -> None:
        """Set the mount's root, by which ``node_of`` and ``inode_of`` translate to the kernel's numbers and back."""
        self.node_of: Callable[[InodeId], int] = int if root == Root() else root.node  # int is several times as fast
        self.inode_of = root.to_inode

    def add_native_opens(self, ino: InodeId, count: int) -> None:
        self._held[ino] = self._held.get(ino, 0) + count

    def offer(
        self, ino: InodeId, *, is_watched: bool, keep: bool = True, data: bytes | memoryview | None = None
    ) -> bool:
        """Let the native extension open the file for reading, and close it. Everything that an open would fetch must be
        known, and the offer must be invalidated before that changes. ``keep``: the kernel's pages of the file, if it
        has any, are current. ``data``: all bytes of the file, so that the extension reads it, too; None: it does not,
        or no longer. Returns False if the file was not offered."""
        assert ino not in self._held, ino
        return self.native.offer(ino, keep, data, is_watched)

    def offer_name(self, directory: InodeId, name: bytes, attributes: bytes) -> None:
        """Let the native extension look up the name, which leads to the inode with these attributes (struct fuse_attr;
        empty: it does not exist). Each must be invalidated before it changes."""
        self.native.offer_name(self.node_of(directory), name, attributes)

    def offer_attributes(self, ino: InodeId, attributes: bytes) -> None:
        """As :meth:`offer_name`, of an inode whatever its name is."""
        self.native.offer_attributes(self.node_of(ino), attributes)

    def offer_listed(self, directory: InodeId, entries: list[Shown]) -> None:
        """As :meth:`offer_name`, of the entries of a listing of which a kernel might cache both name and attributes."""
        self.native.offer_listed(self.node_of(directory), entries)

    def offer_bare(self, inos: Sequence[InodeId]) -> None:
        """Let the extension answer requests for the extended attributes of these inodes, until they are invalidated.

        The inodes must be leased, and have no extended attribute and no access control list.
        """
        self.native.offer_bare([*map(self.node_of, inos)])

    def open_inodes(self) -> tuple[InodeId, ...]:
        self.invalidator.invalidate(None, (), Part.OPENS)
        return tuple(self._held)

    def reported(self) -> tuple[InodeId, ...]:
        """The open inodes that are reported to a new leader. The newest come first, because they are closed soonest,
        and a release that overtakes its report has no effect."""
        self.invalidator.invalidate(None, (), Part.OPENS)
        return tuple(reversed(self._held))

    def hold(self, ino: InodeId) -> None:
        """Add a handle on the inode, until :meth:`unhold`."""
        self.invalidator.opens(ino)
        self._held[ino] = self._held.get(ino, 0) + 1

    def unhold(self, ino: InodeId) -> bool:
        """Remove a handle on the inode. Returns whether it was the last."""
        assert self._held[ino] > 0, ino
        self._held[ino] -= 1
        if self._held[ino]:
            return False
        del self._held[ino]
        self._lost.discard(ino)
        return True

    def has_unregistered(self) -> bool:
        """Whether something is open that the leader does not know of."""
        return self.native.count_open() > 0 or not self._held.keys() <= self.registered

    def count(self) -> int:
        """All handles, with those that are released and count as open until their commit."""
        return self.native.count_open() + sum(self._held.values())

    def waiting_write(self, ino: InodeId) -> Counting:
        """Return a context within which a write to the inode counts as waiting for the leader."""
        for scope, inos in self._until_writes.items():
            if ino in inos:
                inos.remove(ino)
                scope.cancel()
        return self._waiting_writes.during((ino,))

    @contextmanager
    def until_write_waits(self, inos: set[InodeId]) -> Iterator[None]:
        """Cancels the block when a write to one of the inodes begins to wait for the leader, and takes that out."""
        with trio.CancelScope() as scope:
            self._until_writes[scope] = inos
            try:
                yield
            finally:
                del self._until_writes[scope]

    def has_waiting_write(self, ino: InodeId) -> bool:
        return ino in self._waiting_writes

    def holders(self, ino: InodeId) -> int:
        self.invalidator.opens(ino)
        return self._held.get(ino, 0)

    def open_for_writing(self) -> set[InodeId]:
        return {handle.file.ino for handle in self._files.values() if handle.write}

    def add_file(self, handle: FileHandle) -> int:
        number, self._next = self._next, self._next + 1
        self._put(number, handle)
        return number

    def adopt(self, number: int, handle: FileHandle) -> None:
        """Take over a handle that was opened, or created, natively, because something is done with it."""
        handle.lost |= handle.file.ino in self._lost
        self._put(number, handle)

    def lose(self, inos: Iterable[InodeId], *, fences_writers: bool = True) -> None:
        """Locks on these files were lost: all handles that are open on them become unusable. So do all handles for
        writing, because a lock may protect any file, and any process may work for its owner."""
        gone = set(inos)
        self._lost.update(ino for ino in gone if self.holders(ino))
        for number, handle in self._files.items():
            handle.lost |= handle.file.ino in gone or (fences_writers and handle.write)
            if handle.lost and handle.read and handle.write:
                self.mappings.fenced[number] = handle.file.ino
        for ino in gone:
            self.invalidator.contents(ino)

    def refuse_stores(self, ino: InodeId, code: int) -> None:
        """Mapped pages of the file were refused: all its handles for writing get this errno."""
        self.unreported[ino] = code
        for handle in self._files.values():
            if handle.write and handle.file.ino == ino:
                handle.refusal = code

    def end_refusal(self, ino: InodeId) -> bool:
        """The refusal of the file's pages is being reported. Returns whether this is the first report."""
        return self.unreported.pop(ino, None) is not None

    def is_only_read(self, ino: InodeId) -> bool:
        """Whether no handle can write to the file, and each may read it. Its extents are invalidated when that ends."""
        return ino not in self._lost and ino not in self.open_for_writing()

    def pop_file(self, number: int) -> FileHandle:
        handle = self._files.pop(number)
        self.mappings.direct_readers.discard(number)
        if handle.read and handle.write:
            self.mappings.remove_handle(handle.file.ino)
            self.mappings.fenced.pop(number, None)
        return handle

    def _put(self, number: int, handle: FileHandle) -> None:
        if handle.write:
            self.invalidator.contents(handle.file.ino)
            if handle.read:
                self.mappings.add_handle(handle.file, has_pages=handle.has_pages, is_opening=handle.flags is not None)
        if number in self._files:
            self.pop_file(number)
        self._files[number] = handle
        if handle.read and (handle.flags or 0) & (os.O_APPEND | os.O_DIRECT):
            self.mappings.direct_readers.add(number)
