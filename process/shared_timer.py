"""Lets the periodic tasks of a process wake together: waking an idle event loop costs more than most of them do, and so
does a timer for each."""

import math
from typing import Final

import trio

_sleepers: Final = trio.lowlevel.RunVar[dict[float, trio.lowlevel.ParkingLot]]("sleepers")  # by when they are due


async def next_period(period_s: float) -> None:
    """Sleep until the clock shows a multiple of the period: half a period at least, and a whole one on average."""
    due_s, sleepers = _due_s(period_s), _sleepers.get({})
    if not sleepers:
        _sleepers.set(sleepers)
    while due_s in sleepers:
        await sleepers[due_s].park()
        if trio.current_time() >= due_s:
            return
    sleepers[due_s] = trio.lowlevel.ParkingLot()  # this task wakes the others, also if it is cancelled
    try:
        await trio.sleep_until(due_s)
    finally:
        sleepers.pop(due_s).unpark_all()


def until_next_period(period_s: float) -> float:
    """How long :func:`next_period` would sleep."""
    return _due_s(period_s) - trio.current_time()


def _due_s(period_s: float) -> float:
    return round(math.floor(trio.current_time() / period_s + 1.5) * period_s, 6)
