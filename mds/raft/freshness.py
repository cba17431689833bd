"""Freshness: how old a follower's store is. Pure.

Hearing the leader is not enough: so does a follower that catches up, fetches a snapshot, or waits for its disk.
"""

from math import inf


class Freshness:
    def __init__(self) -> None:
        self._complete_at = -inf
        self._awaited: list[tuple[int, float]] = []  # the oldest and the newest commit index, and when each was heard

    def heard(self, commit_index: int, applied_index: int, now: float) -> None:
        self.complete_at(applied_index)
        self._awaited[1:] = [(commit_index, now)]

    def complete_at(self, applied_index: int) -> float:
        """The store has all that the leader had reported as committed by this time."""
        while self._awaited and self._awaited[0][0] <= applied_index:
            _, self._complete_at = self._awaited.pop(0)
        return self._complete_at
