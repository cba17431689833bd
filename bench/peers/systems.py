"""The filesystems that are compared. Each has a host for the mount, and one for each copy of the data."""

import os
import re
import sys
from pathlib import Path

from bench.peers.hosts import Host, run, wait_for


class System:
    """A directory on the disk that the others store their data on. Servers end with their hosts."""

    python = sys.executable

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts = hosts
        self.client, *self.servers = hosts
        self.point = self.client.disk

    def start(self) -> None:
        """Start the servers."""

    def mount(self) -> None:
        """Mount it at ``point``."""

    def unmount(self) -> None:
        """Returns when all that was written is with the servers."""

    def detach(self) -> None:
        """Take the mount away, in whatever state it is."""
        if f" {self.point} " in Path("/proc/self/mounts").read_text().replace("\\040", " "):
            run("umount", "--lazy", "--internal-only", "--no-canonicalize", self.point)

    def remount(self) -> None:
        self.unmount()
        self.mount()


class Shoalfs(System):
    """As the guide sets it up: with TLS, and one metadata node. ``shoal`` lies beside the python that runs it."""

    def __init__(self, shoal: Path, options: str, hosts: list[Host]) -> None:
        super().__init__(hosts)
        self.shoal, self.python = shoal, str(shoal.with_name("python"))
        self.options = ["-o", options] if options else []

    def start(self) -> None:
        first, *others = self.servers
        self._set_up(first, "init", "--replicas", len(self.servers), "--disk", first.disk)
        for host in others:
            self._set_up(host, "join", self._token("storage"), "--disk", host.disk)
        self.client.run(self.shoal, "cluster", "join", self._token("client"), "--name", self.client.name)

    def _set_up(self, host: Host, *arguments: object) -> None:
        host.run(self.shoal, "cluster", *arguments, "--name", host.name, "--address", host.address)

    def _token(self, role: str) -> str:
        return re.findall(r"cluster join (\S+)", self.servers[0].run(self.shoal, "cluster", "token", "create", role))[0]

    def mount(self) -> None:
        self.client.run(self.shoal, "mount", "-d", "shoal:", self.point, *self.options)

    def unmount(self) -> None:
        self.client.run(self.shoal, "umount", self.point)


class MooseFS(System):
    """With its defaults: no encryption, and an fsync does not wait for the disks."""

    TOOLS = ("mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal")
    PACKAGES = "moosefs-master moosefs-chunkserver moosefs-client"

    def start(self) -> None:
        master = self.servers[0]
        (exports := master.home / "exports.cfg").write_text("* / rw,alldirs,admin,maproot=0:0\n")
        (master.home / "metadata.mfs").write_text("MFSM NEW")
        self._serve(master, "mfsmaster", EXPORTS_FILENAME=exports, TOPOLOGY_FILENAME=os.devnull)
        for host in self.servers:
            (disks := host.home / "disks.cfg").write_text(f"{host.disk}\n")
            self._serve(host, "mfschunkserver", HDD_CONF_FILENAME=disks, MASTER_HOST=master.address)

    def _serve(self, host: Host, program: str, **settings: object) -> None:
        settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "DATA_PATH": host.home}
        config = host.home / f"{program}.cfg"
        config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        host.run(program, "-c", config, "start")

    def mount(self) -> None:
        self.client.run("mfsmount", self.point, "-H", self.servers[0].address)
        self.client.run("mfssetgoal", len(self.servers), self.point)
        nearly_all = (len(self.servers) - 0.5) * _free_bytes(self.client.home)
        wait_for("the chunkservers of MooseFS", lambda: _free_bytes(self.point) > nearly_all)

    def unmount(self) -> None:
        run("umount", self.point)


def _free_bytes(path: Path) -> int:
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize
