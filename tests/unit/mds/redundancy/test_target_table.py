"""Silence, failure and deletion orders of targets."""

from harness.in_process.invented import CAPACITY, InventedCluster, groups, targets
from shoalfs.base.ids import PgId, PoolId, TargetId, chunk_id
from shoalfs.base.limits import TARGET_DOWN_MS
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import ClusterMap, PlacementGroup, Pool, Target, TargetReport, TargetState
from shoalfs.mds.redundancy.target_table import GarbageWindow, TargetTable

ONE, TWO, THREE = TargetId(1), TargetId(2), TargetId(3)
CHUNK = chunk_id(PgId(1), 10)


def target(number: TargetId, state: TargetState = TargetState.UP) -> Target:
    return Target(number, bytes(16), f"node{number}", "unix:/x", 1, state, 1 << 40)


def map_of(*targets: Target) -> MapIndex:
    group = PlacementGroup(PgId(1), PoolId(1), (ONE, TWO))
    return MapIndex(ClusterMap(bytes(16), 1, (Pool(PoolId(1), "hot", 2, 1),), targets, (group,)))


def report(number: TargetId, failed: str = "") -> TargetReport:
    return TargetReport(number, 1, 100, 10, 3, failed)


def test_a_silent_target_is_lost_and_a_reporting_one_is_not():
    table = TargetTable()
    table.lead(0)
    table.report(report(TWO), 5_000)
    assert table.lost(map_of(target(ONE), target(TWO)).targets, TARGET_DOWN_MS) == []
    assert table.lost(map_of(target(ONE), target(TWO)).targets, TARGET_DOWN_MS + 1) == [ONE]


def test_a_target_that_reports_its_failure_is_lost_at_once():
    table = TargetTable()
    table.lead(0)
    table.report(report(ONE, "fdatasync: EIO"), 1)
    assert table.lost(map_of(target(ONE)).targets, 1) == [ONE]


def test_a_target_that_is_down_already_is_not_declared_again():
    table = TargetTable()
    table.lead(0)
    assert table.lost(map_of(target(ONE, TargetState.DOWN), target(TWO, TargetState.OUT)).targets, 10**9) == []


def test_garbage_is_done_when_every_holder_confirmed():
    window = GarbageWindow()
    window.add([CHUNK], map_of(target(ONE), target(TWO)))
    assert window.knows(CHUNK)
    assert window.orders(ONE) == window.orders(TWO) == (CHUNK,)
    assert window.orders(THREE) == ()
    window.confirm(ONE, [CHUNK])
    assert window.orders(ONE) == ()
    assert window.orders(TWO) == (CHUNK,), "repeated until it confirms"
    assert window.take_done(10) == ()
    window.confirm(TWO, [CHUNK, CHUNK])
    assert window.take_done(10) == (CHUNK,)
    assert window.take_done(10) == ()


def test_target_that_is_down_is_waited_for_and_one_out_is_not():
    window = GarbageWindow()
    window.add([CHUNK], map_of(target(ONE, TargetState.OUT), target(TWO, TargetState.DOWN)))
    assert window.orders(ONE) == ()
    assert window.take_done(1) == ()
    window.confirm(TWO, [CHUNK])
    assert window.take_done(1) == (CHUNK,)


def test_a_chunk_of_no_group_is_done_at_once():
    window = GarbageWindow()
    window.add([chunk_id(PgId(9), 1)], map_of(target(ONE)))
    assert window.take_done(1) == (chunk_id(PgId(9), 1),)


def test_the_window_is_bounded():
    window = GarbageWindow()
    before = window.room()
    window.add([chunk_id(PgId(1), n) for n in range(1, 6)], map_of(target(ONE), target(TWO)))
    assert window.room() == before - 5


def test_load_is_the_rate_between_heartbeats_and_none_after_a_restart_or_silence():
    table, rates = TargetTable(), []
    for now_ms, reads in ((0, 500), (2_000, 700), (2_000, 710), (3_000, 4), (4_000, 14)):
        table.report(TargetReport(ONE, 1, 100, 10, 3, reads=reads, writes=reads // 2), now_ms)
        rates.append(table.rates(ONE, now_ms))
    assert rates == [(0, 0), (100, 50), (100, 50), (0, 0), (10, 5)]
    assert (table.reads_per_s(4_000), table.reads_per_s(4_001 + TARGET_DOWN_MS)) == (10, 0)


def test_df_in_a_large_cluster_adds_up_all_targets_once_in_a_while():
    disks = targets(400)
    cluster = InventedCluster(disks, groups(disks))
    cluster.beat()
    table, index = cluster.state.targets, cluster.index()
    assert table.space(index, index.pools[1], 0)[:2] == (400 * CAPACITY // 3, 400 * CAPACITY // 3)
    table.report(TargetReport(1, 1, CAPACITY, CAPACITY, 0), 0)
    assert table.space(index, index.pools[1], 99)[:2] == (400 * CAPACITY // 3, 400 * CAPACITY // 3)
    assert table.space(index, index.pools[1], 100)[:2] == (400 * CAPACITY // 3, 399 * CAPACITY // 3)
    cluster.set_states(TargetState.OUT, 2)
    assert table.space(cluster.index(), index.pools[1], 100)[:2] == (399 * CAPACITY // 3, 398 * CAPACITY // 3)
