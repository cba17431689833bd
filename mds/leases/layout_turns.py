"""LayoutTurns: lets a file outgrow its inode while other sessions keep changing it.

The commit that moves a file's inline bytes into a chunk is refused if these have changed since its client read them.
That client needs three round trips for each attempt, and others need one for a small write, so it could lose for ever.
After a refusal it therefore gets a **turn**: no other session changes or leases the file until its next mutation.

Only fairness depends on the turn. If it runs out, the commit is refused again and gets another.
"""

from collections.abc import Sequence
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import LayoutConflict
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leases.lease_table import Change
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.leases.sharing import Leases
from shoalfs.mds.ops.write_set import WriteSet

TURN_TTLS: Final = 0.2

_commit: Final = msgspec.msgpack.Decoder(m.CommitExtents).decode


class LayoutTurns:
    """Holds other sessions' changes of a file back while one session moves its inline bytes to chunks.

    ``nursery`` runs a timer for each turn.
    """

    def __init__(self, nursery: trio.Nursery, leases: Leases, sessions: SessionTable) -> None:
        self._nursery = nursery
        self._leases = leases
        self._sessions = sessions
        self._turns: dict[InodeId, tuple[Change, trio.Event]] = {}  # the marks of each, and whether it has ended

    def holds_back(self, session: SessionId, touched: WriteSet) -> bool:
        """Whether the mutation has to wait for the end of another session's turn, which is the end of a change."""
        if not self._turns:
            return False
        return any(self._turns[ino][0].session != session for ino in touched.inodes & self._turns.keys())

    def applied(self, change: Change, commands: Sequence[m.Command], outcomes: Sequence[m.Outcome]) -> None:
        """A mutation has these outcomes. Its marks are still set, so no other session has a lease on its inodes."""
        for ino in change.touched.inodes & self._turns.keys() if self._turns else ():
            if self._turns[ino][0].session == change.session:
                self._end(ino)
        for command, outcome in zip(commands, outcomes, strict=True):
            if outcome.code == LayoutConflict.code and command.op == m.Op.COMMIT_EXTENTS:
                self._begin(change, command)

    def _begin(self, refused: Change, command: m.Command) -> None:
        try:
            ino = _commit(command.body).ino
        except msgspec.DecodeError:
            return  # a repetition gets the first outcome, whatever its request is
        if ino not in self._turns:
            marks = self._leases.table.begin(refused.session, WriteSet(inodes={ino}))
            self._turns[ino] = marks, trio.Event()
            self._nursery.start_soon(self._end_in_time, ino, self._turns[ino][1])

    async def _end_in_time(self, ino: InodeId, ended: trio.Event) -> None:
        with trio.move_on_after(self._sessions.ttl_ms * TURN_TTLS / 1000):
            await ended.wait()
        if not ended.is_set():
            self._end(ino)

    def _end(self, ino: InodeId) -> None:
        marks, ended = self._turns.pop(ino)
        ended.set()
        self._leases.end(marks)
