"""Lets the periodic tasks of a process wake together: waking an idle event loop costs more than most of them do."""

import math

import trio


def until_next_period(period_s: float) -> float:
    """Seconds until the clock shows a multiple of the period: half a period at least, and a whole one on average."""
    now_s = trio.current_time()
    return math.floor(now_s / period_s + 1.5) * period_s - now_s


async def next_period(period_s: float) -> None:
    await trio.sleep(until_next_period(period_s))
