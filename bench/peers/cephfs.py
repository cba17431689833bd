"""CephFS, mounted with ceph-fuse. docs/reference/performance.md has the reasons for its settings."""

import json
import uuid
from pathlib import Path

from bench.peers.hosts import NETWORK, Failed, Host, run, wait_for
from bench.peers.systems import Roles, Setup, System, at_once, version_from

DEVICE_BYTES = 16 << 30
POOLS = {"metadata": 16, "data": 32}  # their placement groups
CAPABILITIES = {
    "mon.": {"mon": "allow *"},
    "client.admin": dict.fromkeys(("mon", "mgr", "osd", "mds"), "allow *"),
    "mgr.a": {"mon": "allow profile mgr", "osd": "allow *", "mds": "allow *"},
    "mds.a": {"mon": "allow profile mds", "mgr": "allow profile mds", "osd": "allow rwx", "mds": "allow *"},
}
OF_OSD = {"mon": "allow profile osd", "mgr": "allow profile osd", "osd": "allow *"}


class CephFS(System):
    """One monitor, manager and metadata server on the host for metadata, and an OSD with BlueStore on each server.

    As by default, it authenticates but does not encrypt, and an fsync waits for the disks.
    """

    TOOLS = ("ceph-fuse", "ceph", "ceph-mon", "ceph-mgr", "ceph-osd", "ceph-mds")
    PACKAGES = "ceph-mon ceph-mgr ceph-osd ceph-mds ceph-fuse"

    def __init__(self, roles: Roles) -> None:
        super().__init__(roles)
        self._monitor = self.metadata[0]
        self._config, self._keyring = self._monitor.home / "ceph.conf", self._monitor.home / "keyring"

    @staticmethod
    def version() -> str:
        return f"CephFS {version_from('ceph-fuse', '--version')} with ceph-fuse"

    def start(self) -> None:
        self._write_config()
        self._write_keyring()
        self._run_daemon(self._monitor, "mon", "a", "--mkfs")
        for kind in ("mon", "mgr", "mds"):
            self._run_daemon(self._monitor, kind, "a")
        at_once(self._serve_objects, self.servers)
        for pool, groups in POOLS.items():
            self._operate("osd", "pool", "create", pool, groups)
        if self.setup.copies != "1":
            self._operate("osd", "pool", "set", "data", "size", self.setup.copies)
        self._operate("fs", "new", "bench", *POOLS)
        wait_for("Ceph's metadata server and placement groups", self._is_ready)

    def _write_config(self) -> None:
        home = self._monitor.home
        settings = {
            "fsid": uuid.uuid4(),
            "mon_host": f"v2:{self._monitor.address}:3300",
            "public_network": f"{NETWORK}.0/24",
            "ms_bind_msgr1": "false",
            "keyring": self._keyring,
            "run_dir": home,
            "crash_dir": home,
            "log_file": f"{home}/$name.log",
            "mon_cluster_log_file": f"{home}/cluster.log",
            "osd_pool_default_size": 1,  # for the metadata, of which the other systems have one copy, too
            "osd_pool_default_pg_autoscale_mode": "off",  # no data moves during a row
            "osd_crush_chooseleaf_type": 0,  # the hosts have one name, and one OSD each
            "bluestore_block_size": DEVICE_BYTES,
            # After an early reply, other mounts may wait for the tick that flushes the journal: 5 s by default.
            "mds_tick_interval": 0.1,
            "mds_early_reply": "true" if self.setup.mounts <= 2 else "false",
        }
        self._config.write_text("[global]\n" + "".join(f"{key} = {value}\n" for key, value in settings.items()))

    def _write_keyring(self) -> None:
        """The monitor begins with all keys, so that no daemon has to ask for one."""
        run("ceph-authtool", "--create-keyring", self._keyring)
        for name, allowed in (CAPABILITIES | {f"osd.{number}": OF_OSD for number in range(len(self.servers))}).items():
            options = [word for service, rule in allowed.items() for word in ("--cap", service, rule)]
            run("ceph-authtool", self._keyring, "--gen-key", "--name", name, *options)

    def _serve_objects(self, host: Host) -> None:
        number, identity = self.servers.index(host), uuid.uuid4()
        self._operate("osd", "new", identity, number)
        self._run_daemon(host, "osd", number, "--mkfs", "--osd-uuid", identity)
        self._run_daemon(host, "osd", number)

    def _run_daemon(self, host: Host, kind: str, name: object, *options: object) -> None:
        (data := host.disk / kind).mkdir(exist_ok=True)
        host.run(f"ceph-{kind}", "--conf", self._config, "--id", name, f"--{kind}-data", data, *options)

    def _operate(self, *arguments: object) -> str:
        return self._monitor.run("ceph", "--conf", self._config, *arguments)

    def _is_ready(self) -> bool:
        status = json.loads(self._operate("status", "--format", "json"))
        return (
            [rank["status"] for rank in status["fsmap"]["by_rank"]] == ["up:active"]
            and status["osdmap"]["num_up_osds"] == len(self.servers)
            and status["pgmap"]["num_pgs"] >= sum(POOLS.values())
            and [groups["state_name"] for groups in status["pgmap"]["pgs_by_state"]] == ["active+clean"]
        )

    def configure(self, directory: Path, setup: Setup) -> None:
        if setup.copies != self.setup.copies:
            raise Failed("CephFS has one pool for data: run tables with different copies apart, or use --copies")

    def mount_on(self, host: Host) -> None:
        host.run("ceph-fuse", "--conf", self._config, "--run-dir", host.home, host.disk)

    def unmount_on(self, host: Host) -> None:
        run("umount", host.disk)
        wait_for("ceph-fuse to end", lambda: not host.pids())
