"""Reads the files of this process's cgroups, of version 1 or 2. What cannot be read counts as no limit."""

import os
from collections.abc import Iterator
from typing import Final

from shoalfs.base.job_names import job_of

PROC: Final = "/proc"
CGROUPS: Final = "/sys/fs/cgroup"


def directories(controller: str, proc: str, cgroups: str) -> Iterator[str]:
    """Yield the directories of the process's cgroup and of all above it: the limits of each apply."""
    for line in lines(f"{proc}/self/cgroup"):
        _, controllers, group = " ".join(line).split(":", 2)
        if not controllers or controller in controllers.split(","):
            root, names = f"{cgroups}/{controller}" if controllers else cgroups, group.split("/")
            for depth in range(len(names)):
                yield "/".join([root, *names[1 : depth + 1]])


def own_job() -> str:
    """The name under which this process's load is counted."""
    return job_of("\n".join(map(" ".join, lines(f"{PROC}/self/cgroup"))).encode(), os.geteuid())


def numbers(directory: str, *files: str) -> list[int]:
    """Return the numbers in these files."""
    return [int(word) for name in files for words in lines(f"{directory}/{name}") for word in words if word.isdigit()]


def lines(path: str) -> list[list[str]]:
    """The words of each line; none if the file cannot be read."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return [line.split() for line in file]
    except OSError:
        return []
