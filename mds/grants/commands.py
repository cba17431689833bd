"""Which mutations of a restricted client are proposed, and in which form. Pure.

Every inode that a command names must be covered, every chunk that it links must be its session's own, and its ids are
mapped. A refused command is not proposed: it recalls no lease of another client, and the other commands of its request
are not affected.
"""

from collections.abc import Iterable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, ChunkNotReserved, NotAllowed, ShoalError, wire_code
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import SLOTS_PER_SESSION
from shoalfs.mds import messages as m
from shoalfs.mds.grants import ids
from shoalfs.mds.grants.reach import Reach
from shoalfs.mds.messages.grants import Grant
from shoalfs.mds.model.chunk_ranges import reserved_by
from shoalfs.mds.model.permission import READ, WRITE
from shoalfs.mds.model.step import request_of
from shoalfs.mds.store import keys, records

_DECODERS: Final = {int(op): msgspec.msgpack.Decoder(footprint.request) for op, footprint in m.FOOTPRINTS.items()}
_encode: Final = msgspec.msgpack.Encoder().encode


def admitted(reach: Reach, session: SessionId, command: m.Command) -> m.Command | m.Outcome:
    """What to propose, or the outcome with which it is refused."""
    try:
        request = _decoded(command)
        mapped = _admitted(reach, session, request)
    except ShoalError as error:
        return _recorded(reach, session, command) or m.Outcome(wire_code(error), str(error))
    return command if mapped is request else replace(command, body=msgspec.Raw(_encode(mapped)))


def _decoded(command: m.Command) -> Any:
    if command.op not in _DECODERS:
        raise NotAllowed(f"operation {command.op} is not allowed for a restricted client")
    try:
        return _DECODERS[command.op].decode(command.body)
    except (msgspec.DecodeError, RecursionError) as error:
        raise BadMessage(f"operation {command.op} does not decode: {error}") from error


def _recorded(reach: Reach, session: SessionId, command: m.Command) -> m.Outcome | None:
    """A retry gets the outcome of the first try, also if the inodes that it names no longer exist."""
    if not 0 < session <= keys.U64_MAX or not 0 <= command.slot < SLOTS_PER_SESSION:
        return None
    recorded = records.RECORDED.load(reach.txn, keys.slot(session, command.slot))
    return recorded.outcome if recorded is not None and recorded.seq == command.seq else None


def _admitted(reach: Reach, session: SessionId, request: Any) -> Any:
    if isinstance(request, m.Steps):
        _check_steps(reach, session, request)
    is_by_handle = not hasattr(request, "who") or (isinstance(request, m.SetAttr) and request.by_handle)
    grant = None
    for field in m.FOOTPRINT_OF[type(request)].changed:  # two are in one realm, or the operation refuses
        grant = _covering(reach, session, getattr(request, field), needs=WRITE if is_by_handle else 0)
    if isinstance(request, m.Create) and reach.find(request.ino) is not None:
        reach.require(request.ino, writes=True, needs=WRITE)  # a retry sets contents and attributes of that file
    if isinstance(request, m.CloneRange) and not reach.is_unborn(session, request.source):
        reach.require(request.source, needs=READ)
    if isinstance(request, m.Create | m.CommitExtents):
        _check_chunks(reach, session, request.extents)
    elif isinstance(request, m.MergeExtents):
        _check_chunks(reach, session, (request.extent,))
    return _mapped(grant, request) if grant is not None and grant.maps_ids and hasattr(request, "who") else request


def _covering(reach: Reach, session: SessionId, ino: InodeId, needs: int = 0) -> Grant | None:
    return None if reach.is_unborn(session, ino) else reach.require(ino, writes=True, needs=needs)


def _check_steps(reach: Reach, session: SessionId, request: m.Steps) -> None:
    if reach.restricted.maps_ids:
        raise NotAllowed("a client whose ids are mapped changes no names by itself")
    if len(request.steps) > m.STEPS_TOGETHER_MAX:
        raise BadMessage(f"at most {m.STEPS_TOGETHER_MAX} steps are allowed in one request")
    for step in request.steps:
        _admitted(reach, session, request_of(step))
        for ino in (step.ino, step.replaced):  # they are recalled, even if the step is then refused
            if reach.find(ino) is not None:
                reach.require(ino)


def _check_chunks(reach: Reach, session: SessionId, extents: Iterable[m.Extent]) -> None:
    """Other clients may also link a chunk that is in use, which would get this one a permit for it."""
    for chunk in {extent.chunk for extent in extents if not extent.is_inline}:
        if reserved_by(reach.txn, chunk) != session:
            raise ChunkNotReserved(f"chunk {chunk} is not reserved by session {session}")


def _mapped(grant: Grant, request: Any) -> Any:
    request = replace(request, who=ids.caller(grant, request.who))
    if isinstance(request, m.SetAttr):
        return _with_owner(grant, request)
    if isinstance(request, m.Create) and request.attributes is not None:
        return replace(request, attributes=_with_owner(grant, request.attributes))
    if isinstance(request, m.SetXattr) and request.name in m.ACL_NAMES:
        return replace(request, value=ids.stored_list(grant, request.value))
    return request


def _with_owner(grant: Grant, asked: m.SetAttr | m.NewAttributes) -> Any:
    return replace(
        asked,
        uid=None if asked.uid is None else ids.named(grant, grant.uids, asked.uid),
        gid=None if asked.gid is None else ids.named(grant, grant.gids, asked.gid),
    )
