"""LateSessions: keeps removed files for mounts that have proved too slow to open them in time. Pure.

A program looks a name up, and opens its inode with a further request. If another mount replaces the file in between,
the leader may have deleted it by then, and answers ESTALE. Linux repeats the call, but only once. So after an ESTALE a
session is **late**: what it looks up, or gives up in a recall, counts as open for a while.

All times are on the session's clock of contact, which stands still with its mount. A silent session keeps nothing.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from shoalfs.base.ids import InodeId, SessionId

KEPT_MS: Final = 10_000  # for so long a session is late, and an inode is kept
KEPT_MAX: Final = 4_096  # inodes of a session; beyond, the oldest go


class LateSessions:
    """``sessions``: those that are late, or for which something is still kept."""

    def __init__(self) -> None:
        self._late_until_ms: dict[SessionId, int] = {}
        self._kept: dict[SessionId, OrderedDict[InodeId, int]] = {}  # each until when; has the same keys
        self.sessions = self._kept.keys()

    def missed(self, session: SessionId, contact_ms: int) -> None:
        """The session has asked for an inode that no longer exists."""
        self._late_until_ms[session] = contact_ms + KEPT_MS
        self._kept.setdefault(session, OrderedDict())

    def keep(self, session: SessionId, inos: Iterable[InodeId], contact_ms: int) -> None:
        """A program of the session may be about to open these inodes."""
        if self._late_until_ms.get(session, 0) > contact_ms:
            kept = self._kept[session]
            for ino in inos:
                kept[ino] = contact_ms + KEPT_MS
                kept.move_to_end(ino)
            while len(kept) > KEPT_MAX:
                kept.popitem(last=False)

    def keeps(self, ino: InodeId) -> bool:
        return any(ino in kept for kept in self._kept.values())

    def removed(self, session: SessionId, ino: InodeId) -> None:
        """The session has removed the inode itself, so its kernel knows."""
        if session in self._kept:
            self._kept[session].pop(ino, None)

    def renewed(self, session: SessionId, contact_ms: int) -> None:
        if (kept := self._kept.get(session)) is not None:
            while kept and next(iter(kept.values())) <= contact_ms:
                kept.popitem(last=False)
            if not kept and self._late_until_ms[session] <= contact_ms:
                self.forget(session)

    def forget(self, session: SessionId) -> None:
        self._late_until_ms.pop(session, None)
        self._kept.pop(session, None)
