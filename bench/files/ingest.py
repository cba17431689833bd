"""Bringing small files in: `shoal sync`, beside `rclone copy` into a mount.

    python -m bench ingest [--files 3000] [--kib 4 110]

A cluster of `shoal up`, and files in directories of 500. The times include the start of each command. Only `shoal sync`
has made its files durable when it ends. The processor time is that of the command, the mount and all servers.
"""

import argparse
import os
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path

from harness.cluster import Cluster


def cpu_s(cluster: Cluster) -> float:
    stats = (Path(f"/proc/{one.process.pid}/stat").read_text().rpartition(")")[2].split() for one in cluster.records())
    return sum(int(one[11]) + int(one[12]) for one in stats) / os.sysconf("SC_CLK_TCK") + sum(os.times()[2:4])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--files", type=int, default=3_000)
    parser.add_argument("--kib", type=int, nargs="+", default=[4, 110])
    arguments = parser.parse_args()
    if shutil.which("rclone") is None:
        sys.exit("rclone is not installed: apt install rclone")
    sync = [sys.executable, "-m", "shoalfs", "sync"]
    for kib in arguments.kib:
        with Cluster() as cluster:
            cluster.up()
            source, data = cluster.root / "source", random.Random(1).randbytes(kib << 10)
            for number in range(arguments.files):
                (source / str(number // 500)).mkdir(parents=True, exist_ok=True)
                (source / str(number // 500) / str(number)).write_bytes(data)
            for name, command in {
                "shoal sync": [*sync, source, cluster.point / "sync"],
                "the same again": [*sync, source, cluster.point / "sync"],
                "rclone copy": ["rclone", "copy", "--config", os.devnull, source, cluster.point / "rclone"],
            }.items():
                os.sync()
                began_s, used_s = time.monotonic(), cpu_s(cluster)
                subprocess.run(command, check=True, capture_output=True)
                rate = arguments.files / (time.monotonic() - began_s)
                each_us = 1e6 * (cpu_s(cluster) - used_s) / arguments.files
                print(f"{kib:4} KiB  {name:15}{rate:8,.0f} files/s{each_us:8,.0f} us of processor time each")


if __name__ == "__main__":
    main()
