"""Inventories that are compared beside the leader's thread: late, in any order, or not at all, no missing copy is
hidden."""

import os
import random
import signal

import msgspec
import pytest
import trio

from harness.in_process.invented import InventedCluster, groups, targets
from harness.scale import files
from harness.scale.peers import Server
from shoalfs.base.ids import chunk_id
from shoalfs.chunkserver.heartbeat import report_state
from shoalfs.chunkserver.heartbeat.report_state import ReportState
from shoalfs.mds import messages as m
from shoalfs.mds.leader import comparers, heartbeats
from shoalfs.mds.leader.background_plan import Proposal
from shoalfs.mds.leader.comparers import Comparers
from shoalfs.mds.leader.heartbeats import Heartbeats
from shoalfs.mds.redundancy import inventory_pace, re_replication, used_chunks
from shoalfs.mds.store import keys
from shoalfs.mds.store.lmdb_store import LmdbStore

PER_GROUP = 6


@pytest.fixture(autouse=True)
def _small_is_large(monkeypatch):
    monkeypatch.setattr(heartbeats, "BESIDE_CHUNKS_MIN", 1)
    monkeypatch.setattr(re_replication, "DETOUR_CHUNKS_MIN", 1)
    monkeypatch.setattr(inventory_pace, "INVENTORY_CHUNKS_MAX", 1_200)


class World:
    """Invented servers that have all their chunks, under a real leader."""

    def __init__(self, beside, store=None, servers=1):
        made = groups(targets(12 * servers))
        self.cluster, self.groups, self.beside = InventedCluster(targets(12 * servers), made, store), len(made), beside
        files.fill(self.cluster.store, len(made), PER_GROUP * len(made))
        self.servers = [Server(number, 1) for number in range(servers)]
        self.states = [ReportState(server.node, [disk.uuid for disk in server.disks]) for server in self.servers]
        self.disks = {}
        for server, state in zip(self.servers, self.states, strict=True):
            for disk in server.disks:
                disk.id = int.from_bytes(disk.uuid)
                state.registered(disk.uuid, disk.id, 1)
                disk.chunks.extend(self.chunks_of(*self.cluster.index().member_of(disk.id)))
                self.disks[disk.id] = disk
        self.beats = Heartbeats(self.cluster.state, lambda: self.cluster.now_ms, beside)

    def chunks_of(self, *numbers):
        return [chunk for group in numbers for chunk in files.chunks_of(group, self.groups, PER_GROUP * self.groups)]

    def lose(self, chance, count):
        for disk in chance.choices(list(self.disks.values()), k=count):
            disk.chunks.pop(chance.randrange(len(disk.chunks)))

    def beat(self, as_received=lambda reply: reply):
        self.cluster.now_ms += 1_000
        for server, state in zip(self.servers, self.states, strict=True):
            sent = server.heartbeat(state)
            with self.cluster.store.read() as txn:
                server.obey(state, sent, as_received(self.beats.heartbeat(txn, sent)))

    def is_whole(self):
        """As the leader believes. Fails if it believes that of a member which lacks a chunk."""
        repairs, whole = self.cluster.state.repairs, True
        for group in self.cluster.index().groups.values():
            for target in group.targets:
                has_all = repairs.has_all(group, target)
                assert not has_all or all(map(self.disks[target].has, self.chunks_of(group.id))), (group, target)
                whole &= has_all
        return whole


class Late:
    """Compares at some time, and hands the result over at a later one, or loses it."""

    works = True

    def __init__(self, chance):
        self._chance, self._waiting, self._found, self.parts = chance, [], [], 0

    def has_room(self, *, awaited):
        return self._chance.random() < 0.9

    def begin(self, parts, compared):
        if self._chance.random() < 0.1:
            return False
        self.parts += len(parts)
        self._waiting += [(compared, at, part) for at, part in enumerate(parts)]
        return True

    def _some(self, things):
        self._chance.shuffle(things)
        return [things.pop() for _ in range(self._chance.randint(len(things) // 2, len(things)))]

    def work(self, store):
        with store.read() as txn:
            for compared, at, found in self._some(self._found):
                compared(txn, at, found if self._chance.random() < 0.9 else None)
            self._found += [(c, at, used_chunks.compare(txn, part)) for c, at, part in self._some(self._waiting)]


def as_an_old_server(reply):
    """It knows no pauses."""
    orders = (msgspec.structs.replace(orders, inventory_paused=False) for orders in reply.orders)
    return m.HeartbeatReply(reply.map_epoch, tuple(orders))


@pytest.mark.parametrize("seed", range(6))
def test_late_results_hide_no_missing_copy_while_groups_move_and_leaders_change(seed, monkeypatch):
    chance = random.Random(seed)
    monkeypatch.setattr(re_replication, "LACKS_PER_TARGET_MAX", 5)
    if seed % 2:
        monkeypatch.setattr(report_state, "INVENTORY_CHUNKS_MAX", 600)
    world = World(late := Late(chance))
    world.lose(chance, 40)
    for second in range(400):
        world.beat(*[as_an_old_server] * (seed % 2))
        if second < 30 and chance.random() < 0.4:
            group = chance.choice(world.cluster.map().groups)
            new = chance.choice([target for target in world.disks if target not in group.holders])
            change = m.ChangeGroup(group.id, group.epoch, (*group.targets[:2], new))
            world.cluster.apply(Proposal(m.Op.CHANGE_GROUP, [change]))
        if second == 20:
            with world.cluster.store.read() as txn:
                world.cluster.state.lead(txn, 2, world.cluster.now_ms)
            world.lose(chance, 40)
        late.work(world.cluster.store)
        if world.is_whole() and second > 30:
            break
    assert world.is_whole()
    assert late.parts > 24


def test_groups_of_a_new_pool_are_seen_without_any_inventory(monkeypatch):
    monkeypatch.setattr(inventory_pace, "INVENTORY_CHUNKS_MAX", 32_000)
    world = World(None, servers=5)
    for _ in range(5):
        world.beat()
    assert world.is_whole()
    world.cluster.apply(Proposal(m.Op.CREATE_POOL, [m.CreatePool("coded", 6, 4)]))
    monkeypatch.setattr(used_chunks, "compare", lambda txn, part: used_chunks.Difference(part.after, [], {}, {}))
    world.beat()
    index = world.cluster.index()
    assert len(index.groups) > world.groups
    assert all(world.cluster.state.repairs.is_in_sync(index, target) for target in index.targets)


# --- real processes -------------------------------------------------------------------------------------------------


@pytest.fixture
async def world(tmp_path, monkeypatch):
    started, start = [], trio.lowlevel.open_process

    async def noting(*arguments, **options):
        started.append(await start(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(trio.lowlevel, "open_process", noting)
    monkeypatch.setattr(comparers, "PROCESSES_MAX", 1)
    store = LmdbStore.open(str(tmp_path))
    store.commits_later = True
    world = World(Comparers(store, tmp_path), store)
    world.started = started
    async with trio.open_nursery() as running:
        running.start_soon(world.beside.run)
        yield world
        running.cancel_scope.cancel()
    assert all(process.poll() is not None for process in started)
    store.close()


async def until(world, condition):
    while not condition():
        world.beat()
        await trio.sleep(0.02)


async def test_a_process_finds_what_is_missing_and_what_is_left_over(world, monkeypatch):
    monkeypatch.setattr(used_chunks, "compare", lambda *_: pytest.fail("the leader's thread has compared"))
    world.lose(random.Random(1), 30)
    stray = chunk_id(world.cluster.index().member_of(1)[0], 1)
    world.disks[1].chunks.insert(0, stray)
    await until(world, world.is_whole)
    assert world.cluster.state.repairs.copied_chunks == 30
    assert world.cluster.state.strays == {stray}


@pytest.mark.long
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
async def test_when_the_process_dies_or_hangs_the_leader_compares_by_itself(world, monkeypatch, caplog, fault):
    await until(world, world.is_whole)
    monkeypatch.setattr(comparers, "ANSWER_S", 0.2)
    monkeypatch.setattr(comparers, "FAILED_S", 1e6)
    os.kill(world.started[0].pid, fault)
    await until(world, lambda: not world.beside.works)
    assert "the worker process that compares inventories has failed" in caplog.text
    lost = world.disks[3].chunks.pop()
    await until(world, lambda: world.disks[3].has(lost))
    assert len(world.started) == 1


async def test_an_idle_process_ends_and_another_starts_for_new_work(world, monkeypatch):
    monkeypatch.setattr(comparers, "IDLE_S", 0.001)
    await until(world, lambda: len(world.started) > 1)
    assert world.started[0].poll() is not None
    assert world.beside.works


async def test_a_damaged_row_is_reported_and_its_group_does_not_count_as_whole(world, caplog):
    group = world.cluster.map().groups[0]
    with world.cluster.store.write() as txn:
        txn.put(keys.chunk_use(world.chunks_of(group.id)[0]), b"no record")
    others = [target for target in world.disks if target not in group.targets]
    repairs = world.cluster.state.repairs
    await until(world, lambda: all(repairs.is_in_sync(world.cluster.index(), target) for target in others))
    assert caplog.text.count("cannot be compared") == 1
    assert not any(repairs.has_all(group, target) for target in group.targets)
