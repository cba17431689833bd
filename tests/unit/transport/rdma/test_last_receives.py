"""The wait for LAST_WQE_REACHED, with a scripted device and clock."""

from shoalfs.transport.rdma.last_receives import TIMEOUTS_MAX, WAIT_MS, LastReceives


class Device:
    def __init__(self, *events):
        self.events, self.now_ms = list(events), 0
        self.receives = LastReceives(lambda: self.now_ms / 1000)

    def next_event(self, timeout_ms):
        if self.events:
            return self.events.pop(0)
        self.now_ms += timeout_ms
        return None

    def close(self, number):
        """Whether the event came, and whether the wait took its whole time."""
        before_ms, has_come = self.now_ms, self.receives.wait(number, self.next_event)
        self.receives.forget(number)
        return has_come, self.now_ms - before_ms >= WAIT_MS


def test_each_event_counts_once_for_its_own_pair():
    device = Device(8, 0, None, 7)  # another pair's, another kind, and a signal
    assert device.close(7) == (True, False)
    assert not device.events
    assert device.close(8) == (True, False)
    assert {device.close(8) for _ in range(2 * TIMEOUTS_MAX)} == {(False, True)}


def test_device_without_events_is_not_waited_for():
    device = Device()
    assert [device.close(7)[1] for _ in range(TIMEOUTS_MAX + 1)] == [True] * TIMEOUTS_MAX + [False]
    device.events.append(7)
    assert [device.close(7), device.close(7)] == [(True, False), (False, True)]
