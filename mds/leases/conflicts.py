"""Conflicts: decides which inodes are contended. Pure. It counts events and has no clock, so it holds at any pace.

A **conflict** is a recall between a session that changes an inode and another that uses it. An inode is **contended**
from its second conflict, until leases would pay again:

* one session has read it READS_MAX times without any change between, or
* one session has made the last CHANGES_MAX changes, and the others have hardly read it meanwhile.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import CONTENDED_CHANGES_MAX as CHANGES_MAX
from shoalfs.base.limits import CONTENDED_READS_MAX as READS_MAX

CONFLICTS_MIN: Final = 2
INODES_MAX: Final = 65_536  # beyond, the one that was changed longest ago is forgotten

_POLL_WEIGHT: Final = 1 / 8  # of a read that the holder of a directory could answer without a commit
_IDLE_WEIGHT: Final = 1 / 16  # of a recall from sessions that have asked for nothing since the last
_ENTRIES_PER_CONFLICT: Final = 64
_WEIGHT_MIN: Final = 1 / 64
_READS_BEFORE_CHANGE_MAX: Final = 8
_UNVISITED_MAX: Final = 4_096
_LOOKS_FREE: Final = 4
_LOOKS_SAVED_MAX: Final = 256


@dataclass(slots=True)
class _History:
    changer: SessionId
    conflicts: float = 0
    turns: int = 0  # how often the changer was another than before
    changes: int = 0  # in a row, by ``changer``
    foreign_reads: float = 0  # during these
    reads: dict[SessionId, int] = field(default_factory=dict)  # since the last change
    is_used: bool = True  # by another session, since the last recall of caches
    is_recalling: bool = False  # the present change has needed a recall, so leases do not pay
    is_handed_over: bool = False  # its write lease was recalled, and no session has recalled caches since
    looks_left: int = _LOOKS_FREE
    entries: int = 0  # of a directory, at the last look
    # The last subdirectory that each session has made, until any session enters another than its own.
    unvisited: dict[SessionId, InodeId] = field(default_factory=dict)


class Conflicts:
    """``inodes``: all of which anything is remembered. ``on_calm`` gets one that is forgotten."""

    def __init__(self, on_calm: Callable[[InodeId], None] = lambda ino: None) -> None:
        self._histories = OrderedDict[InodeId, _History]()
        self._on_calm = on_calm
        self.inodes = self._histories.keys()

    def is_contended(self, ino: InodeId) -> bool:
        return ino in self._histories and self._histories[ino].conflicts >= CONFLICTS_MIN

    def expects_change(self, ino: InodeId, session: SessionId) -> bool:
        """Whether the session's reads may be those that precede a change. One that polls has soon made more."""
        return self.is_contended(ino) and self.reads(ino, session) <= _READS_BEFORE_CHANGE_MAX

    def turns(self, ino: InodeId, session: SessionId) -> int:
        """How often sessions have taken turns at changing it, if this one is next."""
        history = self._histories.get(ino)
        return 0 if history is None else history.turns + (history.changer != session)

    def add(self, ino: InodeId, changer: SessionId, count: int = 1) -> None:
        self._turn(ino, changer).conflicts += count

    def recalled_write(self, ino: InodeId, writer: SessionId) -> None:
        history = self._turn(ino, writer)
        history.conflicts += 1
        history.is_handed_over, history.looks_left = True, _LOOKS_FREE

    def recalled_caches(self, ino: InodeId, changer: SessionId, entries: int = 0, *, for_lease: bool = False) -> None:
        """After the recall of a write lease this belongs to the same conflict. Nor is it one if the only writer takes
        its lease again, which then covers any number of changes. ``entries``: of a directory; sharing would take all of
        them from its readers, and this takes one."""
        is_only_writer = not self.turns(ino, changer)
        history = self._turn(ino, changer)
        if not (history.is_handed_over or (for_lease and is_only_writer)):
            weight = max(_ENTRIES_PER_CONFLICT / max(entries, 1), _WEIGHT_MIN)
            history.conflicts += min(weight, 1 if history.is_used else _IDLE_WEIGHT)
        history.is_handed_over, history.is_used, history.is_recalling = False, False, not for_lease

    def may_look(self, directory: InodeId) -> bool:
        """Whether a look (`mds/leases/looks.py`) is better than a recall: the holder has made or removed an entry for
        each so far."""
        history = self._histories.get(directory)
        return history is None or (history.looks_left > 0 and history.conflicts < CONFLICTS_MIN)

    def looked(self, directory: InodeId, holder: SessionId, entries: int) -> None:
        history = self._turn(directory, holder)
        history.looks_left = min(history.looks_left + abs(entries - history.entries), _LOOKS_SAVED_MAX) - 1
        history.entries = entries

    def made_subdirectory(self, parent: InodeId, session: SessionId, made: InodeId) -> bool:
        """Returns whether all sessions have kept to their own subdirectories since this one made its last."""
        if (history := self._histories.get(parent)) is None:
            return True
        if len(history.unvisited) >= _UNVISITED_MAX:
            history.unvisited.clear()
        is_alone = session in history.unvisited
        history.unvisited[session] = made
        return is_alone

    def entered(self, parent: InodeId, session: SessionId, subdirectory: InodeId) -> None:
        if (history := self._histories.get(parent)) is not None and history.unvisited.get(session) != subdirectory:
            history.unvisited.clear()

    def reads(self, ino: InodeId, session: SessionId) -> int:
        """Since the last change."""
        return self._histories[ino].reads.get(session, 0) if ino in self._histories else 0

    def changed(self, ino: InodeId, session: SessionId, count: int = 1) -> None:
        if ino not in self._histories:
            return
        history = self._turn(ino, session)
        history.reads.clear()
        history.changes += count
        was_recalling, history.is_recalling = history.is_recalling, False
        if history.changes < CHANGES_MAX:
            return
        if 2 * history.foreign_reads <= history.changes and not was_recalling:
            self.forget(ino)
        else:
            history.foreign_reads = history.changes = history.turns = 0

    def read(self, ino: InodeId, session: SessionId, unseen: int = 0, *, is_poll: bool = False) -> None:
        """``unseen``: the reads that the session has answered itself since the last change."""
        if (history := self._histories.get(ino)) is None:
            return
        if session != history.changer:
            history.foreign_reads += _POLL_WEIGHT if is_poll else 1
            history.is_used = True
        history.reads[session] = history.reads.get(session, 0) + 1 + unseen
        if history.reads[session] >= READS_MAX:
            self.forget(ino)

    def forget(self, ino: InodeId) -> None:
        if self._histories.pop(ino, None) is not None:
            self._on_calm(ino)

    def _turn(self, ino: InodeId, changer: SessionId) -> _History:
        if (history := self._histories.get(ino)) is None:
            if len(self._histories) >= INODES_MAX:
                self.forget(next(iter(self._histories)))
            history = self._histories[ino] = _History(changer)
        elif history.changer != changer:
            history.changer, history.changes, history.foreign_reads = changer, 0, 0
            history.turns += 1
            history.is_used = True
        self._histories.move_to_end(ino)
        return history
