"""Makes the sessions that write below some directories commit what they keep under leases, as a snapshot needs it.

A session is asked if one of its write leases, claims or ranges is on an inode there. So a writer elsewhere delays no
snapshot, even if it is dead. A silent writer keeps its session: the snapshot is taken without its writes, and says so.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager
from typing import Final

import trio

from shoalfs.base.errors import NotLeader
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages import REFUSED_LISTED_MAX, AccountKind, MissingWrites
from shoalfs.mds.model import usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_CHECKED_MAX: Final = REFUSED_LISTED_MAX - 1  # inodes of one session; with more it counts as a writer everywhere
_PAUSE_S: Final = 0.05


class Writers:
    """The sessions that write in the trees below ``roots``. ``waiting`` has those for which :meth:`commit` waits."""

    def __init__(
        self,
        coherence: Coherence,
        sessions: SessionTable,
        view: Callable[[], AbstractContextManager[ReadTxn]],
        roots: Collection[InodeId],
    ) -> None:
        self.waiting: set[SessionId] = set()
        self._coherence = coherence
        self._sessions = sessions
        self._view = view
        self._roots = roots
        self._elsewhere: dict[SessionId, tuple[str, Collection[InodeId]]] = {}  # sessions that were not asked
        self._missing: dict[MissingWrites, Collection[InodeId] | None] = {}  # with their inodes, if these are known

    async def commit(self) -> None:
        """Return when every change there whose call has returned before this one is committed, or is noted for
        :meth:`missing`. It takes as long as a session needs: the caller sets the deadline. Raises NotLeader."""
        sessions, coherence = self._sessions, self._coherence
        unreported = {session: sessions.client(session) for session in sessions.unreported}
        while sessions.unreported - sessions.silent and not coherence.is_over:  # noqa: ASYNC110 - a pure table
            await trio.sleep(_PAUSE_S)
        for session, client in unreported.items():
            if not sessions.has_reported(session):
                self._missing[MissingWrites(session, client, has_ended=True)] = None
        written: defaultdict[SessionId, set[InodeId]] = defaultdict(set)
        for session in coherence.table.sessions():
            written[session] = coherence.table.written(session)
        for shared in coherence.sharing.inodes.values():
            for session in shared.parts.holders():
                written[session].add(shared.ino)
        self._elsewhere = {
            one: (sessions.client(one), inos) for one, inos in written.items() if inos and sessions.knows(one)
        }
        await self.commit_moved()

    async def commit_moved(self) -> bool:
        """As :meth:`commit`, for the writers whose inodes have been moved there since. Returns whether there were
        any."""
        count = len(self._elsewhere)
        async with trio.open_nursery() as nursery:
            for session, (client, inos) in list(self._elsewhere.items()):
                if self._may_be_below(inos, self._roots):
                    del self._elsewhere[session]
                    self.waiting.add(session)
                    nursery.start_soon(self._ask, session, client, inos)
                await trio.lowlevel.checkpoint()
        if self._coherence.is_over:
            raise NotLeader
        return len(self._elsewhere) < count

    def missing(self, root: InodeId) -> tuple[MissingWrites, ...]:
        """The clients whose writes may be missing below one of the roots."""
        return tuple(one for one, inos in self._missing.items() if inos is None or self._may_be_below(inos, (root,)))

    async def _ask(self, session: SessionId, client: str, inos: Collection[InodeId]) -> None:
        reply = await self._coherence.recalls.write_back_all(session, until_silent=True)
        # A mount that has lost its session replies that it keeps nothing.
        if reply is None or not self._sessions.accepts(session):
            self._missing[MissingWrites(session, client, has_ended=True)] = inos
        elif reply.refused:
            self._missing[MissingWrites(session, client, has_ended=False)] = reply.refused
        self.waiting.discard(session)

    def _may_be_below(self, inos: Collection[InodeId], roots: Iterable[InodeId]) -> bool:
        """A file with several names may be anywhere, and so may an inode that a mount has yet to commit."""
        if len(inos) > _CHECKED_MAX:
            return True
        directories, tops = set[InodeId](), {keys.usage(AccountKind.DIRECTORY, root) for root in roots}
        with self._view() as txn:
            for ino in inos:
                inode = records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
                if inode is None or (inode.nlink > 1 and not inode.is_dir):
                    return True
                if inode.nlink:
                    directories.add(ino if inode.is_dir else inode.parent)
            return any(not tops.isdisjoint(usage.upwards(txn, directory)) for directory in directories)
