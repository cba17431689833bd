"""Three metadata nodes, each a process on a host of its own, and a load that remembers what it was told."""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from harness.daemons.on_hosts import OnHosts, kill_all, mds_address
from harness.in_process.metadata import contents
from harness.machine.hosts import Host, Hosts
from harness.waits import wait_until
from harness.workloads.metadata_load import CLIENTS
from shoalfs.mds.store import keys
from shoalfs.mds.store.lmdb_store import LmdbStore

SERVES_S = 60.0
STOPS = 5


class MdsGroup(OnHosts):
    def __init__(self, hosts: Hosts, env: dict[str, str] | None = None) -> None:
        super().__init__(hosts)
        self.env = env
        self.addresses = [*map(mds_address, hosts.hosts)]
        self.processes: dict[Host, subprocess.Popen[bytes]] = {}
        for host in hosts.hosts:
            self._write_node(host, host.name, hosts.hosts, {"replicas": 1})
        self._write(hosts.client, "mount", {"mount": {"mds": self.addresses}})

    # --- nodes -------------------------------------------------------------------------------------------------------

    def start(self, *hosts: Host) -> None:
        for host in hosts or self.hosts.hosts:
            assert host not in self.processes or self.processes[host].poll() is not None, f"{host.name} runs already"
            self.processes[host] = self._run_server(host, "mds", host.name, self.env)

    def kill(self, *hosts: Host) -> None:
        kill_all([self.processes[host] for host in hosts])

    def stop(self) -> None:
        """As an operator would."""
        for process in self.processes.values():
            process.send_signal(signal.SIGTERM)
        for host, process in self.processes.items():
            assert process.wait(30.0) == 0, self.log(host.name)

    def end_of(self, host: Host, timeout_s: float = 30.0) -> int:
        """The exit code of a node that ends by itself."""
        return self.processes[host].wait(timeout_s)

    # --- looking -----------------------------------------------------------------------------------------------------

    def status(self) -> list[dict[str, Any]]:
        told = self.shoal("raft", "status", "-o", "json").stdout
        return json.loads(told) if told else []

    def leader(self) -> Host:
        """Waits for one that all who answer agree on."""
        give_up = time.monotonic() + SERVES_S
        while True:
            leading = [row["node"] for row in self.status() if row["state"] == "leader"]
            if len(leading) == 1:
                return self.hosts.hosts[leading[0] - 1]
            assert time.monotonic() < give_up, f"no leader: {self.status()}"

    def followers(self) -> list[Host]:
        leader = self.leader()
        return [host for host in self.hosts.hosts if host is not leader]

    def wait_equal(self) -> None:
        """Until all nodes have applied the same; a member that was away has much to fetch."""
        give_up = time.monotonic() + SERVES_S
        while True:
            status = self.status()
            if len(status) == len(self.addresses) and len({row["applied_index"] for row in status}) == 1:
                return
            assert time.monotonic() < give_up, f"not equal: {status}"
            time.sleep(0.2)

    def fsck(self) -> None:
        done = self.shoal("fsck", "-o", "json")
        assert done.returncode == 0, done.stdout + done.stderr
        assert json.loads(done.stdout)["clean"], done.stdout

    def stop_equal(self) -> None:
        """End all nodes when they have applied the same. What the leader does by itself may come in between, and reach
        some of them only: then once more."""
        for _ in range(STOPS):
            self.wait_equal()
            self.stop()
            if len({store[keys.APPLIED] for store in self.stores()}) == 1:
                return
            self.start()
        raise AssertionError(f"not stopped with the same applied in {STOPS} tries")

    def stores(self) -> list[dict[bytes, bytes]]:
        """After :meth:`stop`: every row of every node."""
        stores = []
        for host in self.hosts.hosts:
            store = LmdbStore.open(os.fspath(host.root / "mds" / "store"), boot_id=host.boot_id.read_text().strip())
            stores.append(contents(store))
            store.close()
        return stores

    def check_stores_equal(self) -> None:
        """After :meth:`stop_equal`."""
        stores = self.stores()
        for host, rows in zip(self.hosts.hosts[1:], stores[1:], strict=True):
            differing = [key for key in stores[0].keys() | rows.keys() if stores[0].get(key) != rows.get(key)]
            assert not differing, f"{host.name} differs from host-1 in {len(differing)} rows: {differing[:5]}"


class Load:
    """The clients of tests/harness/workloads/metadata_load.py, in a process on their own host."""

    def __init__(self, group: MdsGroup) -> None:
        self.group = group
        root, client = group.root, group.hosts.client
        self.paths = {name: root / f"load-{name}" for name in ("stop", "report", "progress")}
        for path in self.paths.values():
            path.unlink(missing_ok=True)
        config = root / "load.json"
        told = {name: str(path) for name, path in self.paths.items()}
        config.write_text(json.dumps({"addresses": group.addresses, "tls": group.hosts.tls(client), **told}))
        self.log = root / "load.log"
        script = Path(__file__).parents[1] / "workloads/metadata_load.py"
        self.process = client.start([sys.executable, script, config], self.log)
        self.wait_progress(50)

    def told(self, what: str = "progress") -> dict[str, Any]:
        try:
            found: dict[str, Any] = json.loads(self.paths[what].read_text())
        except FileNotFoundError:
            found = {"operations": 0, "wrong": [], "waiting_s": 0.0}
        return found

    def wait_progress(self, operations: int, timeout_s: float = SERVES_S) -> None:
        """Until so many more are acknowledged."""
        began, before = time.monotonic(), self.told()["operations"]
        while (told := self.told())["operations"] < before + operations:
            assert self.process.poll() is None, f"the load ended: {self.log.read_text()}"
            assert time.monotonic() < began + timeout_s, f"stalled: {told}\n{self.log.read_text()[-2000:]}"
            time.sleep(0.05)

    def stands_still(self, seconds: float) -> bool:
        """Whether no change that is asked for from now on is acknowledged for so long. Each client may have one that
        was committed already."""
        before = self._changes_now()
        time.sleep(seconds)
        return self._changes_now() <= before + CLIENTS

    def _changes_now(self) -> int:
        now = time.monotonic()
        wait_until(lambda: self.told()["at"] > now, "the load tells how far it is", SERVES_S)
        return int(self.told()["changes"])

    def finish(self, *, was_full: bool = False) -> dict[str, Any]:
        """Stop, and have everything compared. ``was_full``: a leader had no space, and may have refused some."""
        self.paths["stop"].touch()
        code = self.process.wait(150.0)
        assert code == 0, self.log.read_text()[-4000:]
        report = self.told("report")
        assert report["finished"]
        assert not report["wrong"], "\n".join(report["wrong"])
        assert was_full or not report["refused"], f"{report['refused']} operations were refused with ENOSPC"
        return report


@contextlib.contextmanager
def metadata_group(count: int = 3, disk_mib: int = 256, env: dict[str, str] | None = None) -> Iterator[MdsGroup]:
    """A group that serves."""
    hosts = Hosts(count, disk_mib)
    try:
        group = MdsGroup(hosts, env)
        group.start()
        group.leader()
        try:
            yield group
        finally:
            group.print_logs()
    finally:
        hosts.close()


def check_all(group: MdsGroup, load: Load, *, was_full: bool = False) -> dict[str, Any]:
    """The end of every test: what was acknowledged is there, the check is clean, all nodes are equal."""
    report = load.finish(was_full=was_full)
    group.fsck()
    group.stop_equal()
    group.check_stores_equal()
    return report


# --- faults ----------------------------------------------------------------------------------------------------------
class Nemesis:
    """Faults, each of which is over when its method returns; ``counts`` says how many there were of each kind."""

    def __init__(self, group: MdsGroup, load: Load, seed: int) -> None:
        self.group, self.load = group, load
        self.chance = random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.kinds: list[Callable[[], None]] = [
            self.kill_leader,
            self.kill_follower,
            self.kill_all,
            self.pause_leader,
            self.cut_leader,
            self.cut_one_way,
            self.cut_follower,
            self.power_of_one,
            self.power_of_all,
        ]

    def strike(self) -> None:
        kind = self.chance.choice(self.kinds)
        kind()
        self.counts[kind.__name__] += 1

    def kill_leader(self) -> None:
        leader = self.group.leader()
        self.group.kill(leader)
        self.load.wait_progress(20)
        self.group.start(leader)

    def kill_follower(self) -> None:
        follower = self.chance.choice(self.group.followers())
        self.group.kill(follower)
        self.load.wait_progress(50)
        self.group.start(follower)

    def kill_all(self) -> None:
        self.group.kill(*self.group.hosts.hosts)
        self.group.start()
        self.load.wait_progress(20)

    def pause_leader(self) -> None:
        """For longer than its lease and any election; it must not answer from what it knew before."""
        process = self.group.processes[self.group.leader()]
        process.send_signal(signal.SIGSTOP)
        try:
            self.load.wait_progress(50)
        finally:
            process.send_signal(signal.SIGCONT)
        self.load.wait_progress(20)

    def cut_leader(self) -> None:
        self._cut(self.group.leader(), incoming=True, outgoing=True)

    def cut_one_way(self) -> None:
        leader = self.group.leader()
        incoming = self.chance.random() < 0.5
        self._cut(leader, incoming=incoming, outgoing=not incoming)

    def cut_follower(self) -> None:
        self._cut(self.chance.choice(self.group.followers()), incoming=True, outgoing=True)

    def _cut(self, host: Host, *, incoming: bool, outgoing: bool) -> None:
        """From the other nodes; clients still reach it, and must not get old answers."""
        others = [other for other in self.group.hosts.hosts if other is not host]
        host.cut(*others, incoming=incoming, outgoing=outgoing)
        try:
            self.load.wait_progress(50)
        finally:
            host.heal()
        self.load.wait_progress(20)

    def power_of_one(self) -> None:
        host = self.chance.choice(self.group.hosts.hosts)
        host.isolate()
        host.cut_power()
        self.load.wait_progress(20)
        self.group.start(host)
        self.load.wait_progress(20)

    def power_of_all(self) -> None:
        for host in self.group.hosts.hosts:
            host.isolate()
        for host in self.group.hosts.hosts:
            host.cut_power()
        self.group.start()
        self.load.wait_progress(20)
