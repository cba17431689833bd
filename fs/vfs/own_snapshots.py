"""OwnSnapshots: takes, lists and removes snapshots for a mount's users, as `host/snapshot_attribute.py` describes."""

import errno
import secrets
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import PosixError, UnknownMethod
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.kept_requests import KeptRequests
from shoalfs.host.snapshot_attribute import Answer, Request
from shoalfs.mds import messages as m

_AT_ONCE: Final = 4  # each may wait for minutes, in one of the places of the mount's session
_decode: Final = msgspec.msgpack.Decoder(Request).decode


class OwnSnapshots:
    """The leader decides what a user may do. All methods raise ShoalError."""

    def __init__(self, core: Core, pending: PendingChanges) -> None:
        self.top = ROOT_INODE  # the directory that is mounted
        self._core = core
        self._pending = pending
        self._kept = KeptRequests[tuple[InodeId, Request | bytes]]()
        self._turns = trio.Semaphore(_AT_ONCE)

    def put(self, who: m.Credentials, ino: InodeId, name: bytes, value: bytes) -> None:
        """As setxattr(2)."""
        try:
            self._kept.put(who.uid, name, (ino, _decode(value)))
        except (msgspec.DecodeError, RecursionError) as error:
            raise PosixError(errno.EINVAL) from error

    async def answer(self, who: m.Credentials, ino: InodeId, name: bytes) -> bytes:
        """As getxattr(2). The answer is kept, because programs read it again if their buffer was too small."""
        directory, kept = self._kept.get(who.uid, name) or (None, b"")
        if directory != ino:
            raise PosixError(errno.ENODATA)
        if isinstance(kept, Request):
            kept = msgspec.msgpack.encode(await self._carry_out(who, ino, kept))
            self._kept.put(who.uid, name, (ino, kept))
        return kept

    async def _carry_out(self, who: m.Credentials, ino: InodeId, request: Request) -> Answer:
        if (request.take or request.remove) and self._core.settings.table.read_only:
            raise PosixError(errno.EROFS)
        await self._pending.commit_closed()  # the directory may be new, or have another owner now
        asked = m.UserRequest(who, ino, request.take, request.remove, secrets.token_bytes(16), self.top)
        try:
            async with self._turns:
                return await self._core.session.ask_patiently(m.OWN_SNAPSHOTS, asked, m.TAKE_MS + 5_000)
        except UnknownMethod:
            return m.UPGRADE_FOR_USERS
        except PosixError as error:
            return str(error)
