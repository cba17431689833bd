"""The leader asks all nodes how recent their periodic dumps are.

A dump names the chunks that files had at its time. So the chunks that compaction or a move has replaced are kept until
a later dump exists, or a restore would lose data of files that no program has changed.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.method import Nothing
from shoalfs.mds.backup.periodic import Backups
from shoalfs.mds.messages.backups import GET_DUMPED
from shoalfs.mds.messages.membership import Member
from shoalfs.mds.query import scans
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.redundancy.target_table import GarbageWindow
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.client_pool import Network

_PERIOD_S: Final = 5.0
_ASK_MS: Final = 2_000


@dataclass(frozen=True)
class DumpSurvey:
    store: LmdbStore
    raft: RaftNode
    network: Network
    own: Backups
    garbage: GarbageWindow
    _answers: dict[int, int | None] = field(default_factory=dict)  # by node; that of one which is down stays

    async def run(self) -> None:
        """Keep ``garbage.dumped_ns`` current until cancelled."""
        while True:
            if self.raft.term_as_leader() and self._has_replaced_chunks():
                await self.ask_all()
            else:
                self.garbage.dumped_ns = 0
            await next_period(_PERIOD_S)

    def _has_replaced_chunks(self) -> bool:
        with suppress(ShoalError), self.store.read() as txn:  # fsck reports damaged counters
            return scans.counts(txn).merged_garbage > 0
        return True

    async def ask_all(self) -> None:
        members = self.raft.members.members
        async with trio.open_nursery() as nursery:
            for member in members:
                if member.node != self.raft.node:
                    nursery.start_soon(self._ask, member)
        times_ns = [self.own.dumped_ns, *(self._answers.get(member.node) for member in members)]
        self.garbage.dumped_ns = max((one for one in times_ns if one is not None), default=None)

    async def _ask(self, member: Member) -> None:
        with suppress(ShoalError):
            reply = await self.network.call(member.peer_address, GET_DUMPED, Nothing(), timeout_ms=_ASK_MS)
            self._answers[member.node] = reply.body.time_ns
