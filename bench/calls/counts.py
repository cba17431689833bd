"""A cluster with one copy and two mounts, whose processes count their Python calls in files that they map."""

import json
import os
import signal
import struct
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import islice, pairwise
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from bench.calls.rows import Row, fresh

from harness.cluster import COMMAND_S, Cluster
from harness.commands import run_command
from harness.waits import wait_until

KINDS = ("mount", "mds", "chunkserver")
COLUMNS = (*KINDS, "requests")  # the last: to the leader, without those that timers send
_COUNTER = str(Path(__file__).with_name("counter"))  # becomes the PYTHONPATH of all processes
_BEFORE = 30  # operations that are not counted: they get the leases, or make the inode contended


class Counts(NamedTuple):
    """The Python calls of one operation.

    ``least`` is of the cheapest two in a row. They have neither periodic work nor later batches, so it hardly depends
    on the machine's pace.
    """

    mean: dict[str, float]
    least: dict[str, float]
    functions: dict[str, Counter[str]]
    seconds: float


class Counted:
    def __init__(self, cluster: Cluster, points: list[Path]) -> None:
        self._root, self._points = cluster.root, points
        servers = [record for record in cluster.records() if record.kind in KINDS and record.kind != "mount"]
        self._kinds = {record.process.pid: record.kind for record in servers}  # a mount's record names its holder
        self._kinds |= {cluster.process_at(point).pid: "mount" for point in points}

    def measure(self, row: Row, operations: int, prepare: Callable[[Path], None] = lambda point: None) -> Counts:
        """``prepare`` gets each mount point, once the row's directory is in it."""
        (here := fresh(self._points[0])).mkdir()
        for point in self._points:
            prepare(point)
        with closing(row(here, self._points[1] / here.name)) as running:
            list(islice(running, _BEFORE))
            self._functions(operations)
            began = time.monotonic()
            totals = [self._totals() for _ in islice(running, 0, operations + 1, 2)]  # each mount has had a turn
            seconds = (time.monotonic() - began) / (operations + 1)
            functions = self._functions(operations + 1)
        each = {name: [(after[name] - before[name]) / 2 for before, after in pairwise(totals)] for name in COLUMNS}
        least = {name: min(counts) for name, counts in each.items()}
        return Counts({name: fmean(counts) for name, counts in each.items()}, least, functions, seconds)

    def _totals(self) -> Counter[str]:
        totals = Counter[str]()
        for pid, kind in self._kinds.items():
            calls, requests = struct.unpack("QQ", (self._root / str(pid)).read_bytes())
            totals.update({kind: calls, "requests": requests * (kind == "mds")})
        return totals

    def _functions(self, operations: int) -> dict[str, Counter[str]]:
        """The calls of each function for one operation, by kind of process, since the previous report."""
        functions = {kind: Counter[str]() for kind in KINDS}
        for pid in self._kinds:
            os.kill(pid, signal.SIGRTMIN)
        for pid, kind in self._kinds.items():
            report = self._root / f"{pid}.json"
            wait_until(report.exists, f"the counts of {kind} {pid}")
            for (file, function), calls in json.loads(report.read_text()):
                functions[kind][f"{'/'.join(Path(file).parts[-2:])}: {function}"] += calls / operations
            report.unlink()
        return functions


@contextmanager
def counted() -> Iterator[Counted]:
    with Cluster() as cluster:
        env = {name: value for name, value in os.environ.items() if not name.startswith("SHOAL_")}
        env["CALLS_DIRECTORY"] = str(cluster.root)
        points = [cluster.point, cluster.root / "other"]
        for words in ("up", points[0], "--replicas", "1"), ("mount", points[1]):
            command = [*words, "--state", cluster.state, "--mkdir", "-d"]
            done = run_command(command, env=env, release=_COUNTER, timeout_s=COMMAND_S)
            assert done.returncode == 0, done.stderr
        try:
            yield Counted(cluster, points)
        finally:
            cluster.run("umount", points[1])  # the cluster has no record of it
