"""BulkRecalls: recalls many files at once, for a session that is about to change them one after the other.

Removing a thousand files that another mount has read would otherwise take a thousand recalls, each before its own log
entry. The session may not need all of these files, so it does not wait long for a mount that is dead: it then gets the
write leases of the others, and its calls on the rest wait as usual.
"""

from collections.abc import Iterable
from typing import Final

import trio

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.leases.lease_table import Change
from shoalfs.mds.leases.sharing import Leases
from shoalfs.mds.ops.write_set import WriteSet

_WAIT_S: Final = 1.0


class BulkRecalls:
    def __init__(self, nursery: trio.Nursery, leases: Leases) -> None:
        self._nursery = nursery
        self._leases = leases

    async def recall(self, session: SessionId, inos: Iterable[InodeId], directories: Iterable[InodeId]) -> None:
        """Have other sessions commit and drop these inodes, and the names in the ``directories`` among them, unless
        they are contended or being changed.

        They may keep the names that they are using. Such a directory is not leased for writing then: recalling single
        names is quicker than waiting until all have expired.
        """
        table, conflicts = self._leases.table, self._leases.conflicts
        quiet = {ino for ino in inos if not table.others_change(session, ino) and not conflicts.is_contended(ino)}
        change = table.begin(session, WriteSet(inodes=quiet, directories=quiet.intersection(directories)))
        change.may_keep = change.touched.directories
        if not change.recalls and not change.writers:
            self._leases.end(change)
            return
        ended = trio.Event()
        self._nursery.start_soon(self._last, change, ended)
        with trio.move_on_after(_WAIT_S):
            await ended.wait()

    async def _last(self, change: Change, ended: trio.Event) -> None:
        """The marks stay until the last acknowledgement, which would otherwise end a lease that was granted since."""
        try:
            await self._leases.wait_settled(change)
        finally:
            self._leases.end(change)
            ended.set()
