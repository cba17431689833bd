"""LayoutTurns: lets a session finish a change of several steps while other sessions keep changing the file.

The commit that moves a file's inline bytes into a chunk is refused if these have changed since its client read them.
That client needs three round trips for each attempt, and others need one for a small write, so it could lose for ever.
After a refusal it therefore gets a **turn**: no other session changes or leases the file until its next mutation.

Only fairness depends on the turn. If it runs out, the commit is refused again and gets another.

A mount also asks for a turn while it appends a record in two parts (`fs/vfs/split_appends.py`). That one is **held**
until the mount ends it. Sessions with write leases pass, because the appends wait for their commits.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import LayoutConflict
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leases.lease_table import Change
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.leases.sharing import Leases, Sharing
from shoalfs.mds.ops.write_set import WriteSet

TURN_TTLS: Final = 0.2
_POLL_S: Final = 0.0005

_commit: Final = msgspec.msgpack.Decoder(m.CommitExtents).decode


class _Turn(NamedTuple):
    marks: Change
    ended: trio.Event
    held_in: Sharing | None = None  # None: it ends with the next mutation


class LayoutTurns:
    """Holds other sessions' changes of a file back while one session has its turn.

    ``nursery`` runs a timer for each turn.
    """

    def __init__(self, nursery: trio.Nursery, leases: Leases, sessions: SessionTable) -> None:
        self._nursery = nursery
        self._leases = leases
        self._sessions = sessions
        self._turns: dict[InodeId, _Turn] = {}

    def holds_back(self, session: SessionId, touched: WriteSet) -> bool:
        """Whether the mutation has to wait for the end of another session's turn, which is the end of a change."""
        if not self._turns:
            return False
        return not all(self._may_pass(session, ino) for ino in touched.inodes & self._turns.keys())

    def _may_pass(self, session: SessionId, ino: InodeId) -> bool:
        marks, _, sharing = self._turns[ino]
        if marks.session == session or sharing is None:
            return marks.session == session
        shared = sharing.inodes.get(ino)
        return self._leases.table.writer(ino) == session or (shared is not None and session in shared.parts.members)

    async def hold(self, session: SessionId, ino: InodeId, sharing: Sharing) -> None:
        """Begin a held turn after those of other sessions, and wait for the appends that were admitted before it."""
        self.release(session, ino)
        while ino in self._turns:
            await self._turns[ino].ended.wait()
        turn = self._add(session, ino, sharing)
        await self._leases.wait_settled(turn.marks)
        while not turn.ended.is_set() and self._is_changing(session, ino, sharing):  # noqa: ASYNC110 - for one commit
            await trio.sleep(_POLL_S)

    def _is_changing(self, session: SessionId, ino: InodeId, sharing: Sharing) -> bool:
        """Sharing is itself a change that lasts, and counts the others."""
        shared = sharing.inodes.get(ino)
        return self._leases.table.others_change(session, ino) if shared is None else shared.altering > 0

    def release(self, session: SessionId, ino: InodeId) -> None:
        """End the session's turn, if it has one."""
        if ino in self._turns and self._turns[ino].marks.session == session:
            self._end(ino)

    def applied(self, change: Change, commands: Sequence[m.Command], outcomes: Sequence[m.Outcome]) -> None:
        """A mutation has these outcomes. Its marks are still set, so no other session has a lease on its inodes."""
        for ino in change.touched.inodes & self._turns.keys() if self._turns else ():
            if self._turns[ino].held_in is None:
                self.release(change.session, ino)
        for command, outcome in zip(commands, outcomes, strict=True):
            if outcome.code == LayoutConflict.code and command.op == m.Op.COMMIT_EXTENTS:
                self._begin(change, command)

    def _begin(self, refused: Change, command: m.Command) -> None:
        try:
            ino = _commit(command.body).ino
        except msgspec.DecodeError:
            return  # a repetition gets the first outcome, whatever its request is
        if ino not in self._turns:
            self._add(refused.session, ino)

    def _add(self, session: SessionId, ino: InodeId, held_in: Sharing | None = None) -> _Turn:
        turn = self._turns[ino] = _Turn(
            self._leases.table.begin(session, WriteSet(inodes={ino})), trio.Event(), held_in
        )
        self._nursery.start_soon(self._end_in_time, ino, turn.ended)
        return turn

    async def _end_in_time(self, ino: InodeId, ended: trio.Event) -> None:
        with trio.move_on_after(self._sessions.ttl_ms * TURN_TTLS / 1000):
            await ended.wait()
        if not ended.is_set():
            self._end(ino)

    def _end(self, ino: InodeId) -> None:
        turn = self._turns.pop(ino)
        self._leases.end(turn.marks)  # mutations that wait come before the next turn
        turn.ended.set()
