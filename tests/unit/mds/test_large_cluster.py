"""A real node with more targets, groups and leases than fit one message, or the leader's budget."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from fractions import Fraction

import msgspec
import pytest
import trio
from trio.lowlevel import current_task

from harness.in_process.invented import CAPACITY, InventedCluster, groups, targets
from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.metadata import CLUSTER
from harness.in_process.node_options import node_options
from harness.scale.peers import mutate
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import CONTROL_BYTES_MAX
from shoalfs.chunkserver import server as chunkserver
from shoalfs.chunkserver.target.target_options import TargetOptions
from shoalfs.mds import messages as m
from shoalfs.mds.client import session as session_module
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.session import MdsClient, caches_nothing, open_session
from shoalfs.mds.leader import background_plan, group_commit, peer_pace, state
from shoalfs.mds.leader.heartbeats import Heartbeats
from shoalfs.mds.leader.service import LATE_READS_PER_TURN
from shoalfs.mds.leases import fair_share
from shoalfs.mds.query import reads
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.redundancy import target_table
from shoalfs.mds.server import run
from shoalfs.mds.snapshot.install import STORE
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.crowd_gate import READERS_PER_TURN
from shoalfs.transport.rpc.responder import Responder
from shoalfs.transport.wire.session import Hello

ADDRESS = "memory:mds"
ROOT = m.ROOT_CREDENTIALS


@asynccontextmanager
async def node(path, carriers=None):
    """Yields a function that opens a session."""
    carriers = carriers or Carriers(MemoryFabric())
    async with trio.open_nursery() as nursery:
        await nursery.start(run, node_options(str(path), ADDRESS, cluster_id=CLUSTER), carriers)
        async with AsyncExitStack() as stack:

            async def connect(role=m.ADMIN):
                hello = Hello(role=role, name="test")
                network = await stack.enter_async_context(open_network(carriers, hello, caches_nothing()))
                if role == m.CHUNKSERVER:
                    return LeaderFinder(network, [ADDRESS])
                return await stack.enter_async_context(open_session(network, [ADDRESS], "test"))

            yield connect
        nursery.cancel_scope.cancel()


async def status(session):
    return (await session.read(m.STATUS, m.GetStatus())).body


@pytest.mark.release
async def test_mounts_and_status_work_with_a_map_larger_than_a_frame(tmp_path, monkeypatch):
    monkeypatch.setattr(background_plan.BackgroundPlan, "one", lambda self: (step for step in ()))
    disks, store = targets(3_600), LmdbStore.open(str(tmp_path / STORE))
    InventedCluster(disks, groups(disks), store)
    store.close()
    async with node(tmp_path) as connect:
        session = await connect()
        assert len(msgspec.msgpack.encode(session.map)) > CONTROL_BYTES_MAX
        known = session.map.epoch
        await mutate(session._leader, m.Op.SET_TARGET_STATE, m.SetTargetState(7, m.TargetState.DOWN), m.MapChanged)
        assert len(msgspec.msgpack.encode((await session.read(m.GET_MAP, m.GetMap(known))).body)) < 200
        assert await session.refresh_map() == (await status(session)).map
        assert session.map.targets[6].state is m.TargetState.DOWN


class Turns(trio.abc.Instrument):
    count = 0

    def after_io_wait(self, timeout):
        self.count += 1


@pytest.mark.long
async def test_while_raft_is_overdue_a_crowd_of_reads_is_answered_a_few_in_each_turn(tmp_path, monkeypatch):
    turns, answered, real = Turns(), Counter(), reads.getattr_
    trio.lowlevel.add_instrument(turns)
    monkeypatch.setattr(RaftNode, "is_overdue", lambda self: True)
    monkeypatch.setattr(reads, "getattr_", lambda *arguments: answered.update([turns.count]) or real(*arguments))
    async with node(tmp_path) as connect:
        sessions = [await connect() for _ in range(30)]
        answered.clear()
        async with trio.open_nursery() as nursery:
            for session in sessions * 3:
                nursery.start_soon(session.read, m.GETATTR, m.GetAttr(ROOT_INODE))
    assert answered.total() >= 90
    assert max(answered.values()) <= 2 * LATE_READS_PER_TURN


@pytest.mark.long
async def test_while_raft_is_overdue_heartbeats_are_answered_a_few_in_each_turn_ahead_of_reads(tmp_path, monkeypatch):
    turns, beats, read, heartbeat, getattr_ = Turns(), Counter(), Counter(), Heartbeats.heartbeat, reads.getattr_
    trio.lowlevel.add_instrument(turns)
    monkeypatch.setattr(RaftNode, "is_overdue", lambda self: True)
    monkeypatch.setattr(Heartbeats, "heartbeat", lambda *given: beats.update([turns.count]) or heartbeat(*given))
    monkeypatch.setattr(reads, "getattr_", lambda *given: read.update([turns.count]) or getattr_(*given))
    async with node(tmp_path) as connect:
        sessions, server = [await connect() for _ in range(10)], await connect(m.CHUNKSERVER)
        await server.call(m.HEARTBEAT, m.Heartbeat("server", ()))
        async with trio.open_nursery() as nursery:
            for session in sessions * 40:
                nursery.start_soon(session.read, m.GETATTR, m.GetAttr(ROOT_INODE))
            while not read:
                await trio.lowlevel.checkpoint()
            for _ in range(40):
                nursery.start_soon(server.call, m.HEARTBEAT, m.Heartbeat("server", ()))
    assert beats.total() == 41
    assert max(beats.values()) <= 2 * LATE_READS_PER_TURN
    assert max(beats) < max(read)


@pytest.mark.long
async def test_while_raft_is_overdue_a_crowd_of_connections_is_read_a_few_in_each_turn(tmp_path, monkeypatch):
    turns, read, dispatch = Turns(), Counter(), Responder.take
    trio.lowlevel.add_instrument(turns)
    monkeypatch.setattr(RaftNode, "is_overdue", lambda self: True)

    def counted(self, event):
        read[turns.count] += self._session.peer.role == m.CHUNKSERVER
        return dispatch(self, event)

    async with node(tmp_path) as connect:
        servers = [await connect(m.CHUNKSERVER) for _ in range(5 * READERS_PER_TURN)]
        for server in servers:
            await server.call(m.GET_MAP, m.GetMap())
        monkeypatch.setattr(Responder, "take", counted)
        async with trio.open_nursery() as nursery:
            for server in servers:
                nursery.start_soon(server.call, m.GET_MAP, m.GetMap())
    assert read.total() >= len(servers)
    assert max(read.values()) <= 2 * READERS_PER_TURN


async def test_read_that_has_made_room_for_raft_does_not_wait_for_the_group_again(tmp_path, monkeypatch):
    barriers, barrier = [], RaftNode.read_barrier
    monkeypatch.setattr(RaftNode, "is_overdue", lambda self: True)
    async with node(tmp_path) as connect:
        server = await connect(m.CHUNKSERVER)
        await server.call(m.GET_MAP, m.GetMap())
        monkeypatch.setattr(RaftNode, "may_serve_reads", lambda self: False)
        monkeypatch.setattr(RaftNode, "serves_reads_in", lambda self, term: False)
        monkeypatch.setattr(RaftNode, "read_barrier", lambda self: barriers.append(current_task()) or barrier(self))
        await server.call(m.GET_MAP, m.GetMap())
    assert sum(task.name.endswith("Workers._work") for task in barriers) == 1


@pytest.mark.parametrize(("carried_bytes_max", "asks"), [(state.CARRIED_BYTES_MAX, False), (1, True)])
async def test_mount_gets_changes_of_the_map_with_a_renewal_that_comes_when_the_leader_says(
    tmp_path, monkeypatch, carried_bytes_max, asks
):
    asked, refresh = [], MdsClient.refresh_map
    monkeypatch.setattr(state, "CARRIED_BYTES_MAX", carried_bytes_max)
    monkeypatch.setattr(RaftNode, "is_overdue", lambda self: False)
    monkeypatch.setattr(peer_pace, "renewal_pause_ms", lambda *_: 10)
    monkeypatch.setattr(MdsClient, "refresh_map", lambda self: asked.append(self) or refresh(self))
    monkeypatch.setattr(session_module, "SESSION_RENEWALS_PER_TTL", Fraction(1, 25))  # by itself, after minutes
    async with node(tmp_path) as connect:
        session = await connect()
        while not session.leased_until:
            await trio.sleep(0.01)
        request = m.RegisterTarget(bytes(16), "server", "tcp:server:1", CAPACITY)
        await mutate(await connect(m.CHUNKSERVER), m.Op.REGISTER_TARGET, request, m.TargetRegistered)
        while not session.map.targets:
            await trio.sleep(0.01)
        assert session.map.groups == (await status(session)).map.groups != ()
    assert bool(asked) == asks


async def test_mount_of_an_older_release_gets_the_map_with_its_session(tmp_path):
    async with node(tmp_path) as connect:
        session = await connect()
        opened = await mutate(session._leader, m.Op.OPEN_SESSION, (bytes(16), "older", ""), m.SessionOpened)
        assert opened.map == session.map
        assert opened.map.pools


async def test_target_that_registers_late_has_time_for_its_first_heartbeat(tmp_path, monkeypatch):
    """The leader has led for longer than a target may be silent."""
    monkeypatch.setattr(target_table.TargetTable, "lead", lambda self, _: setattr(self, "_since_ms", -(1 << 40)))
    monkeypatch.setattr(target_table, "TARGET_DOWN_MS", 600_000)
    async with node(tmp_path) as connect:
        request = m.RegisterTarget(bytes(16), "server", "tcp:server:1", CAPACITY)
        await mutate(await connect(m.CHUNKSERVER), m.Op.REGISTER_TARGET, request, m.TargetRegistered)
        await trio.sleep(0.5)
        assert (await status(await connect())).map.targets[0].state is m.TargetState.UP


@pytest.mark.long
async def test_registered_targets_are_reported_while_another_waits_to_register(tmp_path, monkeypatch):
    begin, carriers = group_commit.GroupCommit.begin, Carriers(MemoryFabric())

    def only_one_registration(self, session, commands, *others):
        begin(self, session, commands, *others)
        if commands[0].op == m.Op.REGISTER_TARGET:
            monkeypatch.setattr(group_commit, "REGISTRATIONS_QUEUED_MAX", 0)

    monkeypatch.setattr(group_commit.GroupCommit, "begin", only_one_registration)
    disks = tuple(TargetOptions(str(tmp_path / name), 1 << 24) for name in "ab")
    options = chunkserver.ServerOptions(node="server", listen="memory:server", targets=disks, mds=(ADDRESS,))
    async with node(tmp_path / "mds", carriers) as connect:
        session = await connect()
        async with trio.open_nursery() as nursery:
            await nursery.start(chunkserver.run, options, carriers)
            with trio.fail_after(60):
                while not (found := await status(session)).usage:
                    await trio.sleep(0.1)
            nursery.cancel_scope.cancel()
    assert len(found.map.targets) == 1


@pytest.mark.long
async def test_idle_sessions_give_up_leases_beyond_the_budget_of_all(tmp_path, monkeypatch):
    async with node(tmp_path) as connect:
        few, *many = [await connect() for _ in range(4)]
        names = [b"%d" % number for number in range(256)]
        maker = await connect()
        for at in range(0, len(names), 64):
            await maker.change(m.Op.MKDIR, [m.Mkdir(ROOT, ROOT_INODE, n, 0o755) for n in names[at : at + 64]], m.Entry)
        for session, count in ((few, 20), *((session, 256) for session in many)):
            items = tuple((ROOT_INODE, name) for name in names[:count])
            await session.read(m.LOOKUP_MANY, m.LookupMany(ROOT, items, session=session.session))
        before = {row.session: row.leases for row in (await status(few)).sessions}
        monkeypatch.setattr(fair_share, "LEASES_MAX", 900)
        with trio.fail_after(60):
            while sum((held := {r.session: r.leases for r in (await status(few)).sessions}).values()) > 900:
                await trio.sleep(0.1)
    assert sum(before.values()) > 1_000
    assert held[few.session] == before[few.session]
    assert min(held[session.session] for session in many) > 150


@pytest.mark.parametrize(
    ("counts", "level"), [([], None), ([50, 50], None), ([10, 95], 90), ([10, 80, 80], 45), ([101], 100)]
)
def test_fair_share_takes_from_those_with_the_most(counts, level):
    assert fair_share.level(counts, 100) == level
