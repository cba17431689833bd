"""Batches: sends the batches of the queue to the leader, and corrects the caches after each result."""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Asking
from shoalfs.fs.pending.queue.change_queue import Batch, ChangeQueue
from shoalfs.fs.pending.queue.file_record import FileRecord
from shoalfs.mds import messages as m

_step_of: Final = attrgetter("step")


class Batches:
    def __init__(self, core: Core, queue: ChangeQueue) -> None:
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._files = core.files
        self._handles = core.handles
        self._releases = core.releases
        self._records = core.records
        self._queue = queue

    @property
    def steps_max(self) -> int:
        """The most steps that the next batch may have."""
        return min(max(self._session.steps_max, 0) or m.STEPS_TOGETHER_MAX, m.STEPS_TOGETHER_MAX)

    async def send(
        self, number: int, batch: Batch, answered: Callable[[Sequence[m.Stepped | ShoalError], bool], None]
    ) -> Sequence[m.Stepped | ShoalError]:
        """As :meth:`MdsClient.take_steps`. ``answered`` gets the reply before the caches do, and whether that has
        granted the write leases of the new inodes."""
        session, commands = self._session.session, [[*filter(None, map(_step_of, entries))] for entries in batch]
        if self._session.locks.has_unsent:
            await self._session.locks.publish()
            if self._session.session != session:  # the steps are lost, and others may have had their leases since
                return [SessionGone()] * len(batch)
        if self._records.are_kept:
            self._records.sending((entry.number for entry in entries) for entries in batch)
        with self._cache.ask() as asking:
            answers, is_granted, leased = await self._session.take_steps(number, commands)
        answered(answers, is_granted)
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
        elif not file.is_contested:
            self._session.locks.delegate(ino)
