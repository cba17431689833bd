"""JobQuotas: sets the quotas of jobs' directories for a mount's users, who are not operators."""

import errno
from typing import Annotated, Final

import msgspec

from shoalfs.base.errors import NotAllowed, PosixError, from_wire
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.kept_requests import KeptRequests
from shoalfs.mds import messages as m

_decode: Final = msgspec.json.Decoder(tuple[Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)], m.Limits]).decode


class JobQuotas:
    """The leader decides who may set one. All methods raise ShoalError."""

    def __init__(self, core: Core, pending: PendingChanges) -> None:
        self._core = core
        self._pending = pending
        self._kept = KeptRequests[m.SetJobQuota]()

    def put(self, who: m.Credentials, parent: InodeId, name: bytes, value: bytes) -> None:
        """As setxattr(2)."""
        try:
            job, limits = _decode(value)
        except (msgspec.DecodeError, RecursionError) as error:
            raise PosixError(errno.EINVAL) from error
        if self._core.settings.table.read_only:
            raise PosixError(errno.EROFS)
        if not all(0 <= (number or 0) <= m.LIMIT_MAX for number in msgspec.structs.astuple(limits)):
            raise PosixError(errno.EINVAL)
        unchecked = msgspec.structs.replace(who, is_checked=False)
        self._kept.put(who.uid, name, m.SetJobQuota(unchecked, parent, InodeId(job), limits))

    async def answer(self, who: m.Credentials, parent: InodeId, name: bytes) -> bytes:
        """As getxattr(2). The request is sent outside of the session, like an operator's, so the leader recalls this
        mount's leases too."""
        if (request := self._kept.pop(who.uid, name)) is None or request.parent != parent:
            raise PosixError(errno.ENODATA)
        await self._pending.commit_closed()
        try:
            mutation = m.without_session(m.Op.SET_JOB_QUOTA, request)
            (outcome,) = (await self._core.metadata.read(m.MUTATE, mutation)).body.outcomes
            if outcome.code:
                raise from_wire(outcome.code, outcome.text)
        except NotAllowed as error:
            raise PosixError(errno.EPERM, "the cluster's version has no job quotas") from error
        return b""
