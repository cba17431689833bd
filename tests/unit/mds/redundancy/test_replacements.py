"""The targets that replace another one get equal shares of its bytes."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from harness.in_process.invented import CAPACITY, InventedCluster, groups, planned, targets
from shoalfs.mds import messages as m
from shoalfs.mds.redundancy.map_planner import View


def received(disks, made, sizes_bytes, used_bytes=lambda _: CAPACITY // 2):
    """The bytes that each server gets when the first disk is out. ``sizes_bytes``: of the groups that were compared."""
    cluster = InventedCluster(disks, made)
    cluster.set_states(m.TargetState.OUT, 1)
    cluster.state.repairs.group_bytes.update(sizes_bytes)
    index, shares = cluster.index(), Counter()
    for change in planned(View(index, cluster.state.repairs, bool, 0, 0, 0, False, used_bytes=used_bytes)):
        (new,) = set(change.request.targets) - set(index.groups[change.request.group].targets)
        shares[index.targets[new].node] += sizes_bytes.get(change.request.group, 1)
    return shares


def founded_in_turn():
    """Five servers of one disk. Each pair has the same bytes, the first pair in many more groups."""
    disks = tuple(replace(disk, node=str(disk.id)) for disk in targets(5))
    counts = {2: 32, 3: 9, 4: 5, 5: 3}
    made = [m.PlacementGroup(n, 1, (1, other), (), 1) for n, other in enumerate(Counter(counts).elements(), 1)]
    return disks, made, {group.id: 10**9 // counts[group.targets[1]] for group in made}


def test_groups_of_unequal_size_make_equal_shares():
    shares = received(*founded_in_turn())
    assert max(shares.values()) < 1.1 * shares.total() / 4


@pytest.mark.parametrize(("others", "fullest"), [(0.3, 0.5), (0.85, 0.96)])
def test_target_that_is_fuller_than_most_gets_nothing(others, fullest):
    shares = received(*founded_in_turn(), lambda target: int(CAPACITY * (fullest if target == 3 else others)))
    assert shares.keys() == {"2", "4", "5"}


@pytest.mark.parametrize("is_compared", [True, False])
def test_servers_with_many_disks_get_equal_shares(is_compared):
    made, rng = groups(targets(96)), random.Random(1)
    shares = received(targets(96), made, {group.id: rng.randrange(10**9) for group in made if is_compared})
    assert max(shares.values()) < 1.2 * shares.total() / 8
