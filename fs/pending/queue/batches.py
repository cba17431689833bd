"""Batches: sends the batches of the queue to the leader, and corrects the caches after each result."""

import errno
import logging
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.base.loss_list import Call, Change, Place
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Asking
from shoalfs.fs.pending.queue.change_queue import Batch, ChangeQueue, request_in
from shoalfs.fs.pending.queue.file_record import OPEN, Entry, FileRecord
from shoalfs.fs.pending.queue.lost_calls import changes_of
from shoalfs.fs.pending.queue.lost_steps import LostSteps
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.batches")

_step_of: Final = attrgetter("step")


class Batches:
    def __init__(self, core: Core, queue: ChangeQueue, losses: LostSteps) -> None:
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._files = core.files
        self._handles = core.handles
        self._pages = core.pages
        self._releases = core.releases
        self._records = core.records
        self._queue = queue
        self._losses = losses

    @property
    def steps_max(self) -> int:
        """The most steps that the next batch may have."""
        return min(max(self._session.steps_max, 0) or m.STEPS_TOGETHER_MAX, m.STEPS_TOGETHER_MAX)

    async def send(self, number: int, batch: Batch) -> Sequence[m.Stepped | ShoalError]:
        """As :meth:`MdsClient.take_steps`."""
        session, commands = self._session.session, [[*filter(None, map(_step_of, entries))] for entries in batch]
        if self._session.locks.has_unsent:
            await self._session.locks.publish()
            if self._session.session != session:  # the steps are lost, and others may have had their leases since
                return [SessionGone()] * len(batch)
        if self._records.are_kept:
            self._records.sending((entry.number for entry in entries) for entries in batch)
        with self._cache.ask() as asking:
            answers, is_granted, leased = await self._session.take_steps(number, commands)
        changed, removed, made = list[InodeId](), list[InodeId](), dict[InodeId, bool]()
        for answer in answers:
            if isinstance(answer, m.Stepped):
                changed += answer.changed
                removed += answer.removed
                made.update(answer.made)
        shown = self._learn(asking, leased, changed, removed)
        if kept := self._files.kept_among(changed):
            kept -= {entry.ino for entries in batch for entry in entries if not entry.inodes}  # records get outcomes
            for inode in shown:
                if inode.ino in kept:
                    self._files.created(inode)  # so that a reply from before the steps counts as older
        if not is_granted and m.Stepped in map(type, answers):
            for ino in made:
                self._cache.drop_write(ino)
            self._cache.drop(directories=[ino for ino, is_dir in made.items() if is_dir])
            self._metadata.replies.invalidate((), None)
        return answers

    def _learn(
        self, asking: Asking, leased: Sequence[m.Inode], changed: list[InodeId], removed: list[InodeId]
    ) -> list[m.Inode]:
        """Replace what a batch has changed by the inodes that its reply has leased. Returns them with later steps."""
        queue, shown, named, unchanged = self._queue, [], [], set()
        for stored in leased:
            shown.append(here := queue.shown(stored) if stored.ino in queue.inodes else stored)
            if stored.nlink and here.nlink:
                named.append(stored)
                if here is not stored and asking.may_learn_inode(stored.ino) and self._was_predicted(stored, here):
                    unchanged.add(stored.ino)
        self._cache.drop(inodes=changed + removed, unchanged=unchanged)
        self._cache.learn_inodes(asking, named)
        if unleased := [ino for ino in changed if self._cache.inode(ino) is None or ino in queue.opened_up]:
            self._metadata.replies.invalidate(unleased, ())  # no recall would come for these inodes
        return shown

    def _was_predicted(self, stored: m.Inode, shown: m.Inode) -> bool:
        """Whether complete steps have shown exactly these attributes, apart from what only the leader counts."""
        if stored.ino in self._queue.files or stored.ino in self._queue.files.directories:
            return False
        if stored.is_dir:
            shown = replace(shown, data_version=stored.data_version, next_cookie=stored.next_cookie)
        return shown == stored

    def created(self, file: FileRecord) -> None:
        """The leader has the file."""
        ino = file.request.ino
        if not (self._handles.is_held(ino) or self._handles.holders(ino)):
            self._cache.drop_write(ino)
            self._releases.add(ino)
            return
        self._handles.registered.add(ino)
        if self._cache.inode(ino) is None:
            self._cache.drop_write(ino)  # the leader has not leased the inode, so there is no write lease either
        elif not file.is_contested and self._session.is_current:
            self._session.locks.delegate(ino)

    def refused(self, request: m.Create, error: ShoalError) -> None:
        """The leader will never have the file."""
        ino = request.ino
        log.error("inode %d: the metadata service rejected its local create, its programs get EIO: %s", ino, error)
        self._metadata.invalidate_doubtful(request, error)
        self._cache.drop_write(request.parent)  # the native extension may have attributes that include this file
        self._cache.drop_write(ino)
        self._metadata.recalls.drop_answers()
        self._losses.note((request.parent,), changes=1)
        self._files.losses.add([Change((request.who.uid,), Call.CREATE, (Place((request.parent,), (request.name,)),))])
        self._files.fence.lost((request.who.uid,))
        self._files.refuse(ino, PosixError(errno.EIO, str(error)))

    def lost(self, entries: Collection[Entry], files: Collection[FileRecord], error: ShoalError) -> None:
        """Report entries and pending files that will never be committed, and drop what the caches show of them."""
        inodes = {ino for entry in entries for ino in entry.inodes or (entry.ino,)}
        inodes.update(file.request.parent for file in files)
        inodes.update(directory for entry in entries for directory, _, _ in entry.claimed)
        count = len(entries) + sum(file.state is OPEN for file in files)
        log.error("%d changes of names, attributes or files are lost, the next fsync fails with EIO: %s", count, error)
        self.list_lost(entries, files)
        self._files.fence.lost(self.users_of((*entries, *files)))
        self._losses.add(inodes, count)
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

        self._files.losses.add(changes_of((*entries, *(file for file in files if file.state is OPEN)), losers))

    def users_of(self, entries: Collection[Entry]) -> set[int]:
        """The users whose calls the entries stand for."""
        return {uid for entry in entries for uid in self._users_of(entry)}

    def _users_of(self, entry: Entry) -> Collection[int]:
        file = self._files.peek(entry.ino)
        writers = frozenset() if file is None else file.opener.users
        if isinstance(entry, FileRecord):
            return writers - {ANY_USER} | {entry.request.who.uid} if entry.is_pending else writers or {ANY_USER}
        assert entry.step is not None
        if isinstance(request := request_in(entry.step), m.CommitInline):
            creator = ANY_USER if file is None else file.committed_inode.uid
            return writers | {creator if request.writer is None else request.writer}
        return {request.who.uid}
