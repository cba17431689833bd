"""How many leases each session may keep when all together hold too many. Pure."""

from collections.abc import Collection
from typing import Final

LEASES_MAX: Final = 8_000_000  # of all sessions together: 1 to 3 GB of the leader's memory


def level(counts: Collection[int], total_max: int) -> int | None:
    """The highest bound on each count under which their sum is within ``total_max`` (max-min fairness); None: it is
    without one."""
    if sum(counts) <= total_max:
        return None
    rising = sorted(counts)
    for at, count in enumerate(rising):
        share = total_max // (len(rising) - at)
        if count > share:
            return share
        total_max -= count
    return None
