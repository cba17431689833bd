"""Credits: asks the leader for the room that quotas leave a file, and decides whether a write has a reservation
(`fs/data/reservation.py`)."""

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.data.reservation import Accounts
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.change_queue import ChangeQueue
from shoalfs.mds import messages as m


class Credits:
    def __init__(self, core: Core, queue: ChangeQueue) -> None:
        self._core = core
        self._queue = queue

    async def reserve(self, file: FileData, end_bytes: int, size_bytes: int) -> None:
        """A write under a lease follows. Request a credit for it, if that is missing."""
        core, reservation = self._core, self._core.files.reservation
        if reservation.credit_bytes(file.ino) >= size_bytes or self._is_new(file, end_bytes):
            return
        if (accounts := self._accounts_of_new(file)) is not None:
            reservation.use_shared_credit(file.ino, accounts)  # a request would have to commit the file first
            if reservation.credit_bytes(file.ino) >= size_bytes:
                return
        drained_bytes, streams = core.files.budget.drained_bytes, core.files.stream_bytes()
        request, changes = m.LeaseWrite(core.session.session, file.ino, only_credit=True), reservation.changes
        reply = (await core.metadata.read_in_session(m.LEASE_WRITE, request)).body
        if reservation.changes != changes:  # the reply may be about other accounts or limits
            reply = replace(reply, large_credit_bytes=0)
        core.handles.registered.add(file.ino)
        reservation.grant(file.ino, reply, drained_bytes, streams)
        if accounts is not None:
            reservation.share_credit(file.ino, accounts)

    def _accounts_of_new(self, file: FileData) -> Accounts | None:
        """None unless the file is pending: another client may have moved any other, or given it away."""
        if (new := self._queue.files.get(file.ino)) is None:
            return None
        directory = new.request.parent if self._core.cache.has_directory_quotas or new.is_claimed else InodeId(0)
        inode = self._queue.shown(file.committed_inode)
        return directory, inode.uid, inode.gid

    def is_reserved(self, file: FileData, end_bytes: int, size_bytes: int) -> bool:
        """Whether a write that ends there may return before its commit, as far as room is concerned."""
        end_bytes = max(end_bytes, file.size_bytes)
        is_new = self._is_new(file, end_bytes)
        return self._core.files.reservation.covers(file.committed_inode, end_bytes, size_bytes, is_new=is_new)

    def _is_new(self, file: FileData, end_bytes: int) -> bool:
        return file.ino in self._queue.files and max(end_bytes, file.size_bytes) <= CLOSED_BYTES_MAX

    def quota_set(self) -> None:
        """The leader reports a new quota, before the next renewal would."""
        session = self._core.session
        self._core.drain(None)
        session.room = replace(session.room, has_quotas=True)
        self._core.files.reservation.end_credits()
