"""What all clusters on hosts of their own share: configurations, servers and logs, each by its name."""

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from harness.cluster import shoal
from harness.machine.hosts import Host, Hosts
from shoalfs.process.config import render

CLUSTER = "da" * 16
MDS_PORT, PORT = 7400, 7410
Process = subprocess.Popen[bytes]


class OnHosts:
    """Commands run on the clients' host, with the configuration "mount"."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts, self.root = hosts, hosts.root

    def config(self, name: str) -> Path:
        return self.root / f"{name}.toml"

    def _write(self, host: Host, name: str, tables: dict[str, dict[str, Any]]) -> None:
        """Between machines everything is encrypted."""
        self.config(name).write_text(render({"cluster": {"id": CLUSTER}, "tls": self.hosts.tls(host), **tables}))

    def _write_node(self, host: Host, name: str, group: Iterable[Host], settings: dict[str, object]) -> None:
        """The configuration of a metadata node that founds a group."""
        peers = {str(one.number): mds_address(one) for one in group}
        node = {"node": host.number, "listen": mds_address(host), "data_dir": str(host.root / "mds"), "peers": peers}
        self._write(host, name, {"mds": {**settings, **node}})

    def _run_server(self, host: Host, kind: str, name: str, env: dict[str, str] | None = None) -> Process:
        command = [sys.executable, "-m", "shoalfs", kind, "run", "--config", self.config(name)]
        return host.start(command, self.root / f"{name}.log", env)

    def shoal(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return shoal(*arguments, "--config", self.config("mount"), netns=self.hosts.client.netns)

    def log(self, name: str) -> str:
        return (self.root / f"{name}.log").read_text(errors="replace")

    def print_logs(self) -> None:
        """pytest shows them if the test fails."""
        for path in sorted(self.root.glob("*.log")):
            print(f"== {path.name}\n{self.log(path.stem)[-4000:]}")


def mds_address(host: Host) -> str:
    return f"tcp:{host.address}:{MDS_PORT}"


def kill_all(processes: list[Process]) -> None:
    """At once, as far as signals can."""
    for process in processes:
        process.kill()
    for process in processes:
        process.wait(20.0)
