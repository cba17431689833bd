"""Grace: lets requests wait until all other sessions have reported to a new leader what they hold."""

from collections.abc import Callable
from typing import Final

import trio

from shoalfs.base.ids import SessionId
from shoalfs.mds.leases.session_table import SessionTable

GRACE_LOOKERS_MAX: Final = 32  # requests that look whether the grace period is over; others wait behind them

_LOOK_S: Final = 0.02


class Grace:
    def __init__(self, sessions: SessionTable, is_current: Callable[[], bool]) -> None:
        self._sessions = sessions
        self._is_current = is_current
        self._before_last_report = trio.Semaphore(GRACE_LOOKERS_MAX)
        self._for_last_report = trio.Semaphore(GRACE_LOOKERS_MAX)

    async def wait_for_reports(self, session: SessionId) -> None:
        """Wait for the reports of all other sessions, or for the end of this leadership. All mounts may be waiting,
        while the thread is needed for their reports: so only a few tasks poll, and a few resume in each iteration of
        the event loop. The last session to report does not wait for itself, so it must not get behind those that do."""
        sessions = self._sessions
        with sessions.needs.waiting(session, lambda: sessions.unreported):  # any of them may hold what it needs
            await self._wait_while(lambda: len(sessions.unreported) > 1, self._before_last_report)
            await self._wait_while(lambda: sessions.in_grace(session), self._for_last_report)

    async def _wait_while(self, lasts: Callable[[], bool], queue: trio.Semaphore) -> None:
        if not lasts():
            return
        if queue.value:
            queue.acquire_nowait()
        else:
            await queue.acquire()
        try:
            while lasts() and self._is_current():  # noqa: ASYNC110 - a pure table
                await trio.sleep(_LOOK_S)
        finally:
            queue.release()
