"""Requests of operators and new nodes to the metadata group: join, leave, transfer of leadership, status.

A change that would cost the group its quorum is refused before it is proposed, because it could not be undone. A new
node joins as a learner, which cannot harm, and becomes a voter once it has caught up, unless it is a reader.
"""

import logging
from functools import partial
from typing import Final

from shoalfs.base.errors import BadMessage, NotAllowed
from shoalfs.base.ids import NodeId
from shoalfs.base.method import Nothing
from shoalfs.mds.messages.membership import (
    GET_GROUP,
    JOIN,
    JOIN_READER,
    LEAVE,
    MOVE_MEMBER,
    TRANSFER_LEADER,
    WHO_LEADS,
    GetGroup,
    GroupStatus,
    Join,
    Joined,
    LeaderIs,
    Leave,
    Members,
    MoveMember,
    TransferLeader,
    WhoLeads,
)
from shoalfs.mds.raft.membership import moved, with_learner, without
from shoalfs.mds.raft.node import RaftNode
from shoalfs.transport.rpc.service import Call, Service

ADDRESS_BYTES_MAX: Final = 262  # tcp:, a host name of 253 bytes and a port

log: Final = logging.getLogger("shoal.mds.raft.admin")

LOG_ID_BYTES: Final = 16


class GroupService:
    """Answers JOIN, LEAVE and TRANSFER_LEADER while this node leads, the others always."""

    def __init__(self, raft: RaftNode, cluster_id: bytes) -> None:
        self._raft = raft
        self._cluster_id = cluster_id

    def install(self, service: Service) -> None:
        service.add(JOIN, self._join)
        service.add(JOIN_READER, partial(self._join, is_reader=True))
        service.add(MOVE_MEMBER, self._move)
        service.add(LEAVE, self._leave)
        service.add(TRANSFER_LEADER, self._transfer_leader)
        service.add(GET_GROUP, self._get_group)
        service.add(WHO_LEADS, self._who_leads)

    async def _join(self, call: Call, request: Join, payload: memoryview, *, is_reader: bool = False) -> Joined:
        """Add a node to the group, as a learner or a reader. Raises as RaftNode.change_members, and NotAllowed."""
        addresses = (request.peer_address, request.client_address)
        if len(request.log_id) != LOG_ID_BYTES or any(not 0 < len(a) <= ADDRESS_BYTES_MAX for a in addresses):
            raise BadMessage("a node that joins names its log and its addresses")

        def added(members: Members) -> Members:
            return with_learner(members, *addresses, request.log_id, is_reader=is_reader)[0]

        await self._raft.read_barrier()
        members = self._raft.members
        if added(members) is members:
            members = await self._raft.settled_members()
        else:
            members = await self._raft.change_members(added)
        node = with_learner(members, *addresses, request.log_id, is_reader=is_reader)[1]
        role = "reader" if is_reader else "learner"
        log.info("node %d at %s joins as a %s, as %s asked", node, request.peer_address, role, call.connection)
        return Joined(node, self._cluster_id, members)

    async def _leave(self, call: Call, request: Leave, payload: memoryview) -> Nothing:
        """Remove a node from the group.

        Raises as RaftNode.change_members, and NotAllowed if the remaining voters would have no quorum.
        """

        def checked(members: Members) -> Members:
            rest = without(members, request.node)
            alive = self._raft.alive() & rest.voters
            if 2 * len(alive) <= len(rest.voters):
                silent = ", ".join(map(str, sorted(rest.voters - alive)))
                raise NotAllowed(
                    f"without node {request.node} there is no quorum: first start those that do not answer: {silent}"
                )
            return rest

        await self._raft.read_barrier()
        await self._raft.change_members(checked)
        log.info("node %d was removed from the group", request.node)
        return Nothing()

    async def _move(self, call: Call, request: MoveMember, payload: memoryview) -> Nothing:
        """Give a member another address. Raises as RaftNode.change_members, and NotAllowed."""
        if not request.new.startswith("tcp:") or len(request.new) > ADDRESS_BYTES_MAX:
            raise BadMessage("a node moves to a tcp: address")
        change = partial(moved, old=request.old, new=request.new)
        for member in change(self._raft.members).members:
            if member.peer_address == request.new:
                self._raft.moving[member.node] = request.old, request.new
        await self._raft.read_barrier()
        if change(members := await self._raft.settled_members()) is not members:
            await self._raft.change_members(change)
            log.info("the node at %s has moved to %s", request.old, request.new)
        return Nothing()

    async def _transfer_leader(self, call: Call, request: TransferLeader, payload: memoryview) -> Nothing:
        """Hand leadership to another voter. Raises as RaftNode.hand_over, and NotAllowed."""
        await self._raft.read_barrier()
        if request.node == self._raft.node:
            return Nothing()
        if request.node not in self._raft.members.voters:
            raise NotAllowed(f"node {request.node} is no voting member of the group")
        if request.node not in self._raft.alive():
            raise NotAllowed(f"node {request.node} does not answer")
        await self._raft.hand_over(NodeId(request.node))
        return Nothing()

    async def _get_group(self, call: Call, request: GetGroup, payload: memoryview) -> GroupStatus:
        return self._raft.group_status()

    async def _who_leads(self, call: Call, request: WhoLeads, payload: memoryview) -> LeaderIs:
        return self._leader()

    def _leader(self) -> LeaderIs:
        members = tuple(member.client_address for member in self._raft.members.members)
        return LeaderIs(self._raft.leader_address(), self._raft.term, members)
