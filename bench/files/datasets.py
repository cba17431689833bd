"""Frozen data sets and node caches: freezing, epochs from another host over TLS, and many hosts that load one model.

It sets up hosts and epochs as `python -m bench peers` does, and empties this machine's page cache. Needs root.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.ladder.place import drop_kernel_caches
from bench.peers import programs, workloads
from bench.peers.__main__ import running
from bench.peers.hosts import open_hosts, wait_for
from bench.peers.systems import Shoalfs, System
from bench.peers.workloads import Row

SHOAL = Path(sys.executable).with_name("shoal")
MIB = 1 << 20


class Frozen(Shoalfs):
    """Mounts ``version`` instead of the cluster, once there is one."""

    version = ""

    def mount(self) -> None:
        if self.version:
            self.client.run(SHOAL, "dataset", "mount", self.version, self.point, *self.options)
        else:
            super().mount()

    def sent_bytes(self) -> int:
        """All that has left the host of the servers."""
        return json.loads(self.servers[0].run("ip", "-j", "-s", "link", "show", "eth0"))[0]["stats64"]["tx"]["bytes"]

    def leader_requests(self) -> int:
        return json.loads(self.servers[0].run(SHOAL, "status", "--json"))["counters"]["questions"]


def epoch(system: System, title: str, files: dict, *, cold: bool = True) -> None:
    is_frozen = isinstance(system, Frozen)
    sent, asked = (system.sent_bytes(), system.leader_requests()) if is_frozen else (0, 0)
    result = workloads.measure(system, Row(title, "files", programs.epoch, files, 8, ("write",) * cold), 3600)
    line = f"  {title:34}{result.amount / result.seconds:9,.0f} files/s"
    line += f"{sum(times.get('cpu', 0) for times in result.us.values()):7.0f} us of CPU each"
    if is_frozen:
        line += f"{(system.sent_bytes() - sent) / MIB:8.0f} MiB sent{system.leader_requests() - asked:6} at the leader"
    print(line, flush=True)


def freeze(system: Frozen, title: str, version: str) -> None:
    began = time.monotonic()
    system.client.run(SHOAL, "dataset", "create", version, system.point)
    seconds = time.monotonic() - began
    new_bytes = json.loads(system.client.run(SHOAL, "dataset", "show", version, "--json"))["new_bytes"]
    print(f"  {title:34}{seconds:9.1f} s{new_bytes / MIB:9.1f} MiB of new contents", flush=True)


def epochs(directory: str, kib: int, count: int) -> None:
    files = {"kib": kib, "count": count}
    write = Row("write", "files", programs.write_files, files, 4)
    print(f"{count:,} files of {kib} KiB")
    with running(System, directory, 1) as local:
        workloads.measure(local, write, 3600)
        epoch(local, "local disk, cold", files)
        epoch(local, "local disk, warm", files, cold=False)
    with running(partial(Frozen, SHOAL, ""), directory, 1) as system:
        workloads.measure(system, write, 3600)
        freeze(system, "freeze", "/set:v1")
        for path, _, size in programs.data_set(kib, count)[::100]:
            (system.point / path).write_bytes(os.urandom(size))
        freeze(system, "freeze with 1 % changed", "/set:v2")
        image_bytes, system.version = (system.point / "set/v1").stat().st_size, "/set:v1"
        epoch(system, "frozen, cold", files)
        epoch(system, "frozen, warm", files, cold=False)
        system.unmount()
        drop_kernel_caches()
        system.options, began = ["--preload"], time.monotonic()
        system.mount()
        epoch(system, f"after {time.monotonic() - began:.1f} s of mount --preload", files, cold=False)
        for name, size in (("whole", 2 * image_bytes), ("half", image_bytes // 2)):
            system.options = ["-o", f"cache={system.client.home}/{name},cache_size={size // 1024}KiB"]
            epoch(system, f"cache for the {name}: first epoch", files)
            epoch(system, f"cache for the {name}: later, cold", files)


def model(directory: str, count: int, mib: int) -> None:
    """The last host is killed when a third of the model has been sent."""
    with TemporaryDirectory(dir=directory) as root, open_hosts(Path(root), 2 + count) as hosts, ExitStack() as stack:
        system, group = Frozen(SHOAL, "", hosts[:2]), f"{root}/group"
        system.start()
        stack.callback(system.detach)
        system.mount()
        system.client.run("dd", "if=/dev/urandom", f"of={root}/model", "bs=1M", f"count={mib}")
        system.client.run("cp", f"{root}/model", system.point)
        system.unmount()
        system.client.run(SHOAL, "cache", "group", group, *(f"{host.address}:7420" for host in hosts[2:]))
        for host in hosts[2:]:
            host.run(SHOAL, "cluster", "join", system._token("client"), "--name", host.name)
            node = Shoalfs(SHOAL, f"cache={host.home},cache_size={3 * mib}MiB,cache_group={group}", [host])
            stack.callback(node.detach)
            node.mount()
        before, began = system.sent_bytes(), time.monotonic()
        loads = [subprocess.Popen([*host.prefix, "cmp", f"{root}/model", host.disk / "model"]) for host in hosts[2:]]
        wait_for("a third of the model", lambda: system.sent_bytes() - before > mib * MIB / 3)
        hosts[-1]._kill()
        if any([load.wait() for load in loads][:-1]):
            sys.exit("a host has read wrong bytes")
        seconds, sent = time.monotonic() - began, (system.sent_bytes() - before) / MIB
        print(f"{count} hosts load {mib} MiB, one is killed: {seconds:.0f} s, the servers sent {sent:.0f} MiB")


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench datasets", description=__doc__)
    parser.add_argument("--only", choices=["images", "small", "model"])
    parser.add_argument("--scale", type=float, default=1.0, help="times the files, and the model's size")
    parser.add_argument("--directory", default="/var/tmp", help="on the disk to use; default: %(default)s")
    given = parser.parse_args()
    parts = {"images": (epochs, 110, 20_000), "small": (epochs, 4, 50_000), "model": (model, 8, 1024)}
    for name, (part, kind, amount) in parts.items():
        if given.only in (None, name):
            part(given.directory, kind, max(1, round(amount * given.scale)))


if __name__ == "__main__":
    main()
