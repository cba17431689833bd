"""Fair turns with a lock file that each holder removes and the next one creates again. Pure.

No client can queue for a lock on a file that does not exist yet. The first to learn that the old file was removed
creates the new one, and that is always a program on the mount that had the lock last. So a session that had more turns
than others that wanted one waits before it takes the next such lock, and the others find it free.
"""

from collections import Counter, deque
from typing import Final, NamedTuple

from shoalfs.base.ids import InodeId, SessionId

LOCK_TURNS_MS: Final = 2_000  # how long a turn counts with a lock file that is removed and created again
LOCK_TURN_PAUSE_MS: Final = 10  # for each turn more than others had; others learn of the new file in less time
LOCK_TURN_PAUSE_MS_MAX: Final = 60

_TURNS_MAX: Final = 256


class _Turn(NamedTuple):
    at_ms: int
    session: SessionId
    ino: InodeId
    made_ns: int  # when the file was created
    waiting: frozenset[SessionId]  # other sessions that waited then


class Turns:
    """The turns of the last LOCK_TURNS_MS."""

    def __init__(self) -> None:
        self._turns: deque[_Turn] = deque(maxlen=_TURNS_MAX)

    def had(self, session: SessionId, ino: InodeId, made_ns: int, waiting: frozenset[SessionId], now_ms: int) -> None:
        """The session released the lock of a removed file while others waited. These release it, too, one after the
        other, which does not count as a turn."""
        self._forget(now_ms)
        if all(turn.ino != ino for turn in self._turns):
            self._turns.append(_Turn(now_ms, session, ino, made_ns, waiting))

    def pause_ms(self, session: SessionId, made_ns: int | None, now_ms: int) -> int:
        """For how long the session leaves the lock to others, for a file that was created at ``made_ns``. None: so
        recently that it is not committed yet."""
        self._forget(now_ms)
        mine = [turn for turn in self._turns if turn.session == session]
        if not mine or (made_ns is not None and made_ns <= mine[-1].made_ns):
            return 0  # the file existed before: its queue is in order
        others = frozenset[SessionId]().union(*(turn.waiting for turn in mine))
        had = Counter(turn.session for turn in self._turns)
        ahead = len(mine) - min(had[other] for other in others)
        return min(max(ahead, 0) * LOCK_TURN_PAUSE_MS, LOCK_TURN_PAUSE_MS_MAX)

    def __bool__(self) -> bool:
        return bool(self._turns)

    def _forget(self, now_ms: int) -> None:
        while self._turns and self._turns[0].at_ms <= now_ms - LOCK_TURNS_MS:
            self._turns.popleft()
