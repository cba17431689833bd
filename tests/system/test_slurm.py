"""A job of the distribution's Slurm is counted and limited under its number. Slurm runs in a network of its own."""

import json
import os
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.machine.hosts import require_hosts, run
from harness.waits import wait_until

pytestmark = pytest.mark.release

NODE = f"shoal{os.getpid()}"  # also in the names of its cgroups
CGROUPS = Path("/sys/fs/cgroup")
SETTINGS = """ClusterName=test
SlurmctldHost={host}(127.0.0.1)
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/cgroup
MpiDefault=none
MailProg=/bin/true
FirstJobId=4711
StateSaveLocation={top}
SlurmdSpoolDir={top}
SlurmctldPidFile={top}/slurmctld.pid
SlurmdPidFile={top}/slurmd.pid
NodeName={node} NodeHostname={host} NodeAddr=127.0.0.1
PartitionName=all Nodes=ALL Default=YES
"""


@pytest.fixture
def fresh():
    with Cluster() as cluster:
        yield cluster


def remove_node():
    def kill_all():
        pids = run("ip", "netns", "pids", NODE).stdout.split()
        return not (pids and run("kill", "-9", *pids, check=False))

    wait_until(kill_all, "Slurm has ended")
    run("ip", "netns", "del", NODE)
    for top in [*CGROUPS.glob(f"*/slurm_{NODE}"), *CGROUPS.glob(f"*/{NODE}_slurmstepd.scope")]:
        for directory, _, _ in os.walk(top, topdown=False):
            with suppress(OSError):  # a killed process has not been reaped yet
                os.rmdir(directory)


@pytest.fixture
def slurm(tmp_path):
    """The words before a command of Slurm."""
    require_hosts()
    host, is_v2 = socket.gethostname().partition(".")[0], (CGROUPS / "cgroup.controllers").exists()
    (tmp_path / "slurm.conf").write_text(SETTINGS.format(host=host, top=tmp_path, node=NODE))
    (tmp_path / "cgroup.conf").write_text(f"CgroupPlugin=cgroup/v{1 + is_v2}\nIgnoreSystemd=yes\n")
    prefix = ["nsenter", f"--net=/run/netns/{NODE}", "env", f"SLURM_CONF={tmp_path}/slurm.conf"]
    run("ip", "netns", "add", NODE)
    with ExitStack() as daemons:
        try:
            run("ip", "-n", NODE, "link", "set", "lo", "up")
            run("ip", "-n", NODE, "addr", "add", "192.0.2.1/32", "dev", "lo")  # or getaddrinfo(3) gives it no address
            for command in (["slurmctld", "-D"], ["slurmd", "-D", "-N", NODE]):
                daemons.enter_context(subprocess.Popen([*prefix, *command]))
            wait_until(lambda: "idle" in run(*prefix, "sinfo", check=False).stdout, "the node is idle")
            yield prefix
        finally:
            remove_node()


def test_job_of_short_processes_is_counted_and_limited(fresh, slurm):
    def job():
        rows = json.loads(fresh.run("top", "--jobs", "--json", "--state", fresh.state))["jobs"]
        return next((row for row in rows if row["job"] == "slurm:4711"), {})

    fresh.up()
    script = f"for n in $(seq 100000); do mkdir {fresh.point}/$n || exit; done"
    run(*slurm, "sbatch", "--output=/dev/null", "--chdir=/", "--wrap", script)
    wait_until(lambda: job().get("changes_per_s", 0) > 20, "the job is busy")
    fresh.run("limit", "set", "slurm:4711", "--changes", 5, "--state", fresh.state)
    wait_until(lambda: (row := job())["held_back"] and 0 < row["changes_per_s"] <= 6, "it keeps to its limit")
    assert job()["changes"] >= 0.9 * len(os.listdir(fresh.point)) - 20
    run(*slurm, "scancel", 4711)
    wait_until(lambda: not run(*slurm, "squeue", "--noheader").stdout, "the job has ended")
