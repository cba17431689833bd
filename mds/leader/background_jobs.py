"""The leader's background tasks: ending sessions, moving placement groups, removing orphans, freeing chunks, and
others.

:mod:`~shoalfs.mds.leader.background_plan` decides what is due. This module proposes it, as ordinary commands of session
0. If the leader fails meanwhile, the next one decides again.
"""

import logging
from collections.abc import Sequence
from contextlib import closing

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import SessionId
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import BackgroundPlan
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.raft.interfaces import ReplicatedLog
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.mds.background_jobs")

ROUND_MS = 200  # how long it may take until an orphan or an expired session is noticed
_NO_SESSION = SessionId(0)


class BackgroundJobs:
    def __init__(self, rounds: BackgroundPlan, log: ReplicatedLog, batcher: GroupCommit, state: LeaderState) -> None:
        self._rounds = rounds
        self._log = log
        self._batcher = batcher
        self._state = state

    async def run(self) -> None:
        """One pass every ROUND_MS while this node leads, until cancelled."""
        while True:
            await next_period(ROUND_MS / 1000)
            try:
                if await self._leads():
                    await self.one_round()
                else:
                    self._rounds.follow()
            except ShoalError as error:
                log.warning("background work of the leader was interrupted, the next pass repeats it: %s", error)

    async def _leads(self) -> bool:
        """Whether the group confirms this leadership, and the leader's memory is of it: that is rebuilt with the first
        request that it answers. Raises NotLeader."""
        if not self._log.may_serve_reads():
            if not self._log.term_as_leader():
                return False
            await self._log.read_barrier()  # each time, in a group without read leases
        return 0 < self._state.term == self._log.term_as_leader()

    async def one_round(self) -> None:
        """Do what is due now. Raises what proposing raises; the next pass decides again."""
        with closing(self._rounds.one()) as steps:
            proposal = next(steps, None)
            while proposal is not None:
                for line in proposal.text.splitlines():
                    log.log(proposal.level, "%s", line)
                outcomes = await self._propose(proposal.op, proposal.requests)
                try:
                    proposal = steps.send(outcomes)
                except StopIteration:
                    return

    async def _propose(self, op: m.Op, requests: Sequence[Message]) -> list[m.Outcome]:
        commands = [m.command_of(op, request) for request in requests]
        _, outcomes = await self._batcher.submit(_NO_SESSION, commands)
        for request, outcome in zip(requests, outcomes, strict=True):
            if outcome.code:
                log.warning("%s was refused: %s", request, outcome.text)
        return outcomes
