"""How much memory this process can get, for tables and caches that are sized by the machine."""


def room_bytes(proc: str = "/proc", cgroups: str = "/sys/fs/cgroup") -> int:
    """The memory that can be had without swapping: of the machine, and under the limits of this process's cgroup."""
    room = sum(int(words[1]) * 1024 for words in _lines(f"{proc}/meminfo") if words[:1] == ["MemAvailable:"])
    for line in _lines(f"{proc}/self/cgroup"):
        _, controllers, group = " ".join(line).split(":", 2)
        root = f"{cgroups}/memory" if controllers == "memory" else cgroups
        names = group.split("/") if controllers in ("", "memory") else []
        for depth in range(len(names)):
            directory = "/".join([root, *names[1 : depth + 1]])
            if limits := _values(directory, "memory.max", "memory.high", "memory.limit_in_bytes"):
                room = min(room, min(limits) - _unreclaimable_bytes(directory))
    return max(0, room)


def _values(cgroup: str, *files: str) -> list[int]:
    return [int(words[0]) for name in files for words in _lines(f"{cgroup}/{name}") if words[0].isdigit()]


def _unreclaimable_bytes(cgroup: str) -> int:
    """Shared memory, in which loaders pass their batches, is on neither list of file pages."""
    counts = {words[0]: int(words[1]) for words in _lines(f"{cgroup}/memory.stat")}
    names = "active_file", "inactive_file", "slab_reclaimable"  # cgroup v1 counts its children only in "total_"
    reclaimable = sum(counts.get(f"total_{name}", counts.get(name, 0)) for name in names)
    return max(0, sum(_values(cgroup, "memory.current", "memory.usage_in_bytes")) - reclaimable)


def _lines(path: str) -> list[list[str]]:
    """The words of each line; none if the file cannot be read."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return [line.split() for line in file]
    except OSError:
        return []
