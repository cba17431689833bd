"""Each disk gets its share of new bytes, in clusters whose disks registered one by one."""

import random
from collections import Counter
from itertools import islice

import pytest
from msgspec.structs import replace

from harness.in_process import invented
from shoalfs.base.limits import KIB, MIB
from shoalfs.fs.chunks.chunk_writer import Write
from shoalfs.fs.chunks.placement import Placement
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import new_groups
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.redundancy.map_planner import Planner, View
from shoalfs.mds.redundancy.re_replication import ReReplication
from sim.seeds import seeds
from unit.fs import world as worlds

TWO, THREE, CODED = m.Pool(1, "two", 2, 2), m.Pool(1, "three", 3, 2), m.Pool(1, "4+2", 6, 5, 4)
TOLERANCE = 0.15
each_pool = pytest.mark.parametrize("pool", [TWO, THREE, CODED], ids=lambda pool: pool.name)
each_seed = pytest.mark.parametrize("seed", seeds(3, quick=1))


class Grown:
    """A cluster map. ``machines``: the TiB of each one's disks, in the order of joining."""

    def __init__(self, pool, machines, seed=0, racks=""):
        self.index = MapIndex(m.ClusterMap(b"c" * 16, 1, (pool,), (), ()))
        self.chance = random.Random(seed)
        self.group_bytes = Counter()
        for at, disks in enumerate(machines):
            self.join(disks, racks[at : at + 1])

    def change(self, targets=(), groups=()):
        self.index = self.index.changed(self.index.epoch + 1, {}, {t.id: t for t in targets}, {g.id: g for g in groups})

    def join(self, disks, rack=""):
        node = f"n{self.index.servers}"
        for size in disks:
            number, uuid = len(self.index.targets) + 1, self.chance.randbytes(16)
            self.change([m.Target(number, uuid, node, f"memory:{node}", 1, m.TargetState.UP, size << 40, rack)])
            self.change(groups=new_groups.due(self.index))

    def set_state(self, target, state):
        self.change([replace(self.index.targets[target], state=state)])

    def settle(self):
        """Apply the leader's moves until it has none. Returns their number."""
        planner, repairs, moved = Planner(), ReReplication(1), 0
        repairs.group_bytes = {group: self.group_bytes[group] for group in self.index.groups}
        for _ in range(5000):
            changes = result(planner.changes(View(self.index, repairs, lambda _: True, 0, 1, 0, rebalance=True)))
            if changes:
                self.change(groups=[m.PlacementGroup(move.group, 1, move.targets) for _, move, _ in changes])
                moved += len(changes)
            elif not planner.is_rebalancing:
                return moved
        pytest.fail("the map never settles")

    def write(self, chunks):
        """``chunks``: inode and index of each. Returns their groups."""
        placement = Placement(self.index.map)
        groups = [placement.choose(1, ino, index, (), ()) for ino, index in chunks]
        for group in groups:
            self.group_bytes[group.id] += 4 * MIB
        return groups

    def error(self, chunks):
        return self.error_of(Counter(target for group in self.write(chunks) for target in group.targets))

    def error_of(self, stored):
        """The largest deviation of a disk from its share by capacity."""
        up = [target for target in self.index.targets.values() if target.state is m.TargetState.UP]
        fill = stored.total() / sum(target.capacity_bytes for target in up)
        return max(abs(stored[target.id] / target.capacity_bytes / fill - 1) for target in up)


def result(planning):
    try:
        while True:
            next(planning)
    except StopIteration as end:
        return end.value


def one_file(chunks, ino=7):
    return [(ino, index) for index in range(chunks)]


@each_seed
@each_pool
def test_eight_servers_share_files_without_any_move(pool, seed):
    cluster = Grown(pool, [[1]] * 8, seed)
    for ino in cluster.chance.sample(range(1 << 40), 5):
        assert cluster.error(one_file(128, ino)) < TOLERANCE
        assert len({target for group in cluster.write(one_file(16, ino)) for target in group.targets}) == 8
    for stride in (1, 2, 4, 1024):
        assert cluster.error([(2 + file * stride, 0) for file in range(1000)]) < TOLERANCE


@each_seed
@each_pool
@pytest.mark.parametrize("machines", [[[1], [2], [4]] * 4, [[1], [16]] * 7, [[1, 4]] * 8, [[2] * 3] * 4])
def test_disks_get_their_share_in_any_order(machines, pool, seed):
    for order in (
        sorted(machines),
        sorted(machines, reverse=True),
        random.Random(seed).sample(machines, len(machines)),
    ):
        cluster = Grown(pool, order, seed)
        cluster.settle()
        assert cluster.error(one_file(2000)) < TOLERANCE


@each_seed
@each_pool
def test_disks_get_their_share_after_each_growth(pool, seed):
    cluster = Grown(pool, [[1]] * pool.replicas, seed)
    for size in [1] * (14 - pool.replicas) + [12 // (pool.replicas - 1)]:
        cluster.join([size])
        cluster.settle()
        assert cluster.error(one_file(1000)) < TOLERANCE


def test_groups_move_only_if_clients_cannot_balance():
    clusters = [Grown(CODED, [[1]] * 7, seed) for seed in range(12)]
    uneven = [cluster.error(one_file(500)) > TOLERANCE for cluster in clusters]
    assert 0 < sum(uneven) < len(uneven)
    assert [cluster.settle() > 0 for cluster in clusters] == uneven
    assert max(cluster.error(one_file(500)) for cluster in clusters) < TOLERANCE


@each_pool
@pytest.mark.parametrize("servers", [8, pytest.param(60, marks=pytest.mark.long)])
def test_drained_and_resumed_disk_gets_its_share(pool, servers):
    cluster = Grown(pool, [[1]] * servers)
    for state in (m.TargetState.DRAINING, m.TargetState.UP):
        cluster.set_state(3, state)
        assert cluster.settle()
        assert cluster.error(one_file(100 * servers)) < TOLERANCE


@pytest.mark.parametrize("down", [1, 8])
def test_share_of_a_down_disk_goes_to_all_others(down):
    cluster = Grown(TWO, [[1]] * 8)
    cluster.set_state(down, m.TargetState.DOWN)
    assert cluster.error(one_file(500)) < TOLERANCE


def test_plan_survives_a_new_leadership_at_any_step():
    cluster = Grown(TWO, [[1]] * 3)
    for state in (m.TargetState.DRAINING, m.TargetState.UP):
        cluster.settle()
        cluster.set_state(3, state)
    repairs = ReReplication(1)

    def planning():
        repairs.group_bytes = dict.fromkeys(cluster.index.groups, 0)
        return Planner().changes(View(cluster.index, repairs, lambda _: True, 0, 1, 0, rebalance=True))

    whole = result(planning())
    assert whole
    for steps in range(len(list(planning()))):
        list(islice(begun := planning(), steps))
        repairs.group_bytes.clear()
        assert result(begun) in ([], whole)


def test_most_groups_are_used():
    """A few would be as balanced, but too large to move, and a disk would be repaired from a single other one."""
    cluster = Grown(TWO, [[1]] * 8)
    assert len(set(cluster.write(one_file(3000)))) > 0.9 * len(cluster.index.groups)


@pytest.mark.parametrize(("machines", "racks"), [([[8, 8], [1]], ""), ([[8], [8], [1]], "aab")])
def test_failure_domains_come_before_balance(machines, racks):
    cluster = Grown(TWO, machines, racks=racks)

    def close(groups):
        return sum(3 not in group.targets for group in groups) / len(groups)

    assert close(cluster.write(one_file(5000))) <= close(cluster.index.map.groups) + 0.001
    cluster.settle()
    assert close(cluster.write(one_file(500))) == 0


def test_large_pool_keeps_its_schedule_until_a_disk_joins():
    disks = invented.targets(144)
    groups = tuple(invented.groups(disks))
    map_ = m.ClusterMap(b"c" * 16, 1, (THREE,), disks, tuple(group for group in groups if 144 not in group.targets))
    first = Placement(map_)
    moved, following = first.choose(1, 7, 0, (), ()), first.choose(1, 7, 1, (), ())
    changed = tuple(replace(group, targets=(1, 60, 120)) if group == moved else group for group in map_.groups)
    second = Placement(replace(map_, epoch=2, groups=changed), first)
    assert second.choose(1, 5, 2, (), ()) == following, "the same turn, which the moved group passes on"
    third = Placement(replace(map_, epoch=3, groups=(*changed, groups[-1])), second)
    assert groups[-1] in [third.choose(1, 7, index, (), ()) for index in range(200)]


async def stored_in_batches(monkeypatch, cluster, batches):
    """``batches``: the sizes of each one's files. Returns the chunkservers."""
    monkeypatch.setattr(worlds, "make_map", lambda: cluster.index.map)
    world = worlds.World()
    writer = world.mount().writer
    for sizes in batches:
        writes = [Write(world.service.create(), 0, [memoryview(bytes(size))]) for size in sizes]
        results = await writer.store_many(writes)
        assert {len(stored.holders) for stored in results} == {cluster.index.pools[1].replicas}
    return world.servers


@each_seed
@each_pool
async def test_small_files_spread_by_bytes(monkeypatch, pool, seed):
    cluster = Grown(pool, [[1]] * 8, seed)
    batches = [[cluster.chance.randrange(KIB, 64 * KIB) for _ in range(40)] for _ in range(20)]
    servers = await stored_in_batches(monkeypatch, cluster, batches)
    assert cluster.error_of(Counter({t: sum(map(len, has.values())) for t, has in servers.chunks.items()})) < TOLERANCE


@pytest.mark.parametrize(
    ("machines", "copies", "files", "requests"),
    [
        ([[1] * 4], 1, 64, 1),
        ([[1]] * 2, 1, 64, 1),
        ([[1] * 4] * 2, 2, 64, 2),
        ([[1]] * 8, 2, 3, 2),
        ([[1]] * 8, 2, 64, 8),
    ],
)
async def test_only_large_batches_for_many_servers_are_split(monkeypatch, machines, copies, files, requests):
    cluster = Grown(m.Pool(1, "hot", copies, copies), machines)
    servers = await stored_in_batches(monkeypatch, cluster, [[110 * KIB] * files])
    assert len(servers.batches) == requests
    assert len({target for target, _ in servers.batches}) >= 0.75 * requests
