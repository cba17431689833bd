"""EarlyClaims: decides which lookups ask for a claim on their name (docs/internals/sharing.md). Pure.

The kernel does not say why it looks a name up. So a lookup in a shared directory asks for a claim if this mount has
lately gone on to make the names that it found missing there; or, if it is new to that directory, in the others.
"""

from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId

_DIRECTORIES_MAX: Final = 4_096
_MADE: Final = 3  # each missing name takes one away, and programs often test a name before they make it
_SCORE_MAX: Final = 2 * _MADE


class EarlyClaims:
    def __init__(self) -> None:
        self._scores = BoundedDict[InodeId, int](_DIRECTORIES_MAX)
        self._overall = 0

    def is_wanted(self, directory: InodeId) -> bool:
        return self._scores.get(directory, self._overall) >= _MADE

    def missing(self, directory: InodeId) -> None:
        """Count a name that the leader has not found in a shared directory."""
        self._count(directory, -1)

    def making(self, directory: InodeId) -> None:
        """Count a name that a program is about to make there."""
        self._count(directory, _MADE)

    def _count(self, directory: InodeId, points: int) -> None:
        self._scores[directory] = min(max(self._scores.pop(directory, self._overall) + points, 0), _SCORE_MAX)
        self._overall = min(max(self._overall + points, 0), _SCORE_MAX)
