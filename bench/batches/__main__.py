"""What a file costs the leader's thread when mounts create, rename and remove many. Needs FUSE.

First a real mount writes small files, and the sizes of its batches are recorded. Then simulated mounts send batches of
these sizes to real metadata nodes with TLS and 240 simulated disks. With --against, the nodes of both installations
run at once and take turns. Figures are medians, in microseconds of processor time for one file.

--real has real mounts write instead, while a cgroup limits the leader to a share of one processor. That needs root.
"""

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path

import msgspec
from bench.batches.real_mounts import files_per_second
from bench.batches.simulated_mounts import ROWS, cost_us
from bench.commits.recording import Job, record
from bench.commits.replay import Cluster

from harness.programs import ROOT
from shoalfs.base.limits import KIB

_RECORDED_FILES = 6_000


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shoal", type=Path, default=Path(sys.executable).with_name("shoal"), help="to measure")
    parser.add_argument("--against", type=Path, metavar="SHOAL", help="the command of another installation")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--mounts", type=int, help="default: 16 simulated ones, or 2 real ones")
    parser.add_argument("--files", type=int, default=2_000, help="of each mount in each round; at most 4,096")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--real", action="store_true")
    parser.add_argument("--percent", type=int, default=10, help="of a processor, for the leader of --real; 10 or more")
    parser.add_argument("--recordings", type=Path, default=ROOT / ".shoal/batches", help="where they are kept")
    parser.add_argument("--directory", type=Path, default="/var/tmp", help="for the nodes' stores")
    options = parser.parse_args()
    options.mounts = options.mounts or (2 if options.real else 16)
    if min(options.mounts, options.files, options.rounds) < 1 or options.files > 4_096 or options.percent < 10:
        parser.error(
            "--mounts, --files and --rounds must be at least 1, --files at most 4,096, and --percent at least 10"
        )
    return options


def batch_sizes(options: argparse.Namespace, file_bytes: int) -> list[int]:
    path = options.recordings / f"{file_bytes // KIB}KiB.json"
    if not path.exists():
        requests = record(options.shoal, Job(1, _RECORDED_FILES, file_bytes, False, 1), options.directory)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.encode([len(request.links) for request in requests if request.links]))
    sizes = msgspec.json.decode(path.read_bytes(), type=list[int])
    print(f"{path.name}: {len(sizes)} batches of {statistics.mean(sizes):.0f} files on average", flush=True)
    return sizes


@contextmanager
def apart(clusters: list[Cluster]) -> Iterator[None]:
    """Keep the followers' main threads and the simulated mounts off the leaders' processor, if there is another."""
    *others, last = sorted(before := os.sched_getaffinity(0))
    for cluster in clusters:
        os.sched_setaffinity(cluster.pid, {last})
        for pid in (0, *cluster.followers):
            os.sched_setaffinity(pid, others or before)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def in_turns(name: str, measures: list[Callable[[], float]], rounds: int, *, is_rate: bool = False) -> None:
    columns = list(zip(*[[measure() for measure in measures] for _ in range(rounds)], strict=True))
    this, *others = map(statistics.median, columns)
    compared = "".join(f"{other:9.1f}{this / other if is_rate else other / this:7.2f}" for other in others)
    each = " against ".join(", ".join(f"{figure:.1f}" for figure in column) for column in columns)
    print(f"{name:20}{this:9.1f}{compared}   ({each})", flush=True)


def main() -> None:
    options = parse()
    commands = [options.shoal, *filter(None, [options.against])]
    print(f"{'':20}{'this':>9}" + f"{'other':>9}{'gain':>7}" * (len(commands) - 1))
    if options.real:
        for kib in (110, 4):
            rates = [partial(files_per_second, shoal, kib * KIB, options) for shoal in commands]
            in_turns(f"{kib} KiB, files/s", rates, options.rounds, is_rate=True)
        return
    recorded = cache(partial(batch_sizes, options))
    rows = {name: ROWS[name] for name in options.rows}
    rows = {name: row._replace(batches=row.batches or recorded(row.file_bytes)) for name, row in rows.items()}
    for nodes in sorted({row.nodes for row in rows.values()}, reverse=True):
        with ExitStack() as stack:
            roots = [Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory))) for _ in commands]
            clusters = [Cluster(stack, shoal, roots[at], nodes, 1 + at * nodes) for at, shoal in enumerate(commands)]
            stack.enter_context(apart(clusters))
            for name, row in rows.items():
                if row.nodes == nodes:
                    costs = [partial(cost_us, cluster, row, options.mounts, options.files) for cluster in clusters]
                    in_turns(name, costs, options.rounds)


if __name__ == "__main__":
    main()
