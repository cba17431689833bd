"""Servers register one by one until there are thousands of targets, and pools are made: each step is short, all
targets get their share, and moving ends. Counted in steps of the interpreter."""

from collections import Counter

import msgspec
import pytest

from harness.counted import Steps
from harness.in_process.invented import CAPACITY, InventedCluster, groups, targets
from harness.in_process.metadata import command, contents
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import new_groups, placement
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.background_plan import Proposal
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage

STEPS_MAX = 1_200_000  # as in test_bounded_decisions.py


def register(cluster, disks):
    for disk in disks:
        request = m.RegisterTarget(disk.uuid, disk.node, disk.address, disk.capacity_bytes, disk.rack)
        cluster.apply(Proposal(m.Op.REGISTER_TARGET, [request]))


def grow(cluster):
    """Until no pool lacks groups."""
    while (pool := new_groups.lacking(cluster.index())) is not None:
        cluster.apply(Proposal(m.Op.SET_POOL, [m.SetPool(pool.name, adds_groups=True)]))


@pytest.fixture(scope="module")
def large():
    """The first entry reads the whole map, as on a node that has just started; the tests count later ones."""
    disks = targets(2_400, racks=10)
    cluster, (first, spare) = InventedCluster(disks, groups(disks)), targets(2_402, racks=10)[-2:]
    register(cluster, [first])
    return cluster, spare


@pytest.mark.release
def test_servers_that_come_one_by_one_share_the_groups_and_settle():
    cluster, disks = InventedCluster((), ()), targets(480, racks=10)
    register(cluster, disks)
    cluster.rest(400)
    map_ = cluster.map()
    assert len(map_.groups) == placement.PGS_PER_TARGET * len(disks)
    assert all(len({disks[t - 1].rack for t in group.targets}) == 3 for group in map_.groups)
    counts = placement.memberships(map_.groups)
    assert min(counts.values()) >= placement.PGS_PER_TARGET
    assert sorted(counts.values())[len(disks) * 9 // 10] <= 1.25 * 3 * placement.PGS_PER_TARGET


@pytest.mark.long
def test_registering_and_opening_a_session_read_no_whole_map(large):
    cluster, other = large
    with Steps() as new:
        register(cluster, [other])
    with Steps() as again:
        register(cluster, [other])
    with Steps() as opening:
        cluster.apply(Proposal(m.Op.OPEN_SESSION, [m.OpenSession(bytes(16), "mount", wants_map=False)]))
    assert 0 < again.count < STEPS_MAX // 8 < new.count < STEPS_MAX
    assert opening.count < 5_000
    assert len(cluster.index().member_of(other.id)) >= placement.PGS_PER_TARGET


@pytest.mark.release
def test_pools_are_made_in_short_steps_and_leave_numbers_for_more(large):
    cluster, _ = large
    for request in (m.CreatePool("two", 2), m.CreatePool("coded", 6, 4), m.CreatePool("three", 3)):
        with Steps() as making:
            cluster.apply(Proposal(m.Op.CREATE_POOL, [request]))
        assert 0 < making.count < 1.5 * STEPS_MAX
        grow(cluster)
    index = cluster.index()
    assert all(count > 1_000 for count in Counter(group.pool for group in index.groups.values()).values())
    for pool in list(index.pools)[1:]:
        counts = index.memberships_in(pool)
        assert len(+counts) == len(index.targets)
        assert max(counts.values()) <= 2 * counts.total() / len(counts) + 2
    assert all(len({index.targets[t].rack for t in g.targets}) == 6 for g in index.groups.values() if g.pool == 3)
    assert MapIndex(index.map).__dict__.items() <= index.__dict__.items()


def test_larger_targets_get_more_groups():
    disks = [msgspec.structs.replace(d, capacity_bytes=CAPACITY * (1 + d.id % 2 * 3)) for d in targets(120)]
    cluster = InventedCluster(disks, ())
    grow(cluster)
    counts = placement.memberships(cluster.map().groups)
    assert sum(counts[d.id] for d in disks[::2]) == pytest.approx(4 * sum(counts[d.id] for d in disks[1::2]), rel=0.1)


def test_node_without_the_map_in_memory_reaches_the_same_state():
    """Also with all registrations in one transaction."""
    cached, fresh = InventedCluster((), ()), InventedCluster((), ())
    requests = [m.RegisterTarget(d.uuid, d.node, d.address, CAPACITY, d.rack) for d in targets(72, racks=3)]
    fresh.machine = Machine(fresh.store, OnDamage.STOP)
    for cluster in (cached, fresh):
        cluster.apply(Proposal(m.Op.REGISTER_TARGET, requests))
    assert contents(cached.store) == contents(fresh.store)


def test_entries_of_older_releases_make_the_groups_that_they_made_then():
    disks = targets(61)
    cluster = InventedCluster(disks[:60], groups(disks[:60]))
    wanted = placement.missing_groups(msgspec.structs.replace(cluster.map(), targets=disks))
    request = m.RegisterTarget(disks[60].uuid, disks[60].node, disks[60].address, CAPACITY)
    cluster.machine.apply([(1, 1, b"\x06" + encode_entry(1, [(0, command(request))])[1:])])
    assert [group.targets for group in cluster.map().groups[-len(wanted) :]] == [group.targets for group in wanted]


@pytest.mark.release
def test_a_pool_of_thousands_of_disks_gets_other_replicas_in_short_steps():
    disks = targets(2_400, racks=10)
    cluster = InventedCluster(disks, groups(disks))
    cluster.beat()
    with Steps() as setting:
        cluster.apply(Proposal(m.Op.SET_POOL, [m.SetPool("default", replicas=4)]))
    with Steps() as one_pass:
        assert cluster.decide(cluster.rounds.change_map())
    assert max(setting.count, one_pass.count) < STEPS_MAX
    assert 0 < cluster.index().resizing < len(cluster.index().groups)


@pytest.mark.long
def test_the_groups_of_a_large_pool_grow_and_shrink_until_all_have_its_replicas():
    disks = targets(72)
    cluster = InventedCluster(disks, groups(disks))
    before = cluster.index().groups

    def refusal(request):
        entry = encode_entry(1, [(0, command(request))])
        return cluster.machine.apply([(cluster.machine.applied_index + 1, 1, entry)])[0][0].text

    assert "raise the replicas first" in refusal(m.SetPool("default", replicas=4, min_ack=4))
    assert not refusal(m.SetPool("default", replicas=4))
    assert "raise the replicas first" in refusal(m.SetPool("default", min_ack=4))
    assert cluster.beats.repair_status(cluster.index()).groups_moving == len(before)
    cluster.rest(200)
    grown = cluster.index().groups
    assert {number: group.targets[:3] for number, group in grown.items()} == {n: g.targets for n, g in before.items()}
    assert all(len({disks[target - 1].node for target in group.targets}) == 4 for group in grown.values())
    assert not refusal(m.SetPool("default", min_ack=4))

    assert not refusal(m.SetPool("default", replicas=2))
    cluster.decide(cluster.rounds.change_map())
    assert all(set(group.holders) == set(grown[n].targets) for n, group in cluster.index().groups.items())
    cluster.rest(200)
    index = cluster.index()
    assert (index.sizes_in(1), index.moving, index.resizing) == ({2: len(before)}, {}, 0)
    assert MapIndex(index.map).__dict__.items() <= index.__dict__.items()
