"""StepRecords: what a mount notes of its uncommitted changes, so that another process can commit them.

This class notes nothing. A mount with a holder has `fs/handover/steps.py` in its place.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.fs.native.interface import Buffered
from shoalfs.mds import messages as m


class RecordedStep(NamedTuple):
    step: m.Step
    changed: tuple[m.Inode, ...]  # the inodes as the step leaves them


class RecordedFile(NamedTuple):
    """A pending file, without its content."""

    request: m.Create
    directory_ns: int | None
    is_promised: bool  # it is in the queue, and was not put there by a call that waits


class RecordedClose(NamedTuple):
    """The close of an older file, without its bytes."""

    ino: InodeId


Recorded = RecordedStep | RecordedFile | RecordedClose


class Inherited(NamedTuple):
    """What the previous process has left."""

    entries: Sequence[Recorded]  # the entries that the leader has not applied, in their order
    batches: int  # the number of the last batch
    written: Iterable[InodeId]  # files with uncommitted bytes
    leased: Iterable[InodeId]  # inodes that the leader may count as open
    lost: Collection[InodeId]  # inodes whose next fsync has to fail


class BufferedRecords:
    """What a successor has to know of the extension's files (`fs/handover/buffered.py`). Without a holder: nothing."""

    closed_bytes_max = 1 << 62  # so many bytes of closed files may wait for their commits

    @property
    def has_room(self) -> bool:
        """Whether the extension may go on creating files."""
        return True

    def granted(self, node: int, directory: m.Inode, *, is_shared: bool) -> None:
        """The extension may create files there, after the next commit of the records."""

    def creator(self, node: int, mapped: m.Credentials) -> None:
        """Ids are mapped in this directory, and the extension's files there are committed with these credentials."""

    def revoked(self, node: int) -> None:
        """The extension has no files in this directory any more."""

    def taking(self, inos: Collection[InodeId]) -> AbstractContextManager[None]:
        """Encloses the adoption of these files, or follows their commit. The next commit of the records ends them."""
        return nullcontext()

    def filled(self, buffered: Buffered, inode: m.Inode) -> None:
        """The buffered file has become a pending one, with its bytes. A later FileData takes these records over."""

    def opened(self, buffered: Buffered, inode: m.Inode) -> None:
        """The handle of the buffered file is open."""

    def committed_unopened(self, ino: InodeId) -> None:
        """The leader has the file, which has no FileData. :meth:`StepRecords.commit` must follow without an await."""

    def before_commit(self) -> None:
        """Part of :meth:`StepRecords.commit`."""


class StepRecords:
    """Notes take effect together: at :meth:`commit`, before a command leaves, and before the kernel gets a reply."""

    buffered = BufferedRecords()
    are_kept = False  # else the queue need not describe its entries

    def put(self, number: int, entry: Recorded) -> None:
        """The queue has this entry now."""

    def remove(self, number: int) -> None:
        """The queue no longer has this entry."""

    def sending(self, commands: Iterable[Iterable[int]]) -> None:
        """The next batch has the entries with these numbers. It must leave without an await in between, or a successor
        could take the outcome of the batch before for theirs."""

    def leasing(self, inos: Iterable[InodeId]) -> None:
        """The leader will count these as open, until their release."""

    def note_loss(self, ino: InodeId, *, is_unreported: bool) -> None:
        """Whether the next fsync of the inode has to fail."""

    def note_loss_of_all(self) -> Iterable[InodeId]:
        """The next fsync of each open handle has to fail. Returns the inodes for which that has to be noted."""
        return ()

    def applied(self, op: int, reply: Message) -> None:
        """The current request of the kernel was carried out locally, as if the leader had sent this reply."""

    def removed_at_once(self, unique: int, op: int, inode: m.Inode) -> None:
        """This request has removed a name of the inode. Its reply follows the next commit, without an await."""

    def was_applied(self, op: int) -> bool:
        """Whether the previous process has carried out the current request."""
        return False

    def commit(self) -> None:
        """Let the notes so far take effect."""
