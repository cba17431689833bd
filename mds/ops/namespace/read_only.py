"""Refuses the operations that would change the copy of a mirror (`mds/model/mirrors.py`).

Mounts get no write leases there, so steps are refused only if a lease was lost.
"""

import errno
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds import messages as m
from shoalfs.mds.messages.space import Reserve
from shoalfs.mds.model.mirrors import Copies
from shoalfs.mds.model.step import changed_by, request_of
from shoalfs.mds.ops import write_set
from shoalfs.mds.store.txn import ReadTxn

_MOVING: Final = (m.Op.RENAME, m.Op.RMDIR)


def check(txn: ReadTxn, copies: Copies, request: Any) -> None:
    """Raise EROFS; EXDEV for a link out of a copy; EBUSY for the name of a copy, or of a directory above one."""
    for ino in _changed(txn, request):
        if (refusal := copies.refusal(ino)) is not None:
            if isinstance(request, m.Link) and copies.refusal(request.new_parent) is None:
                raise PosixError(errno.EXDEV, "the file is in the copy of a mirror: copy it")
            raise refusal
    if isinstance(request, m.Rename | m.Rmdir):
        _check_unpinned(copies, *(write_set.child_of(txn, *name) for name in m.names_of(request)))


def step_refusal(txn: ReadTxn, copies: Copies | None, steps: Sequence[m.Step]) -> tuple[int, PosixError | None]:
    """The number of steps before the first that a mirror refuses, and that refusal. What these steps make is outside of
    all copies that the session may not change, so the state before them decides."""
    for at, step in enumerate(steps if copies is not None else ()):
        assert copies is not None
        names, inos = changed_by((step,))
        try:
            for ino in {parent for parent, _ in names} or inos:
                if (refusal := copies.refusal(ino)) is not None:
                    raise refusal
            if step.op in _MOVING:
                _check_unpinned(copies, *inos)
            elif step.op in (m.Op.LINK, m.Op.CREATE):  # these can change a file that has its name elsewhere
                with suppress(BadMessage):
                    check(txn, copies, request_of(step))
        except PosixError as error:
            return at, error
    return len(steps), None


def _changed(txn: ReadTxn, request: Any) -> Iterator[InodeId]:
    """The inodes whose names, attributes or bytes the request changes."""
    if isinstance(request, m.RestoreTrash):
        write_set.restore(txn, request, found := write_set.WriteSet())
        yield from sorted(found.inodes)
    elif isinstance(request, m.RestoreOwn):
        yield from (request.parent, request.ino)
    elif isinstance(request, m.ExpireFile | m.Tmpfile):
        yield request.parent
    elif isinstance(request, Reserve | m.SetScratch | m.ScratchRule):
        yield request.ino
    elif (footprint := m.FOOTPRINT_OF.get(type(request))) is not None and footprint.effect is not m.Effect.NONE:
        yield from (getattr(request, field) for field in footprint.changed)
        if isinstance(request, m.Create) and request.ino:  # a repetition fills the file that has this number
            yield request.ino


def _check_unpinned(copies: Copies, *inos: InodeId | None) -> None:
    if any(map(copies.is_pinned, inos)):
        raise PosixError(errno.EBUSY, "the copy of a mirror is at or below it: see `shoal mirror list`")
