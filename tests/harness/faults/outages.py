"""A PyTorch job on two mounts goes through an outage of the network, a restart of all servers, and a lost quorum."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from harness.daemons.data_cluster import READY_S, DataCluster
from harness.daemons.on_hosts import kill_all, mds_address
from harness.machine.hosts import Host, Hosts
from harness.waits import wait_until

JOB = Path(__file__).parents[1] / "workloads/outage_job.py"
SERVERS = 3


class GroupCluster(DataCluster):
    """The first three hosts have a metadata node and a chunkserver each."""

    def __init__(self, hosts: Hosts, mds: dict[str, object]) -> None:
        self.machines = hosts.hosts[:SERVERS]
        self.nodes: dict[Host, subprocess.Popen[bytes]] = {}
        super().__init__(hosts, {"replicas": 2, **mds}, {"mds": [*map(mds_address, self.machines)]})

    def _write_mds(self) -> None:
        for host in self.machines:
            self._write_node(host, f"mds-{host.number}", self.machines, self._mds)

    def start_nodes(self, *hosts: Host) -> None:
        for host in hosts:
            self.nodes[host] = self._run_server(host, "mds", f"mds-{host.number}")

    def kill_nodes(self, *hosts: Host) -> None:
        kill_all([self.nodes[host] for host in hosts])

    def start_all(self) -> None:
        self.start_nodes(*self.machines)
        self.start(*self.machines)


def survive_outages(outage_s: float, mds: dict[str, object], say: Callable[[str], None] = print) -> None:
    """``mds``: further settings of that table. Raises AssertionError."""
    cluster = GroupCluster(Hosts(SERVERS + 2, 512), mds)
    try:
        cluster.start_all()
        wait_until(lambda: len(cluster.status().get("targets", ())) == SERVERS, "it serves", READY_S)
        _run_job(cluster, [cluster.mount_on(host) for host in cluster.hosts.hosts[SERVERS:]], outage_s, say)
    except BaseException:
        cluster.print_logs()
        raise
    finally:
        cluster.close()


def _run_job(cluster: GroupCluster, points: list[Path], outage_s: float, say: Callable[[str], None]) -> None:
    control, reference, hosts = cluster.root / "control", cluster.root / "reference", cluster.hosts.hosts
    control.mkdir()
    reference.mkdir()
    sessions = {session["id"] for session in cluster.status()["sessions"]}

    def cut() -> None:
        for host in hosts:
            host.cut(*(other for other in hosts if other is not host))

    def kill_servers() -> None:
        cluster.kill_nodes(*cluster.machines)
        cluster.kill(*cluster.machines)

    most = cluster.machines[:2]
    faults = [
        ("no network", cut, outage_s, lambda: [host.heal() for host in hosts]),
        ("a restart of all servers", kill_servers, 0.0, cluster.start_all),
        ("no quorum", lambda: cluster.kill_nodes(*most), outage_s, lambda: cluster.start_nodes(*most)),
    ]
    with open(cluster.root / "job.log", "wb") as log:
        command = [sys.executable, JOB, control, reference, *points]
        job = subprocess.Popen(command, stdout=log, stderr=log, process_group=0)

    def wait_for(name: str) -> None:
        wait_until(lambda: (control / name).exists() or job.poll() is not None, f"the job reports {name}", 240.0)
        assert (control / name).exists(), "the job has failed"

    try:
        for phase, (name, begin, seconds, end) in enumerate(faults):
            wait_for(f"in-{phase}")
            begin()
            (control / f"go-{phase}").touch()
            time.sleep(seconds)
            assert job.poll() is None, f"the job has ended with {name}"
            assert not (control / f"in-{phase + 1}").exists(), f"the job has not noticed {name}"
            end()
            began = time.monotonic()
            wait_for(f"in-{phase + 1}" if phase + 1 < len(faults) else "weights-0")
            say(f"{name} for {seconds:g} s: the job had finished its phase {time.monotonic() - began:.0f} s later")
        assert job.wait(60.0) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(job.pid, signal.SIGKILL)
    weights = {(control / f"{run}-{rank}").read_text() for run in ("undisturbed", "weights") for rank in (0, 1)}
    assert len(weights) == 1, weights
    for name in ("rank-0.log", "rank-1.log", "shared.log"):
        expected = sorted((reference / name).read_text().splitlines())
        assert [sorted((point / name).read_text().splitlines()) for point in points] == [expected] * 2, name
    assert {session["id"] for session in cluster.status()["sessions"]} == sessions
    cluster.wait_fsck_clean()
    say(f"no error, no lost session, the same logs, and the weights of the undisturbed run: {weights.pop()[:16]}")
