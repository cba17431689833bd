"""What the leader changes in a reply to a restricted client: it adds permits, and maps ids back. Pure.

Under a grant that maps ids it takes away leases on some files: see :meth:`Reach.may_lease`.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final, get_type_hints

import msgspec
from msgspec.structs import replace

from shoalfs.base import permit
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import AnyMethod
from shoalfs.mds import messages as m
from shoalfs.mds.grants.reach import Reach
from shoalfs.mds.messages.change_log import ChangePage
from shoalfs.mds.messages.grants import Grant, PermittedChunks
from shoalfs.mds.model.access import ids
from shoalfs.mds.model.access.grants import load_policy
from shoalfs.mds.model.permission import WRITE
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.store import keys, records

_WITH_PERMITS: Final = frozenset({m.GET_EXTENTS, m.FETCH_FILES})
_LISTS: Final = frozenset(
    {m.Listing, m.Listings, m.FoundMany, m.FetchedMany, m.XattrValue, m.XattrValues, ChangePage, m.TrashListing}
)
_encode: Final = msgspec.msgpack.Encoder().encode
_inodes: Final = msgspec.msgpack.Decoder(tuple[m.Inode, ...]).decode
_created: Final = msgspec.msgpack.Decoder(m.Created).decode


def is_unchanged(maps_ids: bool, method: AnyMethod) -> bool:
    """Whether :func:`adjusted` can be skipped."""
    if method is m.RENEW or method in _WITH_PERMITS:
        return False
    return not maps_ids or not (method.reply in _LISTS or _inode_fields(method.reply))


def adjusted(reach: Reach, method: AnyMethod, request: Any, reply: Any) -> Any:
    """Return a reply as a restricted client gets it: with permits, and with its machine's ids.

    ``reply`` may have records as they are stored. Replies to MUTATE do not come here.
    """
    if isinstance(reply, m.Renewed):
        return _renewed(reach, reply)
    if type(reply) is not method.reply:
        reply = msgspec.msgpack.decode(_encode(reply), type=method.reply)
    if isinstance(reply, m.ExtentMap):
        reply = _with_permits(reach, reply)
    elif isinstance(reply, m.FetchedMany):
        reply = m.FetchedMany(tuple([_with_permits(reach, item) for item in reply.items]))
    if not reach.restricted.maps_ids:
        return reply
    if isinstance(reply, m.WriteLeased):
        reach.require(request.ino, needs=WRITE)  # the recall may have brought a chmod, which would refuse the commit
    if isinstance(reply, ChangePage):
        grant = reach.require(request.ino)
        return replace(
            reply, changes=tuple([replace(one, uid=ids.shown_user(grant, one.uid)) for one in reply.changes])
        )
    if isinstance(reply, m.TrashListing):
        grant = reach.require(request.ino)
        return replace(reply, items=tuple([_trashed(grant, one) for one in reply.items]))
    if isinstance(reply, m.XattrValue):
        return _with_list(reach, request.ino, request.name, reply)
    if isinstance(reply, m.XattrValues):
        pairs = zip(request.inos, reply.items, strict=False)
        return m.XattrValues(tuple(_with_list(reach, ino, request.name, item) for ino, item in pairs))
    if isinstance(reply, m.Listings):
        return m.Listings(tuple(listing and _listing(reach, listing) for listing in reply.items))
    if isinstance(reply, m.FetchedMany | m.FoundMany):
        return replace(reply, items=tuple([_shown(reach, item, []) for item in reply.items]))
    return _listing(reach, reply) if isinstance(reply, m.Listing) else _shown(reach, reply, [])


def _renewed(reach: Reach, reply: m.Renewed) -> m.Renewed:
    reply = replace(reply, cleartext_networks=())
    if reach.applies_grants:
        return replace(reply, grants=None if reach.predicts else reach.restricted.terms)
    return replace(reply, takes_steps=reach.may_step)


def _trashed(grant: Grant, item: m.Trashed) -> m.Trashed:
    remover = None if item.remover is None else ids.shown_user(grant, item.remover)
    return replace(item, inode=ids.shown(grant, item.inode), remover=remover)


def _listing(reach: Reach, listing: m.Listing) -> m.Listing:
    files: list[InodeId] = []
    entries = tuple([_shown(reach, entry, files) for entry in listing.entries])
    return replace(listing, entries=entries, unleased=tuple({*listing.unleased, *files}))


def mutated(reach: Reach, request: m.Mutate, admitted: Sequence[m.Command | m.Outcome], reply: Any) -> Any:
    """The reply to all commands. ``reply`` is that to those of ``admitted`` that were proposed."""
    proposed = iter(zip(reply.outcomes, reply.leased or (False,) * len(reply.outcomes), strict=True))
    outcomes, leases = [], []
    for command, one in zip(request.commands, admitted, strict=True):
        outcome, leased = (one, False) if isinstance(one, m.Outcome) else next(proposed)
        files: list[InodeId] = []
        outcomes.append(outcome if outcome.code else _outcome(reach, request.session, command, outcome, files))
        leases.append(leased and not files)
    directories = reply.directories
    if directories and reach.restricted.maps_ids:
        directories = tuple([_inode(reach, one) for one in _inodes(_encode(directories)) if reach.may_lease(one)])
    return replace(reply, outcomes=tuple(outcomes), leased=tuple(leases), directories=directories)


def _outcome(
    reach: Reach, session: SessionId, command: m.Command, outcome: m.Outcome, files: list[InodeId]
) -> m.Outcome:
    is_mapped = reach.restricted.renumbers if command.op == m.Op.STEPS else reach.restricted.maps_ids
    if command.op != m.Op.RESERVE_CHUNKS and not is_mapped:
        return outcome
    try:
        reply = msgspec.msgpack.decode(outcome.body, type=OPERATIONS[m.Op(command.op)].reply)
    except msgspec.DecodeError, ValueError:
        return outcome  # of an earlier command with this slot and sequence number
    if isinstance(reply, m.ChunksReserved):
        if not _is_reserved(reach, session, reply):
            return outcome  # the same, with a reply of the same shape
        signed = permit.of_range(load_policy(reach.txn).key, reach.restricted.name, reply.first_sequence, reply.count)
        reply = PermittedChunks(reply.first_sequence, reply.count, signed)
    elif isinstance(reply, m.Stepped):
        reply = replace(reply, outcomes=tuple([_of_step(reach, one) for one in reply.outcomes]))
    return replace(outcome, body=msgspec.Raw(_encode(_shown(reach, reply, files))))


def _of_step(reach: Reach, outcome: m.Outcome) -> m.Outcome:
    """Map the ids in the outcome of a step.

    Only that of a new file has a body. Its lease comes with the request's ``directories``.
    """
    if outcome.code or len(outcome.body) == 1:
        return outcome
    return m.Outcome(0, "", msgspec.Raw(_encode(_shown(reach, _created(outcome.body), []))))


def _is_reserved(reach: Reach, session: SessionId, reply: m.ChunksReserved) -> bool:
    first = reply.first_sequence
    row = records.RANGE.load(reach.txn, keys.chunk_range(first)) if 0 < first <= keys.U64_MAX else None
    return row == records.RangeRow(session, reply.count)


def _with_permits(reach: Reach, reply: Any) -> Any:
    grant = reach.covering(reply.inode) if reply.extents else None
    if grant is None:
        return reply
    key, name = load_policy(reach.txn).key, reach.restricted.name
    return replace(reply, permits=tuple(permit.of_chunk(key, name, grant.serial, one.chunk) for one in reply.extents))


def _mapping(reach: Reach, inode: m.Inode | None) -> Grant | None:
    grant = reach.covering(inode)
    return grant if grant is not None and grant.maps_ids else None


def _with_list(reach: Reach, ino: InodeId, name: bytes, found: Any) -> Any:
    grant = _mapping(reach, reach.find(ino)) if name in m.ACL_NAMES else None
    return found if grant is None else replace(found, value=ids.shown_list(grant, found.value))


def _inode(reach: Reach, inode: m.Inode) -> m.Inode:
    grant = reach.covering(inode) if reach.restricted.renumbers else None
    return inode if grant is None else ids.shown(grant, inode)


def _find_inode_fields(kind: type) -> tuple[str, ...]:
    return tuple(name for name, hint in get_type_hints(kind).items() if hint in (m.Inode, m.Inode | None))


_inode_fields: Final[Callable[[type], tuple[str, ...]]] = cache(_find_inode_fields)


def _shown(reach: Reach, message: Any, files: list[InodeId]) -> Any:
    """Return ``message`` with the machine's ids in its inodes. Adds the inodes that must not be leased to ``files``."""
    fields: dict[str, object] = {}
    for name in _inode_fields(type(message)):
        if (inode := getattr(message, name)) is None:
            continue
        if not reach.may_lease(inode):
            files.append(inode.ino)
            fields |= {flag: False for flag in ("leased", "write_leased", "rights_leased") if hasattr(message, flag)}
        if (shown := _inode(reach, inode)) is not inode:
            fields[name] = shown
    return replace(message, **fields) if fields else message
