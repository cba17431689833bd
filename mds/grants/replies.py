"""What the leader changes in a reply to a restricted client: it adds permits, and maps ids back. Pure.

Under a grant that maps ids it takes away leases on files: see :meth:`Reach.may_lease`.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoalfs.base import permit
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import AnyMethod
from shoalfs.mds import messages as m
from shoalfs.mds.grants import ids
from shoalfs.mds.grants.reach import Reach
from shoalfs.mds.messages.grants import Grant, PermittedChunks
from shoalfs.mds.model.access.grants import load_policy
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.store import keys, records

_WITH_PERMITS: Final = frozenset({m.GET_EXTENTS, m.FETCH_FILES})
_encode: Final = msgspec.msgpack.Encoder().encode


def is_unchanged(maps_ids: bool, method: AnyMethod) -> bool:
    """Whether :func:`adjusted` can be skipped."""
    return not maps_ids and method not in _WITH_PERMITS


def adjusted(reach: Reach, method: AnyMethod, request: Any, reply: Any) -> Any:
    """``reply`` may have records as they are stored. Not for MUTATE."""
    reply = msgspec.msgpack.decode(_encode(reply), type=method.reply)
    if isinstance(reply, m.ExtentMap):
        reply = _with_permits(reach, reply)
    elif isinstance(reply, m.FetchedMany):
        reply = m.FetchedMany(tuple(_with_permits(reach, item) for item in reply.items))
    if not reach.restricted.maps_ids:
        return reply
    if isinstance(reply, m.Renewed):
        return replace(reply, takes_steps=False)
    if isinstance(reply, m.XattrValue):
        return _with_list(reach, request.ino, request.name, reply)
    if isinstance(reply, m.XattrValues):
        pairs = zip(request.inos, reply.items, strict=False)
        return m.XattrValues(tuple(_with_list(reach, ino, request.name, item) for ino, item in pairs))
    if isinstance(reply, m.Listings):
        return m.Listings(tuple(listing and _listing(reach, listing) for listing in reply.items))
    if isinstance(reply, m.FetchedMany):
        return m.FetchedMany(tuple([_fetched(reach, item) for item in reply.items]))
    return _listing(reach, reply) if isinstance(reply, m.Listing) else _shown(reach, reply, [])


def _listing(reach: Reach, listing: m.Listing) -> m.Listing:
    files: list[InodeId] = []
    entries = tuple([replace(entry, inode=_shown(reach, entry.inode, files)) for entry in listing.entries])
    return replace(listing, entries=entries, unleased=tuple({*listing.unleased, *files}))


def _fetched(reach: Reach, item: m.Fetched) -> m.Fetched:
    files: list[InodeId] = []
    return replace(item, inode=_shown(reach, item.inode, files), leased=item.leased and not files)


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
    if reach.restricted.maps_ids:
        directories = _shown(reach, msgspec.msgpack.decode(_encode(directories), type=tuple[m.Inode, ...]), [])
    return replace(reply, outcomes=tuple(outcomes), leased=tuple(leases), directories=directories)


def _outcome(
    reach: Reach, session: SessionId, command: m.Command, outcome: m.Outcome, files: list[InodeId]
) -> m.Outcome:
    if command.op != m.Op.RESERVE_CHUNKS and not reach.restricted.maps_ids:
        return outcome
    try:
        reply = msgspec.msgpack.decode(outcome.body, type=OPERATIONS[m.Op(command.op)].reply)
    except (msgspec.DecodeError, ValueError):
        return outcome  # of an earlier command with this slot and sequence number
    if isinstance(reply, m.ChunksReserved):
        if not _is_reserved(reach, session, reply):
            return outcome  # the same, with a reply of the same shape
        signed = permit.of_range(load_policy(reach.txn).key, reach.restricted.name, reply.first_sequence, reply.count)
        reply = PermittedChunks(reply.first_sequence, reply.count, signed)
    return replace(outcome, body=msgspec.Raw(_encode(_shown(reach, reply, files))))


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


def _shown(reach: Reach, value: Any, files: list[InodeId]) -> Any:
    """``value`` with the machine's ids in all its inodes. Adds to ``files`` those that must not be leased."""
    if isinstance(value, m.Inode):
        grant = _mapping(reach, value)
        if grant is not None and not reach.may_lease(value):
            files.append(value.ino)
        return value if grant is None else ids.shown(grant, value)
    if isinstance(value, tuple):
        return tuple(_shown(reach, item, files) for item in value)
    if not isinstance(value, msgspec.Struct):
        return value
    fields = {name: _shown(reach, getattr(value, name), files) for name in value.__struct_fields__}
    if (inode := getattr(value, "inode", None)) is not None and not reach.may_lease(inode):
        fields |= {name: False for name in ("leased", "write_leased") if name in fields}
    return replace(value, **fields)
