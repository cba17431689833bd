"""LockedFiles: what the lock service needs to know of files and their leases."""

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.locks.service import Find
from shoalfs.mds.messages import Inode


class LockedFiles:
    """See :class:`~shoalfs.mds.locks.service.Files`."""

    def __init__(self, state: LeaderState, find: Find) -> None:
        self._state = state
        self.find = find

    @property
    def _coherence(self) -> Coherence:
        assert self._state.coherence is not None
        return self._state.coherence

    def writer(self, ino: InodeId) -> SessionId | None:
        return self._coherence.table.writer(ino)

    async def recall(self, session: SessionId, ino: InodeId) -> None:
        await self._coherence.settle(session, ino)

    def uncached(self, session: SessionId, ino: InodeId) -> Inode | None:
        coherence = self._coherence
        if session in coherence.table.holders(ino) or coherence.must_settle(session, ino):
            return None
        return self.find(ino)
