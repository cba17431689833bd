"""Real mounts write small files, while the leader has only a share of one processor."""

import argparse
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from bench.commits.recording import local_cluster, sync, write

from harness.machine import cgroup


def files_per_second(shoal: Path, file_bytes: int, options: argparse.Namespace) -> float:
    """By the clock, until all are committed. Each mount has one writer, in a directory of its own."""
    with ExitStack() as stack:
        limit = stack.enter_context(cgroup.made("cpu")) or sys.exit("cannot make a cgroup: run this as root")
        root, run = local_cluster(stack, shoal, options.directory, servers=1)
        mounts = [root / "mnt", *(root / f"mnt-{number}" for number in range(1, options.mounts))]
        for mount in mounts[1:]:
            mount.mkdir()
            run([shoal, "mount", mount, "-d"])
            stack.callback(run, [shoal, "umount", mount])
        places = [mount / mount.name for mount in mounts]
        for place in places:
            place.mkdir()
            sync(place)
        limit.throttle(_leader(root), options.percent)
        began_s = time.monotonic()
        with ThreadPoolExecutor(len(places)) as threads:
            list(threads.map(partial(_fill, files=options.files, block=os.urandom(file_bytes)), places))
        return len(places) * options.files / (time.monotonic() - began_s)


def _fill(place: Path, files: int, block: bytes) -> None:
    for number in range(files):
        write(place / str(number), block, len(block))
    sync(place)


def _leader(root: Path) -> int:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended
            if b"\0mds\0" in (words := (process / "cmdline").read_bytes()) and bytes(root) in words:
                return int(process.name)
    sys.exit(f"{root}: the cluster has no metadata node")
