"""What an operator is told about targets that are away, groups that cannot move, and pools that are nearly full."""

import msgspec
import pytest

from shoalfs.cli.commands.targets import describe
from shoalfs.cli.readable import date, duration
from shoalfs.cli.reports.diagnosis import (
    announced,
    full_pools,
    full_targets,
    needs_start,
    notes,
    stuck_groups,
    targets_away,
)
from shoalfs.mds import messages as m
from shoalfs.mds.messages import TargetState
from shoalfs.mds.messages.admin import PoolUsage

RAFT = m.RaftStatus(1, 1, "tcp:m:1", 1, 1, 1, ((1, "tcp:m:1"),))
HOT, COLD = m.Pool(1, "hot", 2, 1), m.Pool(2, "cold", 3, 3, 2)


def status(*states, **fields):
    targets = tuple(
        m.Target(number, bytes(16), f"n{number}", "tcp:n:1", 1, state, 1000)
        for number, state in enumerate(states, start=1)
    )
    map_ = m.ClusterMap(b"c" * 16, 1, (HOT, COLD), targets, ())
    return msgspec.structs.replace(m.MdsStatus(RAFT, map_, (), (), 1, 0, 0, 0, 0, {}), **fields)


def test_a_target_that_is_down_is_told_with_what_happens_next():
    found = status(
        TargetState.UP,
        TargetState.DOWN,
        TargetState.DOWN,
        absences=(m.Absence(2, 90_000, 510_000), m.Absence(3, 7_200_000, 0, "2 of 3 targets are down")),
    )
    assert targets_away(found) == [
        "target 2 on n2 is down for 90 s: start its chunkserver, or its data is re-replicated in 8 min",
        "target 3 on n3 is down for 2 h: start its chunkserver; its data is not re-replicated: 2 of 3 targets are down",
    ]


def test_announced_return_is_shown_until_its_time_is_over():
    found = status(TargetState.DOWN, absences=(m.Absence(1, 90_000, 510_000, is_announced=True),))
    assert targets_away(found) == [
        "target 1 on n1 is down for 90 s, as announced: its data is re-replicated unless it is back in 8 min"
    ]
    targets = (msgspec.structs.replace(found.map.targets[0], back_by_ns=10**18),)
    found = msgspec.structs.replace(found, map=msgspec.structs.replace(found.map, targets=targets))
    assert [line.split(": ")[0] for line in announced(found, 10**18 - 1)] == [f"n1 is expected back by {date(10**18)}"]
    assert announced(found, 10**18) == []


def test_a_leader_that_does_not_say_for_how_long():
    assert targets_away(status(TargetState.DOWN)) == ["target 1 on n1 is down"]


def test_target_with_a_failed_disk_is_shown_with_the_reason():
    said = (m.TargetUsage(1, 1000, 250, 4, 300, "fdatasync has not returned for 30 s", remedy=m.Remedy.WAIT),)
    found = status(TargetState.DOWN, TargetState.UP, usage=said, absences=(m.Absence(1, 90_000, 510_000),))
    (line,) = targets_away(found)
    assert line == (
        f"target 1 on n1 is down for 90 s: {said[0].failed}: "
        "check its disk; the target returns once that answers, or its data is re-replicated in 8 min"
    )
    assert describe(found)[0]["failed"] == said[0].failed
    assert targets_away(status(TargetState.UP, usage=said)) == [], "it is back"


def test_target_that_is_being_opened_needs_no_operator():
    said = (m.TargetUsage(1, 1000, 0, 0, 300, m.BEING_OPENED),)
    found = status(TargetState.DOWN, TargetState.UP, usage=said, absences=(m.Absence(1, 900_000, 0, "opening"),))
    assert targets_away(found) == ["target 1 on n1 is being opened: it will come up automatically"]


@pytest.mark.parametrize(
    ("failed", "remedy", "advice"),
    [
        ("", m.Remedy.RESTART, ": start its chunkserver,"),
        ("replace the disk", m.Remedy.RESTART, ": check its disk, and restart its chunkserver,"),
        ("hangs", m.Remedy.WAIT, None),
        ("start it", m.Remedy.AS_STATED, None),
    ],
)
def test_remedy_decides_whether_a_server_needs_a_start(failed, remedy, advice):
    said = (m.TargetUsage(1, 1000, 0, 0, 300, failed, remedy=remedy),)
    found = status(TargetState.DOWN, TargetState.UP, usage=said, absences=(m.Absence(1, 90_000, 510_000),))
    assert needs_start(found) == bool(advice)
    assert (advice or failed) in targets_away(found)[0]


def test_server_that_says_what_to_do_is_not_corrected():
    failed = "/d: nothing is mounted at /d: mount its disk, and the target is served at once"
    said = (m.TargetUsage(1, 1000, 0, 0, 300, failed, remedy=m.Remedy.AS_STATED),)
    found = status(TargetState.DOWN, TargetState.UP, usage=said, absences=(m.Absence(1, 90_000, 510_000),))
    assert targets_away(found) == [f"target 1 on n1 is down for 90 s: {failed}, or its data is re-replicated in 8 min"]


def test_target_that_is_out_is_missed_until_its_groups_moved():
    found = status(TargetState.UP, TargetState.OUT, TargetState.UP)
    away = ["target 2 on n2 is out: 1 placement groups are moving to other targets"]
    stuck = (m.StuckGroups(1, (2,), 1, 1),)
    for group, stays, told in [
        (m.PlacementGroup(1, 1, (1, 2)), (), away),  # what comes next is not decided yet
        (m.PlacementGroup(1, 1, (1, 3), (2,)), (), away),
        (m.PlacementGroup(1, 1, (1, 3)), (), []),
        (m.PlacementGroup(1, 1, (1, 2)), stuck, []),  # told as stuck
    ]:
        map_ = msgspec.structs.replace(found.map, groups=(group,))
        assert targets_away(msgspec.structs.replace(found, map=map_, stuck=stays)) == told


def test_groups_that_cannot_move_are_told_with_the_ways_out():
    stuck = (m.StuckGroups(1, (2,), 16, 1), m.StuckGroups(2, (2, 3), 4, 2))
    found = status(TargetState.UP, TargetState.DRAINING, TargetState.OUT, stuck=stuck)
    hot = (
        "16 groups of pool hot (2 replicas) cannot move off target 2 (draining): too few other targets are up: "
        "add 1 more (`shoal target add`, or another chunkserver), or keep fewer copies "
        "(`shoal pool set hot --replicas 1`)"
    )
    cold = (
        "4 groups of pool cold (2+1) cannot move off target 2 (draining), 3 (out): too few other targets are up: add 2 "
        "more (`shoal target add`, or another chunkserver), or resume a target"
    )
    assert stuck_groups(found) == [hot, cold]
    assert stuck_groups(found, {3}) == [cold]
    assert stuck_groups(found, {1}) == []


@pytest.mark.parametrize(
    ("mebibytes", "is_held", "begins", "command"),
    [
        (None, False, "add a target, or remove files", ""),
        ((900, 1, 1, 1, 1, 0), False, "add a target, or remove files, which take 900", "shoal du"),
        ((900, 70, 20, 20, 20, 0), False, "the trash has 70", "shoal trash purge --all"),
        ((900, 20, 70, 20, 20, 0), False, "snapshots hold 70", "shoal snapshot list"),
        ((900, 20, 20, 70, 20, 0), False, "removed files that are still open take 70", "lsof +L1"),
        ((900, 20, 20, 20, 70, 0), False, "garbage takes 70", "shoal gc now"),
        ((900, 90, 20, 20, 70, 0), True, "garbage takes 70", "shoal gc release"),
        ((10, 0, 0, 0, 0, 900), False, "other pools or programs use 900", "shoal du"),
    ],
)
def test_advice_for_a_full_pool_begins_with_the_largest_part_that_can_be_freed(mebibytes, is_held, begins, command):
    usage = (PoolUsage(1, *(part << 20 for part in mebibytes)),) if mebibytes else ()
    upkeep = m.Upkeep(deletions_held=is_held)
    (line,) = full_pools(status(TargetState.UP, nearly_full=(m.NearlyFull(1, 96),), pool_usage=usage, upkeep=upkeep))
    assert line.startswith(f"pool hot is 96 % full: {begins}")
    assert f"{line}``".split("`")[1] == command


@pytest.mark.parametrize(
    ("ms", "text"), [(999, "0 s"), (119_999, "119 s"), (120_000, "2 min"), (7_199_999, "119 min"), (7_200_000, "2 h")]
)
def test_durations(ms, text):
    assert duration(ms) == text


def test_what_goes_on_by_an_operators_wish():
    found = status(TargetState.UP, TargetState.DRAINING, TargetState.DRAINING, TargetState.OUT, TargetState.DOWN)
    group = m.PlacementGroup(1, 1, (1, 2), (4,))
    down = msgspec.structs.replace(found.map.targets[4], draining=True)
    map_ = msgspec.structs.replace(found.map, groups=(group,), targets=(*found.map.targets[:4], down))
    found = msgspec.structs.replace(found, map=map_, upkeep=m.Upkeep(rebalance_paused=True))
    assert notes(found) == [
        "target 2 on n2 is draining: 1 groups still have to move off it",
        (
            "target 3 on n3 is drained, and no group needs it: `shoal target remove 3`, or `shoal target resume 3` "
            "to use it again"
        ),
        (
            "target 5 on n5 is drained, and no group needs it: `shoal target remove 5`, or `shoal target resume 5` "
            "to use it again"
        ),
        "rebalancing is paused: `shoal rebalance start`",
    ]
    assert targets_away(found) == ["target 4 on n4 is out: 1 placement groups are moving to other targets"], (
        "nobody misses 5"
    )
    needed = msgspec.structs.replace(map_, groups=(m.PlacementGroup(1, 1, (1, 2), (5,)),))
    assert targets_away(msgspec.structs.replace(found, map=needed)) == [
        "target 5 on n5 is down, and its data is re-replicated to other targets: it is draining"
    ]
    assert notes(status(TargetState.UP, TargetState.DOWN)) == []


def test_a_target_without_room_for_copies():
    found = status(TargetState.UP, repair=m.RepairStatus(full_targets=(1, 9)))
    assert full_targets(found) == [
        ("target 1 on n1 is full: it cannot store its missing copies: add a target, or remove files")
    ]


def test_what_the_loss_of_a_disk_would_take_along():
    found = status(TargetState.UP)
    one, unused = m.Pool(1, "hot", 1, 1), m.Pool(2, "cold", 1, 1)
    map_ = msgspec.structs.replace(found.map, pools=(one, unused), groups=(m.PlacementGroup(1, 1, (1,)),))
    (told,) = notes(msgspec.structs.replace(found, map=map_))
    assert told.startswith("pool hot keeps one copy of each chunk")
    assert "`shoal pool set hot --replicas 2`" in told
    store = msgspec.structs.replace(one, media="object")
    assert not notes(msgspec.structs.replace(found, map=msgspec.structs.replace(map_, pools=(store, unused))))
    assert not notes(found)


def test_slow_servers_and_disks_are_named_with_the_clients_that_found_them():
    server, disk = m.SlowTarget(1, True, 9), m.SlowTarget(2, False, 5)
    gone = (m.SlowTarget(3, True, 50), m.SlowTarget(99, False, 50))
    sessions = (
        m.SessionInfo(1, "gpu1", 0, 0, slow=(server, disk, *gone)),
        m.SessionInfo(2, "gpu2", 0, 0, slow=(server,)),
    )
    first, second = notes(status(TargetState.UP, TargetState.UP, TargetState.DOWN, sessions=sessions))
    assert first.startswith("chunkserver n1 is 9 times slower than the other chunkservers for 2 clients: check")
    assert second.startswith("target 2 on n2 is 5 times slower than the other disks of its server for client gpu1: ")


def test_servers_for_which_several_clients_wait_are_named():
    usage = [m.TargetUsage(n, 1000, 0, 0, 0, waiting_peers=count) for n, count in enumerate((1, 3, 12, 7), start=1)]
    (line,) = notes(status(*[TargetState.UP] * 3, TargetState.DOWN, usage=tuple(usage)))
    assert line.startswith("links or disks are saturated on n3 (12 clients wait), n2 (3 clients wait): ")
