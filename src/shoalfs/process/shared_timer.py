"""Lets the periodic tasks of a process wake together: waking an idle event loop costs more than most of them do."""

import math

import trio

from shoalfs.transport.runner import park


async def next_period(period_s: float) -> None:
    """Sleep until the clock shows a multiple of the period: half a period at least, and a whole one on average."""
    await park({}, _due_s(period_s, trio.current_time()))


def until_next_period(period_s: float) -> float:
    """How long :func:`next_period` would sleep. The clock is read once: after a stall, a second reading could be past
    the end."""
    now_s = trio.current_time()
    return _due_s(period_s, now_s) - now_s


def _due_s(period_s: float, now_s: float) -> float:
    return round(math.floor(now_s / period_s + 1.5) * period_s, 6)
