"""Small files, read cold and in random order."""

import os
import random
from functools import partial
from pathlib import Path
from typing import Final

from bench.open.cluster import Cluster
from bench.open.processes import COUNTS, Timed, together
from bench.open.results import Results
from bench.peers.hosts import drop_kernel_caches

import shoalfs

SIZES_KIB: Final = (4, 100)
_IN_DIRECTORY: Final = 500


def names(size_kib: int, count: int) -> list[str]:
    """In the order in which the files are written."""
    return [f"{size_kib}/{number // _IN_DIRECTORY}/{number}" for number in range(count)]


def make(directory: Path, count: int) -> None:
    for size_kib in SIZES_KIB:
        for name in names(size_kib, count):
            if not (directory / name).parent.exists():
                (directory / name).parent.mkdir(parents=True)
            (directory / name).write_bytes(os.urandom(size_kib << 10))


def read_each(directory: Path, chosen: list[str], timed: Timed) -> int:
    size_bytes = 0
    with timed():
        for name in chosen:
            with open(f"{directory}/{name}", "rb", buffering=0) as file:
                size_bytes += len(file.read())
    return size_bytes


def read_many(state: Path, batch: int, chosen: list[str], timed: Timed) -> int:
    with shoalfs.connect(state=str(state)) as client, timed():
        return sum(sum(map(len, client.read_many(chosen[at : at + batch]))) for at in range(0, len(chosen), batch))


def measure(cluster: Cluster, count: int, batch: int, results: Results) -> None:
    readers = {
        "mount": partial(read_each, cluster.point),
        "read_many": partial(read_many, cluster.state, batch),
        "ext4": partial(read_each, cluster.local),
    }
    for processes, by in COUNTS.items():
        cluster.remount()
        for size_kib in SIZES_KIB:
            chosen = random.Random(size_kib).sample(names(size_kib, count), count)
            for where, read in readers.items():
                works = [partial(read, chosen[number::processes]) for number in range(processes)]
                took_s, sizes = together(works, drop_kernel_caches)
                assert sum(sizes) == count * size_kib << 10
                results.add(f"files of {size_kib} KiB, cold, {by}", where, "files/s", count / took_s)
