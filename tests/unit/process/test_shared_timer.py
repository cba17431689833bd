"""Periodic tasks share one timer."""

from itertools import count

import trio

from shoalfs.process.shared_timer import next_period, until_next_period


async def test_tasks_wake_on_time_also_if_the_first_is_cancelled(autojump_clock):
    woken = []

    async def sleep(period_s, within_s):
        with trio.move_on_after(within_s):
            await next_period(period_s)
            woken.append(round(trio.current_time(), 6))

    await trio.sleep_until(0.85)
    async with trio.open_nursery() as nursery:
        for period_s, within_s in ((0.2, 0.1), (0.2, 9), (0.5, 9), (0.2, 9), (1.0, 9)):
            nursery.start_soon(sleep, period_s, within_s)
            await trio.sleep(0.001)
    assert woken == [1.0, 1.0, 1.5, 2.0]


def test_pause_is_positive_although_the_process_stalls_between_two_looks_at_the_clock(monkeypatch):
    monkeypatch.setattr(trio, "current_time", count(100.0, 5.0).__next__)
    assert 0.25 <= until_next_period(0.5) <= 0.75
