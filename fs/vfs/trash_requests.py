"""TrashRequests: searches, restores and purges the trash for a mount's users, as `host/trash_attribute.py` describes.

The leader decides what the user may see and do. A restore is sent outside of the session, like an operator's, so
the leader recalls this mount's leases too, which is why a request is kept until it is read.
"""

import errno
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Final

import msgspec

from shoalfs.base.errors import NotAllowed, PosixError, from_wire
from shoalfs.base.ids import NO_SESSION, InodeId
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.kept_requests import KeptRequests
from shoalfs.host.trash_attribute import RENEWAL, Destination, Purge, Request, Restore, Result, Search
from shoalfs.mds import messages as m

_REMOVED_MAX: Final = 65_536
_decode: Final = msgspec.msgpack.Decoder(Request).decode
_created: Final = msgspec.msgpack.Decoder(m.Created).decode


@dataclass(slots=True)
class _Kept:
    request: Search | Restore | Purge
    origin: InodeId
    directory: InodeId
    answer: bytes | None = None  # programs read an attribute again if their buffer was too small
    restored: set[InodeId] = field(default_factory=set)


class TrashRequests:
    """Searches, restores and purges the trash for the users of a mount. All methods raise ShoalError."""

    def __init__(self, metadata: MetadataCache, pending: PendingChanges) -> None:
        self._metadata = metadata
        self._pending = pending
        self._kept = KeptRequests[_Kept]()  # each with an answer of up to 64 KiB
        self._removed = deque[InodeId](maxlen=_REMOVED_MAX)

    def put(self, who: m.Credentials, ino: InodeId, name: bytes, value: bytes) -> None:
        """As setxattr(2)."""
        try:
            request = _decode(value)
        except (msgspec.DecodeError, RecursionError) as error:
            raise PosixError(errno.EINVAL) from error
        if isinstance(request, Restore) and not all(_is_name(entry[1]) for entry in request.entries):
            raise PosixError(errno.EINVAL)
        before = self._kept.pop(who.uid, name)
        if not isinstance(request, Destination):
            self._kept.put(who.uid, name, _Kept(request, ino, ino))
        elif before is not None and isinstance(before.request, Restore):
            self._kept.put(who.uid, name, _Kept(before.request, before.origin, ino))
        else:
            raise PosixError(errno.ENODATA)

    async def answer(self, who: m.Credentials, ino: InodeId, name: bytes) -> bytes:
        """As getxattr(2)."""
        kept = self._kept.get(who.uid, name)
        if kept is None or kept.directory != ino:
            raise PosixError(errno.ENODATA)
        if kept.answer is None:
            await self._pending.commit_closed()  # a removal reaches the trash when it is committed
            kept.answer = msgspec.msgpack.encode(await self._carry_out(who, kept))
        return kept.answer

    async def _carry_out(self, who: m.Credentials, kept: _Kept) -> m.TrashListing | list[Result]:
        if isinstance(kept.request, Search):
            search = m.ListOwnTrash(who, kept.directory, kept.request.query)
            return (await self._metadata.read(m.LIST_OWN_TRASH, search)).body
        if isinstance(kept.request, Purge):
            purges = [
                m.PurgeOwn(who, InodeId(ino), deleted_ns, kept.origin) for deleted_ns, ino in kept.request.entries
            ]
            return list(map(_result, await self._apply(m.Op.PURGE_OWN, purges)))
        times = chain(kept.request.deleted_ns, repeat(0))  # the times are optional
        restores = [
            m.RestoreOwn(who, InodeId(ino), kept.origin, kept.directory, name, kept.request.only_in_place, deleted_ns)
            for (ino, name), deleted_ns in zip(kept.request.entries, times, strict=False)
        ]
        outcomes = await self._apply(m.Op.RESTORE_OWN, restores)
        replies = [_created(outcome.body) for outcome in outcomes if not outcome.code]
        kept.restored = {reply.inode.ino for reply in replies if reply.created}
        return list(map(_result, outcomes))

    async def _apply(self, op: m.Op, requests: Iterable[m.RestoreOwn | m.PurgeOwn]) -> tuple[m.Outcome, ...]:
        commands = tuple(m.command_of(op, request) for request in requests)
        return (await self._metadata.read(m.MUTATE, m.Mutate(NO_SESSION, commands))).body.outcomes

    def removed(self, directory: InodeId) -> None:
        """A program has removed the directory through this mount."""
        self._removed.append(directory)

    async def to_renew(self, who: m.Credentials, parent: InodeId, name: bytes) -> m.Inode:
        """The directory for a lookup that begins with RENEWAL. Programs that stand in it get EIO afterwards, and mounts
        on it are detached. So it is allowed once: to the user who has just restored the directory, or, after an
        operator's restore, to root if this mount has removed it."""
        inode = await self._metadata.lookup(who, parent, name.removeprefix(RENEWAL))
        if inode is None or not inode.is_dir:
            raise PosixError(errno.ENAMETOOLONG)
        own = [kept for kept in self._kept.of(who.uid) if inode.ino in kept.restored]
        if not own and (who.uid or inode.ino not in self._removed):
            raise PosixError(errno.EPERM)
        for kept in own:
            kept.restored.remove(inode.ino)
        self._removed = deque((ino for ino in self._removed if ino != inode.ino), _REMOVED_MAX)
        return inode


def _is_name(name: bytes) -> bool:
    """The leader passes names on to other mounts before it checks them."""
    return b"/" not in name and b"\0" not in name and name not in (b".", b"..")


def _result(outcome: m.Outcome) -> Result:
    """Return the errno and the text of an outcome. Raises NotAllowed if the cluster does not have the operation yet."""
    if not outcome.code:
        return 0, ""
    if isinstance(error := from_wire(outcome.code, outcome.text), NotAllowed):
        raise error
    return error.errno, outcome.text[:200]
