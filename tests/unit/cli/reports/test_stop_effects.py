"""When `shoal cluster stop` needs --force, and what `shoal status --wait` waits for."""

import msgspec
import pytest

from shoalfs.cli.reports.settling import unsettled
from shoalfs.cli.reports.stop_effects import Survey, effects_of
from shoalfs.mds import messages as m
from shoalfs.mds.messages.membership import FollowerStatus, GroupStatus, Member, Members

UP, DOWN, OUT, SYNCING = m.TargetState.UP, m.TargetState.DOWN, m.TargetState.OUT, m.TargetState.SYNCING
DRAINING = m.TargetState.DRAINING
NO_GAPS = m.Gaps()


def map_of(states, members=(), leaving=(), data=1, media=""):
    """One group. Target N is on the server nN, at the address cN."""
    targets = tuple(m.Target(n, bytes(16), f"n{n}", f"c{n}", 1, one, 1, media=media) for n, one in enumerate(states, 1))
    groups = (m.PlacementGroup(1, 1, members, leaving),) if members else ()
    return m.ClusterMap(bytes(16), 1, (m.Pool(1, "p", len(members), data, data),), targets, groups)


def group_of(voters, readers=0, followers=()):
    members = tuple(Member(n, f"m{n}", f"m{n}", n <= voters) for n in range(1, voters + readers + 1))
    return GroupStatus(1, 1, 1, 0, 9, 9, 9, 9, 1, Members(1, members, 99), followers)


def verdict(effects):
    return "refused" if effects.needs_force else "warned" if effects.ended else "plain"


@pytest.mark.parametrize(
    ("voters", "readers", "silent", "own", "expected"),
    [
        (1, 0, (), 1, "warned"),
        (1, 1, ("m2",), 1, "warned"),
        (2, 0, (), 1, "warned"),
        (3, 0, (), 1, "plain"),
        (3, 0, ("m2",), 1, "refused"),
        (3, 1, ("m2",), 1, "refused"),
        (3, 1, ("m2",), 4, "plain"),
        (3, 0, ("m2",), None, "plain"),
        (4, 0, ("m2",), 1, "refused"),
        (5, 0, ("m2",), 1, "plain"),
        (5, 0, ("m2", "m3"), 1, "refused"),
    ],
)
def test_quorum(voters, readers, silent, own, expected):
    survey = Survey(map_of([]), NO_GAPS, group_of(voters, readers), set(silent))
    assert verdict(effects_of(survey, own, None)) == expected


def test_node_that_needs_a_snapshot_is_no_part_of_the_quorum():
    group = group_of(3, followers=(FollowerStatus(2, 0, 1, True),))
    effects = effects_of(Survey(map_of([]), NO_GAPS, group, set()), 3, None)
    assert (effects.needs_force, effects.causes) == (True, "mds 2 is catching up")


@pytest.mark.parametrize(
    ("map_", "expected"),
    [
        (map_of([UP], (1,)), "warned"),
        (map_of([UP, OUT], (1,)), "warned"),
        (map_of([UP, UP], (1, 2)), "plain"),
        (map_of([UP, DRAINING], (1, 2)), "plain"),
        (map_of([UP, DOWN], (1, 2)), "refused"),
        (map_of([UP, OUT], (1, 2)), "refused"),
        (map_of([UP, SYNCING], (1, 2)), "refused"),
        (map_of([SYNCING, DOWN], (1, 2)), "refused"),
        (map_of([DOWN, DOWN], (1, 2)), "plain"),
        (map_of([UP, DOWN, UP], (1, 2, 3)), "plain"),
        (map_of([UP, DOWN, UP], (2, 3)), "plain"),
        (map_of([UP, UP, UP], (1, 2), leaving=(3,)), "plain"),
        (map_of([UP, UP, OUT], (1, 2), leaving=(3,)), "refused"),
        (map_of([UP, UP, DOWN], (2, 3), leaving=(1,)), "refused"),
        (map_of([UP, UP, UP], (1, 2, 3), data=2), "plain"),
        (map_of([UP, UP, DOWN], (1, 2, 3), data=2), "refused"),
        (map_of([UP, UP, UP, DOWN], (1, 2, 3, 4), data=2), "plain"),
        (map_of([UP], (1,), media=m.OBJECT_STORE), "plain"),
    ],
)
def test_last_copy_on_the_first_server(map_, expected):
    assert verdict(effects_of(Survey(map_, NO_GAPS, None, set()), None, "n1")) == expected


@pytest.mark.parametrize(
    ("gaps", "silent", "how"),
    [(NO_GAPS, {"c2"}, "down"), (m.Gaps(((2, 1),)), set(), "catching up"), (m.Gaps((), (2,)), set(), "catching up")],
)
def test_copy_that_only_the_map_promises_does_not_count(gaps, silent, how):
    effects = effects_of(Survey(map_of([UP, UP], (1, 2)), gaps, None, silent), None, "n1")
    assert (effects.needs_force, effects.causes) == (True, f"target 2 on n2 is {how}")


def test_single_machine_with_a_failed_disk_needs_no_force():
    map_ = map_of([UP, DOWN], (1, 2))
    map_ = msgspec.structs.replace(map_, targets=tuple(msgspec.structs.replace(t, node="n1") for t in map_.targets))
    assert verdict(effects_of(Survey(map_, NO_GAPS, group_of(1), set()), 1, "n1")) == "warned"


def test_wait_lasts_until_all_have_reported_and_caught_up():
    raft = m.RaftStatus(1, 1, "m1", 1, 9, 9, ((1, "m1"), (2, "m2"), (3, "m3")), readers=(3,))
    usage = (m.TargetUsage(1, 1, 0, 0, 100), m.TargetUsage(2, 1, 0, 0, 900))
    found = m.MdsStatus(raft, map_of([UP, UP, OUT], (1, 2)), usage, (), 1, 0, 0, 0, 0, {})
    group = group_of(2, 1, (FollowerStatus(2, 7, 1, False), FollowerStatus(3, 0, 1, False)))
    assert unsettled(found, NO_GAPS, group, 1_000, 7) == []
    assert unsettled(found, NO_GAPS, group, 500, 7) == ["chunkserver n2 has not reported yet"]
    assert unsettled(found, NO_GAPS, group, 1_000, 8) == ["mds 2 is catching up"]
    for gaps in (m.Gaps(((1, 1), (3, 1))), m.Gaps((), (1, 3))):
        assert unsettled(found, gaps, group, 1_000, 7) == ["chunkserver n1 is catching up"]
