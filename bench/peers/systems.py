"""The filesystems that are compared, and the clusters that they are set up as."""

import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from bench.peers.hosts import Host, open_hosts, run, wait_for

PAYLOAD = 1448 / 1514  # of a frame of Ethernet with TCP
SLOW = 0.1  # the speed of a slow server
METADATA_NODES_MAX = 3


class Setup(NamedTuple):
    """``copies``: a number, or K+M fragments. ``mbit``: of each server's link; 0: no limit. ``delay_ms``: added to each
    round trip of a mount. Unless ``is_spread``, the first server also has the metadata, and the client the bridge."""

    servers: int = 1
    copies: str = "1"
    mounts: int = 1
    mbit: float = 0
    delay_ms: float = 0
    is_spread: bool = False

    @property
    def is_coded(self) -> bool:
        return "+" in self.copies

    @property
    def width(self) -> int:
        """The number of servers that a chunk is on."""
        return sum(map(int, self.copies.split("+")))

    def links_mib(self, *, writing: bool, one_is_slow: bool = False) -> float:
        """The bytes of files that the links of all servers can carry, in MiB/s."""
        stored = self.width / (int(self.copies.partition("+")[0]) if self.is_coded else 1) if writing else 1
        return (self.servers - (1 - SLOW) * one_is_slow) * self.mbit * 1e6 / 8 * PAYLOAD / 2**20 / stored


class Condition(NamedTuple):
    """Arguments of `shoal` that begin and end it, and options of the mount. {path} is the row's directory, and {name}
    that of the mount's machine."""

    begin: str = ""
    end: str = ""
    options: str = ""


class Roles(NamedTuple):
    clients: list[Host]
    servers: list[Host]
    metadata: list[Host]
    setup: Setup = Setup()
    distant: tuple[Host, ...] = ()  # the clients whose round trips are delayed


def at_once(work: Callable[[Host], object], hosts: Iterable[Host]) -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, hosts))


class System:
    """A directory on the disk that the others store their data on. Servers end with their hosts."""

    python = sys.executable

    def __init__(self, roles: Roles) -> None:
        self.clients, self.servers, self.metadata, self.setup, self.distant = roles
        self.hosts = [*dict.fromkeys(self.clients + self.servers + self.metadata)]
        self.client = self.clients[0]
        self.point = self.client.disk

    def start(self) -> None:
        """Start the servers."""

    def mount_on(self, host: Host) -> None:
        """Mount it at the host's ``disk``."""

    def unmount_on(self, host: Host) -> None:
        """Returns when all that was written is with the servers."""

    def prepare(self) -> None:
        """Once it is mounted: wait until all servers take data."""

    def set_redundancy(self, directory: Path, setup: Setup) -> None:
        """Of the files that will be created in it."""

    def clients_for(self, setup: Setup) -> list[Host]:
        return [host for host in self.clients if (host in self.distant) == bool(setup.delay_ms)][: setup.mounts]

    def mount(self) -> None:
        at_once(self.mount_on, self.clients)

    def unmount(self) -> None:
        at_once(self.unmount_on, self.clients)

    def remount(self, hosts: Iterable[Host] = ()) -> None:
        """These clients; by default all."""
        at_once(lambda host: (self.unmount_on(host), self.mount_on(host)), hosts or self.clients)

    def detach(self) -> None:
        """Take the mounts away, in whatever state they are."""
        for host in self.clients:
            if f" {host.disk} " in Path("/proc/self/mounts").read_text().replace("\\040", " "):
                run("umount", "--lazy", "--internal-only", "--no-canonicalize", host.disk)

    def limit_links(self, mbit: float, *, one_is_slow: bool) -> None:
        for number, host in enumerate(self.servers if mbit else ()):
            host.limit(self.metadata[0], mbit * (SLOW if one_is_slow and not number else 1))

    def carried_bytes(self) -> list[int]:
        """By the link of each server."""
        links = self.metadata[0].carried_bytes() if self.setup.is_spread else {}
        return [links[host.name] for host in self.servers if links]


class Shoalfs(System):
    """As the guide sets it up, with TLS. ``shoal`` lies beside the python that runs it."""

    def __init__(self, shoal: Path, options: str, roles: Roles, nodes: int = 1) -> None:
        super().__init__(roles._replace(metadata=roles.metadata[:nodes]))
        self.shoal, self.python = shoal, str(shoal.with_name("python"))
        self.options = [options] if options else []
        self._pools: set[str] = set()

    def start(self) -> None:
        first, *others = self.metadata
        self._set_up(first, "init", "--replicas", 2 if self.setup.is_coded else self.setup.copies)
        for host in others:
            self._set_up(host, "join", self._token("metadata"))
        at_once(self._join, [host for host in self.servers + self.clients if host is not first])

    def _join(self, host: Host) -> None:
        if host in self.servers:
            self._set_up(host, "join", self._token("storage"))
        else:
            host.run(self.shoal, "cluster", "join", self._token("client"), "--name", host.name)

    def _set_up(self, host: Host, *arguments: object) -> None:
        disk = ["--disk", host.disk] if host in self.servers else []
        host.run(self.shoal, "cluster", *arguments, *disk, "--name", host.name, "--address", host.address)

    def _operate(self, *arguments: object) -> str:
        return self.metadata[0].run(self.shoal, *arguments)

    def _token(self, role: str) -> str:
        return re.findall(r"cluster join (\S+)", self._operate("cluster", "token", "create", role))[0]

    def prepare(self) -> None:
        if self.setup.is_spread:
            wait_for("the placement groups to settle", self._is_settled)

    def set_redundancy(self, directory: Path, setup: Setup) -> None:
        if setup.is_coded or setup.copies != self.setup.copies:
            name = f"copies-{setup.copies.replace('+', '-')}"
            if name not in self._pools:
                self._operate("pool", "create", name, "--erasure" if setup.is_coded else "--replicas", setup.copies)
                self._pools.add(name)
                self.prepare()
            self.client.run(self.shoal, "pool", "use", name, directory)

    def _is_settled(self) -> bool:
        return not json.loads(self._operate("rebalance", "status", "--json"))["groups_moving"]

    def mount_on(self, host: Host) -> None:
        host.run(self.shoal, "mount", "-d", "shoal:", host.disk, *["-o", ",".join(self.options)] * bool(self.options))

    def unmount_on(self, host: Host) -> None:
        host.run(self.shoal, "umount", host.disk)

    @contextmanager
    def under(self, condition: Condition, directory: str) -> Iterator[str]:
        """Holds for the first mount meanwhile. Yields where that has the directory."""
        begin, end, options = (part.format(path=f"/{directory}", name=self.client.name).split() for part in condition)
        usual = self.options
        if options:
            self.unmount_on(self.client)
        if begin:
            self._operate(*begin)
        if options:
            self.options = [*usual, *options]
            self.mount_on(self.client)
        yield "." if "subdir=" in condition.options else directory
        if options:
            self.unmount_on(self.client)
        if end:
            self._operate(*end)
        if options:
            self.options = usual
            self.mount_on(self.client)


class MooseFS(System):
    """With its defaults: no encryption, and an fsync does not wait for the disks."""

    TOOLS = ("mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal")
    PACKAGES = "moosefs-master moosefs-chunkserver moosefs-client"

    def start(self) -> None:
        master = self.metadata[0]
        (exports := master.home / "exports.cfg").write_text("* / rw,alldirs,admin,maproot=0:0\n")
        (master.home / "metadata.mfs").write_text("MFSM NEW")
        self._serve(master, "mfsmaster", EXPORTS_FILENAME=exports, TOPOLOGY_FILENAME=os.devnull)
        at_once(self._serve_chunks, self.servers)

    def _serve_chunks(self, host: Host) -> None:
        (disks := host.home / "disks.cfg").write_text(f"{host.disk}\n")
        self._serve(host, "mfschunkserver", HDD_CONF_FILENAME=disks, MASTER_HOST=self.metadata[0].address)

    def _serve(self, host: Host, program: str, **settings: object) -> None:
        settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "DATA_PATH": host.home}
        config = host.home / f"{program}.cfg"
        config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        host.run(program, "-c", config, "start")

    def prepare(self) -> None:
        nearly_all = len(self.servers) - 0.5
        wait_for("the chunkservers", lambda: _free_bytes(self.point) > nearly_all * _free_bytes(self.client.home))

    def set_redundancy(self, directory: Path, setup: Setup) -> None:
        self.client.run("mfssetgoal", setup.copies, directory)

    def mount_on(self, host: Host) -> None:
        host.run("mfsmount", host.disk, "-H", self.metadata[0].address)

    def unmount_on(self, host: Host) -> None:
        run("umount", host.disk)


def _free_bytes(path: Path) -> int:
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


@contextmanager
def running(make: Callable[[Roles], System], directory: str, setup: Setup, *others: Setup) -> Iterator[System]:
    """The cluster also has the mounts of ``others``, which have the same servers."""
    near, far = (
        max((one.mounts for one in (setup, *others) if bool(one.delay_ms) == is_far), default=0)
        for is_far in (False, True)
    )
    first_client = METADATA_NODES_MAX if setup.is_spread else 0
    first_server, delay_ms = first_client + near + far, max(one.delay_ms for one in (setup, *others))
    distant = range(first_server - far, first_server)
    with (
        TemporaryDirectory(dir=directory) as root,
        open_hosts(Path(root), first_server + setup.servers, distant, delay_ms) as hosts,
    ):
        clients, servers = hosts[first_client:first_server], hosts[first_server:]
        system = make(Roles(clients, servers, hosts[:first_client] or servers[:1], setup, tuple(clients[near:])))
        try:
            system.start()
            system.mount()
            system.prepare()
            system.set_redundancy(system.point, setup)
            yield system
        finally:
            system.detach()
