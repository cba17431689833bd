"""Finds out which versions the cluster's processes speak, and raises the cluster's version once all speak a newer one.

The version is raised by a log entry of the new version. A node that is downgraded between the survey and that entry
cannot read it, and stops; it never applies it wrongly. From then on each node refuses older programs, so none of them
gets a session or the cluster map.

A cluster below OLDEST_VERSION serves no client. Its leader raises it to that version by itself, once all nodes run this
release; older chunkservers and clients cannot connect anyway. Until then a node that finds an older release on another
node ends, so that it never leads nodes that still have clients.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from shoalfs.base.errors import (
    NotAllowed,
    NotLeader,
    Overloaded,
    PeerUnreachable,
    ShoalError,
    UserError,
    VersionMismatch,
)
from shoalfs.base.ids import NO_SESSION, NodeId
from shoalfs.base.method import Nothing
from shoalfs.base.versions import FEATURES, NEWEST_VERSION, OLDEST_RELEASE, OLDEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.membership import GET_GROUP, GetGroup, Member, Members
from shoalfs.mds.messages.upgrades import FINISH_UPGRADE, GET_VERSIONS, Process, Versions
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.session import Hello
from shoalfs.version import __version__

log: Final = logging.getLogger("shoal.mds.upgrades")

_ASK_MS: Final = 2_000
_LOOK_S: Final = 0.6
_OLD_CLUSTER_LOOK_S: Final = 0.1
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
        """Offer the methods, and keep out programs that are older than the cluster, until cancelled.

        Raises UserError as :func:`absent_nodes`.
        """
        self.service.add(GET_VERSIONS, self._status)
        self.service.add(FINISH_UPGRADE, self._finish)
        self.service.require(self.machine.cluster_version)
        task_status.started()
        await self._raise_to_oldest()
        while True:
            self.service.require(self.machine.cluster_version)
            await next_period(_LOOK_S)

    async def _raise_to_oldest(self) -> None:
        """Return once the cluster has a version that this release serves. Raises UserError beside an older node."""
        logged: set[NodeId] = set()
        while (version := self.machine.cluster_version) < OLDEST_VERSION:
            members = self.raft.members
            if absent := await absent_nodes(self.network, members, self.raft.node, version):
                if not absent <= logged:
                    nodes = ", ".join(map(str, sorted(absent)))
                    log.warning(
                        "the cluster has version %d, and serves clients once these nodes run: %s", version, nodes
                    )
                logged |= absent
            elif self.raft.term_as_leader():
                with suppress(NotLeader, PeerUnreachable, Overloaded):  # the next leader, or the next turn, does it
                    await self.raft.read_barrier()
                    if self.machine.cluster_version < OLDEST_VERSION and self.raft.members == members:
                        await self.raft.propose(finishing_entry(self.raft.time_ns(), OLDEST_VERSION))
                        log.warning("the cluster had version %d, and has version %d now", version, OLDEST_VERSION)
            await trio.sleep(_OLD_CLUSTER_LOOK_S)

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
        hellos, errors = await _ask_nodes(self.network, self.raft.members, self.raft.node)
        for node, error in errors.items():
            log.info("node %d did not report its version: %s", node, error)
        await self.leading()
        nodes = [_process(m.MDS, str(node), hellos.get(node)) for node in self.raft.members.nodes]
        return Versions(self.machine.cluster_version, FEATURES, (*nodes, *self._chunkservers(), *self._clients()))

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


async def absent_nodes(network: Network, members: Members, own: NodeId, cluster_version: int) -> set[NodeId]:
    """Return the members of a cluster below OLDEST_VERSION that do not answer.

    Raises UserError if one runs an older release.
    """
    hellos, errors = await _ask_nodes(network, members, own)
    older = [node for node, hello in hellos.items() if hello.newest < NEWEST_VERSION]
    older += [node for node, error in errors.items() if isinstance(error, VersionMismatch)]
    if older:
        raise UserError(
            f"mds: the cluster has version {cluster_version}, and node {min(older)} runs an older release: upgrade all "
            f"machines to {OLDEST_RELEASE} and run its `shoal cluster upgrade finish` first, or stop all metadata "
            "nodes before you start this release"
        )
    return set(errors)


def check_serves(txn: ReadTxn) -> None:
    """Raise Overloaded, after which clients ask again, while the cluster is below OLDEST_VERSION."""
    if (version := records.FORMAT.require(txn, keys.FORMAT).cluster_version) < OLDEST_VERSION:
        raise Overloaded(
            f"the cluster has version {version}, and serves clients once all its metadata nodes run this release: "
            "start them, or remove a lost one with `shoal mds leave`"
        )


async def _ask_nodes(
    network: Network, members: Members, own: NodeId
) -> tuple[dict[NodeId, Hello], dict[NodeId, ShoalError]]:
    """Return the hello of each member, or why there is none."""
    hellos, errors = {own: Hello(release=__version__, newest=NEWEST_VERSION)}, dict[NodeId, ShoalError]()

    async def ask(member: Member) -> None:
        """The call shows that the connection, and so its hello, is that of a process which still runs."""
        try:
            await network.call(member.peer_address, GET_GROUP, GetGroup(), timeout_ms=_ASK_MS)
            hellos[member.node] = await network.hello(member.peer_address)
        except ShoalError as error:
            errors[member.node] = error

    async with trio.open_nursery() as nursery:
        for member in members.members:
            if member.node != own:
                nursery.start_soon(ask, member)
    return hellos, errors


def finishing_entry(now_ns: int, version: int) -> bytes:
    """The only way back is a dump from before, so this counts as one (`mds/redundancy/protected_garbage.py`)."""
    noted = m.command_of(m.Op.SET_UPKEEP, m.Upkeep(dumped_ns=m.NOW))
    return encode_entry(now_ns, [(NO_SESSION, noted)], cluster_version=version)


def _process(role: str, name: str, hello: Hello | None) -> Process:
    if hello is None:
        return Process(role, name[:_TEXT_CHARS_MAX])
    return Process(role, name[:_TEXT_CHARS_MAX], hello.release[:_TEXT_CHARS_MAX], hello.newest)
