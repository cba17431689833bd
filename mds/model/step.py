"""The request in a step (`mds/ops/namespace/steps.py`). Pure."""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.store.replay import RULES, Rules

_DECODERS: Final = {
    int(op): msgspec.msgpack.Decoder(footprint.request) for op, footprint in m.FOOTPRINTS.items() if footprint.is_step
}
_OF_NO_NAME: Final = frozenset({int(m.Op.COMMIT_INLINE), int(m.Op.COMMIT_EXTENTS)})
_OF_ONE_NAME: Final = frozenset({int(m.Op.CREATE), int(m.Op.UNLINK)})


class _Named(Message, frozen=True, gc=False):
    """The beginning of their requests."""

    who: msgspec.Raw
    parent: InodeId
    name: bytes


_named: Final = msgspec.msgpack.Decoder(_Named).decode


def names_in(step: m.Step) -> Sequence[tuple[InodeId, bytes]]:
    """Return the names that a step changes, unless it is refused. May raise BadMessage."""
    if step.op in _OF_NO_NAME and step.ino > 0:
        return ()
    if step.op not in _OF_ONE_NAME or step.ino <= 0:
        return m.names_of(request_of(step))
    try:
        named = _named(step.body)
    except msgspec.DecodeError as error:
        raise BadMessage(f"a step does not decode: {error}") from error
    return ((named.parent, named.name),)


def request_of(step: m.Step, rules: Rules = RULES) -> Any:
    """Decode the request in a step. Raises BadMessage."""
    decoder = _DECODERS.get(step.op)
    if decoder is None or step.ino <= 0 or step.op in rules.unknown_steps:
        raise BadMessage("a step is of another operation, or names no inode")
    try:
        return decoder.decode(step.body)
    except msgspec.DecodeError as error:
        raise BadMessage(f"a step does not decode: {error}") from error


class _First(Message, frozen=True):
    step: m.Step


class _Beginning(Message, frozen=True):
    """The first field of :class:`Steps`."""

    steps: _First


_beginning: Final = msgspec.msgpack.Decoder(_Beginning).decode


def is_removal(command: m.Command) -> bool:
    """Whether these are the unlinks of `client/removal.py`, which has no leases. A mount's unlinks carry a time."""
    try:
        first = _beginning(command.body).steps.step if command.op == m.Op.STEPS else None
    except (msgspec.DecodeError, RecursionError):
        return False
    return first is not None and first.op == m.Op.UNLINK and first.at_ns is None
