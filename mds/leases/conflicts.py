"""Conflicts: decides which inodes are contended. Pure. It counts events and has no clock, so it holds at any pace.

1. A **conflict** is a recall between a session that changes an inode and another that has it.
2. An inode is **contended** from its second conflict, but later if the others are idle or cache a large directory.
3. That ends when one session has had it to itself, for CHANGES_MAX changes or READS_MAX reads in a row.
4. It also ends for a directory through which one session walks much more often than it changes. Each step of a path is
   a request while it is shared, whereas a change costs a session with leases only a recall.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from msgspec import Struct, field

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import CONTENDED_CHANGES_MAX as CHANGES_MAX
from shoalfs.base.limits import CONTENDED_READS_MAX as READS_MAX

CONFLICTS_MIN: Final = 2
REFUSALS_MIN: Final = 3  # of a directory's write lease; one or two new files are no reason to share it
# What a listing of a shared directory counts for: it costs far more than a stat, and could be cached. The fourth
# listing without a change ends the sharing.
LISTING_READS: Final = READS_MAX // 4
STEPS_PER_CHANGE: Final = 16  # of one session; they cost about as much as sharing saves with one change
INODES_MAX: Final = 65_536  # beyond, the one that was changed longest ago is forgotten


class _History(Struct):
    changer: SessionId
    conflicts: int = 0
    is_contended: bool = False
    turns: int = 0  # how often the changer was another than before
    changes: int = 0  # in a row, by ``changer``
    unseen_changes: int = 0  # the last of these, which no other session has read
    reads: dict[SessionId, int] = field(default_factory=dict)  # since the last change
    steps: dict[SessionId, int] = field(default_factory=dict)  # beyond STEPS_PER_CHANGE for each change
    is_used: bool = True  # by another session, since the last recall of caches
    is_handed_over: bool = False  # its write lease was recalled, and no session has recalled caches since

    def count(self, tolerated: int = 0) -> None:
        self.conflicts += 1
        self.is_contended |= self.conflicts >= max(CONFLICTS_MIN, tolerated)


class Conflicts:
    """Decides which inodes are contended.

    ``inodes``: all of which anything is remembered. ``on_calm`` gets one that is forgotten.
    """

    def __init__(self, on_calm: Callable[[InodeId], None] = lambda ino: None) -> None:
        self._histories = OrderedDict[InodeId, _History]()
        self._on_calm = on_calm
        self.inodes = self._histories.keys()

    def is_contended(self, ino: InodeId) -> bool:
        return ino in self._histories and self._histories[ino].is_contended

    def turns(self, ino: InodeId, session: SessionId) -> int:
        """How often sessions have lately taken turns at changing it, if this one is next."""
        history = self._histories.get(ino)
        return 0 if history is None else history.turns + (history.changer != session)

    def is_turn(self, ino: InodeId, session: SessionId) -> bool:
        """Whether another session is known to have changed it last."""
        return ino in self._histories and self._histories[ino].changer != session

    def reads(self, ino: InodeId, session: SessionId) -> int:
        """Return how often the session has read the inode since its last change."""
        return self._histories[ino].reads.get(session, 0) if ino in self._histories else 0

    # --- how contention begins ---------------------------------------------------------------------------------------

    def add(self, ino: InodeId, changer: SessionId) -> None:
        self._turn(ino, changer).count()

    def assume(self, ino: InodeId, changer: SessionId) -> None:
        """Mark the inode as contended, without waiting for a conflict."""
        self._turn(ino, changer).is_contended = True

    def refused(self, ino: InodeId, changer: SessionId) -> None:
        """Count a conflict: ``changer`` gets no write lease of the directory, because others use its names."""
        self._turn(ino, changer).count(REFUSALS_MIN)

    def recalled_write(self, ino: InodeId, writer: SessionId) -> None:
        history = self._turn(ino, writer)
        history.count()
        history.is_handed_over = True

    def recalled_caches(self, ino: InodeId, changer: SessionId, entries: int = 0, *, for_lease: bool = False) -> None:
        """Count a conflict: a change by ``changer`` has recalled the inode from other caches.

        Right after the recall of a write lease this is still the same conflict. It is none if the only writer takes its
        lease again, which then covers any number of changes. ``entries`` is the size of a directory: sharing would take
        all entries from its readers, and this recall takes one.
        """
        is_only_writer = for_lease and not self.turns(ino, changer)
        history = self._turn(ino, changer)
        if not (history.is_handed_over or is_only_writer):
            history.count(max(min(entries // CHANGES_MAX, READS_MAX), 0 if history.is_used else CHANGES_MAX))
        history.is_handed_over = history.is_used = False
        if not for_lease:
            history.unseen_changes = 0

    # --- how it ends -------------------------------------------------------------------------------------------------

    def changed(self, ino: InodeId, session: SessionId, count: int = 1) -> None:
        if ino not in self._histories:
            return
        history = self._turn(ino, session)
        history.reads.clear()
        paid = STEPS_PER_CHANGE * count
        history.steps = {one: steps - paid for one, steps in history.steps.items() if steps > paid}
        history.changes += count
        history.unseen_changes += count
        if history.unseen_changes >= CHANGES_MAX:
            self.forget(ino)
        elif history.changes >= CHANGES_MAX:
            history.turns = 0

    def read(self, ino: InodeId, session: SessionId, unseen: int = 0, *, is_poll: bool = False) -> None:
        """Count a read of the inode. After enough reads without a change, the inode is no longer contended.

        ``unseen`` counts the reads that the session has answered itself since the last change. ``is_poll``: the owner
        of a write lease could answer the read without a commit.
        """
        if (history := self._histories.get(ino)) is None:
            return
        if session != history.changer:
            history.is_used = True
            if not is_poll:
                history.unseen_changes = 0
        history.reads[session] = history.reads.get(session, 0) + 1 + unseen
        if history.reads[session] >= READS_MAX:
            self.forget(ino)

    def stepped(self, ino: InodeId, session: SessionId) -> None:
        """Count a stat of a shared directory, or a lookup in it. Call this before :meth:`read`.

        If a reader ends the contention, the next READS_MAX conflicts do not count: each sharing costs it as many
        requests, and the names that it knows to be missing. A second writer lowers that to CHANGES_MAX.
        """
        if (history := self._histories.get(ino)) is None or not history.is_contended:
            return
        history.steps[session] = steps = history.steps.get(session, 0) + 1
        if steps >= READS_MAX:
            self.forget(ino)
            if session != history.changer:
                self._turn(ino, history.changer).conflicts = -READS_MAX

    def forget(self, ino: InodeId) -> None:
        if self._histories.pop(ino, None) is not None:
            self._on_calm(ino)

    def _turn(self, ino: InodeId, changer: SessionId) -> _History:
        if (history := self._histories.get(ino)) is None:
            if len(self._histories) >= INODES_MAX:
                self.forget(next(iter(self._histories)))
            history = self._histories[ino] = _History(changer)
        elif history.changer != changer:
            history.changer, history.changes, history.unseen_changes = changer, 0, 0
            history.turns += 1
            history.conflicts = max(history.conflicts, -CHANGES_MAX)
            history.is_used = True
        self._histories.move_to_end(ino)
        return history
