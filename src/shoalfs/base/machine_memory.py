"""How much memory this process can get, for tables and caches that are sized by the machine."""

import os

from shoalfs.base.cgroups import CGROUPS, PROC, directories, lines, numbers


def room_bytes(proc: str = PROC, cgroups: str = CGROUPS) -> int:
    """The memory that can be had without swapping: of the machine, and under the limits of this process's cgroup."""
    room = sum(int(words[1]) * 1024 for words in lines(f"{proc}/meminfo") if words[:1] == ["MemAvailable:"])
    for directory in directories("memory", proc, cgroups):
        if limits := _limits(directory):
            room = min(room, min(limits) - _unreclaimable_bytes(directory))
    return max(0, room)


def machine_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def total_bytes(proc: str = PROC, cgroups: str = CGROUPS) -> int:
    """The memory of the machine, or the limit of this process's cgroup if that is less; used or not."""
    return min([machine_bytes(), *(limit for one in directories("memory", proc, cgroups) for limit in _limits(one))])


def _limits(cgroup: str) -> list[int]:
    return numbers(cgroup, "memory.max", "memory.high", "memory.limit_in_bytes")


def _unreclaimable_bytes(cgroup: str) -> int:
    """Shared memory, in which loaders pass their batches, is on neither list of file pages."""
    counts = {words[0]: int(words[1]) for words in lines(f"{cgroup}/memory.stat")}
    names = "active_file", "inactive_file", "slab_reclaimable"  # cgroup v1 counts its children only in "total_"
    reclaimable = sum(counts.get(f"total_{name}", counts.get(name, 0)) for name in names)
    return max(0, sum(numbers(cgroup, "memory.current", "memory.usage_in_bytes")) - reclaimable)
