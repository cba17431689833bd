"""LockedFiles: answers the lock service's questions about files and their leases.

A mount with a file's write lease may decide that file's locks by itself, so the lock service must end the lease before
it grants a lock to another session. It also sends the inode with a granted lock, which saves the mount a request.
"""

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.locks.service import Find
from shoalfs.mds.messages import Inode


class LockedFiles:
    """Implements :class:`~shoalfs.mds.locks.service.Files` with the leases of the present leadership.

    ``find`` returns an inode as it is stored.
    """

    def __init__(self, state: LeaderState, find: Find) -> None:
        self._state = state
        self.find = find

    @property
    def _coherence(self) -> Coherence:
        assert self._state.coherence is not None
        return self._state.coherence

    def writer(self, ino: InodeId) -> SessionId | None:
        """Return the session that has the file's write lease, if any."""
        return self._coherence.table.writer(ino)

    async def recall(self, session: SessionId, ino: InodeId) -> None:
        """Recall another session's write lease for ``session``, and wait until its writes are committed."""
        await self._coherence.settle(session, ino)

    def uncached(self, session: SessionId, ino: InodeId) -> Inode | None:
        """Return the inode to send with a lock; None if the session caches it, or others may have kept writes."""
        coherence = self._coherence
        if session in coherence.table.holders(ino) or coherence.must_settle(session, ino):
            return None
        return self.find(ino)
