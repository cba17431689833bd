"""Subdirectories: whether the sessions that make directories in a contended one each keep to their own. Pure."""

from typing import Final

from shoalfs.base.ids import InodeId, SessionId

_SESSIONS_MAX: Final = 4_096


class Subdirectories:
    def __init__(self) -> None:
        # By parent, the last one that each session has made, until any session enters another than its own.
        self._unvisited: dict[InodeId, dict[SessionId, InodeId]] = {}

    def made(self, parent: InodeId, session: SessionId, made: InodeId) -> bool:
        """Record a mkdir in ``parent``.

        Returns whether all sessions have kept to their own since this session's last one.
        """
        unvisited = self._unvisited.setdefault(parent, {})
        if len(unvisited) >= _SESSIONS_MAX:
            unvisited.clear()
        is_alone, unvisited[session] = session in unvisited, made
        return is_alone

    def entered(self, parent: InodeId, session: SessionId, subdirectory: InodeId) -> None:
        if parent in self._unvisited and self._unvisited[parent].get(session) != subdirectory:
            self.forget(parent)

    def forget(self, parent: InodeId) -> None:
        self._unvisited.pop(parent, None)
