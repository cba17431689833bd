"""FileChanges: what calls do to the record of a file (`fs/pending/queue/file_record.py`): they add it, give it a place
in the queue, and replace it by a complete step.

A file that fits into its inode needs no chunk, so nothing can refuse its commit. The mount therefore makes a step of it
at once, a CREATE or a COMMIT_INLINE, and treats the file as committed: further steps may overwrite it, remove it, or
rename it over another. Any other file keeps its record until the leader has taken its chunks
(`fs/pending/closing/closed_files.py`).
"""

import enum
import mmap
import os
import stat
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import INLINE_BYTES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.new_inodes import empty_file
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.fs.native.interface import Buffered
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue import step_effects as effects
from shoalfs.fs.pending.queue.change_queue import request_in, step_of
from shoalfs.fs.pending.queue.file_record import CLOSED, STORING, FileRecord, NativeEntry
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m
from shoalfs.mds.messages.new_files import blank_file, new_file

_CREATE: Final = int(m.Op.CREATE)


class Close(enum.Enum):
    """What :meth:`FileChanges.close` has decided."""

    QUEUED = enum.auto()  # the file's changes are in the queue, as a complete step or a record
    NO_ROOM = enum.auto()  # they may enter it when earlier closes are committed
    WAITS = enum.auto()  # the caller has to commit them


class FileChanges:
    """Applies creates, closes and other calls to the records of files in the queue. No method waits."""

    def __init__(self, core: Core, sender: QueueSender, own: Ownership, closes: ClosedFiles) -> None:
        self._core = core
        self._session = core.session
        self._cache = core.cache
        self._handles = core.handles
        self._settings = core.settings
        self._sender = sender
        self._queue = sender.queue
        self._view = own.view
        self._closes = closes
        self._late = closes.late
        self._entries = own.entries

    # --- new files ---------------------------------------------------------------------------------------------------

    def add(self, directory: m.Inode, request: m.Create, made_ns: int, directory_ns: int | None) -> m.Inode:
        """Add a pending file, whose name the caller caches. ``request`` has its number. ``directory_ns``: see
        :meth:`ChangeQueue.add_file`."""
        inode = empty_file(directory, request, made_ns)
        age_s = max(0, self._core.metadata.now_ns() - made_ns) / 1e9
        self._sender.add_file(request, directory_ns, age_s, len(inode.acl))
        if directory_ns is None:
            self._queue.files[request.ino].is_contested = (
                request.parent,
                request.name,
            ) in self._cache.shared.claims.contested
        self._cache.born(inode)
        return inode

    def adopt(self, directory: m.Inode, buffered: Buffered, entries: Sequence[NativeEntry]) -> None:
        """Continue a file that the native extension has created, as if its calls had come here.

        ``buffered`` is its first version, and ``entries`` are its places in the queue. The caller caches its name.
        """
        first, queue, name = entries[0] if entries else None, self._queue, (directory.ino, buffered.name)
        has_begun = first is not None and (
            first.state is STORING or first.has_receipts or first.number <= queue.last_sent
        )
        newer = queue.files.named.get(name) if len(entries) > 1 and entries[-1].name != name else None
        if first is not None:
            self._closes.adopting(first)
        with queue.in_place_of(first):  # the content that has begun its commit is final, as after a release
            inode = self._take_over(directory, buffered._replace(is_closed=True) if has_begun else buffered)
        if first is not None and has_begun and isinstance(first.adopted, FileRecord):
            self._closes.resume(first.adopted, first)
        if newer is not None:
            queue.files.named[name] = newer
        if not buffered.is_closed:
            self._open(self._core.files.file(inode), buffered)
        for before, entry in pairwise(entries):
            with queue.in_place_of(entry):
                self._add_version(self._cache.inode(inode.ino) or inode, before, entry)

    def _add_version(self, cached: m.Inode, before: NativeEntry, entry: NativeEntry) -> None:
        """Make a complete step of a rename, or of a change of times or mode."""
        step, queue = entry.step, self._queue
        assert step is not None
        assert step.at_ns is not None
        if step.op == m.Op.RENAME:
            source, target = self._directory(before), self._directory(entry)
            moved, *directories = effects.renamed(source, target, queue.shown(cached), None, step.at_ns)
            later = {one.ino: one for one in (source, target) if one.ctime_ns > step.at_ns}
            dated = (replace(later.get(one.ino, one), size_bytes=one.size_bytes) for one in directories)
            queue.add(step, (moved, *dated))
            return
        record, file = queue.files.get(step.ino), self._core.files.find(step.ino)
        changed = effects.with_attributes(queue.shown(cached), request_in(step), step.at_ns)
        assert changed is not None
        queue.add(step, (changed,))
        if record is not None:
            record.has_setattr = True
            self._sender.times.relearn(changed)
        if file is not None:
            file.attributes_set(changed, mtime=True)

    def _directory(self, entry: NativeEntry) -> m.Inode:
        """The entry's directory as all steps have left it, also the later ones."""
        ino, queue = entry.directory.ino, self._queue
        if (cached := self._cache.inode(ino)) is None and ino not in queue:
            queue.opened_up.add(ino)  # its size may be old, so no step may build on it
        shown = queue.shown(cached or entry.directory)
        return queue.files.dated(shown, shown.size_bytes)

    def _take_over(self, directory: m.Inode, buffered: Buffered) -> m.Inode:
        """Most files are never used again, so a closed one gets no FileData if it can do without."""
        core, data, is_solid = self._core, buffered.data, not (buffered.offset_bytes or buffered.hole_end_bytes)
        may_be_step = (
            is_solid and (buffered.is_closed or buffered.is_synced) and len(data) <= directory.inline_bytes_max
        )
        try:
            inode = self._create_step(buffered.request(directory.ino, data)) if may_be_step else None
        except Exception as fault:
            if buffered.ino in self._queue:
                raise
            errno_of("making a step", f"inode {buffered.ino}", fault)  # logs it; a pending file needs no prediction
            inode = None
        if inode is not None:
            core.files.written.add(inode, data)
            core.pages.valid_at(inode.ino, inode.data_version)
        else:
            inode = self.add(directory, buffered.request(directory.ino), buffered.made_ns, buffered.leased_ns)
            if buffered.is_closed or buffered.keeps_place:
                self._handles.hold(inode.ino)  # for the handle that is released
            if buffered.is_closed and is_solid and 0 < len(data) <= directory.chunk_bytes:
                core.pages.valid_at(inode.ino, inode.data_version + 1)  # that of its commit
                self._closes.add_released(inode, data)
            else:
                self._fill(core.files.file(inode), buffered)
            core.records.buffered.filled(buffered, inode)
        return inode

    def _fill(self, file: FileData, buffered: Buffered) -> None:
        """Replay the writes and closes of a buffered file on its FileData."""
        file.refresh(file.committed_inode, b"")
        if buffered.is_flushed_empty:
            self._closes.add(file, has_returned=True)
        if buffered.data:
            file.fill(buffered.data, 0, buffered.offset_bytes)
        if buffered.hole_end_bytes:
            file.resize(buffered.hole_end_bytes, 0)
        if buffered.is_flushed and not buffered.is_flushed_empty:
            self._closes.add(file, has_returned=True)
        if buffered.is_closed or buffered.keeps_place:
            self._closes.keep_handle(file.ino)

    def _open(self, file: FileData, buffered: Buffered) -> None:
        """Adopt the handle of a buffered file that is still open."""
        handle = FileHandle.opened(file, buffered.flags, self._sender.losses.count)
        handle.is_direct, handle.was_closed = bool(buffered.flags & os.O_DIRECT), buffered.is_flushed
        file.opener.users |= {buffered.uid}
        self._handles.hold(file.ino)
        self._handles.adopt(buffered.handle, handle)
        if buffered.allocated_bytes:
            self._core.files.allocate(file, buffered.allocated_bytes)
        self._core.records.buffered.opened(buffered, file.committed_inode)
        if buffered.was_read and handle.write:
            self._handles.mappings.note_cached(file.ino)
            self._core.changing.expect_writes(file.ino)
            self._core.changing.reading(file.ino, 0, file.size_bytes + mmap.PAGESIZE)

    def moved_out(self, directory: InodeId, buffered: Buffered) -> None:
        """Date the directory in which a buffered file was created before the extension renamed it elsewhere.

        Only the directory's times show that the file was there, so it gets them by a step, if programs may have seen
        them.
        """
        if (cached := self._cache.inode(directory)) is None:
            return
        shown = self._queue.shown(cached)
        if max(shown.ctime_ns, self._queue.changed_ns(directory)) < buffered.origin_ns:
            at_ns = max(buffered.origin_ns, self._queue.files.dated(shown, shown.size_bytes).ctime_ns)
            step = buffered._replace(origin_ns=at_ns).dating_step(directory)
            self._queue.add(step, (effects.with_entries(shown, at_ns, 0),))

    # --- a place in the queue ----------------------------------------------------------------------------------------

    def close(self, file: FileData) -> Close:
        """Decide whether a close may return before its commit, and if so give the file's changes a place in the queue.

        The rules on sizes are in :meth:`ClosedFiles.add` and :attr:`FileCloses.may_commit_later`. The changes have
        their reservations, because other writes have waited for their commits.
        """
        ino, writes, settings, closes = file.ino, self._cache.writes, self._settings, self._closes
        if not settings.defers(Deferred.NEW_FILES):
            return Close.WAITS  # a Python client, or the mount's options, demand it
        if ino not in writes or file.is_lost or file.is_refused or closes.is_held_up():
            return Close.WAITS  # others could read the file first, or the program has to get an error
        if not self._core.files.reservation.can_store(file.committed_inode, file.size_bytes):
            return Close.WAITS  # its chunks might not be stored
        if (new := self._queue.files.get(ino)) is None:
            if not settings.defers(Deferred.SMALL_CHANGES):
                return Close.WAITS
            if not (file.may_commit_later or (not file.size_bytes and self.may_rewrite(file))):
                return Close.WAITS  # the leader knows the file, and only a small change of it may be queued
        elif not (new.request.parent in writes or new.is_claimed):
            return Close.WAITS  # others could look its name up first
        if not (closes.room or ino in closes.inodes):
            return Close.NO_ROOM
        if new is None:
            if self.rewrite(file):
                return Close.QUEUED
            file.shown()  # programs may get these times while the commit is on its way
        return Close.QUEUED if closes.add(file) else Close.WAITS

    def place(self, ino: InodeId) -> bool:
        """Put what was written to a file into the queue, ahead of a step that is to change the file.

        That is as if a duplicate of its descriptor were closed. Returns whether the file is pending, and the queue
        creates it with all that was written.
        """
        new, files = self._queue.files.get(ino), self._core.files
        if not self._settings.defers(Deferred.NAMES) or self._view.to_change(ino) is None:
            return False
        if (file := files.peek(ino)) is None:
            return ino in files.unopened
        if new is None:
            if file.size_bytes and not self._late.files:  # a truncation waits for the new bytes
                self.rewrite(file)
            return False
        is_whole = self._closes.has_all_of(file) or (not self._late.files and self.close(file) is Close.QUEUED)
        return is_whole and new.takes_steps and not self._complete(new, file)

    def release(self, file: FileData) -> bool:
        """Keep a released handle until the close before it is committed. Returns False if no such close is queued."""
        if not self._closes.keep_handle(file.ino):
            return False
        if (new := self._queue.files.get(file.ino)) is not None and self._handles.holders(file.ino) == new.handles:
            self._complete(new, file)
        return True

    # --- complete steps ----------------------------------------------------------------------------------------------

    def _complete(self, new: FileRecord, file: FileData) -> bool:
        """Replace the record of a closed, pending file by a step, if it can be one and no change has followed it."""
        content, queue = new.closed, self._queue
        if not self._settings.defers(Deferred.SMALL_CHANGES):
            return False
        if content.data is None or content.hole_end_bytes or new.was_sent:
            return False
        if not (queue.may_amend(new) and new.state is CLOSED and new.ino in self._cache.writes):
            return False
        if not self._closes.has_all_of(file):
            return False
        new.settle_times(file.inode)
        assert new.request.attributes is not None
        attributes = replace(new.request.attributes, directory_ns=new.directory_ns)
        if (inode := self._create_step(replace(new.request, data=content.data, attributes=attributes))) is None:
            return False
        self._closes.replaced(new, inode)
        self._cache.born(inode)  # a release has ended the write lease, which the step has from the start
        return True

    def _create_step(self, request: m.Create) -> m.Inode | None:
        """Queue the creation of a whole small file as one complete step, and return its inode.

        ``request`` has the file's number, bytes and times. Returns None if it has to be a pending file, whose commit
        may be refused and repeated.
        """
        cache, session, given = self._cache, self._session, request.attributes
        if not (self._settings.defers(Deferred.NAMES) and session.takes_steps and self._entries.has_room):
            return None
        if not self._queue.has_room_for_files:
            return None
        parent = self._view.for_step(name := (request.parent, request.name))
        if parent is None or given is None or len(request.data) > min(parent.inline_bytes_max, INLINE_BYTES_MAX):
            return None
        at_ns = max(parent.ctime_ns, given.ctime_ns or 0, given.directory_ns or 0)
        inode = new_file(blank_file(parent, parent.pool), parent, request, at_ns, at_ns)
        step = step_of(_CREATE, request, request.ino, at_ns)
        if self._view.is_claimed(name):
            self._queue.add(step, (inode,), [(*name, 1)])
        else:
            self._queue.add(step, (inode, effects.with_file(parent, given.directory_ns or at_ns)))
        cache.born(inode)
        self._entries.born(request.ino)
        return inode

    def may_rewrite(self, file: FileData) -> bool:
        """Whether :meth:`rewrite` would make a step now."""
        return self._base_of(file) is not None and file.inline_changes() is not None

    def rewrite(self, file: FileData) -> bool:
        """Make a step of an older file's changes. Returns False if they have to stay with the file."""
        if (inode := self._base_of(file)) is None or (request := file.inline_changes()) is None:
            return False
        written = effects.written(inode, request, file.inode.ctime_ns)
        # In this order: a holder must have the step when it drops its copy of the bytes.
        self._queue.add(step_of(m.Op.COMMIT_INLINE, request, file.ino, written.ctime_ns), (written,))
        self._handles.invalidator.invalidate((file.ino,))
        file.stepped(request, written)
        self._sender.times.written(file.ino)
        return True

    def _base_of(self, file: FileData) -> m.Inode | None:
        """Return the inode to which a step would apply the file's changes; None if they need a command of their own."""
        session, known = self._session, file.committed_inode
        if not self._settings.defers(Deferred.SMALL_CHANGES):
            return None
        if known.storage is not m.Storage.INLINE or file.ino in self._queue.files:
            return None
        if not (file.kept and self._queue.has_room_for_files) or file.ino in self._closes.inodes:
            return None
        if session.has_doubtful:  # such a command might land on the step's bytes
            return None
        if session.room.is_store_full:
            return None
        inode = self._view.to_change(file.ino)
        if inode is None or inode.data_version != known.data_version or inode.version < known.version:
            return None
        if inode.mode & (stat.S_ISUID | stat.S_ISGID) or inode.is_sealed or not self._view.xattrs.has_all(inode):
            return None  # the commit may take privileges away, or fail
        # A commit names no user: a grant allows it if any user of this machine may write.
        return inode if session.ids.may_open(m.Credentials(inode.uid, inode.gid), inode, False, True) else None
