"""ApplyPace: keeps a member that applies entries from being taken for dead, and from taking others for dead.

Applying runs in the thread that reads messages. A long log is applied in turns, between which they are read. A single
entry can be slow, too: each of its rows may wait for a disk, and older releases wrote entries of any size. Then the
state machine reports its progress, and the member sends heartbeats from there. One whose disk hangs reports none.
"""

from collections.abc import Callable
from math import inf
from typing import Final

TURN_SECONDS: Final = 0.02
ENTRIES_TOGETHER_MAX: Final = 2  # in one transaction: as many as a leader has in flight


class ApplyPace:
    """Keeps heartbeats going while entries are applied. ``beat`` sends heartbeats at once."""

    def __init__(self, clock: Callable[[], float], heartbeat_s: float, beat: Callable[[], None]) -> None:
        self._clock = clock
        self._heartbeat_s = heartbeat_s
        self._beat = beat
        self._began = self._beat_at = inf

    def begin(self) -> None:
        self._began = self._clock()
        self._beat_at = self._began + self._heartbeat_s / 2

    def progressed(self) -> None:
        """Send heartbeats if they are due. The state machine calls this while it applies entries."""
        if (now := self._clock()) >= self._beat_at:
            self._beat_at = now + self._heartbeat_s
            self._beat()

    def is_turn_over(self) -> bool:
        return self._clock() - self._began >= TURN_SECONDS

    def end(self) -> float:
        """For how long the member has not listened, if that was more than a heartbeat; else 0."""
        self._beat_at, took_s = inf, self._clock() - self._began
        return took_s if took_s > self._heartbeat_s else 0.0
