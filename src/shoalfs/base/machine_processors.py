"""The machine's processors: their model, and how many this process can keep busy, which sizes threads and buffers."""

import os
import platform
import re
from functools import cache

from shoalfs.base.cgroups import CGROUPS, PROC, directories, lines, numbers


def processors() -> int:
    """Count the processors that this process may run on, but no more than its cgroup's quota pays for.

    A container with a limit of two CPUs sees all of its machine's, and is stopped for most of each period if it uses
    them.
    """
    usable = len(os.sched_getaffinity(0))
    return min(usable, quota() or usable)


def processor_name(proc: str = PROC) -> str:
    """The model; where Linux names none, as on ARM, the architecture."""
    models = (" ".join(words[3:]) for words in lines(f"{proc}/cpuinfo") if words[:3] == ["model", "name", ":"])
    return re.sub(r"\((R|TM)\)", "", next(models, platform.machine()))


@cache
def quota(proc: str = PROC, cgroups: str = CGROUPS) -> int | None:
    """Return the cgroup's quota in processors, rounded up; None if it has none."""
    found = [
        numbers(one, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us") for one in directories("cpu", proc, cgroups)
    ]
    return min((-(-one[0] // one[1]) for one in found if len(one) == 2), default=None)
