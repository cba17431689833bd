"""Builds a chunkserver from its options and runs it.

It starts in this order: learn the cluster's id; open the targets, which recovers them; listen; register and send
heartbeats. At the end, whatever ended the server, everything that was stored is put on disk.

A target whose disk does not answer is left out and shown as failed. A mistake in the options (a directory of another
cluster, or one that is in use) stops the start. Targets can be added and removed while the server runs: see
target/target_manager.py. A disk that is not mounted is served when it is: see target/target_locations.py.
"""

import logging
from dataclasses import dataclass
from functools import partial
from typing import Final, Never

import outcome
import trio

from shoalfs.base.errors import PeerUnreachable, TargetDown, UserError
from shoalfs.base.filesystems import Filesystems
from shoalfs.base.limits import DISK_CALL_MS_MAX, OPEN_TIMEOUT_MS, TARGETS_PER_SERVER_MAX
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.chunkserver import metrics
from shoalfs.chunkserver.buffer_sizes import further_bytes, keep_buffers_while_needed
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.client.messages import ADD_TARGET, PUT_CHAIN
from shoalfs.chunkserver.forwarder import Addresses, Forwarder
from shoalfs.chunkserver.gate import Gate
from shoalfs.chunkserver.heartbeat.agent import HeartbeatLoop, report_absent_targets
from shoalfs.chunkserver.native.interface import extension
from shoalfs.chunkserver.native_reads import serving_natively
from shoalfs.chunkserver.service import ChunkService
from shoalfs.chunkserver.shared_disks import SharedDisks
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.io_watchdog import Watch, in_time
from shoalfs.chunkserver.store.target_dir import cluster_of
from shoalfs.chunkserver.target.target_list import AddedTargets
from shoalfs.chunkserver.target.target_locations import TargetLocations
from shoalfs.chunkserver.target.target_manager import TargetManager, open_target_manager
from shoalfs.chunkserver.target.target_options import TargetOptions
from shoalfs.mds.client import filesystems
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.machine_upkeep import follow_revocations
from shoalfs.mds.messages import CHUNKSERVER, CLIENT, GET_MAP, GetMap
from shoalfs.process import filesystem_config
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers.addresses import Carriers, hosts_of
from shoalfs.transport.carriers.tcp import is_everywhere
from shoalfs.transport.rpc.activity import disk_time
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link_status import DISK_TIME
from shoalfs.transport.wire.session import Hello

HEARTBEAT_TIMEOUT_MS: Final = 3_000  # a heartbeat searches for the leader for this long; half of TARGET_DOWN_MS

_log: Final = logging.getLogger("shoal.chunkserver.server")


@dataclass(frozen=True)
class ServerOptions:
    """What a chunkserver is started with.

    ``advertise`` is the address that clients use; None: the one it listens on. ``cluster_id`` None: that of the
    targets, or, at the first start of all, that of the metadata service. ``mds``: any of its nodes.

    ``added_path`` is the file that lists the targets which are added while the server runs; None: none can be added.
    ``disk_call_ms_max``: a disk has failed if one of its calls takes longer. ``machine``: the files of a machine that
    has joined; with them the server refuses revoked certificates.

    ``filesystem``: the name of a further one. Its targets are within those of the file ``first_config``
    (shared_disks.py).
    """

    node: str
    listen: str
    targets: tuple[TargetOptions, ...]
    mds: tuple[str, ...]
    advertise: str | None = None
    cluster_id: bytes | None = None
    rack: str = ""
    added_path: str | None = None
    disk_call_ms_max: int = DISK_CALL_MS_MAX
    local_reads: bool = True
    machine: MachineFiles | None = None
    more_addresses: tuple[str, ...] = ()
    filesystem: str = ""
    first_config: str = ""


async def run(
    options: ServerOptions,
    carriers: Carriers,
    *,
    task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
) -> Never:
    """Serve until cancelled. Started with ``nursery.start()`` it returns the address once it listens.

    Raises UserError.
    """
    extension()  # without it every target would seem to have failed
    disk = RealDisk()
    added = None if options.added_path is None else AddedTargets(disk, options.added_path)
    _check(options, has_added=bool(options.filesystem or (added and added.entries)))
    cluster_id = options.cluster_id or await _cluster_of_targets(disk, options)
    if cluster_id is None:
        cluster_id = await _ask_cluster_id(options, carriers)
    hosts = hosts_of(options.advertise or options.listen, options.more_addresses)
    hello = Hello(cluster_id=cluster_id, role=CHUNKSERVER, name=options.node, hosts=hosts, takes_paths=True)
    limit = options.disk_call_ms_max
    places = TargetLocations(disk, None if options.added_path is None else f"{options.added_path}.places", options.node)
    async with (
        open_target_manager(disk, cluster_id, added, places, limit) as manager,
        open_network(carriers, hello, cleartext=(PUT_CHAIN,)) as network,
    ):
        leader = LeaderFinder(network, options.mds, HEARTBEAT_TIMEOUT_MS)
        async with trio.open_nursery() as opening:  # if all disks take long, they are still not replaced
            opening.start_soon(report_absent_targets, leader, options.node, manager.targets, OPEN_TIMEOUT_MS)
            await manager.open_configured(options.targets)
            opening.cancel_scope.cancel()
        forwarder = Forwarder(network, Addresses(leader), further := lambda: further_bytes(len(manager.targets.living)))
        service = ChunkService(options.node, manager.targets, forwarder, options.local_reads)
        service.rpc.further_bytes = further
        service.rpc.cleartext = network.cleartext
        service.rpc.add(ADD_TARGET, manager.answer_add)
        service.rpc.add(DISK_TIME, partial(disk_time, partial(metrics.disk_timings, service.rpc, manager.targets)))
        gate = Gate(leader, service.rpc) if options.listen.startswith("tcp:") else None  # else there is no certificate
        async with serving_natively(service.rpc, manager.targets, gate), trio.open_nursery() as nursery:
            nursery.start_soon(leader.learn)
            nursery.start_soon(keep_buffers_while_needed, further)
            if gate is not None:
                nursery.start_soon(gate.run)
            if options.machine is not None:
                await nursery.start(_follow_cluster, options, carriers, leader, service.rpc, gate, manager)
            address = await nursery.start(serve, carriers, options.listen, service.rpc, hello)
            heartbeats = HeartbeatLoop(
                leader,
                options.node,
                options.rack,
                options.advertise or address,
                manager,
                ChunkClient(network),
                service.rpc.waiting_peers,
            )
            nursery.start_soon(heartbeats.run)
            _log.info("%s serves %d targets on %s", options.node, len(manager.targets.living), address)
            with REGISTRY.reading(partial(metrics.of_targets, manager.targets)):
                task_status.started(address)
                await trio.sleep_forever()
    raise AssertionError("a server ends by being cancelled")


async def _follow_cluster(
    options: ServerOptions,
    carriers: Carriers,
    leader: LeaderFinder,
    service: Service,
    gate: Gate | None,
    manager: TargetManager,
    *,
    task_status: trio.TaskStatus[None],
) -> None:
    """Follow the revocations and the table of filesystems, until cancelled. Raises UserError."""
    files, name, has_filesystems = options.machine, options.filesystem, trio.Event()
    assert files is not None

    def apply(table: Filesystems) -> None:
        manager.share_percent = table.percent_of(name)
        if name:
            service.revoke(table.revoked)
            if (
                name in table.further
            ):  # after a restore on another machine, no node that it knows could name the new one
                leader.add(filesystem_config.nodes_of(table, table.further[name]))
            if gate is not None:
                gate.follow_first(table)

    async with trio.open_nursery() as nursery:
        await nursery.start(filesystems.follow, files, carriers, apply, has_filesystems.is_set)
        if not name:
            await follow_revocations(files, leader, service, has_filesystems, task_status=task_status)
        folder = filesystem_config.named(filesystem_config.known(files), name).folder
        task_status.started()
        async with open_network(carriers, Hello(role=CLIENT, name=options.node)) as network:
            first_leader = partial(filesystems.first_leader, files, network)
            await SharedDisks(RealDisk(), manager, options.first_config, folder, first_leader).run()


def _check(options: ServerOptions, *, has_added: bool) -> None:
    if not options.mds:
        raise UserError("a chunkserver needs the address of a metadata server")
    if not (options.targets or has_added) or len(options.targets) > TARGETS_PER_SERVER_MAX:
        raise UserError(f"a chunkserver has 1 to {TARGETS_PER_SERVER_MAX} targets, not {len(options.targets)}")
    if options.advertise is None and is_everywhere(options.listen):
        raise UserError(
            f"chunkserver.listen: {options.listen}: no address to connect to: set chunkserver.advertise to that of "
            'this machine, such as "tcp:HOST:7410"'
        )


async def _cluster_of_targets(disk: RealDisk, options: ServerOptions) -> bytes | None:
    """The cluster of the first initialised target that answers. Opening the others compares them with it. Raises
    UserError."""
    answers, get_answer = trio.open_memory_channel[outcome.Outcome[bytes | None]](len(options.targets))

    async def ask(path: str) -> None:
        watch = Watch(options.disk_call_ms_max)

        def look() -> bytes | None:
            with watch.call("reading its directory"):
                return cluster_of(disk, path)

        try:
            answer: outcome.Outcome[bytes | None] = outcome.Value(await in_time(watch, path, look))
        except UserError as error:
            answer = outcome.Error(error)
        except (OSError, TargetDown) as error:  # opening it will fail, too, and show the reason
            _log.warning("%s cannot be read: %s", path, error)
            answer = outcome.Value(None)
        answers.send_nowait(answer)

    found: outcome.Outcome[bytes | None] = outcome.Value(None)
    async with trio.open_nursery() as nursery:
        for target in options.targets:
            nursery.start_soon(ask, target.path)
        for _ in options.targets:
            found = await get_answer.receive()
            if found != outcome.Value(None):
                break
        nursery.cancel_scope.cancel()
    return found.unwrap()


async def _ask_cluster_id(options: ServerOptions, carriers: Carriers) -> bytes:
    """Ask the metadata service for the cluster's id, at the first start of all. Waits until it answers."""
    hello = Hello(cluster_id=b"", role=CHUNKSERVER, name=options.node)
    async with open_network(carriers, hello) as network:
        leader = LeaderFinder(network, options.mds, HEARTBEAT_TIMEOUT_MS)
        while True:
            try:
                reply = await leader.call(GET_MAP, GetMap())
            except PeerUnreachable as error:
                _log.warning("waiting for the metadata service to learn the cluster's id: %s", error)
            else:
                return reply.body.cluster_id
