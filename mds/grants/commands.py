"""Which mutations of a restricted client are proposed, and in which form. Pure.

Every inode that a command names must be covered, every chunk that it links must be its session's own, and its ids are
mapped. A refused command is not proposed: it recalls no lease of another client, and the other commands of its request
are not affected.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, ChunkNotReserved, NotAllowed, ShoalError, wire_code
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import SLOTS_PER_SESSION
from shoalfs.mds import messages as m
from shoalfs.mds.grants.reach import Reach
from shoalfs.mds.messages import packed_files
from shoalfs.mds.messages.grants import Grant
from shoalfs.mds.model.access import ids
from shoalfs.mds.model.chunk_ranges import reserved_by
from shoalfs.mds.model.permission import READ, WRITE
from shoalfs.mds.model.step import count_of, request_of
from shoalfs.mds.store import keys, records

_DECODERS: Final = {int(op): msgspec.msgpack.Decoder(footprint.request) for op, footprint in m.FOOTPRINTS.items()}
_encode: Final = msgspec.msgpack.Encoder().encode


def admitted(reach: Reach, session: SessionId, command: m.Command) -> m.Command | m.Outcome:
    """What to propose, or the outcome with which it is refused."""
    try:
        request = _decoded(command)
        is_steps = isinstance(request, m.Steps)
        mapped = _admitted_steps(reach, session, request) if is_steps else _admitted(reach, session, request, {})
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


def _admitted(reach: Reach, session: SessionId, request: Any, made: Mapping[InodeId, Grant]) -> Any:
    """Check a request against the client's grants, and return it in the form in which it is proposed.

    ``made`` has the inodes that exist whenever the request is tried, with their grants.
    """
    is_by_handle = not hasattr(request, "who") or (isinstance(request, m.SetAttr) and request.by_handle)
    grant = None
    for field in m.FOOTPRINT_OF[type(request)].changed:  # two are in one realm, or the operation refuses
        ino = getattr(request, field)
        grant = made.get(ino) or _covering(reach, session, ino, needs=WRITE if is_by_handle else 0)
    if isinstance(request, m.RestoreOwn):
        _check_one_grant(reach, request.ino, request.origin, request.parent)
    if isinstance(request, m.PurgeOwn) and reach.find(request.ino) is not None:
        _check_one_grant(reach, request.ino, request.origin)
    if isinstance(request, m.Create) and reach.find(request.ino) is not None:
        reach.require(request.ino, writes=True, needs=WRITE)  # a retry sets contents and attributes of that file
    if isinstance(request, m.CloneRange) and not _is_own(reach, session, request.source):
        reach.require(request.source, needs=READ)
    if isinstance(request, m.Create | m.CommitExtents):
        _check_chunks(reach, session, request.extents)
    elif isinstance(request, m.MergeExtents):
        _check_chunks(reach, session, (request.extent,))
    if getattr(request, "keeps_set_id", False) and (grant is None or grant.maps_ids):
        request = replace(request, keeps_set_id=False)  # its root is not the cluster's
    if grant is not None and grant.maps_ids and getattr(request, "writer", None) is not None:
        return replace(request, writer=ids.caller(grant, m.Credentials(request.writer, 0)).uid)
    return _mapped(grant, request) if grant is not None and grant.maps_ids and hasattr(request, "who") else request


def _check_one_grant(reach: Reach, *inos: InodeId) -> None:
    """A removed inode keeps the realm that it had, and so may be under another grant than its directory is now."""
    if len({reach.require(ino).root for ino in inos}) > 1:
        raise reach.refusal()


def _is_own(reach: Reach, session: SessionId, ino: InodeId) -> bool:
    """Whether the session may do anything to the inode, which it has yet to create. Not if ids are mapped, because it
    is not known by which grant."""
    return not reach.restricted.maps_ids and reach.is_unborn(session, ino)


def _covering(reach: Reach, session: SessionId, ino: InodeId, needs: int = 0) -> Grant | None:
    return None if _is_own(reach, session, ino) else reach.require(ino, writes=True, needs=needs)


def _admitted_steps(reach: Reach, session: SessionId, request: m.Steps) -> m.Steps:
    """Check and map each step, and each packed file, as its own request would be.

    What a step makes has the grant of its directory. A later step may rely on that only if it is not tried once the
    first was refused, or the number could be that of an inode under another grant. New files are tried after a refused
    file (`mds/ops/namespace/steps.py`), so they rely only on new directories.
    """
    if sum(count_of(request.steps)) > m.STEPS_TOGETHER_MAX:
        raise BadMessage(f"at most {m.STEPS_TOGETHER_MAX} steps are allowed in one request")
    directories: dict[InodeId, Grant] = {}  # new ones, and those that have been checked
    made: dict[InodeId, Grant] = {}
    steps = []
    for step in packed_files.unpacked(request.steps):
        asked = request_of(step)
        for parent, _ in m.names_of(asked):
            if parent not in directories and (grant := _covering(reach, session, parent)) is not None:
                directories[parent] = made[parent] = grant
        mapped = _admitted(reach, session, asked, made)
        steps.append(step if mapped is asked else replace(step, body=msgspec.Raw(_encode(mapped))))
        if step.replaced and reach.find(step.replaced) is not None:
            reach.require(step.replaced)  # both are recalled, even if the step is then refused
        if reach.find(step.ino) is not None:
            reach.require(step.ino)
        elif isinstance(asked, m.Create | m.Mkdir | m.Symlink) and step.ino and asked.parent in directories:
            made[step.ino] = directories[asked.parent]
            if isinstance(asked, m.Mkdir):
                directories[step.ino] = made[step.ino]
    if not reach.restricted.maps_ids:
        return request
    was_packed = len(steps) > len(request.steps)
    return m.Steps(tuple(packed_files.packed(steps) if was_packed else steps), request.after)


def _check_chunks(reach: Reach, session: SessionId, extents: Iterable[m.Extent]) -> None:
    """Other clients may also link a chunk that is in use, which would get this one a permit for it."""
    for chunk in {extent.chunk for extent in extents if not extent.is_inline}:
        if reserved_by(reach.txn, chunk) != session:
            raise ChunkNotReserved(f"chunk {chunk} is not reserved by session {session}")


def _mapped(grant: Grant, request: Any) -> Any:
    request = replace(request, who=ids.caller(grant, request.who))
    if isinstance(request, m.SetAttr) and _is_dated_truncation(request):
        return replace(request, who=replace(request.who, is_checked=True))
    if isinstance(request, m.SetAttr):
        return _with_owner(grant, request)
    if isinstance(request, m.Create) and request.attributes is not None:
        return replace(request, attributes=_with_owner(grant, request.attributes))
    if isinstance(request, m.SetXattr) and request.name in m.ACL_NAMES:
        return replace(request, value=ids.stored_list(grant, request.value))
    return request


def _is_dated_truncation(request: m.SetAttr) -> bool:
    """A mount has kept it under its write lease. Like a commit it is for no user, and has the time of the call."""
    sets_more = (request.mode, request.uid, request.gid, request.atime_ns) != (None,) * 4
    return request.by_handle and request.size_bytes == 0 and not sets_more


def _with_owner(grant: Grant, asked: m.SetAttr | m.NewAttributes) -> Any:
    return replace(
        asked,
        uid=None if asked.uid is None else ids.named(grant, grant.uids, asked.uid),
        gid=None if asked.gid is None else ids.named(grant, grant.gids, asked.gid),
    )
