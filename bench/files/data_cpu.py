"""Processor time of reading and writing file data, by process, of two or more clusters of `shoal up` in turns.

    python -m bench data_cpu NAME=SHOAL,STATE,MNT [NAME=...] [--only WORD...] [--rounds N] [--files N] [--large-mib N]

SHOAL is the `shoal` program of the version that runs the cluster with its state in STATE, mounted at MNT. Where other
work shares the machine a rate says little; milliseconds of processor time per file, read or MiB, side by side, say
more. For
"cold" the mount is taken off and on again, and the kernel's caches are dropped (needs root). What is read is verified.
Files are made once, below MNT/data_cpu, and left for the next run.
"""

import argparse
import os
import random
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bench.ladder.load import in_processes
from bench.ladder.place import drop_kernel_caches

from shoalfs.host.state_dir import StateDir

MIB, KIB = 1 << 20, 1 << 10
TICK_S = 1 / os.sysconf("SC_CLK_TCK")
BLOCK = random.Random(7).randbytes(MIB)
PROCS = 4


@dataclass(frozen=True)
class Cluster:
    name: str
    shoal: str
    state: str
    mount: Path

    @property
    def root(self) -> Path:
        return self.mount / "data_cpu"

    def cpu_s(self) -> dict[str, float]:
        """Of each of its processes so far."""
        used = {}
        for record in StateDir(self.state).records():
            fields = Path(f"/proc/{record.process.pid}/stat").read_text(encoding="ascii").rsplit(")", 1)[1].split()
            used[record.name] = (int(fields[11]) + int(fields[12])) * TICK_S
        return used

    def make_cold(self) -> None:
        subprocess.run(["umount", str(self.mount)], check=True)
        while any(line.split()[1] == str(self.mount) for line in Path("/proc/mounts").read_text().splitlines()):
            time.sleep(0.1)
        up = [self.shoal, "up", str(self.mount), "-d", "--state", self.state]
        subprocess.run(up, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        drop_kernel_caches()


Work = tuple[int, Callable[[], object]]
"""How much there is to do, and what does it."""


def small_files(cluster: Cluster, size_kib: int, count: int) -> list[Path]:
    paths = [cluster.root / f"{size_kib}k" / f"d{n // 500}" / f"{n:06}" for n in range(count)]
    if not paths[-1].exists():
        for directory in {path.parent for path in paths}:
            directory.mkdir(parents=True, exist_ok=True)
        in_processes(lambda path: path.write_bytes(BLOCK[: size_kib * KIB]), paths, PROCS)
    return paths


def ingest(cluster: Cluster, size_kib: int, sizes: argparse.Namespace) -> Work:
    """Create, write, close, a new directory for each process; and wait for the commits of what is closed."""
    root = cluster.root / "ingested" / f"{size_kib}k-{time.time_ns()}"
    paths = [root / f"d{n % PROCS}" / f"{n:06}" for n in range(sizes.files)]  # process p has those of p modulo PROCS
    directories = {path.parent for path in paths}
    for directory in directories:
        directory.mkdir(parents=True)
    data = BLOCK[: size_kib * KIB]

    def write(path: Path) -> None:
        with open(path, "wb", buffering=0) as file:
            file.write(data)

    def work() -> None:
        in_processes(write, paths, PROCS)
        for directory in directories:
            descriptor = os.open(directory, os.O_RDONLY)
            os.fsync(descriptor)
            os.close(descriptor)

    return len(paths), work


def read_small(cluster: Cluster, size_kib: int, sizes: argparse.Namespace, chance: random.Random) -> Work:
    paths = small_files(cluster, size_kib, sizes.files)
    chance.shuffle(paths)
    cluster.make_cold()

    def read(path: Path) -> None:
        assert path.read_bytes() == BLOCK[: size_kib * KIB], path

    return len(paths), lambda: in_processes(read, paths, PROCS)


def write(path: Path, size_mib: int) -> None:
    with open(path, "wb", buffering=0) as file:
        for number in range(size_mib):
            file.write(number.to_bytes(8, "little") + BLOCK[8:])
        os.fsync(file.fileno())


def large_file(cluster: Cluster, size_mib: int) -> Path:
    path = cluster.root / f"large-{size_mib}"
    if not path.exists():
        cluster.root.mkdir(exist_ok=True)
        write(path, size_mib)
    return path


def read_random(cluster: Cluster, sizes: argparse.Namespace, chance: random.Random) -> Work:
    path = large_file(cluster, sizes.large_mib)
    offsets = [chance.randrange(sizes.large_mib * MIB // 4096) * 4096 for _ in range(sizes.files)]
    cluster.make_cold()
    opened: dict[int, int] = {}

    def read(offset: int) -> None:
        descriptor = opened.get(os.getpid()) or opened.setdefault(os.getpid(), os.open(path, os.O_RDONLY))
        inside = offset % MIB
        skip = 8 if inside == 0 else 0
        assert os.pread(descriptor, 4096, offset)[skip:] == BLOCK[inside + skip : inside + 4096]

    return len(offsets), lambda: in_processes(read, offsets, PROCS)


def read_large(cluster: Cluster, sizes: argparse.Namespace, chance: random.Random) -> Work:
    path = large_file(cluster, sizes.large_mib)
    cluster.make_cold()

    def read(path: Path) -> None:
        buffer = memoryview(bytearray(MIB))
        with open(path, "rb", buffering=0) as file:
            for number in range(sizes.large_mib):
                assert file.readinto(buffer) == MIB
                assert buffer[:8] == number.to_bytes(8, "little")
                assert number % 16 or buffer[8:] == BLOCK[8:]

    return sizes.large_mib, lambda: in_processes(read, [path], 1)


def write_large(cluster: Cluster, sizes: argparse.Namespace, chance: random.Random) -> Work:
    cluster.root.mkdir(exist_ok=True)
    path = cluster.root / "written"
    path.unlink(missing_ok=True)
    return sizes.large_mib, lambda: in_processes(lambda one: write(one, sizes.large_mib), [path], 1)


WORKLOADS: dict[str, Callable[[Cluster, argparse.Namespace, random.Random], Work]] = {
    "16KiB-cold": lambda cluster, sizes, chance: read_small(cluster, 16, sizes, chance),
    "100KiB-cold": lambda cluster, sizes, chance: read_small(cluster, 100, sizes, chance),
    "random-4KiB": read_random,
    "read-large": read_large,
    "ingest-4KiB": lambda cluster, sizes, chance: ingest(cluster, 4, sizes),
    "ingest-100KiB": lambda cluster, sizes, chance: ingest(cluster, 100, sizes),
    "write-large": write_large,
}


def measure(cluster: Cluster, name: str, sizes: argparse.Namespace, round_: int) -> str:
    amount, work = WORKLOADS[name](cluster, sizes, random.Random(round_))
    before, children = cluster.cpu_s(), resource.getrusage(resource.RUSAGE_CHILDREN)
    began = time.perf_counter()
    work()
    seconds = time.perf_counter() - began
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    used = {process: now - before[process] for process, now in cluster.cpu_s().items()}
    used["load"] = ended.ru_utime + ended.ru_stime - children.ru_utime - children.ru_stime
    each = "  ".join(f"{process} {spent / amount * 1000:.3f}" for process, spent in sorted(used.items()))
    total = sum(used.values()) / amount * 1000
    return f"{name:<12} {cluster.name:<8} {amount / seconds:>9,.1f}/s  cpu ms each: {total:.3f} = {each}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("clusters", nargs="+", metavar="NAME=SHOAL,STATE,MNT")
    parser.add_argument("--only", nargs="*", default=[], metavar="WORD")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--files", type=int, default=2000)
    parser.add_argument("--large-mib", type=int, default=512)
    sizes = parser.parse_args()
    clusters = []
    for text in sizes.clusters:
        name, _, rest = text.partition("=")
        parts = rest.split(",")
        if len(parts) != 3:
            sys.exit(f"bench: {text}: expected NAME=SHOAL,STATE,MNT")
        clusters.append(Cluster(name, parts[0], parts[1], Path(parts[2])))
    for round_ in range(sizes.rounds):
        for name in WORKLOADS:
            if not sizes.only or any(word in name for word in sizes.only):
                for cluster in clusters:
                    print(measure(cluster, name, sizes, round_), flush=True)


if __name__ == "__main__":
    main()
