"""CompactLeases: leases on inodes that take one bit each, for mounts that load whole data sets. Pure.

Files that were created together have adjacent numbers. So a session's leases are masks over *blocks* of BLOCK_INODES
numbers, and a block counts as one lease towards the bounds. They promise the same as all others
(`mds/leases/lease_table.py`); only the order of their use is not kept.
"""

from collections.abc import Collection, Container, Iterable
from typing import Final

from shoalfs.base.ids import InodeId, SessionId

BLOCK_INODES: Final = 256


class CompactLeases:
    """A table of leases, as one bit mask for each session and block of inode numbers.

    Invariants: no mask is 0, no inner collection is empty, and both tables have the same pairs.
    """

    def __init__(self, blocks_max: int) -> None:
        self._blocks_max = blocks_max
        self._masks: dict[SessionId, dict[int, int]] = {}  # by block, the oldest first
        self._sessions: dict[int, set[SessionId]] = {}  # by block
        self.sessions = self._masks.keys()  # all that may have any

    def grant(self, session: SessionId, inos: Iterable[InodeId]) -> list[InodeId]:
        """Lease these inodes to the session. Returns the inodes for which it has no room."""
        masks, refused = self._masks.get(session, {}), []
        for ino in inos:
            block, bit = divmod(ino, BLOCK_INODES)
            if block in masks:
                masks[block] |= 1 << bit
            elif len(masks) < self._blocks_max:
                masks[block] = 1 << bit
                self._masks[session] = masks
                self._sessions.setdefault(block, set()).add(session)
            else:
                refused.append(ino)
        return refused

    def add(self, session: SessionId, ino: InodeId) -> None:
        """A lease that the session has already, in another form. So it is not refused."""
        block, bit = divmod(ino, BLOCK_INODES)
        masks = self._masks.setdefault(session, {})
        masks[block] = masks.get(block, 0) | 1 << bit
        self._sessions.setdefault(block, set()).add(session)

    def holders(self, ino: InodeId) -> list[SessionId]:
        block, bit = divmod(ino, BLOCK_INODES)
        sessions = self._sessions.get(block)
        return [session for session in sessions if self._masks[session][block] >> bit & 1] if sessions else []

    def near(self, inos: Collection[InodeId]) -> list[InodeId]:
        """Return those of the inodes in whose blocks any session has leases."""
        return [ino for ino in inos if ino // BLOCK_INODES in self._sessions] if self._sessions else []

    def drop(self, session: SessionId, ino: InodeId) -> None:
        block, bit = divmod(ino, BLOCK_INODES)
        masks = self._masks.get(session)
        if masks is not None and block in masks:
            masks[block] &= ~(1 << bit)
            if not masks[block]:
                self._drop_block(session, block)

    def forget(self, session: SessionId) -> None:
        for block in [*self._masks.get(session, ())]:
            self._drop_block(session, block)

    def blocks(self, session: SessionId) -> int:
        return len(self._masks.get(session, ()))

    def oldest(self, session: SessionId, count: int, besides: Container[InodeId]) -> list[InodeId]:
        """The inodes of the oldest blocks, until there are ``count``."""
        found: list[InodeId] = []
        for block, mask in self._masks.get(session, {}).items():
            if len(found) >= count:
                break
            left = mask
            while left:
                lowest = left & -left
                left ^= lowest
                if (ino := InodeId(block * BLOCK_INODES + lowest.bit_length() - 1)) not in besides:
                    found.append(ino)
        return found

    def _drop_block(self, session: SessionId, block: int) -> None:
        del self._masks[session][block]
        if not self._masks[session]:
            del self._masks[session]
        self._sessions[block].remove(session)
        if not self._sessions[block]:
            del self._sessions[block]
