"""What a mount has accepted and not committed, for those that are about to end it."""

from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.host.mount_attributes import Uncommitted

_SEND_S: Final = 1.0


def count(core: Core, pending: PendingChanges) -> Uncommitted:
    if not (pending.counts.entries or core.files.dirty_bytes):
        return Uncommitted()  # without a look at each open file
    files, has_writers = core.files, bool(core.handles.open_for_writing())
    waits = core.session.outages.described()
    return Uncommitted(pending.counts.entries, files.dirty_bytes, files.progress(), has_writers, waits)


async def after_sending(core: Core, pending: PendingChanges) -> Uncommitted:
    """Send the queue now. If that succeeds, changes that were made meanwhile are left out."""
    with trio.move_on_after(_SEND_S), suppress(ShoalError):  # the queue's own task goes on, and logs the error
        await pending.commit_closed()
        return replace(count(core, pending), changes=0)
    return count(core, pending)
