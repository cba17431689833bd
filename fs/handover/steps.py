"""KeptSteps: the mount's queue of uncommitted changes (`fs/pending/queue/change_queue.py`), recorded for a successor.

A step is recorded together with the outcome of its call, before the reply. Before a batch leaves, the numbers of its
entries are recorded with its sequence number. A successor first learns the outcome of that batch, as of any command
(`fs/handover/requests.py`), and so takes over exactly the entries that the leader has not applied.
"""

from collections.abc import Collection, Iterable
from itertools import chain
from typing import Any, Final

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.fs.handover.handles import KeptHandles
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.requests import Requests
from shoalfs.fs.meta.step_records import (
    BufferedRecords,
    Inherited,
    Recorded,
    RecordedClose,
    RecordedFile,
    RecordedStep,
    StepRecords,
)
from shoalfs.mds.client.slots import STEPS_SLOTS
from shoalfs.mds.messages import Inode, Stepped

_Entry = tuple[RecordedStep | None, RecordedFile | None]

_encode: Final = msgspec.msgpack.Encoder().encode


def _closed_by(entry: Recorded) -> InodeId | None:
    """Return the file whose close the entry stands for, if any."""
    if isinstance(entry, RecordedFile):
        return entry.request.ino if entry.is_promised else None
    return entry.ino if isinstance(entry, RecordedClose) else None


class KeptSteps(StepRecords):
    """Records the mount's queue of uncommitted changes for a successor, and takes a recorded one over.

    ``unreleased``: the inodes that the leader may count as open although no program has them open. It keeps a removed
    file until then.
    """

    are_kept = True

    def __init__(self, records: Records, requests: Requests, handles: KeptHandles, buffered: BufferedRecords) -> None:
        self.buffered = buffered
        self._entries = Table[int, _Entry](records, "step", int, _Entry)
        self._closes = Table[int, InodeId](records, "close", int, InodeId)  # entries, too
        self._table_of: dict[int, Table[int, Any]] = {}  # for each recorded entry
        self._batch = Table[int, list[int]](records, "batch", int, list[int])  # by slot
        self.unreleased = Table[InodeId, bool](records, "closed", InodeId, bool)
        self._lost = Table[InodeId, bool](records, "lost", InodeId, bool)
        self._requests = requests
        self._handles = handles

    def put(self, number: int, entry: Recorded) -> None:
        if isinstance(entry, RecordedClose):
            self._closes.put(number, entry.ino)
            self._table_of[number] = self._closes
        else:
            self._entries.put(number, (entry, None) if isinstance(entry, RecordedStep) else (None, entry))
            self._table_of[number] = self._entries

    def remove(self, number: int) -> None:
        if (table := self._table_of.pop(number, None)) is not None:
            table.remove(number)

    def sending(self, commands: Iterable[Iterable[int]]) -> None:
        for slot, numbers in zip(STEPS_SLOTS, commands, strict=False):
            self._batch.put(slot, list(numbers))

    def commit(self) -> None:
        self.buffered.before_commit()
        self._entries.commit()

    @property
    def is_empty(self) -> bool:
        return not (self._entries.read() or self._closes.read())

    def closed_files(self) -> set[InodeId]:
        """The files whose closes are recorded."""
        files = (file for _, file in self._entries.read().values() if file is not None)
        return {*self._closes.read().values(), *filter(None, map(_closed_by, files))}

    def last_number(self) -> int:
        """Entries with higher numbers follow all that are recorded, and were in no batch."""
        return max((*self._entries.read(), *self._closes.read(), *chain(*self._batch.read().values())), default=0)

    def take(self, written: Collection[InodeId]) -> Inherited:
        """Removes the entries. The caller puts them again, under its own numbers, before the next commit.
        ``written``: the files with recorded bytes."""
        entries: dict[int, Recorded] = {}
        for number, either in self._entries.read().items():
            self._entries.remove(number)
            entries.update((number, entry) for entry in either if entry is not None)
        for number, ino in self._closes.read().items():
            self._closes.remove(number)
            entries[number] = RecordedClose(ino)
        applied: dict[int, Recorded] = {}
        for slot, numbers in self._batch.read().items():
            self._batch.remove(slot)
            if (body := self._requests.stepped.get(slot)) is not None:
                for number, outcome in zip(numbers, msgspec.msgpack.decode(body, type=Stepped).outcomes, strict=False):
                    if not outcome.code and number in entries:
                        applied[number] = entries.pop(number)
        # A step may have only a part of its close: the create of a file, or the first extents of a commit. Nothing
        # is applied behind such a step, and the close keeps its place until all its bytes are committed.
        if applied and (closed := _closed_by(applied[last := max(applied)])) is not None and closed in written:
            entries[last] = RecordedClose(closed)
        left = [entries[number] for number in sorted(entries)]
        batches = max(map(self._requests.last_sequence, STEPS_SLOTS))
        return Inherited(left, batches, written, self.unreleased.read(), self._lost.read())

    def leasing(self, inos: Iterable[InodeId]) -> None:
        self.unreleased.put_each(inos, True)

    def note_loss(self, ino: InodeId, *, is_unreported: bool) -> None:
        if is_unreported:
            self._handles.has_lost.put(0, True)
            self._lost.put(ino, True)
        else:
            self._lost.remove(ino)

    def note_loss_of_all(self) -> Iterable[InodeId]:
        """Return all open inodes, because a successor does not know since when a handle is open."""
        return {*self._handles.open_inodes(), *(one.ino for one in self._handles.directories.read().values())}

    def applied(self, op: int, reply: Message) -> None:
        self._requests.applied(op, _encode(reply))

    def removed_at_once(self, unique: int, op: int, inode: Inode) -> None:
        self._requests.removed_at_once(unique, op, inode)

    def was_applied(self, op: int) -> bool:
        return self._requests.was_applied(op)
