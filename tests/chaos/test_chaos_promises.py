"""Slow is not dead, as a user sees it: three real mounts share files, one of them over a slow link, while links are cut
and servers killed. The checker is that of harness/workloads/promises.py."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

import pytest

from harness.cluster import require_fuse
from harness.daemons.data_cluster import data_cluster
from harness.machine.hosts import require_hosts, run
from harness.waits import wait_until
from harness.workloads import promise_programs
from harness.workloads.promises import violations
from shoalfs.base.limits import SESSION_TTL_MS

CUT, SLOW = 1, 2  # the numbers of these mounts
SLOW_LINK = ("tbf", "rate", "16mbit", "burst", "64kb", "limit", "256kb")
BULK_MIB = 12  # 6 s for each copy that passes the slow link
TTL_S = SESSION_TTL_MS / 1000
HARMLESS_CUT_S = 15.0


@contextmanager
def working(points: list[Path], name: str, lossy: set[int], own_s: float) -> Iterator[None]:
    """Programs run on all mounts during the block, which may add to ``lossy``. Then their calls are judged."""
    promise_programs.prepare(points[0] / name, len(points))
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    with ExitStack() as stack:
        processes = []
        for number, point in enumerate(points):
            arguments = [point / name, str(number), str(BULK_MIB * (number == SLOW))]
            command = [sys.executable, "-m", promise_programs.__name__, *arguments]
            processes.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env, text=True)
            )
            stack.enter_context(processes[-1])
            stack.callback(processes[-1].kill)
        assert [process.stdout.readline() for process in processes] == ["begun\n"] * len(points)
        time.sleep(5)
        yield
        time.sleep(3)
        for process in processes:
            process.stdin.close()
        calls = [promise_programs.call_of(line) for process in processes for line in process.stdout]
        assert [process.wait() for process in processes] == [0] * len(points)
    reader = promise_programs.Program(points[0] / name, 0, count(), 0)
    reader.read_all(calls)
    for call in calls:
        if call.kind == "own" and call.mount:
            call.kind = "fsync"  # its link is cut, or full
    assert {call.kind for call in calls if not call.error} >= {"set", "get", "append", "add", "pwrite", "own"}
    assert list(violations([*calls, *reader.calls], lossy, 10 * TTL_S, own_s))[:5] == []


@pytest.mark.release
def test_promises_hold_on_a_slow_link_and_under_two_faults():
    require_fuse()
    require_hosts()
    # The host that is cut off stores nothing: a chunk may have one copy for a while, and an fsync fails without it.
    with data_cluster(2, spare=1, mount={"after_loss": "continue"}) as cluster:
        _, slow, cut = cluster.hosts.hosts
        points = [cluster.point, cluster.mount_on(cut), cluster.mount_on(slow)]
        run("tc", "-n", slow.netns, "qdisc", "add", "dev", "eth0", "root", *SLOW_LINK)

        # TCP alone would retransmit only after 25 s.
        with working(points, "short", lossy := set(), own_s=TTL_S / 2):
            began = time.monotonic()
            cut.cut(cluster.hosts.client)
            time.sleep(max(0, began + 13 - time.monotonic()))
            cut.heal()
            if time.monotonic() - began > HARMLESS_CUT_S:  # the machine was too busy to end it in time
                lossy.add(CUT)

        # A new leader waits for the mount that is cut off.
        with working(points, "long", {CUT}, own_s=10 * TTL_S):
            cut.cut(cluster.hosts.client)
            cluster.mds.kill()
            cluster.mds.wait()
            cluster.start_mds()
            wait_until(lambda: "expired: it is silent" in cluster.log("mds"), "the session has ended", 5 * TTL_S)
            cut.heal()
        run("tc", "-n", slow.netns, "qdisc", "del", "dev", "eth0", "root")
        cluster.wait_fsck_clean()
