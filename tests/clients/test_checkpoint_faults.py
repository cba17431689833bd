"""Checkpoints of several mounts, with killed ranks, power cuts of all chunkservers, and a full quota."""

import os
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.cluster import require_fuse, shoal
from harness.daemons.data_cluster import data_cluster
from harness.machine.hosts import require_hosts
from harness.waits import wait_until

CHECKPOINT_BYTES = 8 * 162_000
WAIT_S = 120.0


class Progress(NamedTuple):
    saved: int
    loaded: int
    ranks: int


@pytest.fixture(scope="module")
def machines():
    """The cluster, and three mounts."""
    require_hosts()
    require_fuse()
    with data_cluster(2, mds={"replicas": 2, "min_ack": 2}) as cluster:
        yield cluster, [cluster.point, cluster.mount_again("second"), cluster.mount_again("third")]


def cut_power(cluster):
    for host in cluster.hosts.hosts:
        host.isolate()
    for host in cluster.hosts.hosts:
        host.cut_power()
    cluster.start()


def test_files_that_no_rank_has_synced_survive_a_power_cut_once_published(machines):
    cluster, points = machines
    parts = [random.Random(rank).randbytes(100_000) for rank in range(4)]
    (points[0] / "staged").mkdir()
    for rank, part in enumerate(parts):
        (points[rank % 2] / f"staged/{rank}").write_bytes(part)
    done = shoal("publish", points[2] / "staged", points[2] / "step-1", "--expect-files", 4)
    cut_power(cluster)
    assert done.returncode == 0, done.stderr
    cluster.wait_whole()
    assert [(points[2] / f"latest/{rank}").read_bytes() for rank in range(4)] == parts


@pytest.mark.release
def test_reader_never_loads_half_a_checkpoint(machines, tmp_path):
    cluster, points = machines
    run, chance = points[2] / "run", random.Random(1)
    run.mkdir()
    command = [
        sys.executable,
        Path(__file__).with_name("checkpoint_job.py"),
        *(one / "run" for one in points),
        tmp_path,
    ]
    env = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env) as job:

        def ask(what="look"):
            print(what, file=job.stdin, flush=True)
            return Progress(*map(int, job.stdout.readline().split()))

        for fault in ("kill", "power", "kill", "quota", "kill", "kill"):
            cluster.command("quota", "set", "/run", "--size", CHECKPOINT_BYTES * 7 // 2)
            goal = ask("start").saved + 2
            wait_until(lambda goal=goal: ask().saved >= goal, f"the job resumes before the {fault}", WAIT_S)
            time.sleep(chance.uniform(0, 0.4))
            if fault == "quota":
                cluster.command("quota", "set", "/run", "--size", CHECKPOINT_BYTES * 29 // 10)
                wait_until(lambda: ask().ranks < 4, "a save fails", WAIT_S)
            if fault == "power":
                (tmp_path / "outage").touch()
                cut_power(cluster)
            ask("kill")
            wait_until(lambda: not ask().ranks, "the ranks have ended", WAIT_S)
            wait_until(lambda: all(row[0]["state"] == "up" for row in cluster.targets().values()), "targets are up")
            wait_until(lambda: (now := ask()).loaded >= now.saved, "what was saved is loaded", WAIT_S)
            assert len(list(run.glob("[0-9]*"))) in (2, 3)
            if fault != "power":
                (tmp_path / "outage").unlink(missing_ok=True)
    assert job.returncode == 0
