"""The request in a step (`mds/ops/namespace/steps.py`). Pure."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.messages import packed_files
from shoalfs.mds.model.later_fields import decoder_of
from shoalfs.mds.store.replay import RULES, Rules

EARLIER_NS_MAX: Final = 86_400_000_000_000  # a step keeps its time through an outage this long; clocks may be wrong
PACKED_FILES_PER_STEP: Final = 4  # so many cost the leader as much as one other step

_REQUESTS: Final = {int(op): footprint.request for op, footprint in m.FOOTPRINTS.items() if footprint.is_step}
_OF_NO_NAME: Final = frozenset({int(m.Op.COMMIT_INLINE), int(m.Op.COMMIT_EXTENTS)})
_OF_ONE_NAME: Final = frozenset({int(m.Op.CREATE), int(m.Op.UNLINK)})


class _Named(Message, frozen=True, gc=False):
    """The beginning of their requests."""

    who: msgspec.Raw
    parent: InodeId
    name: bytes


_named: Final = msgspec.msgpack.Decoder(_Named).decode
_name_of: Final = attrgetter("parent", "name")


def changed_by(steps: Sequence[m.Step]) -> tuple[list[tuple[InodeId, bytes]], list[InodeId]]:
    """Return the names that steps change unless they are refused, and the inodes besides their directories."""
    names, inos, packed = list[tuple[InodeId, bytes]](), list[InodeId](), 0
    for step in steps:
        if step.op == m.NEW_FILES:
            if packed < m.STEPS_TOGETHER_MAX:  # or no further step is applied
                new_names, new_inos = packed_files.names_in(step)
                names += new_names
                inos += new_inos
                packed += len(new_inos) or m.STEPS_TOGETHER_MAX
            continue
        try:
            if step.op in _OF_ONE_NAME and step.ino > 0:
                names.append(_name_of(_named(step.body)))
            elif step.op not in _OF_NO_NAME or step.ino <= 0:  # the oldest version refuses the fewest
                names += m.names_of(request_of(step, cluster_version=OLDEST_VERSION))
        except BadMessage, msgspec.DecodeError:
            continue  # it will be refused
        inos += (step.ino, step.replaced) if step.replaced else (step.ino,)
    return names, inos


def count_of(steps: Sequence[m.Step]) -> tuple[int, int]:
    """Return the number of single steps, and that of packed files."""
    runs = files = 0
    for step in steps:
        if step.op == m.NEW_FILES:
            runs, files = runs + 1, files + packed_files.count_in(step)
    return len(steps) - runs, files


def request_of(step: m.Step, rules: Rules = RULES, cluster_version: int = NEWEST_VERSION) -> Any:
    """Decode the request in a step. Raises BadMessage."""
    request = _REQUESTS.get(step.op)
    if request is None or step.ino <= 0 or step.op in rules.unknown_steps:
        raise BadMessage("a step is of another operation, or names no inode")
    try:
        return decoder_of(request, cluster_version)(step.body)
    except msgspec.DecodeError as error:
        raise BadMessage(f"a step does not decode: {error}") from error


class _First(Message, frozen=True):
    step: m.Step


class _Beginning(Message, frozen=True):
    """The first field of :class:`Steps`."""

    steps: _First


_beginning: Final = msgspec.msgpack.Decoder(_Beginning).decode


def is_removal(command: m.Command) -> bool:
    """Whether these steps take names away without leases, as `client/removal.py` and the passes of mirrors do. A
    mount's steps carry a time."""
    try:
        first = _beginning(command.body).steps.step if command.op == m.Op.STEPS else None
    except msgspec.DecodeError, RecursionError:
        return False
    return first is not None and first.op in (m.Op.UNLINK, m.Op.RMDIR, m.Op.RENAME) and first.at_ns is None
