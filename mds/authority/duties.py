"""What a metadata node does in addition when its cluster has its own authority."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import NotLeader, Overloaded, PeerUnreachable
from shoalfs.base.filesystems import Filesystems
from shoalfs.mds.authority.admitted_clients import AdmittedClients
from shoalfs.mds.authority.enrolment_service import EnrolmentService
from shoalfs.mds.authority.roster_service import RosterService
from shoalfs.mds.client import filesystems
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.store.txn import Store
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

log: Final = logging.getLogger("shoal.mds.authority")

_RETRY_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Node:
    """The parts of a metadata node. ``leading`` returns when it may answer as the leader, and ``leads`` says whether it
    may now. ``take_share`` is called with each table of filesystems."""

    listen: str
    hello: Hello
    carriers: Carriers
    store: Store
    raft: RaftNode
    service: Service
    leading: Callable[[], Awaitable[None]]
    leads: Callable[[], bool]
    take_share: Callable[[Filesystems], None]


async def run(files: MachineFiles, node: Node, *, task_status: trio.TaskStatus[None]) -> None:
    """Serve the roster and sign certificates until cancelled. Start it before the node listens. Raises UserError."""
    roster = RosterService(node.store, node.service, node.leading)

    def members() -> tuple[str, ...]:
        return tuple(one.client_address for one in node.raft.members.members if one.client_address.startswith("tcp:"))

    enrolment = EnrolmentService(files, node.hello, node.carriers, members)
    await _leave_unix_socket(node.raft, node.listen)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(roster.run)
        await nursery.start(filesystems.follow, files, node.carriers, node.take_share, lambda: roster.has_filesystems)
        await nursery.start(enrolment.run, node.listen)
        task_status.started()


async def run_further(name: str, files: MachineFiles, node: Node, *, task_status: trio.TaskStatus[None]) -> None:
    """As :func:`run`, for a node of a further filesystem, which follows the authority of the first."""
    clients = AdmittedClients(name, node.store, node.service, node.leads)

    def apply(table: Filesystems) -> None:
        clients.apply(table)
        node.take_share(table)

    async with trio.open_nursery() as nursery:
        await nursery.start(filesystems.follow, files, node.carriers, apply)
        nursery.start_soon(clients.run, filesystems.PERIOD_S)
        task_status.started()


async def _leave_unix_socket(raft: RaftNode, listen: str) -> None:
    """The only node of a cluster that `shoal up` began is known by a Unix socket, which other machines cannot reach."""
    while len(members := raft.members.members) == 1 and members[0].peer_address.startswith("unix:"):
        moved = replace(members[0], peer_address=listen, client_address=listen)
        try:
            await raft.change_members(lambda group: replace(group, members=(moved,)))  # noqa: B023 - called at once
        except NotLeader, Overloaded, PeerUnreachable:
            await trio.sleep(_RETRY_S)
        else:
            log.info("this node's address is now %s", listen)
