"""Which targets are down, when others take their place, and why they do not."""

from dataclasses import replace

from harness.in_process.invented import planned
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import TargetState
from shoalfs.mds.redundancy import map_planner
from shoalfs.mds.redundancy.re_replication import ReReplication
from shoalfs.mds.redundancy.target_table import TargetTable

UP, DOWN, OUT, DRAINING = TargetState.UP, TargetState.DOWN, TargetState.OUT, TargetState.DRAINING
OUT_MS = 600_000
SECOND_NS = 1_000_000_000


def view(*states, replicas=2, now_s=100, groups=(), led_ms=1_000_000, since_s=40, **fields):
    """``states``: each since second ``since_s``."""
    targets = tuple(
        m.Target(
            number, bytes([number]) * 16, f"n{number}", "tcp:n:1", 1, state, 1000, "", since_s * SECOND_NS, **fields
        )
        for number, state in enumerate(states, start=1)
    )
    made = tuple(m.PlacementGroup(number, 1, members) for number, members in enumerate(groups, start=1))
    map_ = m.ClusterMap(b"c" * 16, 1, (m.Pool(1, "hot", replicas, 1),), targets, made)
    return map_planner.View(
        MapIndex(map_), ReReplication(1), lambda _: True, now_s * SECOND_NS, OUT_MS, rebalance=False, led_ms=led_ms
    )


def test_who_is_down_is_replaced_in_time():
    assert view(UP, UP, DOWN, DRAINING, OUT).absences == (m.Absence(3, 60_000, 540_000),)
    assert planned(view(UP, UP, DOWN, now_s=639)) == []
    ((_, request, text),) = planned(view(UP, UP, DOWN, now_s=640))
    assert request == m.SetTargetState(3, OUT)
    assert text == "target 3 on n3 was down for 600 s and is out: its data is re-replicated"


def test_announced_return_puts_the_replacement_off_until_its_time_is_over():
    def at(now_s, back_by_s):
        return view(UP, UP, DOWN, now_s=now_s, back_by_ns=back_by_s * SECOND_NS)

    assert at(1_000, 3_600).absences == (m.Absence(3, 960_000, 2_600_000, is_announced=True),)
    assert planned(at(3_599, 3_600)) == []
    assert [request for _, request, _ in planned(at(3_600, 3_600))] == [m.SetTargetState(3, OUT)]
    assert at(100, 90).absences == at(100, 200).absences == (m.Absence(3, 60_000, 540_000),), "never sooner"


def test_target_is_not_replaced_for_as_long_as_its_server_is_opening_it():
    table = TargetTable()
    table.report(m.TargetReport(3, 1, 1000, 0, 0, failed=m.BEING_OPENED), 0)

    def changes(now_ms):
        seen = replace(view(UP, UP, DOWN, now_s=10_000), is_opening=lambda target: table.is_opening(target, now_ms))
        return [request for _, request, _ in planned(seen)]

    assert changes(2 * m.ABSENCE_REPORT_MS) == []
    assert changes(5 * m.ABSENCE_REPORT_MS) == [m.SetTargetState(3, OUT)], "its server has fallen silent"
    table.registered(3, 1_000)
    assert 3 not in table.lost(view(UP, UP, UP).index.targets, 1_001), "it is open, and has not reported yet"


def test_nobody_is_replaced_while_most_are_down():
    found = view(UP, DOWN, DOWN, replicas=1, now_s=10_000)
    assert [(a.target, a.replaced_in_ms, a.kept) for a in found.absences] == [
        (2, 0, "2 of 3 targets are down, which may be a network failure"),
        (3, 0, "2 of 3 targets are down, which may be a network failure"),
    ]
    assert planned(found) == []


def test_who_cannot_be_replaced_in_any_group_is_not_out():
    """It would have to be resumed by an operator, and nothing was gained."""
    found = view(UP, DRAINING, DOWN, now_s=10_000, groups=((1, 3), (3, 1)))
    (absence,) = found.absences
    assert absence.kept == "all targets that are up already belong to the same groups: add a target"
    assert not any(op is m.Op.SET_TARGET_STATE for op, _, _ in planned(found))


def test_an_object_store_that_is_away_is_never_out():
    found = view(UP, UP, UP, DOWN, now_s=10_000, media=m.OBJECT_STORE)
    (absence,) = found.absences
    assert absence.kept == "it is an object store, which keeps its data during an outage"


def test_pool_too_wide_for_the_remaining_targets_delays_no_other():
    found = view(UP, UP, UP, DOWN, now_s=10_000, groups=((1, 2, 3, 4), (4, 2)))
    ((_, request, _),) = planned(found)
    assert request == m.SetTargetState(4, OUT)


def test_a_clock_that_went_back_is_no_age():
    assert view(UP, UP, DOWN, now_s=0).absences == (m.Absence(3, 0, OUT_MS),)


def test_a_new_leader_gives_servers_time_to_start():
    for led_ms, left_ms in ((0, 30_000), (29_999, 1), (30_000, 0)):
        found = view(UP, UP, DOWN, now_s=10_000, led_ms=led_ms)
        assert found.absences == (m.Absence(3, 9_960_000, left_ms),)
        assert bool(planned(found)) is (led_ms == 30_000)
    assert view(UP, UP, DOWN, led_ms=0).absences == (m.Absence(3, 60_000, 540_000),), "as before"


def test_targets_of_rebuilt_metadata_are_away_since_the_election():
    """Not since 1970: half of them were out as soon as the others had registered."""
    found = view(UP, UP, DOWN, now_s=10_000_000, since_s=0, led_ms=200_000)
    assert found.absences == (m.Absence(3, 200_000, 400_000),)
    assert planned(found) == []
    assert planned(view(UP, UP, DOWN, now_s=10_000_000, since_s=0, led_ms=OUT_MS)) != []
