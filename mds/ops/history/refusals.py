"""How snapshots change the answers to the operations of clients."""

import errno

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.method import Message
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.model.history.recorder import recorder_of
from shoalfs.mds.ops.write_set import WriteSet, by_footprint
from shoalfs.mds.store.txn import Txn


def check_room(txn: Txn, request: Message) -> None:
    """Raise ENOSPC if a request to a full store would enlarge it.

    To change or remove what a snapshot covers enlarges it. Steps have no effect of their own, and pass: programs have
    seen them succeed, and no more directories are leased. Raises ENOSPC.
    """
    footprint = m.FOOTPRINT_OF.get(type(request))
    if footprint is None or footprint.effect is m.Effect.NONE:
        return
    by_footprint(txn, request, touched := WriteSet())
    if any(recorder_of(txn).would_keep(txn, ino) for ino in touched.inodes):
        raise PosixError(errno.ENOSPC, "the metadata store is full, and a snapshot has this file: remove snapshots")


def explained(request: Message, error: ShoalError) -> ShoalError:
    """Operations find no rows for the inodes of snapshots. To their callers these are read-only, and not stale."""
    footprint = m.FOOTPRINT_OF.get(type(request))
    if error.errno != errno.ESTALE or footprint is None:
        return error
    shown = [is_shown(getattr(request, field)) for field in footprint.changed]
    if isinstance(request, m.Link) and not is_shown(request.new_parent) and any(shown):
        return PosixError(errno.EXDEV, "the file is in a snapshot: copy it")
    return PosixError(errno.EROFS, "a snapshot cannot be changed") if any(shown) else error
