"""Builds a metadata node from its parts and runs it.

The first start formats the store (one transaction, then a durable checkpoint), then creates the journal. After a crash
in between, the next start continues. A store with applied entries but without a journal has lost its log, and is
refused.
"""

import logging
import os
import secrets
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import DamagedRecord, ShoalError, StorageFailed, UserError
from shoalfs.base.ids import NodeId, PoolId
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from shoalfs.mds import checkpoints, full_disk, metrics
from shoalfs.mds.backup.dump_server import DumpServer
from shoalfs.mds.backup.dump_survey import DumpSurvey
from shoalfs.mds.backup.periodic import Backups
from shoalfs.mds.check.worker_pool import CheckWorkers
from shoalfs.mds.cluster import new_groups
from shoalfs.mds.cluster.map_cache import MapCache
from shoalfs.mds.grants.service import GrantService
from shoalfs.mds.leader.background_jobs import BackgroundJobs
from shoalfs.mds.leader.background_plan import BackgroundPlan, Clock
from shoalfs.mds.leader.change_service import ChangeService
from shoalfs.mds.leader.comparers import Comparers
from shoalfs.mds.leader.fair_shares import FairShares
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.history_service import HistoryService
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leader.upgrades import Upgrades, absent_nodes
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages import MDS, Command, Pool
from shoalfs.mds.messages.membership import Member, Members
from shoalfs.mds.messages.node_usage import GET_NODE_USAGE
from shoalfs.mds.model.store_format import Layout, check_format, format_store, load_applied
from shoalfs.mds.model.upgrade import upgrade
from shoalfs.mds.node_limits import NodeLimits
from shoalfs.mds.node_usage import UsageMeter
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.ops.work import items_of
from shoalfs.mds.raft.admin import GroupService
from shoalfs.mds.raft.backlog_files import BacklogFiles
from shoalfs.mds.raft.incarnations import restored_ns
from shoalfs.mds.raft.journal import Journal, create_journal
from shoalfs.mds.raft.membership import founders, founding
from shoalfs.mds.raft.messages import peer_name
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.raft.pysyncobj_core import RaftTimes
from shoalfs.mds.readers.native import NativeReaders
from shoalfs.mds.readers.service import ReaderService
from shoalfs.mds.redundancy.misplaced_replicas import MisplacedReplicas
from shoalfs.mds.redundancy.re_replication import ReReplication
from shoalfs.mds.redundancy.target_owners import known_target
from shoalfs.mds.snapshot import fetch
from shoalfs.mds.snapshot.install import LOG, STORE, finish
from shoalfs.mds.snapshot.join import joined_number
from shoalfs.mds.snapshot.source import SnapshotSource
from shoalfs.mds.space.service import SpaceService
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.bounds import BOUNDS
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.config import MdsTable
from shoalfs.process.machine_files import MachineFiles
from shoalfs.process.settings import Settings
from shoalfs.transport.carriers.addresses import Carriers, hosts_of
from shoalfs.transport.rpc.activity import disk_time
from shoalfs.transport.rpc.client_pool import Network, open_network
from shoalfs.transport.rpc.crowd_gate import CrowdGate
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link_status import DISK_TIME
from shoalfs.transport.wire.session import PROTOCOL_VERSION, Hello

log = logging.getLogger("shoal.mds.server")

CLUSTER_ID_BYTES: Final = 16
BACKLOG: Final = "backlog"  # old entries of the log, for members that are behind
DUMPING: Final = "dumping"  # a dump that an operator reads, and scratch files of all dumps
CHECKING: Final = "checking"  # scratch files of checks
_MEET_S: Final = 5.0


def _thread_busy_s() -> float:
    """For how long the calling thread has run, or waited for a processor or for its cgroup's quota. A kernel without
    the scheduler's statistics reports only the first."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return time.thread_time() + int(file.read().split()[1]) / 1e9
    except OSError:
        return time.thread_time()


@dataclass(frozen=True, slots=True)
class MdsOptions:
    """What a metadata node is started with.

    ``table``: the settings, with their meanings and defaults in `process/config.py`. ``cluster_id``: 16 bytes; empty:
    the store's own, or a new one if this node is alone and starts for the first time. ``settings``: their values
    replace those of the table that a reload can change. ``machine``: the files of a machine that has joined; with them
    the node is an authority, too, unless it is of a further ``filesystem``.
    """

    table: MdsTable
    cluster_id: bytes = b""
    settings: Settings | None = None
    machine: MachineFiles | None = None
    more_addresses: tuple[str, ...] = ()
    busy_s: Callable[[], float] = _thread_busy_s  # right only for a node that has its thread to itself
    filesystem: str = ""

    def hello(self, cluster_id: bytes, node: NodeId) -> Hello:
        hosts = hosts_of(self.listen, self.more_addresses)
        return Hello(PROTOCOL_VERSION, cluster_id, MDS, peer_name(node), hosts=hosts, takes_paths=True)

    @property
    def data_dir(self) -> str:
        return self.table.data_dir

    @property
    def listen(self) -> str:
        return str(self.table.listen)

    @property
    def pool(self) -> Pool:
        """The first pool of a new filesystem. Up to 0.9.0 a configuration without ``replicas`` has made one copy."""
        return Pool(PoolId(1), "default", self.table.replicas or 1, self.table.acknowledgements)

    def check_may_found(self) -> None:
        """Raise UserError unless the number of copies was chosen: no default suits both one disk and a cluster."""
        if self.table.replicas is None:
            raise UserError(
                f"mds: {self.data_dir}: a new cluster needs mds.replicas: set it to 2, or give --replicas 2; with 1, "
                "a lost disk loses files"
            )

    @property
    def layout(self) -> Layout:
        """The layout of a new filesystem's root."""
        return Layout(int(self.table.chunk_bytes), int(self.table.inline_bytes))


async def run(
    options: MdsOptions, carriers: Carriers, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve until cancelled; reports its address when it listens. Raises UserError if it cannot start, and what makes a
    node unfit to continue (its disk failed, an invariant broke)."""
    directory = Path(options.data_dir)
    os.makedirs(directory, mode=0o700, exist_ok=True)
    if not (directory / STORE).exists():
        (await carriers.listen(options.listen)).close()  # a start that is refused leaves no filesystem behind
        if joined_number(directory) is None:
            options.check_may_found()
    status = _StartedOnce(task_status)
    while True:
        try:
            await _open_and_serve(directory, options, carriers, status)
        except (StorageFailed, OSError, BaseExceptionGroup) as error:
            if not await full_disk.is_cause(error, directory):
                raise
            await full_disk.wait_for_room(error, directory)
        else:
            log.info("restarting with the received snapshot")


async def _open_and_serve(directory: Path, options: MdsOptions, carriers: Carriers, status: _StartedOnce) -> None:
    with ExitStack() as files:
        finish(directory)
        store = LmdbStore.open(str(directory / STORE), bytes_max=int(options.table.store_bytes_max))
        files.push(partial(_close, store))
        await _check_no_older_node(store, options, carriers)
        cluster_id = _prepare(store, options)
        journal = Journal(directory / LOG, cluster_id, _node(directory, options))
        files.callback(journal.close)
        _check_founders(store, journal, cluster_id, options)
        await _serve(store, journal, cluster_id, options, carriers, status)


def _close(store: LmdbStore, kind: object, error: BaseException | None, trace: object) -> None:
    """The error that ended this run is raised; one that follows from it, such as a full disk here too, is logged."""
    try:
        store.close()
    except StorageFailed as failure:
        if error is None:
            raise
        log.error("at the end: %s", failure)


async def _check_no_older_node(store: LmdbStore, options: MdsOptions, carriers: Carriers) -> None:
    """Raise UserError if the cluster is too old to be served, and an older release runs on another node.

    This comes before any change, so that the older release can start again here.
    """
    with store.read() as txn:
        made, members = records.FORMAT.load(txn, keys.FORMAT), records.MEMBERS.load(txn, keys.MEMBERS)
    if made is not None and made.cluster_version < OLDEST_VERSION:
        node = _node(Path(options.data_dir), options)
        async with open_network(carriers, options.hello(_cluster_id(store, options), node)) as network:
            await absent_nodes(network, members or founders_of(options), node, made.cluster_version)


def _prepare(store: LmdbStore, options: MdsOptions) -> bytes:
    """Create what does not exist yet, in the module's order. Returns the cluster's id."""
    upgrade(store, lambda: store.checkpoint().write())
    cluster_id = _cluster_id(store, options)
    # Every node of a group formats its own store and must reach the same bytes, so the root has no date in a group.
    created_ns = 0 if len(options.table.peers) > 1 else time.time_ns()
    members = _founding(options, cluster_id)
    format_store(store, cluster_id, [options.pool], options.layout, created_ns=created_ns, members=members)
    with store.read() as txn:
        check_format(txn)
        applied = load_applied(txn).index
    directory = Path(options.data_dir, LOG)
    if not directory.exists() or not any(directory.glob("*.log")):
        if applied:
            raise UserError(
                f"mds: {directory}: the log is missing, but the store has applied entries up to {applied}: restore "
                "both from the same moment, or start a new node under another number"
            )
        store.checkpoint().write()
        create_journal(directory, cluster_id, NodeId(options.table.node))
    return cluster_id


def _node(directory: Path, options: MdsOptions) -> NodeId:
    """The number that a node got when it joined, or the configured one."""
    return joined_number(directory) or NodeId(options.table.node)


def founders_of(options: MdsOptions, *, alone: bool = False) -> Members:
    """The configured members of a new group. Once it exists, the members are in the store."""
    table = options.table
    addresses = {table.node: table.listen} if alone or not table.peers else table.peers
    return founders(Member(NodeId(node), str(address), str(address)) for node, address in addresses.items())


def _founding(options: MdsOptions, cluster_id: bytes) -> Members:
    """The founders of a new filesystem, with the incarnation that follows from its settings. Founders with other
    features would begin at another version of the cluster, so they do not form a group."""
    content = [cluster_id, *(msgspec.msgpack.encode(part) for part in (options.pool, options.layout))]
    content.append(b"%d" % NEWEST_VERSION)
    return founding(founders_of(options), content, secrets.token_bytes(16))


def _check_founders(store: LmdbStore, journal: Journal, cluster_id: bytes, options: MdsOptions) -> None:
    """Store the founders from the configuration before the first entry; afterwards log peers that are not members.

    Raises UserError.
    """
    with store.read() as txn:
        members = records.MEMBERS.load(txn, keys.MEMBERS) or founders_of(options)
    if journal.last_index == 0 and members.index == 0:
        with store.write() as txn:
            records.MEMBERS.store(txn, keys.MEMBERS, _as_configured(members, cluster_id, options))
        return
    others = sorted(set(options.table.peers.values()) - {member.peer_address for member in members.members})
    if others:
        log.warning(
            "mds.peers names %s, which %s not in this group: peers count at the first start only, the members are %s. "
            "To grow the group, run on each new machine, with an empty data_dir: shoal mds join --mds %s",
            ", ".join(others), "is" if len(others) == 1 else "are", members.described(), options.listen,
        )  # fmt: skip


def _as_configured(members: Members, cluster_id: bytes, options: MdsOptions) -> Members:
    """Founders that have not formed the group yet, with the addresses in the present configuration. Older releases gave
    them no seed. Raises UserError if the configuration would found another filesystem."""
    if len(members.members) == 1:  # restored, without knowing at which address it would run
        alone = founders_of(options, alone=True)
        return msgspec.structs.replace(alone, incarnation=members.incarnation)
    configured = _founding(options, cluster_id)
    if restored_ns(members.incarnation) and configured.nodes == members.nodes:
        return msgspec.structs.replace(configured, incarnation=members.incarnation)
    if members.incarnation not in (b"", configured.incarnation):
        raise UserError(
            f"mds: {options.data_dir}: begun for nodes {members.described()}, or with another replicas, min_ack, "
            "chunk_bytes or inline_bytes than [mds] has, or by another release; the group was not created yet: "
            "remove the directory and start again"
        )
    return configured


def _cluster_id(store: LmdbStore, options: MdsOptions) -> bytes:
    """The id in the store, which must be the configured one. For a new store: the configured id, or a new one."""
    with store.read() as txn:
        made = records.FORMAT.load(txn, keys.FORMAT)
    if made is None:
        if not options.cluster_id and len(options.table.peers) > 1:
            raise UserError("mds: cluster.id: several nodes need the same one: set it to 32 hex digits on all of them")
        options.check_may_found()
        return options.cluster_id or secrets.token_bytes(CLUSTER_ID_BYTES)
    if options.cluster_id not in (b"", made.cluster_id):
        raise UserError(
            f"mds: {options.data_dir}: holds cluster {made.cluster_id.hex()}, the configuration names "
            f"{options.cluster_id.hex()}: choose another data_dir, or correct cluster.id"
        )
    return made.cluster_id


class _StartedOnce:
    """Reports only once that the node serves, although it may start again within the same process."""

    def __init__(self, task_status: trio.TaskStatus[str]) -> None:
        self._task_status: trio.TaskStatus[str] | None = task_status

    def started(self, address: str) -> None:
        if self._task_status is not None:
            self._task_status.started(address)
            self._task_status = None


async def _serve(
    store: LmdbStore,
    journal: Journal,
    cluster_id: bytes,
    options: MdsOptions,
    carriers: Carriers,
    status: _StartedOnce,
) -> None:
    """Serve until cancelled, or until a snapshot is ready to be installed."""
    node = _node(directory := Path(options.data_dir), options)
    hello, service = options.hello(cluster_id, node), Service()
    async with open_network(carriers, hello) as network, AsyncExitStack() as stack:
        # One damaged record must not stop the only node. In a group it stops the node, so that no node differs.
        map_rows = MapCache(store)
        machine, snapshots = Machine(map_rows, OnDamage.REFUSE), SnapshotSource(store)
        raft = _raft_node(store, journal, machine, network, snapshots, options)
        service.gate = CrowdGate(raft.is_overdue, MDS)
        machine.on_progress = raft.pace.progressed
        batcher = _group_commit(store, map_rows, machine, raft)
        state, comparers = _leader_state(options.table, options.busy_s), Comparers(store, directory / STORE)
        metadata = MdsService(store, raft, batcher, state, _now_ms, comparers, raft.is_overdue)
        metadata.install(service)
        state.map_rows, state.history = map_rows, lambda: machine.history
        history = HistoryService(store, state, batcher, metadata, network, service)
        GroupService(raft, cluster_id).install(service)
        dumps, backups = DumpServer(store, directory / DUMPING), Backups(store, options.table, directory / DUMPING)
        dumps.install(service, metadata.leading, batcher.submit)
        backups.install(service)
        survey = DumpSurvey(store, raft, network, backups, state.garbage)
        checkers = CheckWorkers(store, Path(options.data_dir, STORE), Path(options.data_dir, CHECKING))
        checkers.install(service, metadata.leading)
        service.add(DISK_TIME, partial(disk_time, lambda: [raft.syncs]))
        service.add(GET_NODE_USAGE, (meter := UsageMeter(store.room, options.busy_s, time.thread_time)).handle)
        raft.install(service)
        snapshots.install(service)
        changes = ChangeService(store, state, batcher, metadata.leading, raft.term_as_leader, service)
        space = SpaceService(store, state, Clock(_now_ms, raft.time_ns), metadata.leading, raft.term_as_leader, service)
        room = space.preallocations(batcher, service)
        grants = GrantService(store, batcher, state, metadata, service)
        shares = FairShares(service, state, batcher, options.busy_s)
        plan = _background_plan(store, state, raft, options.table)
        jobs, beside = BackgroundJobs(plan, raft, batcher, state), (snapshots, dumps, backups, checkers, history)
        stack.enter_context(REGISTRY.reading(partial(metrics.of_node, raft, store, batcher, metadata, backups)))
        limits = stack.enter_context(NodeLimits(options.table, store, state, plan, meter).following(options.settings))
        async with trio.open_nursery() as nursery:
            await nursery.start(raft.run)
            await nursery.start(_serve_reads, store, map_rows, machine, raft, state, service)
            for part in (metadata, grants, shares, batcher, jobs, comparers, *beside, changes, space, room, survey):
                nursery.start_soon(part.run)
            nursery.start_soon(checkpoints.commit_regularly, store)
            nursery.start_soon(checkpoints.run, store, journal, meter.sample)
            await nursery.start(Upgrades(store, machine, raft, state, network, service, metadata.leading).run)
            if options.machine is not None:
                await nursery.start(_be_authority, options, hello, carriers, store, raft, service, metadata, limits)
            address: str = await nursery.start(serve, carriers, options.listen, service, hello)
            log.info("metadata node %d of cluster %s listens at %s", node, cluster_id.hex(), address)
            status.started(address)
            nursery.start_soon(_meet_members, raft, network, options)
            await fetch.run(raft.snapshot_source, lambda: machine.applied_index, network, node, directory, cluster_id)
            nursery.cancel_scope.cancel()


async def _meet_members(raft: RaftNode, network: Network, options: MdsOptions) -> None:
    """Followers send each other nothing until an election. They must know each other's further addresses by then."""
    while options.more_addresses:
        for member in raft.members.members:
            if member.node != raft.node:
                with suppress(ShoalError, UserError):  # the leader reports a member that does not answer
                    await network.hello(member.peer_address)
        await trio.sleep(_MEET_S)


async def _serve_reads(
    store: LmdbStore,
    map_rows: MapCache,
    machine: Machine,
    raft: RaftNode,
    state: LeaderState,
    service: Service,
    *,
    task_status: trio.TaskStatus[None],
) -> None:
    """Start it after the guard of grants is installed: that needs the leader, and must not cover these reads."""
    native: NativeReaders | None = None

    def prepare_readers() -> tuple[str, ...]:
        if native is not None:
            native.refresh()
        return ("", *raft.prepare_readers())

    ReaderService(store.read, raft.contact_s).install(service)
    state.readers = prepare_readers
    try:
        native = NativeReaders(store, service, lambda: machine.applied_index, raft.contact_s)
    except OSError as error:
        log.warning("Python serves all reads, on one core: cannot map %s: %s", store.data_path, error.strerror)
        task_status.started()
    else:
        map_rows.on_grants = native.apply_grants
        await native.run(task_status=task_status)


def _raft_node(
    store: LmdbStore, journal: Journal, machine: Machine, network: Network, source: SnapshotSource, options: MdsOptions
) -> RaftNode:
    directory = Path(options.data_dir)
    return RaftNode(
        _node(directory, options),
        founders_of(options),
        journal,
        machine,
        network,
        held_index=source.held_index,
        backlog=BacklogFiles(directory / BACKLOG, store.backlog_bytes_max),
        times=RaftTimes() if options.table.read_lease else RaftTimes(lease_share=0.0),
    )


def _group_commit(store: LmdbStore, map_rows: MapCache, machine: Machine, raft: RaftNode) -> GroupCommit:
    return GroupCommit(
        raft,
        raft.time_ns,
        lambda: store.room().is_full,
        lambda: machine.cluster_version,
        partial(_registers_quickly, map_rows),
        lambda command: items_of(store.now, BOUNDS, command),
    )


def _registers_quickly(map_rows: MapCache, command: Command) -> bool:
    """Whether the registration makes no placement groups."""
    try:
        with map_rows.read() as txn:
            return new_groups.is_complete(map_rows.index(txn)) and known_target(txn, command) is not None
    except DamagedRecord:
        return False  # its sender gets the error when it is applied


def _leader_state(table: MdsTable, busy_s: Callable[[], float]) -> LeaderState:
    return LeaderState(
        SessionTable(table.session_ttl_ms, table.session_courtesy_ms),
        repairs=ReReplication(table.repair_bytes_per_s),
        evictions=MisplacedReplicas(table.garbage_grace_ms),
        scrub_period_ms=table.scrub_period_ms,
        scrub_bytes_per_s=int(table.scrub_bytes_per_s),
        background_percent=table.background_percent,
        busy_s=busy_s,
    )


async def _be_authority(
    options: MdsOptions,
    hello: Hello,
    carriers: Carriers,
    store: LmdbStore,
    raft: RaftNode,
    service: Service,
    metadata: MdsService,
    limits: NodeLimits,
    *,
    task_status: trio.TaskStatus[None],
) -> None:
    from shoalfs.mds.authority import duties  # cryptography is slow to load, and other clusters do without it
    from shoalfs.mds.client import renewal

    assert options.machine is not None
    take_share = partial(limits.take_share, options.filesystem, renewal.own_certificate(options.machine).holder.name)
    node = duties.Node(
        options.listen, hello, carriers, store, raft, service, metadata.leading, metadata.leads, take_share
    )
    run = partial(duties.run_further, options.filesystem) if options.filesystem else duties.run
    await run(options.machine, node, task_status=task_status)


def _background_plan(store: LmdbStore, state: LeaderState, raft: RaftNode, table: MdsTable) -> BackgroundPlan:
    clock, grace_ms = Clock(_now_ms, raft.time_ns), table.garbage_grace_ms
    return BackgroundPlan(store, state, clock, grace_ms=grace_ms, out_ms=table.target_out_ms, is_full=store.is_filled)


def _now_ms() -> int:
    return int(time.clock_gettime(time.CLOCK_BOOTTIME) * 1000)
