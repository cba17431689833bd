"""How many processors this process can keep busy, for threads and buffers that are sized by the machine."""

import os
from functools import cache

from shoalfs.base.cgroups import CGROUPS, PROC, directories, numbers


def processors() -> int:
    """Count the processors that this process may run on, but no more than its cgroup's quota pays for.

    A container with a limit of two CPUs sees all of its machine's, and is stopped for most of each period if it uses
    them.
    """
    usable = len(os.sched_getaffinity(0))
    return min(usable, quota() or usable)


@cache
def quota(proc: str = PROC, cgroups: str = CGROUPS) -> int | None:
    """Return the cgroup's quota in processors, rounded up; None if it has none."""
    found = [
        numbers(one, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us") for one in directories("cpu", proc, cgroups)
    ]
    return min((-(-one[0] // one[1]) for one in found if len(one) == 2), default=None)
