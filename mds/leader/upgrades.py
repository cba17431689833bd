"""Finds out which versions the cluster's processes speak, and raises the cluster's version once all speak a newer one.

The version is raised by a log entry of the new version. A node that is downgraded between the survey and that entry
cannot read it, and stops; it never applies it wrongly. From then on each node refuses older programs, so none of them
gets a session or the cluster map.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

from shoalfs.base.errors import NotAllowed, ShoalError
from shoalfs.base.ids import NO_SESSION
from shoalfs.base.method import Nothing
from shoalfs.base.versions import FEATURES, NEWEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.membership import GET_GROUP, GetGroup, Member
from shoalfs.mds.messages.upgrades import FINISH_UPGRADE, GET_VERSIONS, Process, Versions
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.session import Hello
from shoalfs.version import __version__

log: Final = logging.getLogger("shoal.mds.upgrades")

_ASK_MS: Final = 2_000
_LOOK_S: Final = 0.6
_TEXT_CHARS_MAX: Final = 100  # of what a peer says about itself


@dataclass(frozen=True)
class Upgrades:
    """Answers the requests for the cluster's versions, and finishes upgrades.

    ``leading`` returns once this node is sure that it leads, and raises NotLeader otherwise.
    """

    store: LmdbStore
    machine: Machine
    raft: RaftNode
    state: LeaderState
    network: Network
    service: Service
    leading: Callable[[], Awaitable[None]]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Offer the methods, and keep out programs that are older than the cluster, until cancelled."""
        self.service.add(GET_VERSIONS, self._status)
        self.service.add(FINISH_UPGRADE, self._finish)
        self.service.require(self.machine.cluster_version)
        task_status.started()
        while True:
            await next_period(_LOOK_S)
            self.service.require(self.machine.cluster_version)

    async def _status(self, call: Call, request: Nothing, payload: memoryview) -> Versions:
        return await self._survey()

    async def _finish(self, call: Call, request: Nothing, payload: memoryview) -> Versions:
        """Can be repeated. Raises NotAllowed while a process is older than another, or not connected."""
        found = await self._survey()
        if obstacles := found.obstacles:
            more = f"; `shoal cluster upgrade status` names {len(obstacles) - 1} more" if obstacles[1:] else ""
            raise NotAllowed(f"the cluster stays at version {found.cluster_version}: {obstacles[0]}{more}")
        if found.newest > found.cluster_version:
            await self.raft.propose(finishing_entry(self.raft.time_ns(), found.newest))
            self.service.require(self.machine.cluster_version)
            log.warning("the cluster has version %d now, as %s asked", found.newest, call.connection)
        return Versions(self.machine.cluster_version, found.features, found.processes)

    async def _survey(self) -> Versions:
        """Find out the versions of all nodes, chunkservers and clients. Raises NotLeader."""
        await self.leading()
        hellos: dict[int, Hello] = {}
        async with trio.open_nursery() as nursery:
            for member in self.raft.members.members:
                nursery.start_soon(self._ask, member, hellos)
        await self.leading()
        nodes = [_process(m.MDS, str(node), hellos.get(node)) for node in self.raft.members.nodes]
        return Versions(self.machine.cluster_version, FEATURES, (*nodes, *self._chunkservers(), *self._clients()))

    async def _ask(self, member: Member, hellos: dict[int, Hello]) -> None:
        """The call shows that the connection, and so its hello, is that of a process which still runs."""
        if member.node == self.raft.node:
            hellos[member.node] = Hello(release=__version__, newest=NEWEST_VERSION)
            return
        try:
            await self.network.call(member.peer_address, GET_GROUP, GetGroup(), timeout_ms=_ASK_MS)
            hellos[member.node] = await self.network.hello(member.peer_address)
        except ShoalError as error:
            log.info("node %d did not report its version: %s", member.node, error)

    def _chunkservers(self) -> list[Process]:
        """Return the chunkservers that have a target in service.

        Of several connections with one name the oldest program counts.
        """
        peers = [one.peer for one in self.service.accepted if one.peer.role == m.CHUNKSERVER]
        hellos = {peer.name: peer for peer in sorted(peers, key=lambda peer: -peer.newest)}
        with self.store.read() as txn:
            targets = self.state.map_index(txn).targets.values()
        names = {target.node for target in targets if target.state is not m.TargetState.OUT} | hellos.keys()
        return [_process(m.CHUNKSERVER, name, hellos.get(name)) for name in sorted(names)]

    def _clients(self) -> list[Process]:
        assert self.state.coherence is not None, "this node leads"
        found = []
        for session, client, _, _ in self.state.sessions.describe(0):
            link = self.state.coherence.recalls.link(session)
            found.append(_process(m.CLIENT, client, link.peer if link in self.service.accepted and link else None))
        return found


def finishing_entry(now_ns: int, version: int) -> bytes:
    """The only way back is a dump from before, so this counts as one (`mds/redundancy/protected_garbage.py`)."""
    noted = m.command_of(m.Op.SET_UPKEEP, m.Upkeep(dumped_ns=m.NOW))
    return encode_entry(now_ns, [(NO_SESSION, noted)], cluster_version=version)


def _process(role: str, name: str, hello: Hello | None) -> Process:
    if hello is None:
        return Process(role, name[:_TEXT_CHARS_MAX])
    return Process(role, name[:_TEXT_CHARS_MAX], hello.release[:_TEXT_CHARS_MAX], hello.newest)
