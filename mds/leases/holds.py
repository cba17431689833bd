"""Holds: directories whose names no other session reads while a mirror's pass changes them by several commands.

Each of those commands recalls the names that it changes. So a reader sees the state before the first, or waits for that
after the last. A hold is in the leader's memory only, and ends by itself: the order of the commands has to be safe
without it (`mirrors/switch.py`).
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.ids import InodeId, SessionId

HOLD_S: Final = 10.0  # after the last extension


@dataclass(slots=True)
class _Hold:
    until_s: float = 0.0
    directories: set[InodeId] = field(default_factory=set)
    ended: trio.Event = field(default_factory=trio.Event)


class Holds:
    def __init__(self) -> None:
        self._of: dict[SessionId, _Hold] = {}

    def extend(self, session: SessionId, directories: Iterable[InodeId]) -> None:
        hold = self._of.setdefault(session, _Hold())
        hold.directories.update(directories)
        hold.until_s = trio.current_time() + HOLD_S

    def end(self, session: SessionId) -> None:
        if (hold := self._of.pop(session, None)) is not None:
            hold.ended.set()

    def against(self, session: SessionId, directory: InodeId) -> _Hold | None:
        for holder, hold in self._of.items():
            if holder != session and directory in hold.directories and trio.current_time() < hold.until_s:
                return hold
        return None

    async def wait(self, session: SessionId, directory: InodeId) -> None:
        while (hold := self.against(session, directory)) is not None:
            with trio.move_on_at(hold.until_s):
                await hold.ended.wait()
