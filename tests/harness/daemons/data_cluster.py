"""Chunkservers on hosts of their own, with disks whose power can be cut; a metadata node and a mount on the clients'.

The mount is seen by everybody on this machine, and only its network is that of the clients' host: so a link of a given
speed, a cut or a dead host is met by the filesystem and by nothing else.
"""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.cluster import NEW_CLUSTER
from harness.commands import start_server
from harness.daemons import server_counters
from harness.daemons.on_hosts import PORT, OnHosts, kill_all, mds_address
from harness.machine.hosts import Host, Hosts, run
from harness.mount_processes import kill_both
from harness.waits import wait_until
from shoalfs.host import mountpoint

READY_S = 90.0


class DataCluster(OnHosts):
    """``mds`` and ``mount``: further settings of these tables."""

    def __init__(self, hosts: Hosts, mds: dict[str, object], mount: dict[str, object]) -> None:
        super().__init__(hosts)
        self.point = self.root / "mnt"
        self.point.mkdir()
        self.address = mds_address(hosts.client)
        self.servers: dict[Host, subprocess.Popen[bytes]] = {}
        self.mds: subprocess.Popen[bytes] | None = None
        self.mount: subprocess.Popen[bytes] | None = None
        self.others: dict[Path, subprocess.Popen[bytes]] = {}
        self._mds = {"listen": self.address, "data_dir": str(self.root / "mds"), "replicas": 1, **mds}
        self._mount = {"mds": [self.address], **NEW_CLUSTER, **mount}
        self.write_configurations()

    def write_configurations(self, **mount: object) -> None:
        """``mount``: what its next start does otherwise."""
        for host in self.hosts.hosts:
            served = {"name": host.name, "listen": f"tcp:{host.address}:{PORT}", "mds": self._mount["mds"]}
            self._write(host, host.name, {"chunkserver": {**served, "targets": [{"path": str(self.target(host))}]}})
        self._write_mds()
        self._write(self.hosts.client, "mount", {"mount": {**self._mount, **mount}})

    def _write_mds(self) -> None:
        self._write(self.hosts.client, "mds", {"mds": self._mds})

    def target(self, host: Host) -> Path:
        return host.root / "target"

    # --- processes ---------------------------------------------------------------------------------------------------
    def start_mds(self) -> None:
        self.mds = self._run_server(self.hosts.client, "mds", "mds")

    def start(self, *hosts: Host) -> None:
        for host in hosts or self.hosts.hosts:
            assert host not in self.servers or self.servers[host].poll() is not None, f"{host.name} runs already"
            self.servers[host] = self._run_server(host, "chunkserver", host.name)

    def kill(self, *hosts: Host) -> None:
        kill_all([self.servers[host] for host in hosts])

    def start_mount(self) -> None:
        self.mount = self._mount_at(self.hosts.client, self.point, "mount")

    def mount_on(self, host: Host, name: str = "") -> Path:
        """One more mount, over the network of this host."""
        point = self.root / (name := name or f"mount-{host.number}")
        point.mkdir()
        self._write(host, name, {"mount": self._mount})
        self.others[point] = self._mount_at(host, point, name)
        return point

    def mount_again(self, name: str) -> Path:
        """One more mount on the clients' host."""
        return self.mount_on(self.hosts.client, name)

    def _mount_at(self, host: Host, point: Path, name: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "shoalfs", "mount", point, "--config", self.config(name)]
        process = start_server(command, self.root / f"{name}.log", namespaces=[f"/run/netns/{host.netns}"])
        mountpoint.wait_answers(str(point), READY_S)
        return process

    def end_mount(self) -> None:
        """In order: everything that was written is committed."""
        run("umount", self.point)
        assert self.mount is not None
        assert self.mount.wait(60.0) == 0, self.log("mount")

    def kill_mount(self) -> None:
        assert self.mount is not None
        kill_both(self.mount.pid)
        self.mount.wait()
        run("umount", "-l", self.point, check=False)

    # --- looking -----------------------------------------------------------------------------------------------------
    def command(self, *arguments: object, check: bool = True) -> str:
        """Returns its stdout."""
        done = self.shoal(*arguments)
        assert not check or done.returncode == 0, f"{arguments}: {done.stdout[-2000:]}{done.stderr}"
        return done.stdout

    def counters(self, host: Host) -> dict[str, int]:
        """What its chunkserver has counted since it was started."""
        inside = ("ip", "netns", "exec", self.hosts.client.netns, sys.executable, server_counters.__file__)
        told = run(*inside, self.config("mount"), f"tcp:{host.address}:{PORT}").stdout
        found: dict[str, int] = json.loads(told)
        return found

    def status(self) -> dict[str, Any]:
        told = self.command("status", "-o", "json", check=False)
        found: dict[str, Any] = json.loads(told) if told.startswith("{") else {"health": "unreachable"}
        return found

    def targets(self) -> dict[str, list[dict[str, Any]]]:
        """By the name of their node."""
        found: dict[str, list[dict[str, Any]]] = {}
        for row in json.loads(self.command("target", "list", "-o", "json")):
            found.setdefault(row["node"], []).append(row)
        return found

    def is_whole(self) -> bool:
        """Every target that is not out is up, and nothing is missing or moving."""
        found = self.status()
        return found["health"] == "healthy" and not found["repair"]["groups_moving"]

    def wait_whole(self, timeout_s: float = 120.0) -> float:
        """Until everything has all its copies again. Returns how long that took."""
        began = time.monotonic()
        wait_until(self.is_whole, "everything has all its copies", timeout_s)
        return time.monotonic() - began

    def wait_fsck_clean(self) -> None:
        """Missing copies are being made again, and a new leader learns of them page by page. Once it is clean it
        stays so, also if rebalancing begins."""

        def is_clean() -> bool:
            done = self.shoal("fsck", "--deep")
            assert ("fsck: clean" in done.stdout) == (done.returncode == 0), done.stdout[-2000:] + done.stderr
            return done.returncode == 0

        wait_until(is_clean, "fsck is clean", 60.0)
        self.command("fsck", "--deep")

    def used_bytes(self) -> int:
        """Of all targets together."""
        return sum(row["used_bytes"] or 0 for rows in self.targets().values() for row in rows)

    def close(self) -> None:
        if self.mount is not None and self.mount.poll() is None:
            self.kill_mount()
        for process in self.others.values():
            if process.poll() is None:
                kill_both(process.pid)
            process.wait()
        for path in (self.point, *self.others):
            run("umount", "-l", path, check=False)
        self.hosts.close()


@contextlib.contextmanager
def data_cluster(
    count: int,
    disk_mib: int = 512,
    *,
    spare: int = 0,
    mds: dict[str, object] | None = None,
    mount: dict[str, object] | None = None,
) -> Iterator[DataCluster]:
    """A cluster that serves, mounted. ``spare``: further hosts, without a chunkserver."""
    hosts = Hosts(count + spare, disk_mib)
    try:
        cluster = DataCluster(hosts, mds or {}, mount or {})
    except BaseException:
        hosts.close()
        raise
    try:
        cluster.start_mds()
        cluster.start(*hosts.hosts[:count])
        wait_until(
            lambda: cluster.status()["health"] == "healthy" and len(cluster.targets()) == count, "it serves", READY_S
        )
        cluster.start_mount()
        yield cluster
    except BaseException:
        cluster.print_logs()
        raise
    finally:
        cluster.close()
