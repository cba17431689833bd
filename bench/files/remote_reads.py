"""Reads of a large file from chunkservers that give no descriptors, as on other machines, on a cluster that this makes
and removes. Mounts of several releases take turns; processor time is by process. Needs root.

    python -m bench remote_reads [NAME=PYTHON...] [--plain] [--mib N] [--reads N] [--rounds N]

PYTHON is an interpreter in which a release is installed; without any, this one is measured. --plain: TCP without TLS.
"""

import argparse
import os
import random
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.ladder.load import in_processes

from harness.daemons.certified import Certified

KIB, MIB = 1 << 10, 1 << 20
BLOCK = random.Random(7).randbytes(MIB)
SERVERS = ("disk1", "disk2", "disk3")


def cpu_s(site: Certified, *names: str) -> float:
    stats = [Path(f"/proc/{site.process(name).pid}/stat").read_text().rsplit(")", 1)[1].split() for name in names]
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def read_at(fd: int, size_bytes: int, offset: int) -> None:
    """Each MiB of the file is BLOCK, turned by the MiB's number."""
    number, inside = divmod(offset, MIB)
    data = os.pread(fd, size_bytes, offset)
    assert len(data) == size_bytes
    assert data[:64] == BLOCK[(inside + number * 64) % MIB :][:64], offset


def at_random(processes: int, fd: int, sizes: argparse.Namespace, chance: random.Random) -> tuple[int, Callable]:
    offsets = [page * 4 * KIB for page in chance.sample(range(sizes.mib * 256), sizes.reads)]
    return len(offsets), lambda: in_processes(partial(read_at, fd, 4 * KIB), offsets, processes)


def in_order(fd: int, sizes: argparse.Namespace, chance: random.Random) -> tuple[int, Callable]:
    """After reads at random, so that the file is offered."""
    at_random(1, fd, sizes, chance)[1]()
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return sizes.mib, lambda: in_processes(partial(read_at, fd, MIB), range(0, sizes.mib * MIB, MIB), 1)


WORKLOADS = {
    "4 KiB at random, 1": partial(at_random, 1),
    "4 KiB at random, 4": partial(at_random, 4),
    "in order, MiB": in_order,
}


def measure(site: Certified, python: str, workload: Callable, sizes: argparse.Namespace, round_: int) -> str:
    """On a new mount, so the time until the extension reads is included."""
    point = site.mount("admin", program=(python, "-m", "shoalfs"))
    with open(point / "large", "rb", buffering=0) as file:
        count, work = workload(file.fileno(), sizes, random.Random(round_))
        mount_s, servers_s, began_s = cpu_s(site, point.name), cpu_s(site, *SERVERS), time.perf_counter()
        work()
        rate = count / (time.perf_counter() - began_s)
        mount_ms = (cpu_s(site, point.name) - mount_s) / count * 1000
        servers_ms = (cpu_s(site, *SERVERS) - servers_s) / count * 1000
    site.umount(point)
    return f"{rate:>7,.0f}/s  cpu ms each: mount {mount_ms:.3f}  chunkservers {servers_ms:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench remote_reads")
    parser.add_argument("releases", nargs="*", default=[f"this={sys.executable}"], metavar="NAME=PYTHON")
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--reads", type=int, default=5_000)
    parser.add_argument("--rounds", type=int, default=2)
    sizes = parser.parse_args()
    with Certified(tls=not sizes.plain, mds="replicas = 1", chunkserver="local_reads = false") as site:
        point = site.mount("admin")
        with open(point / "large", "wb", buffering=0) as file:
            for number in range(sizes.mib):
                turn = number * 64 % MIB
                file.write(BLOCK[turn:] + BLOCK[:turn])
            os.fsync(file.fileno())
        site.umount(point)
        for round_ in range(sizes.rounds):
            for title, workload in WORKLOADS.items():
                for name, _, python in (release.partition("=") for release in sizes.releases):
                    print(f"{title:<20} {name:<8} {measure(site, python, workload, sizes, round_)}", flush=True)


if __name__ == "__main__":
    main()
