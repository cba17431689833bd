"""Which peers may send which operations, and to whom sessions and targets belong. Pure.

A peer states its role itself; the kernel or a certificate proves its identity (LinkInfo). So each operation is for some
roles, a session is for the peer that opened it, and a target for the server that registered it. The store keeps only
names in certificates as owners: a user id of one metadata node's machine means nothing to nodes on others.

A mount may act as root of the filesystem, but only operators may change the roster, which is in attributes of its root.
"""

import errno
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from shoalfs.base import certificate
from shoalfs.base.errors import BadMessage, NotAllowed, PosixError
from shoalfs.base.limits import ENTRY_COMMANDS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.messages.roster import ROSTER_PREFIX
from shoalfs.mds.ops.table import NEVER, OPERATIONS

_ALLOWED: Final = {
    (role, in_session): frozenset(
        int(op) for op, row in OPERATIONS.items() if role in row.senders and (row.session is not NEVER) is in_session
    )
    for role in m.ANY_CLIENT
    for in_session in (False, True)  # only the leader ends a session from outside
}
"""Which operations a peer may send, within a session or outside of one."""
_NAMES: Final = {int(op): op.name for op in m.Op}
_OWNED: Final[dict[int, Any]] = {m.Op.OPEN_SESSION: m.OpenSession, m.Op.REGISTER_TARGET: m.RegisterTarget}
_OF_XATTRS: Final[dict[int, Any]] = {m.Op.SETXATTR: m.SetXattr, m.Op.REMOVEXATTR: m.RemoveXattr}
_NOBODY: Final = m.Credentials(65534, 65534)
_encode: Final = msgspec.msgpack.Encoder().encode
_FLAT_BYTES: Final = 800  # a shorter value cannot be nested deeper than this
_LONG_LEVELS_MAX: Final = 60  # of longer values in each other. Nodes of 0.9.0 may decode only about 950 levels in all
# By the first byte of a value in MessagePack. For maps: the width of the length that follows.
_ARRAYS: Final = frozenset({*range(0x90, 0xA0), 0xDC, 0xDD})
_MAPS: Final = {**dict.fromkeys(range(0x80, 0x90), 0), 0xDE: 2, 0xDF: 4}
_elements_of: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def authorised(request: m.Mutate, role: str, proved: str) -> m.Mutate:
    """What may be proposed of a ``request`` from a peer with this role and proved identity. Raises NotAllowed,
    BadMessage, and PosixError if it has no commands or too many."""
    if not 0 < len(request.commands) <= ENTRY_COMMANDS_MAX:
        raise PosixError(errno.EINVAL, f"1 to {ENTRY_COMMANDS_MAX} commands are allowed in one request")
    in_session = request.session != 0
    allowed = _ALLOWED[role, in_session]
    has_xattrs = False
    for command in request.commands:
        has_xattrs |= command.op in _OF_XATTRS
        if command.op not in allowed:
            name, where = _NAMES.get(command.op, f"operation {command.op}"), "in" if in_session else "outside of"
            raise NotAllowed(f"{name} {where} a session is not for {role}")
        if len(command.body) > _FLAT_BYTES:
            _check_nesting(command)
    if has_xattrs and role != m.ADMIN:
        return msgspec.structs.replace(request, commands=tuple(map(_kept_from_roster, request.commands)))
    if in_session:
        return request
    owner = proved if certificate.is_proof(proved) else ""
    return m.Mutate(request.session, tuple(_owned(command, owner) for command in request.commands))


def _check_nesting(command: m.Command) -> None:
    """Every node that applies the command must be able to decode it, also from the log after a restart. How deep a
    decoder can go depends on its Python and its stack, so the limit is a fixed one, below that of any node."""
    long = [command.body]
    with suppress(RecursionError):
        for _ in range(_LONG_LEVELS_MAX):
            if not (long := [part for value in long for part in _parts(value) if len(part) > _FLAT_BYTES]):
                return
    raise BadMessage(f"{_NAMES[command.op]}: nested too deeply")


def _parts(value: msgspec.Raw) -> Sequence[msgspec.Raw]:
    """The elements of an array, or the keys and values of a map."""
    view = memoryview(value)
    if (kind := view[0]) in _ARRAYS:
        return _elements_of(value)
    if (width := _MAPS.get(kind)) is None:
        return ()
    pairs = int.from_bytes(view[1 : 1 + width]) if width else kind & 0x0F
    return _elements_of(b"".join((b"\xdd", (2 * pairs).to_bytes(4), view[1 + width :])))


def _kept_from_roster(command: m.Command) -> m.Command:
    """A change of the roster becomes one by a user without rights. So it gets EPERM alone, and not also the commands
    that travel with it."""
    kind = _OF_XATTRS.get(command.op)
    if kind is None:
        return command
    try:
        change: m.SetXattr | m.RemoveXattr = msgspec.msgpack.decode(command.body, type=kind)
    except msgspec.DecodeError:
        return command  # the state machine refuses it, too
    if not change.name.startswith(ROSTER_PREFIX):
        return command
    return msgspec.structs.replace(command, body=msgspec.Raw(_encode(msgspec.structs.replace(change, who=_NOBODY))))


def _owned(command: m.Command, owner: str) -> m.Command:
    """Make the sender the owner, whatever the request says."""
    kind = _OWNED.get(command.op)
    if kind is None:
        return command
    try:
        opening: m.OpenSession | m.RegisterTarget = msgspec.msgpack.decode(command.body, type=kind)
    except msgspec.DecodeError:
        return command  # the state machine refuses it, too
    return msgspec.structs.replace(command, body=msgspec.Raw(_encode(msgspec.structs.replace(opening, owner=owner))))
