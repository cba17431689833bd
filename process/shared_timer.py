"""Lets the periodic tasks of a process wake together: waking an idle event loop costs more than most of them do."""

import math

from shoalfs.transport.runner import now, park


async def next_period(period_s: float) -> None:
    """Sleep until the clock shows a multiple of the period: half a period at least, and a whole one on average."""
    await park({}, _due_s(period_s))


def until_next_period(period_s: float) -> float:
    """How long :func:`next_period` would sleep."""
    return _due_s(period_s) - now()


def _due_s(period_s: float) -> float:
    return round(math.floor(now() / period_s + 1.5) * period_s, 6)
