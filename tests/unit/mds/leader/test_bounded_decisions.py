"""What the leader decides by itself takes its thread for a moment only, however large the cluster is: an election comes
after 0.4 s. Counted in steps of the interpreter, of which 50 million or so are a second."""

import pytest

from harness.counted import Steps
from harness.in_process.invented import CAPACITY, DISKS_PER_SERVER, InventedCluster, groups, targets
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import PAUSE
from shoalfs.mds.messages import TargetState
from shoalfs.mds.redundancy import rebalancing
from shoalfs.mds.redundancy.map_planner import TARGET_RETURN_MS

DISKS = 2_400
STEPS_MAX = 400_000
ROUNDS = 3
ROUNDS_OF_COPIES = 20  # until it is known that no copies are too close


@pytest.fixture(scope="module")
def disks():
    return targets(DISKS)


@pytest.fixture(scope="module")
def spread(disks):
    return groups(disks)


def steps_of(cluster, rounds=ROUNDS, rounds_before=0):
    """The most that a round of decisions takes, and how many changes came of all."""
    cluster.now_ms += TARGET_RETURN_MS  # it led for long enough
    cluster.beat()
    cluster.beat()
    most = 0
    for _ in range(rounds_before):
        cluster.now_ms += 200
        cluster.decide(cluster.rounds.change_map())
    for _ in range(rounds):
        cluster.now_ms += 200
        steps, outcomes = cluster.rounds.change_map(), None
        while True:
            with Steps() as counted:
                proposal = next(steps, None) if outcomes is None else send(steps, outcomes)
            most = max(most, counted.count)
            if proposal is None:
                break
            outcomes = cluster.apply(proposal)
    return most, sum(cluster.moves.values())


def send(steps, outcomes):
    try:
        return steps.send(outcomes)
    except StopIteration:
        return None


@pytest.mark.release
@pytest.mark.parametrize(
    ("state", "lost"),
    [
        (TargetState.OUT, [5]),
        (TargetState.OUT, range(1, DISKS_PER_SERVER + 1)),
        (TargetState.DRAINING, range(1, DISKS_PER_SERVER + 1)),
        (TargetState.SYNCING, range(1, DISKS + 1)),
        (TargetState.DOWN, range(1, DISKS // 2)),
    ],
    ids=["a disk is out", "a server is out", "a server is drained", "all come back", "nearly half are down"],
)
def test_targets_that_come_and_go(disks, spread, state, lost):
    cluster = InventedCluster(disks, spread)
    cluster.set_states(state, *lost)
    steps, changes = steps_of(cluster)
    assert 0 < steps < STEPS_MAX
    assert changes


@pytest.mark.long
def test_servers_that_came_one_by_one(disks):
    """The groups of the first have all their copies there."""
    cluster = InventedCluster(disks, groups(disks, one_by_one=True))
    steps, changes = steps_of(cluster, 2 * ROUNDS)
    assert 0 < steps < STEPS_MAX
    assert changes


@pytest.mark.release
@pytest.mark.parametrize("bytes_of", [lambda n: n % 2 * CAPACITY // 1_000, lambda n: CAPACITY // 50 // (1 + n % 7)])
def test_targets_that_are_filled_unevenly(disks, spread, bytes_of):
    cluster = InventedCluster(disks, spread)
    cluster.beat()
    cluster.beat()
    cluster.state.repairs.group_bytes = {group.id: bytes_of(group.id) for group in spread}
    steps, _ = steps_of(cluster, 7, ROUNDS_OF_COPIES)
    assert 0 < steps < STEPS_MAX


@pytest.mark.long
def test_a_cluster_that_rests_is_looked_at_for_little(disks, spread):
    cluster = InventedCluster(disks, spread)
    steps, changes = steps_of(cluster)
    assert 0 < steps < STEPS_MAX
    assert changes == 0


def test_a_lost_server_is_replaced_and_then_nothing_moves():
    disks = targets(8 * DISKS_PER_SERVER)
    cluster = InventedCluster(disks, groups(disks))
    lost = set(range(1, DISKS_PER_SERVER + 1))
    cluster.set_states(TargetState.OUT, *lost)
    cluster.rest(60)
    nodes = {target.id: target.node for target in disks}
    for group in cluster.map().groups:
        assert not lost.intersection(group.holders)
        assert len({nodes[target] for target in group.targets}) == 3
    assert cluster.moves[m.Op.CHANGE_GROUP.name] == sum(not lost.isdisjoint(g.targets) for g in groups(disks))


def test_what_cannot_be_replaced_keeps_nothing_else_from_it():
    """Groups of a pool that is as wide as what is left come first, and stay as they are."""
    disks = targets(4)
    wide = [m.PlacementGroup(n, 1, (1, 2, 3, 4), (), 1) for n in range(1, 40)]
    narrow = [m.PlacementGroup(n, 1, (1, 2), (), 1) for n in range(40, 60)]
    cluster = InventedCluster(disks, (*wide, *narrow))
    cluster.set_states(TargetState.OUT, 1)
    cluster.rest(60)
    assert all(1 not in group.holders for group in cluster.map().groups if group.id >= 40)


def test_one_map_is_searched_once_for_copies_that_are_too_close(monkeypatch):
    searched, search = [], rebalancing.moved_apart
    monkeypatch.setattr(rebalancing, "moved_apart", lambda index: searched.append(index.epoch) or search(index))
    few = targets(3 * DISKS_PER_SERVER)
    cluster = InventedCluster(few, groups(few))
    cluster.rest(60)
    cluster.set_states(TargetState.UP, 1)
    cluster.rest(60)
    assert searched == [cluster.index().epoch - 1, cluster.index().epoch]


@pytest.mark.long
def test_those_that_report_in_time_are_not_looked_at(disks, spread):
    cluster = InventedCluster(disks, spread)
    cluster.beat()
    for session in range(1, 1_001):
        cluster.state.sessions.opened(session, "mount", cluster.now_ms)
    with Steps() as counted:
        cluster.decide(cluster.rounds.expire_sessions())
        cluster.decide(cluster.rounds.note_lost_targets())
    assert counted.count < 1_000


@pytest.mark.long
def test_a_large_map_is_changed_once_a_second_and_by_many_groups(disks, spread):
    cluster = InventedCluster(disks, spread)
    cluster.set_states(TargetState.OUT, *range(1, DISKS_PER_SERVER + 1))
    cluster.beat()
    changes = []
    for _ in range(10):
        cluster.now_ms += 200
        changes.append(cluster.decide(cluster.rounds.one()))
    assert [at for at, count in enumerate(changes) if count] == [0, 5]
    assert changes[0] >= 12


@pytest.mark.long
def test_a_pass_that_ends_at_a_pause_loses_nothing():
    """As when the log is full."""
    disks = targets(30 * DISKS_PER_SERVER)
    cluster = InventedCluster(disks, groups(disks))
    cluster.set_states(TargetState.OUT, 1)
    steps = cluster.rounds.change_map()
    assert next(steps) is PAUSE
    steps.close()
    cluster.rest(60, quiet_s=3)
    assert all(1 not in group.holders for group in cluster.map().groups)


def test_a_target_that_changes_during_a_pause_keeps_its_new_state():
    disks = targets(30 * DISKS_PER_SERVER)
    cluster = InventedCluster(disks, groups(disks))
    cluster.set_states(TargetState.SYNCING, *range(1, 31))
    cluster.beat()
    steps = cluster.rounds.change_map()
    assert next(steps) is PAUSE
    cluster.set_states(TargetState.DOWN, 1)
    cluster.decide(steps)
    assert [cluster.index().targets[number].state for number in (1, 2)] == [TargetState.DOWN, TargetState.UP]
