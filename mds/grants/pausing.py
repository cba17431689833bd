"""Pausing: prepares sessions for the end that a change of grants brings, so that their programs lose nothing.

A commit alone would not do, because programs go on writing. So each mount first has their changes wait
(`fs/fuse/pause.py`). Then it commits, its session ends, and the changes go on under the next one. Locks and removed
files that are open do not outlast a session, so those are reported.

All this takes at most PREPARE_MS, whatever a client does. A silent session is not waited for.
"""

from collections.abc import Collection
from typing import Final

import trio

from shoalfs.base.ids import SessionId
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.grants import PAUSE, Pause

PREPARE_MS: Final = 6_000  # a write that waits may hold up a recall, for which the mount is fenced after 8 s

_PAUSE_MS: Final = 2 * PREPARE_MS  # if this leader fails meanwhile


class Pausing:
    """The sessions of one change. ``asked``: those that :meth:`prepare` has got."""

    def __init__(self, state: LeaderState) -> None:
        assert state.coherence is not None, "this node leads"
        self.asked: set[SessionId] = set()
        self._state = state
        self._coherence = state.coherence
        self._deadline_s = trio.current_time() + PREPARE_MS / 1000
        self._risks: dict[SessionId, str] = {}

    async def prepare(self, sessions: Collection[SessionId]) -> None:
        self.asked.update(sessions)
        with trio.move_on_at(self._deadline_s):
            async with trio.open_nursery() as nursery:
                for session in sessions:
                    self._risks[session] = f"has not committed its writes within {PREPARE_MS // 1000} s"
                    nursery.start_soon(self._prepare, session)

    async def _prepare(self, session: SessionId) -> None:
        recalls = self._coherence.recalls
        paused = await recalls.ask_once(session, PAUSE, Pause(session, _PAUSE_MS), PREPARE_MS)
        committed = await recalls.write_back_all(session, until_silent=True)
        if committed is None:
            return
        if committed.refused:
            self._risks[session] = "has writes for which there is no room"
        elif paused is None and self._is_writing(session):
            self._risks[session] = "is writing, and cannot pause, as it is no mount of this release"
        elif paused is not None and paused.has_removed_files:
            self._risks[session] = "has removed files open"
        else:
            del self._risks[session]

    def _is_writing(self, session: SessionId) -> bool:
        shared = self._coherence.sharing.inodes.values()
        return bool(self._coherence.table.written(session)) or any(session in one.parts.holders() for one in shared)

    def losses(self) -> list[str]:
        """Return what the programs of each live session would lose if it ended now."""
        sessions, found = self._state.sessions, []
        for session in sorted(filter(sessions.accepts, self.asked - sessions.silent)):
            has_locks = self._state.locks.has_any(session)
            if risk := self._risks.get(session, "holds or awaits file locks" if has_locks else ""):
                found.append(f"{sessions.client(session)} {risk}")
        return found

    async def resume(self) -> None:
        """The change is not made after all."""
        async with trio.open_nursery() as nursery:
            for session in self.asked - self._state.sessions.silent:
                nursery.start_soon(self._coherence.recalls.ask_once, session, PAUSE, Pause(session, 0))
