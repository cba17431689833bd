"""`shoal sync` beside four `rsync` processes, on a tree of small files: the first pass, and an unchanged second one.

Needs root and rsync. The source is a local directory. Each pass of rsync gets a new mount: a real tree is larger than a
mount's caches. Its time ends with the unmount, which commits what it has written.
"""

import argparse
import random
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory

from harness.cluster import Cluster

PROCESSES = 4
FILES_PER_DIRECTORY = 50


def fill(top: Path, files: int) -> None:
    """Sizes as in a home directory: half are below 3 KB, and a tenth above 20 KB."""
    chance = random.Random(1)
    for number in range(files):
        directory = number // FILES_PER_DIRECTORY
        (above := top / f"user-{directory % PROCESSES}" / str(directory)).mkdir(parents=True, exist_ok=True)
        (above / str(number)).write_bytes(chance.randbytes(min(1_000_000, int(chance.lognormvariate(8, 1.5)))))
    top.chmod(0o755)


def run_all(commands: list[list[object]]) -> None:
    processes = [subprocess.Popen(list(map(str, command)), stderr=subprocess.PIPE) for command in commands]
    for process in processes:
        said = process.communicate()[1]
        if process.returncode:
            raise SystemExit(said.decode())


def rsync_s(cluster: Cluster, source: Path, name: str) -> float:
    (target := cluster.mount("rsync") / name).mkdir(exist_ok=True)
    began_s = time.monotonic()
    run_all([["rsync", "-aHAX", user, target] for user in source.iterdir()])
    cluster.umount("rsync")
    return time.monotonic() - began_s


def sync_s(cluster: Cluster, source: Path, name: str) -> float:
    command = [sys.executable, "-m", "shoalfs", "sync", source, f"shoal://{name}", "--state", cluster.state, "--owners"]
    began_s = time.monotonic()
    run_all([command])
    return time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--unchanged", action="store_true", help="only second passes, all over one copy")
    given, times = parser.parse_args(), defaultdict(list)
    with TemporaryDirectory(dir="/var/tmp") as root, Cluster() as cluster:
        fill(source := Path(root), given.files)
        cluster.up()
        if given.unchanged:
            sync_s(cluster, source, "copy")
        for turn in range(given.turns):
            for which in ("unchanged",) if given.unchanged else ("first", "unchanged"):
                for program, copy in (("rsync", rsync_s), ("shoal sync", sync_s)):
                    name = "copy" if given.unchanged else f"{program}-{turn}"
                    times[which, program].append(copy(cluster, source, name))
    for (which, program), seconds in times.items():
        each = " ".join(f"{one:.2f}" for one in seconds)
        print(f"{which:<10} {program:<12} {statistics.median(seconds):6.2f} s  ({each})")


if __name__ == "__main__":
    main()
