"""Losses: what follows when changes are lost after their calls have returned.

The caches forget them, they go on the list of losses, and their users are fenced. As Linux does for failed write-back
(lib/errseq.c), each handle that was open then gets the error once, from its fsync. So does the first fsync of each file
and directory that was concerned, whenever it was opened: programs open a directory only to sync it.
"""

import errno
import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, Protocol

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.base.loss_list import Call, Change, Place
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.queue.change_queue import request_in
from shoalfs.fs.pending.queue.file_record import OPEN, Entry, FileRecord, NativeEntry
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.losses")

_UNREPORTED_MAX: Final = 65_536  # inodes; beyond, the oldest are forgotten
_CALLS: Final[Mapping[type, Call]] = {
    m.Create: Call.CREATE,
    m.Mkdir: Call.MKDIR,
    m.Symlink: Call.CREATE,
    m.Link: Call.LINK,
    m.Unlink: Call.REMOVE,
    m.Rmdir: Call.REMOVE,
    m.Rename: Call.RENAME,
    m.SetAttr: Call.ATTRIBUTES,
    m.SetXattr: Call.ATTRIBUTES,
}


class Handle(Protocol):
    """An open file or directory."""

    losses_seen: int  # :attr:`Losses.count` when the handle was opened, or last synced


class Losses:
    """Counts and reports the changes of one mount that were lost."""

    def __init__(self, core: Core) -> None:
        self._cache = core.cache
        self._metadata = core.metadata
        self._files = core.files
        self._handles = core.handles
        self._pages = core.pages
        self._records = core.records
        self.count = 0  # how often steps were lost
        self.changes = 0  # how many steps, closes and new files were lost
        self._unreported: OrderedDict[InodeId, None] = OrderedDict()

    def __contains__(self, ino: InodeId) -> bool:
        """Whether an fsync of this inode has a loss to report."""
        return ino in self._unreported

    def add(self, inodes: Iterable[InodeId], changes: int) -> None:
        """Record the loss of ``changes`` entries of the queue, which had changed these inodes."""
        self.count += 1
        self.note((*inodes, *self._records.note_loss_of_all()), changes)

    def note(self, inodes: Iterable[InodeId], changes: int) -> None:
        """Something of these inodes is lost that concerns no other, and that no open handle will report."""
        self.changes += changes
        for ino in inodes:
            self._unreported[ino] = None
            self._records.note_loss(ino, is_unreported=True)
        while len(self._unreported) > _UNREPORTED_MAX:
            self._records.note_loss(self._unreported.popitem(last=False)[0], is_unreported=False)
        self._records.commit()

    def check_since(self, count: int) -> None:
        """Raise PosixError(EIO) if steps were lost since :attr:`count` had this value."""
        if count != self.count:
            raise _error()

    def report(self, handle: Handle, ino: InodeId) -> None:
        """Raise PosixError(EIO) if an fsync of this handle has a loss to report, and mark the loss as reported."""
        seen, handle.losses_seen = handle.losses_seen, self.count
        if self.forget(ino):
            raise _error()
        self.check_since(seen)

    def forget(self, ino: InodeId) -> bool:
        """No fsync is to report a loss of this inode any more. Returns whether there was one."""
        if ino not in self._unreported:
            return False
        del self._unreported[ino]
        self._records.note_loss(ino, is_unreported=False)
        self._files.fence.forget_file(ino)
        return True

    def refused(self, request: m.Create, error: ShoalError) -> None:
        """The leader will never have the file."""
        ino = request.ino
        log.error("inode %d: the metadata service rejected its local create, its programs get EIO: %s", ino, error)
        self._metadata.invalidate_doubtful(request, error)
        self._cache.drop_write(request.parent)  # the native extension may have attributes that include this file
        self._cache.drop_write(ino)
        self._metadata.recalls.drop_answers()
        self.note((request.parent,), changes=1)
        self._files.losses.add([Change((request.who.uid,), Call.CREATE, (Place((request.parent,), (request.name,)),))])
        self._files.fence.lost((request.who.uid,))
        self._files.refuse(ino, PosixError(errno.EIO, str(error)))

    def lost(self, entries: Collection[Entry], files: Collection[FileRecord], error: ShoalError) -> None:
        """Report entries and pending files that will never be committed, and drop what the caches show of them."""
        inodes = {ino for entry in entries for ino in entry.inodes or (entry.ino,)}
        inodes.update(file.request.parent for file in files)
        inodes.update(entry.directory.ino for entry in entries if isinstance(entry, NativeEntry))
        inodes.update(directory for entry in entries for directory, _, _ in entry.claimed)
        count = len(entries) + sum(file.state is OPEN for file in files)
        log.error("%d changes of names, attributes or files are lost, the next fsync fails with EIO: %s", count, error)
        self.list_lost(entries, files)
        self._files.fence.lost(self.users_of((*entries, *files)))
        self.add(inodes, count)
        self._metadata.drop_everything()
        for ino in inodes:
            self._cache.drop_write(ino)
        reported = PosixError(errno.EIO, str(error))
        for file in files:
            self._files.refuse(file.request.ino, reported)
        # Another mount's next commit gets the data version that a lost write had here.
        for ino in {one.ino for one in entries if one.step is not None and one.step.op == m.Op.COMMIT_INLINE}:
            if (data := self._files.find(ino)) is not None:
                data.lose_steps(reported, is_open=self._handles.is_held(ino))
            self._pages.spoiled(ino)
        self._metadata.replies.invalidate(inodes, ())

    def list_lost(self, entries: Iterable[Entry], files: Iterable[FileRecord]) -> None:
        """Put them on the list of losses. Only the open ones of these pending files are no entries."""

        def losers(entry: Entry) -> Collection[int]:
            users, file = set(self._users_of(entry)) - {ANY_USER}, self._files.peek(entry.ino)
            return users if users or file is None else self._files.writers_of(file)

        self._files.losses.add(_changes_of((*entries, *(file for file in files if file.state is OPEN)), losers))

    def users_of(self, entries: Collection[Entry]) -> set[int]:
        """The users whose calls the entries stand for."""
        return {uid for entry in entries for uid in self._users_of(entry)}

    def _users_of(self, entry: Entry) -> Collection[int]:
        file = self._files.peek(entry.ino)
        writers = frozenset() if file is None else file.opener.users
        if isinstance(entry, FileRecord):
            return writers - {ANY_USER} | {entry.request.who.uid} if entry.is_pending else writers or {ANY_USER}
        if isinstance(request := _request_of(entry), m.CommitInline):
            creator = ANY_USER if file is None else file.committed_inode.uid
            return writers | {creator if request.writer is None else request.writer}
        return {request.who.uid}


def _error() -> PosixError:
    return PosixError(errno.EIO, "earlier changes are lost: see the mount's log")


def _changes_of(entries: Iterable[Entry], users_of: Callable[[Entry], Collection[int]]) -> Iterator[Change]:
    """Yield the call that each entry stands for, with its users and paths.

    ``entries`` are in the order of their calls. The leader will never know the inodes that they made, so a path through
    such an inode is completed here, as it was at the time of its call.
    """
    made = dict[InodeId, Place]()

    def whole(place: Place) -> Place:
        return place.within(made[place.inos[0]]) if place.inos[0] in made else place

    for entry in entries:
        request = _request_of(entry)
        call = _CALLS.get(type(request), Call.WRITE)
        named = [Place((directory,), (name,)) for directory, name in m.names_of(request)] if request else []
        places = tuple(map(whole, named or [Place((entry.ino,))]))
        if call in (Call.CREATE, Call.MKDIR) or (call is Call.RENAME and entry.ino in made):
            made[entry.ino] = places[-1]
        yield Change(users_of(entry), call, places)


def _request_of(entry: Entry) -> Any:
    """Return the request that an entry stands for, or None for the close of an older file."""
    if isinstance(entry, FileRecord):
        return entry.request if entry.is_pending else None
    if isinstance(entry, NativeEntry) and not entry.file.version:
        return entry.request
    assert entry.step is not None
    return request_in(entry.step)
