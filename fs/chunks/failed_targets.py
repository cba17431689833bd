"""Targets that failed recently: tried last for TARGET_AVOID_MS, or until they register again with a new epoch."""

from collections.abc import Callable, Collection
from typing import Final

import trio

from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, NotAllowed
from shoalfs.base.ids import TargetId
from shoalfs.mds.messages import Target

TARGET_AVOID_MS: Final = 5_000  # a target that failed is tried last for this long; then TARGET_DOWN_MS decides
ANSWERS: Final = (ChunkMissing, ChunkCorrupt, NotAllowed)
"""Errors of a target that works, so that asking again is of no use. NotAllowed: a restricted client lacks the
permit."""


class FailedTargets:
    """Has at most one entry for each target of the cluster map."""

    def __init__(self) -> None:
        self._failures: dict[TargetId, tuple[int, float]] = {}  # epoch at the failure, and when the entry expires

    def add(self, target: Target) -> None:
        self._failures[target.id] = (target.epoch, trio.current_time() + TARGET_AVOID_MS / 1000)

    def clear(self) -> None:
        self._failures = {}

    def now(self, find: Callable[[TargetId], Target | None]) -> Collection[TargetId]:
        """The targets to avoid. ``find`` returns a target of the cluster map: with a newer epoch, it has registered
        since."""
        if self._failures:
            now = trio.current_time()
            self._failures = {
                target: (epoch, until)
                for target, (epoch, until) in self._failures.items()
                if until > now and (found := find(target)) is not None and found.epoch == epoch
            }
        return self._failures
