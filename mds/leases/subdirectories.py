"""Subdirectories: in which directories the writers meet in the subdirectories, instead of keeping to their own. Pure.

Ranks that have met in `step-100/` meet again in `step-200/`, and writers that spread their files over `00/` to `ff/`
meet in all of these. They would have left each one before its own conflicts made it shared. So once sessions have taken
turns in some subdirectories, the next ones are shared from the start, and new ones from their commit.
"""

from typing import Final

from msgspec import Struct

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.messages import Inode

_GUESSES_MAX: Final = 64  # subdirectories that are shared for one meeting
_IN_NEWEST_MAX: Final = 4
_PARENTS_MAX: Final = 4_096  # beyond, the one without a turn for longest is forgotten


class _Parent(Struct):
    taker: SessionId  # the last session that has followed another in a subdirectory
    subdirectory: InodeId  # in which
    at_ns: int
    guesses: int = 0
    in_newest: int = 0  # rises with each turn in the newest subdirectory, and falls with any other


class Subdirectories:
    def __init__(self) -> None:
        self._parents = BoundedDict[InodeId, _Parent](_PARENTS_MAX)

    def took_turn(self, subdirectory: Inode, session: SessionId, now_ns: int, *, is_newest: bool) -> None:
        """Note that the session writes in a subdirectory after another.

        One common directory says nothing about the others, and a session that goes through another's finished tree
        meets nobody. So it takes a turn in a second one, which is another session's or was made since the first.
        ``is_newest``: it is the last name that was made in its parent.
        """
        known = self._parents.setdefault(subdirectory.parent, _Parent(session, subdirectory.ino, now_ns))
        self._parents.move_to_end(subdirectory.parent)
        if known.subdirectory != subdirectory.ino and (known.taker != session or known.at_ns < subdirectory.btime_ns):
            known.guesses = _GUESSES_MAX
        known.in_newest = min(known.in_newest + 2, _IN_NEWEST_MAX) if is_newest else max(known.in_newest - 1, 0)
        known.taker, known.subdirectory, known.at_ns = session, subdirectory.ino, now_ns

    def meet_in_newest(self, parent: InodeId) -> bool:
        """Whether the writers all go on to each new subdirectory, as ranks do, and do not only spread over them."""
        return self._are_shared(parent) and self._parents[parent].in_newest > 0

    def _are_shared(self, parent: InodeId) -> bool:
        return parent in self._parents and self._parents[parent].guesses > 0

    def guess(self, parent: InodeId) -> bool:
        """Return whether to share one more subdirectory before any conflict, and count it."""
        if is_shared := self._are_shared(parent):
            self._parents[parent].guesses -= 1
        return is_shared

    def confirm(self, parent: InodeId) -> None:
        """Go on guessing: a subdirectory that was shared has got a second writer."""
        if parent in self._parents:
            self._parents[parent].guesses = _GUESSES_MAX

    def forget(self, parent: InodeId) -> None:
        """Stop guessing: a subdirectory that was shared has had only one writer."""
        self._parents.pop(parent, None)
