"""The filesystems that are compared, and the clusters that they are set up as."""

import json
import os
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from bench.peers.hosts import NETWORK, Host, open_hosts, run, wait_for

PAYLOAD = 1448 / 1514  # of a frame of Ethernet with TCP
METADATA_NODES_MAX = 3


class Setup(NamedTuple):
    """The shape of a cluster for a row.

    ``copies``: a number, or K+M fragments. ``mbit``: of each server's link; 0: no limit. ``delay_ms``: added to each
    round trip of a mount. ``options``: of the mounts. ``command``: arguments of `shoal`, for the rows' {path}.
    """

    servers: int = 1
    copies: str = "1"
    mounts: int = 1
    mbit: float = 0
    delay_ms: float = 0
    options: str = ""
    command: str = ""

    @property
    def is_coded(self) -> bool:
        return "+" in self.copies

    @property
    def width(self) -> int:
        """The number of servers that a chunk is on."""
        return sum(map(int, self.copies.split("+")))

    def links_mib(self, *, writing: bool) -> float:
        """The bytes of files that the links of all servers can carry, in MiB/s."""
        stored = self.width / (int(self.copies.partition("+")[0]) if self.is_coded else 1) if writing else 1
        return self.servers * self.mbit * 1e6 / 8 * PAYLOAD / 2**20 / stored


class Configuration(NamedTuple):
    """How shoalfs is set up.

    ``nodes``: for metadata. ``grant``: the options of a grant that confines each mount. ``is_clear``: chunks travel
    without encryption.
    """

    nodes: int = 1
    options: str = ""
    grant: str = ""
    has_quota: bool = False
    is_clear: bool = False


CONFIGURATIONS = {
    "shoalfs": Configuration(),
    "clear": Configuration(is_clear=True),
    "holder": Configuration(options="holder"),
    "three": Configuration(METADATA_NODES_MAX),
    "kubernetes": Configuration(METADATA_NODES_MAX, "holder"),
    "quota": Configuration(METADATA_NODES_MAX, has_quota=True),
    "squash": Configuration(grant="--squash root"),
}


class Roles(NamedTuple):
    clients: list[Host]
    servers: list[Host]
    metadata: list[Host]
    setup: Setup = Setup()
    distant: tuple[Host, ...] = ()  # the clients whose round trips are delayed


def make_directory(path: Path) -> None:
    """Make a directory in which any user may write: a root that is squashed could not give it away."""
    path.mkdir()
    path.chmod(0o777)


def version_from(*command: str) -> str:
    return re.findall(r"\d+\.\d+\.\d+", run(*command))[0]


def at_once(work: Callable[[Host], object], hosts: Iterable[Host]) -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, hosts))


class System:
    """A filesystem on its hosts. Servers end with their hosts."""

    python = sys.executable
    outside_python = ""  # has the packages of outside.txt

    def __init__(self, roles: Roles) -> None:
        self.clients, self.servers, self.metadata, self.setup, self.distant = roles
        self.hosts = [*dict.fromkeys(self.clients + self.servers + self.metadata)]
        self.client = self.clients[0]
        self.point = self.client.disk
        self.mbit = 0.0
        self.seen: dict[Host, set[str]] = defaultdict(set)  # the rows whose files a mount may have cached

    def point_on(self, host: Host) -> Path:
        return host.disk

    def start(self) -> None:
        """Start the servers."""

    def mount_on(self, host: Host) -> None:
        """Mount it at the host's ``disk``."""

    def unmount_on(self, host: Host) -> None:
        """Returns when all that was written is with the servers."""

    def prepare(self) -> None:
        """Wait until all servers take data, once the system is mounted."""

    def configure(self, directory: Path, setup: Setup) -> None:
        """A new directory, for the rows with that setup."""

    def change_to(self, setup: Setup) -> None:
        """Apply the settings that may differ from row to row. Called before each row."""
        for host in self.servers if setup.mbit != self.mbit else ():
            host.limit(self.metadata[0], setup.mbit)
        self.mbit = setup.mbit

    def clients_for(self, setup: Setup) -> list[Host]:
        return [host for host in self.clients if (host in self.distant) == bool(setup.delay_ms)][: setup.mounts]

    def mount(self) -> None:
        at_once(self.mount_on, self.clients)

    def unmount(self) -> None:
        at_once(self.unmount_on, self.clients)

    def remount(self, hosts: Iterable[Host]) -> None:
        at_once(lambda host: (self.unmount_on(host), self.mount_on(host), self.seen[host].clear()), hosts)

    def detach(self) -> None:
        """Take the mounts away, in whatever state they are."""
        for host in self.clients:
            if f" {host.disk} " in Path("/proc/self/mounts").read_text().replace("\\040", " "):
                run("umount", "--lazy", "--internal-only", "--no-canonicalize", host.disk)

    def kill_clients(self) -> None:
        """Kill the clients' processes with their mounts, which ends every call that waits for one."""
        for host in self.clients:
            host.kill()


class Local(System):
    """A directory on the disk that the others store their data on."""

    def point_on(self, host: Host) -> Path:
        return self.point


class PassThrough(System):
    """A local directory, which bindfs shows through FUSE.

    That does nothing else: no network, encryption or checksums.
    """

    TOOLS = ("bindfs",)
    PACKAGES = "bindfs"

    @staticmethod
    def version() -> str:
        return f"bindfs {version_from('bindfs', '--version')}"

    def mount_on(self, host: Host) -> None:
        host.run("bindfs", "--multithreaded", self.servers[0].disk, host.disk)

    def unmount_on(self, host: Host) -> None:
        run("umount", host.disk)


class Shoalfs(System):
    """shoalfs, as the guide sets it up, with TLS. ``shoal`` lies beside the python that runs it."""

    def __init__(self, shoal: Path, configuration: Configuration, options: str, roles: Roles) -> None:
        super().__init__(roles._replace(metadata=roles.metadata[: configuration.nodes]))
        self.shoal, self.python = shoal, str(shoal.with_name("python"))
        self._grant, self._options, self._row_options = configuration.grant, [configuration.options, options], ""
        self._top = Path("/")  # what the mounts show of the cluster
        self._pools: set[str] = set()
        self._has_quota = configuration.has_quota
        self._is_clear = configuration.is_clear

    def start(self) -> None:
        first, *others = self.metadata
        self._set_up(first, "init", "--replicas", 2 if self.setup.is_coded else self.setup.copies)
        for host in others:
            self._set_up(host, "join", self._token("metadata"))
        if self._is_clear:
            self._operate("cluster", "cleartext", f"{NETWORK}.0/24")
        at_once(self._join, self.servers + self.clients)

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
        wait_for("the placement groups to settle", self._is_settled)
        if self._has_quota:
            self._operate("quota", "set", "/", "--size", "1TiB", "--files", "100M")
        if self._grant:
            self._top /= "granted"
            make_directory(self.point / self._top.name)
            self.unmount()
            for host in self.clients:
                self._operate("client", "allow", host.name, "--path", self._top, *self._grant.split())
            self._options.append(f"subdir={self._top}")
            self.mount()

    def change_to(self, setup: Setup) -> None:
        super().change_to(setup)
        if setup.options != self._row_options:
            self._row_options = setup.options
            self.remount(self.clients)

    def configure(self, directory: Path, setup: Setup) -> None:
        if setup.command:
            self._operate(*setup.command.format(path=self._top / directory.name).split())
        if setup.is_coded or setup.copies != self.setup.copies:
            name = f"copies-{setup.copies.replace('+', '-')}"
            if name not in self._pools:
                self._operate("pool", "create", name, "--erasure" if setup.is_coded else "--replicas", setup.copies)
                self._pools.add(name)
                wait_for("the placement groups to settle", self._is_settled)
            self.client.run(self.shoal, "pool", "use", name, directory)

    def _is_settled(self) -> bool:
        return not json.loads(self._operate("rebalance", "status", "--json"))["groups_moving"]

    def mount_on(self, host: Host) -> None:
        options = ",".join(filter(None, [*self._options, self._row_options.format(home=host.home)]))
        host.run(self.shoal, "mount", "-d", "shoal:", host.disk, *["-o", options] * bool(options))

    def unmount_on(self, host: Host) -> None:
        host.run(self.shoal, "umount", host.disk)


class MooseFS(System):
    """MooseFS with its defaults: no encryption, and an fsync does not wait for the disks."""

    TOOLS = ("mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal")
    PACKAGES = "moosefs-master moosefs-chunkserver moosefs-client"

    @staticmethod
    def version() -> str:
        return f"MooseFS {version_from('mfsmaster', '-v')}"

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

    def configure(self, directory: Path, setup: Setup) -> None:
        self.client.run("mfssetgoal", setup.copies, directory)

    def mount_on(self, host: Host) -> None:
        host.run("mfsmount", host.disk, "-H", self.metadata[0].address)

    def unmount_on(self, host: Host) -> None:
        run("umount", host.disk)


def _free_bytes(path: Path) -> int:
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


@contextmanager
def running(make: Callable[[Roles], System], directory: Path, setup: Setup, *others: Setup) -> Iterator[System]:
    """The cluster also has the mounts of ``others``, which have the same servers."""
    near, far = (
        max((one.mounts for one in (setup, *others) if bool(one.delay_ms) == is_far), default=0)
        for is_far in (False, True)
    )
    first_server, delay_ms = METADATA_NODES_MAX + near + far, max(one.delay_ms for one in (setup, *others))
    distant = range(first_server - far, first_server)
    with (
        TemporaryDirectory(dir=directory) as root,
        open_hosts(Path(root), first_server + setup.servers, distant, delay_ms) as hosts,
    ):
        os.chmod(root, 0o711)  # programs such as git use absolute paths
        clients, servers = hosts[METADATA_NODES_MAX:first_server], hosts[first_server:]
        system = make(Roles(clients, servers, hosts[:METADATA_NODES_MAX], setup, tuple(clients[near:])))
        try:
            system.start()
            system.mount()
            system.prepare()
            yield system
        finally:
            system.detach()
