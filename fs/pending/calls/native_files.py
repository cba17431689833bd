"""NativeFiles: commits the files that were closed in the native extension, or adopts them.

Most files of an ingest are never touched again. Such a file stays in the extension, which answers for it, until the
leader's reply. Python has only an entry in the queue for its create, and one for each later version of its name, times
or mode. After the reply the files enter the caches together.

A request that the extension cannot answer makes Python **adopt** that one file: it gets a record or a complete step in
the place of its entry, and its later versions become complete steps. So do files that are not plain: under a claim,
with holes or several chunks, refused by the leader, or still in use when the reply comes.
"""

import errno
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import starmap
from typing import Any, Final, NamedTuple

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_list import Call, Change, Place
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.meta.core import Core
from shoalfs.fs.native.interface import Buffered, Creates
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.closing.file_changes import FileChanges
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.file_record import DONE, OPEN, READY, NativeEntry
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.native_files")

_BUG: Final = "a bug in shoalfs: see the mount's log"


class Grant(NamedTuple):
    """A directory in which the extension creates files."""

    directory: m.Inode  # as it was when that began
    rights: object = None  # if it is shared: all that the grant depends on
    mapped: m.Credentials | None = None  # if ids are mapped: the credentials that its files are committed with


class NativeFiles:
    """The queue's entries for the extension's files. ``granted`` has all their directories, by node.

    ``chunked_bytes``: those of the entries that need a chunk. They count as dirty. ``limit`` is called when they fall.
    """

    def __init__(
        self,
        native: Creates,
        granted: Mapping[int, Grant],
        core: Core,
        sender: QueueSender,
        own: Ownership,
        closes: ClosedFiles,
        changes: FileChanges,
        limit: Callable[[], None],
    ) -> None:
        self._limit = limit
        self._native = native
        self._granted = granted
        self._core = core
        self._cache = core.cache
        self._records = core.records.buffered
        self._sender = sender
        self._queue = sender.queue
        self._own = own
        self._closes = closes
        self._changes = changes
        self._of: dict[InodeId, list[NativeEntry]] = {}  # the entries of each file, by version
        self.inodes = self._of.keys()
        self.chunked_bytes = 0
        self._is_adopting = False

    # --- into the queue ----------------------------------------------------------------------------------------------

    def queue_closed(self, spared_ns: int = 0) -> None:
        """Append the extension's further places to the queue. ``spared_ns``: as in :meth:`Creates.queue_closed`."""
        if self._is_adopting:
            return
        if rows := self._native.queue_closed(spared_ns):
            self._append(starmap(Buffered, rows))
        if not spared_ns:
            self._queue.last = self._queue.places[0]  # a file that is open again has left its place empty

    def _append(self, files: Iterable[Buffered]) -> None:
        granted, entries, unusual = self._granted, list[NativeEntry](), dict[InodeId, Buffered]()
        for file in files:
            entry = NativeEntry(file.ino, number=file.place, file=file, directory=granted[file.parent_node].directory)
            self._of.setdefault(file.ino, []).append(entry)
            entries.append(entry)
            if not self._prepare(entry):
                unusual[file.ino] = file
        self._queue.add_native(entries)
        self._cache.overtake(entry.name for entry in entries)
        chunked = [entry for entry in entries if entry.is_chunked]
        self._charge(sum([len(entry.file.data) for entry in chunked]))
        self._closes.add_native(chunked)
        self._count([entry.file for entry in entries if not entry.file.version])
        if any(not granted[file.parent_node].rights for file in unusual.values()):
            self.queue_closed()  # a later version of such a file may have been spared
        self._adopt([row for ino in unusual for row in self._native.take_buffered(ino)])

    def _prepare(self, entry: NativeEntry) -> bool:
        """Give the entry its request, and its step if that needs no chunk. False: the file has to be adopted."""
        file, directory, grant = entry.file, entry.directory, self._granted[entry.file.parent_node]
        if file.version:
            before = self._of[file.ino][-2]
            entry.move(READY, file.change_since(before.file, before.directory.ino, directory.ino))
            return True
        is_inline = len(file.data) <= directory.inline_bytes_max
        entry.request = file.request(directory.ino, file.data if is_inline else b"", grant.mapped)
        if grant.rights or file.offset_bytes or file.hole_end_bytes or file.is_flushed_empty:
            return False
        if is_inline:
            entry.offer(entry.request, max(file.attributes[-1], file.directory_ns))
        entry.is_chunked = not is_inline and len(file.data) <= directory.chunk_bytes
        return is_inline or entry.is_chunked

    def _charge(self, change_bytes: int) -> None:
        if change_bytes:
            self.chunked_bytes += change_bytes
            self._core.files.budget.charge(change_bytes)

    def _count(self, files: Iterable[Buffered]) -> None:
        """Keep the leases of the directories in which these files were created, and date those that they have left."""
        counts, origins = Counter[int](), dict[int, Buffered]()
        for file in files:
            counts[file.parent_node] += 1
            if file.origin_node:
                origins[file.origin_node] = file
        for node, count in counts.items():
            if (grant := self._granted[node]).rights:
                self._core.metadata.early.making(grant.directory.ino)
            else:
                self._own.directories.made(grant.directory.ino, count)
        if origins:
            self.queue_closed()  # these steps follow all places so far
        for node, last in origins.items():
            self._changes.moved_out(self._granted[node].directory.ino, last)
            self._own.directories.made(self._granted[node].directory.ino)

    # --- out of it ---------------------------------------------------------------------------------------------------

    def end_applied(self, applied: Sequence[NativeEntry]) -> None:
        """The leader has applied these entries, and all before them. The extension drops the files that it is done
        with, and :meth:`committed` must follow for their entries. The others are adopted."""
        with self._records.taking(ended := self._native.end_committed(applied[-1].number)):
            self._adopt_each({entry.ino for entry in applied}.difference(ended))

    def committed(self, entries: Sequence[NativeEntry]) -> None:
        """Enter these files into the caches, which have the inodes from the leader's reply."""
        cache, files, pages = self._cache, self._core.files, self._core.pages
        names: dict[InodeId, dict[bytes, InodeId]] = {}
        settings, leased, released, chunked_bytes = self._core.settings, list[InodeId](), list[InodeId](), 0
        keeps_leases = settings.defers(Deferred.NAMES) and self._own.entries.has_room
        keeps_all = settings.defers(Deferred.SMALL_CHANGES)
        for entry in entries:
            if entry.file.version or not (versions := self._of.pop(ino := entry.ino, None)):
                continue
            last, data = versions[-1], entry.file.data
            names.setdefault(last.directory.ino, {})[last.file.name] = ino
            if entry.stored is not None:
                chunked_bytes += len(data)
                files.writer.committed(entry.stored)
            if (inode := cache.inode(ino)) is not None:
                files.written.add(inode, data, entry.stored)
                pages.valid_at(ino, inode.data_version)
            is_kept = keeps_leases and inode is not None and (keeps_all or entry.stored is None)
            (leased if is_kept else released).append(ino)
        self._queue.remove_native(entries, {directory: len(some) for directory, some in names.items()})
        self._charge(-chunked_bytes)
        for directory, some in names.items():
            cache.own_names(directory, some)
        cache.writes.update(leased)
        self._own.entries.born(*leased)
        self._core.releases.add(*released)
        self._limit()
        files.counters["plain_files"] += len(leased) + len(released)

    # --- adopting ----------------------------------------------------------------------------------------------------

    def adopt(self, node: int, open_before_ns: int = 0) -> None:
        """Adopt this file, those of this directory, or all (0); as :meth:`Creates.take_buffered`."""
        if not self._is_adopting:
            if not open_before_ns:
                self.queue_closed()
            self._adopt(self._native.take_buffered(node, open_before_ns))

    def _adopt_each(self, inos: Iterable[InodeId]) -> None:
        if inos := [*inos]:
            self.queue_closed()
            self._adopt([row for ino in inos for row in self._native.take_buffered(ino)])

    def _adopt(self, rows: Sequence[tuple[Any, ...]]) -> None:
        if not rows:
            return
        files, shared = [*starmap(Buffered, rows)], self._core.metadata.shared
        grants = map(self._granted.__getitem__, {file.parent_node for file in files})
        withheld = [grant.directory.ino for grant in grants if grant.rights]
        opened = [file for file in files if file.ino not in self._of]
        queued = sorted([file for file in files if file.ino in self._of], key=lambda file: self._of[file.ino][0].number)
        chunked_bytes = self.chunked_bytes
        with self._records.taking([file.ino for file in files]):
            if opened:
                self.queue_closed()
            self._is_adopting = True
            for directory in withheld:
                shared.withhold(directory, begins=True)  # its size is not whole until all are counted
            try:
                for file in (*queued, *opened):
                    self._adopt_one(file)
            finally:
                self._is_adopting = False
                for directory in withheld:
                    shared.withhold(directory, begins=False)
        self._count(opened)
        if self.chunked_bytes < chunked_bytes:
            self._limit()

    def _adopt_one(self, file: Buffered) -> None:
        entries = self._of.pop(file.ino, [])
        first = entries[0].file.with_handle_of(file) if file.version else file
        grant, name = self._granted[first.parent_node], (self._granted[file.parent_node].directory.ino, file.name)
        directory, first = grant.directory, first._replace(mapped=grant.mapped)
        if entries and entries[0].is_chunked:
            self._charge(-len(first.data))
        try:
            if grant.rights:
                directory = self._cache.shared.claims.held[name].directory_at(file.directory_ns)
                self._cache.shared.changed(directory.ino, directory.mtime_ns, is_new=False)
                first = first._replace(claimed_ns=directory.mtime_ns)
            self._changes.adopt(directory, first, entries)
            self._cache.own_name(*name, file.ino)
        except Exception as error:  # the extension would end the process, with all other uncommitted data
            errno_of("taking over a new file", f"inode {file.ino}", error)
            self._lose(file, name, entries)

    def _lose(self, file: Buffered, name: tuple[InodeId, bytes], entries: Sequence[NativeEntry]) -> None:
        """Report a file that could not be adopted. If it has a place, all behind that is lost with it, in its turn."""
        files, error = self._core.files, PosixError(errno.EIO, _BUG)
        if (pending := self._queue.files.get(file.ino)) is not None and pending.state is OPEN:
            self._queue.remove_file(pending)
            files.refuse(file.ino, error)
        if left := [entry for entry in entries if entry.state is not DONE]:
            for entry in left:
                entry.is_chunked, entry.error = False, error
            self._sender.send_soon()
            return
        log.error("a new file is lost, the next fsync fails with EIO")
        files.losses.add([Change((file.uid,), Call.CREATE, (Place((name[0],), (name[1],)),))])
        files.fence.lost((file.uid,))
        self._sender.losses.add((file.ino, name[0]), 1)
