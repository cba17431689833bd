"""One clock that is far off neither stamps files nor goes unnoticed."""

import pytest

from shoalfs.mds.raft.group_clock import GroupClock

S = 10**9
HOUR = 3600 * S
OWN = 1_800_000_000 * S


def clock(**ahead_s):
    made = GroupClock()
    for name, seconds in ahead_s.items():
        for now in (97.0, 98.0, 99.0, 100.0):
            made.heard(int(name[1:]), seconds * S, now)
    return made


@pytest.mark.parametrize(
    ("ahead_s", "corrected_s"),
    [
        ({}, 0),
        ({"n2": 0, "n3": 1}, 0),
        ({"n2": -10800, "n3": -10801}, -10800),  # this one is ahead
        ({"n2": 10800, "n3": 10801}, 10800),
        ({"n2": 10800, "n3": 0}, 0),
        ({"n2": -10800}, 0),  # nobody knows which of the two is right
        ({"n2": -10800, "n3": -10800, "n4": 0}, 0),
        ({"n2": -10800, "n3": -10800, "n4": -10800}, -10800),
        ({"n2": -10800, "n3": 10800}, 0),
    ],
)
def test_a_leader_goes_by_most_clocks(ahead_s, corrected_s):
    voters = [int(name[1:]) for name in ahead_s]
    assert clock(**ahead_s).time_ns(OWN, voters, 0.0, 101.0) == OWN + corrected_s * S


def test_a_new_leader_that_cannot_tell_yet_lets_time_stand_still():
    both = [2, 3]
    assert clock(n2=-10800).time_ns(OWN, both, 100.0, 101.0) == 0
    assert clock(n2=-10800).time_ns(OWN, both, 100.0, 103.0) == OWN, "the third is down"
    assert clock(n2=1).time_ns(OWN, both, 100.0, 101.0) == OWN
    assert clock().time_ns(OWN, both, 100.0, 101.0) == OWN


def test_who_is_off_is_named():
    assert clock(n2=-10800, n3=-10800).off(1, [2, 3], 101.0) == {1: 3 * HOUR}
    assert clock(n2=0, n3=-10800).off(1, [2, 3], 101.0) == {3: -3 * HOUR}
    assert clock(n2=1, n3=-2).off(1, [2, 3], 101.0) == {}


def test_nobody_is_named_who_may_be_right():
    assert clock(n2=10800).off(1, [2, 3], 101.0) == {}
    assert clock(n2=10800).off(1, [2], 101.0) == {2: 10800 * S}, "of two both may be wrong, but something is"


def test_messages_that_were_delayed_for_long_make_no_clock_late():
    heard = clock(n2=0, n3=0)
    for node in (2, 3):
        heard.heard(node, -60 * S, 105.0)
    assert heard.off(1, [2, 3], 106.0) == {}
    for now in range(106, 112):
        for node in (2, 3):
            heard.heard(node, -60 * S, now)
    assert heard.off(1, [2, 3], 112.0) == {1: 60 * S}
    assert heard.off(1, [2, 3], 200.0) == {}, "nothing was heard for long"


@pytest.mark.parametrize("stopped", [(3,), (2, 3)], ids=["a follower", "the leader"])
@pytest.mark.parametrize("stopped_s", [11, 25, 600])
def test_messages_that_have_waited_for_a_stopped_process_name_no_clock(stopped, stopped_s):
    heard, now = clock(n2=0, n3=0), 100.0 + stopped_s
    for second in range(101, int(now) + 1):
        for node in {2, 3}.difference(stopped):
            heard.heard(node, 0, second)
    for node in stopped:
        heard.heard(node, -stopped_s * S, now)
    assert heard.off(1, [2, 3], now) == {}
    assert heard.off(1, [2, 3], now + 5) == {}, "it may have been their last one"
    for second in range(5):
        for node in (2, 3):
            heard.heard(node, 0, now + second)
        assert heard.off(1, [2, 3], now + second) == {}


def test_what_no_clock_shows_is_not_stamped():
    assert clock(n2=2**40, n3=2**40).time_ns(OWN, [2, 3], 0.0, 101.0) == OWN
    assert clock(n2=-(2**40), n3=-(2**40)).time_ns(OWN, [2, 3], 0.0, 101.0) == OWN
    assert clock(n2=-1_900_000_000, n3=-1_900_000_000).time_ns(OWN, [2, 3], 0.0, 101.0) == 0
