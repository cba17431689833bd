"""A client follows the leader's time of day, and never runs ahead of it by a wrong clock."""

import pytest

from shoalfs.mds.client.cluster_clock import ClusterClock

EPOCH, MS = 1_800_000_000 * 10**9, 10**6


class Machine:
    def __init__(self, wrong_ns):
        self.boot_ns, self.wrong_ns, self.leader_offset_ns = 0, wrong_ns, EPOCH
        self.clock = ClusterClock(lambda: self.boot_ns, lambda: EPOCH + self.boot_ns + self.wrong_ns)

    def renew(self, there_ns=MS, back_ns=MS):
        sent_ns = self.boot_ns
        self.boot_ns += there_ns + back_ns
        self.clock.heard(self.leader_offset_ns + sent_ns + there_ns, sent_ns)

    @property
    def ahead_ns(self):
        return self.clock.now_ns() - self.leader_offset_ns - self.boot_ns


@pytest.mark.parametrize(("wrong_ns", "ahead_ns"), [(0, 0), (-3 * MS, -MS), (3 * MS, -MS), (EPOCH, -MS)])
def test_a_right_clock_counts_and_a_wrong_one_does_not(wrong_ns, ahead_ns):
    machine = Machine(wrong_ns)
    assert machine.ahead_ns == wrong_ns, "a time of 0 is unknown"
    machine.renew()
    assert machine.ahead_ns == ahead_ns


def test_setting_the_machines_clock_moves_nothing():
    machine = Machine(0)
    machine.renew()
    machine.wrong_ns = 3_600_000 * MS
    assert machine.ahead_ns == 0


def test_a_slow_reply_does_not_set_the_time_back():
    machine = Machine(500 * MS)
    machine.renew()
    machine.renew(1_000 * MS, 1_000 * MS)
    assert -2 * MS < machine.ahead_ns <= 0


@pytest.mark.parametrize("step_ns", [-5_000 * MS, 5_000 * MS])
def test_another_leaders_time_replaces_the_earlier_bounds(step_ns):
    machine, offsets = Machine(0), []
    machine.renew()
    machine.clock.follow(offsets.append)
    machine.leader_offset_ns += step_ns
    machine.renew()
    assert offsets == [EPOCH, EPOCH + step_ns - MS]
