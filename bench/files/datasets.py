"""Frozen data sets and node caches: freezing, epochs beside MooseFS and a local disk, and hosts that load one model.

It sets up hosts and epochs as `python -m bench peers` does, and empties this machine's page cache. Systems take turns;
a line has the median of the rounds, and their range. CPU time is that of the processes that outlast an epoch, so it
lacks the helper that loads neighbours. Needs root, curl and MooseFS.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench.peers import measuring, programs
from bench.peers.hosts import Host, open_hosts, wait_for
from bench.peers.measuring import Result
from bench.peers.rows import Row
from bench.peers.systems import MooseFS, Roles, Setup, Shoalfs, System, running

from shoalfs.cli.bench import workloads

SHOAL = Path(sys.executable).with_name("shoal")
MIB = 1 << 20
WARM_TURNS = 3  # for each round: they are short


class Frozen(Shoalfs):
    """Mounts ``version`` instead of the cluster, once there is one."""

    version = cache_options = ""
    metrics_port = 9742

    def mount_on(self, host: Host) -> None:
        if self.version:
            self.metrics_port += 1  # the last mount's process may still be ending
            options = f"metrics=127.0.0.1:{self.metrics_port},{self.cache_options}"
            self.client.run(SHOAL, "dataset", "mount", self.version, self.point, "-o", options)
        else:
            super().mount_on(host)

    def sent_bytes(self) -> int:
        """All that has left the host of the servers."""
        return json.loads(self.servers[0].run("ip", "-j", "-s", "link", "show", "eth0"))[0]["stats64"]["tx"]["bytes"]

    def leader_requests(self) -> int:
        """Since the version was mounted, except those that keep its session alive: they go by time."""
        text = self.client.run("curl", "-sSf", "--noproxy", "*", f"http://127.0.0.1:{self.metrics_port}/metrics")
        counts = re.findall(r'^shoal_rpc_called_seconds_count\{.*method="mds\.(\w+)".* (\S+)$', text, re.MULTILINE)
        return round(sum(float(count) for method, count in counts if method != "renew"))


def report(
    title: str, turns: list[Result], beside: tuple[str, float] | None = None, more: str = ""
) -> tuple[str, float]:
    """Prints a line, and returns its title and rate. ``beside``: those of an earlier line."""
    rates = [turn.amount / turn.seconds for turn in turns]
    rate, cpu_us = median(rates), median(sum(us.get("cpu", 0) for us in turn.us.values()) for turn in turns)
    more += f"{min(rates):10,.0f} to{max(rates):8,.0f}" if len(turns) > 1 else ""
    more += f"{rate / beside[1]:7.2f} x {beside[0]}" if beside else ""
    print(f"  {title:38}{rate:9,.0f} files/s{cpu_us:6.0f} us of CPU each{more}", flush=True)
    return title, rate


def measure(system: Frozen, title: str, row: Row, beside: tuple[str, float] | None = None) -> None:
    sent, turn = system.sent_bytes(), measuring.measure(system, row, 3600)
    traffic = f"{(system.sent_bytes() - sent) / MIB:6.0f} MiB sent{system.leader_requests():4} at the leader"
    report(title, [turn], beside, traffic)


def freeze(system: Frozen, version: str, directory: str) -> tuple[float, int]:
    """The seconds of the whole command, and the bytes of new contents."""
    system.remount()
    began = time.monotonic()
    system.client.run(SHOAL, "dataset", "create", version, system.point / directory)
    seconds = time.monotonic() - began
    return seconds, json.loads(system.client.run(SHOAL, "dataset", "show", version, "--json"))["new_bytes"]


def freeze_rounds(system: Frozen, kib: int, count: int, rounds: int) -> None:
    """Each round makes a data set of its own, whose version v1 has the files as they were written."""
    tree, firsts, updates = system.point / "tree", [], []
    tree.mkdir()
    top = Path(workloads.sample(kib, 0).path).parts[0]
    (system.point / top).rename(tree / top)
    changed = programs.data_set(kib, count)[::100]
    for number in range(rounds):
        firsts.append(freeze(system, f"/set{number}:v1", tree.name))
        for path, _, size in changed:
            (tree / path).write_bytes(os.urandom(size))
        updates.append(freeze(system, f"/set{number}:v2", tree.name))
        for path, start, size in changed:
            (tree / path).write_bytes(programs.BLOB[start : start + size])
    (system.point / "one").mkdir()
    (system.point / "one/file").write_bytes(programs.BLOB[: kib * 1024])
    least = [freeze(system, f"/one{number}:v1", "one") for number in range(rounds)]
    for title, turns in (("freeze", firsts), ("freeze with 1 % changed", updates), ("freeze a single file", least)):
        took_s, new_bytes = map(median, zip(*turns, strict=True))
        print(f"  {title:38}{took_s:9.2f} s{new_bytes / MIB:9.1f} MiB of new contents", flush=True)


def versions(directory: str, kib: int, count: int) -> None:
    print(f"{count:,} files of {kib} KiB")
    with running(partial(Frozen, SHOAL, ""), directory, Setup()) as system:
        measuring.measure(system, Row("write", "files", workloads.write_files, {"kib": kib, "count": count}, 4), 3600)
        freeze_rounds(system, kib, count, 1)


def epochs(directory: str, kib: int, count: int, rounds: int) -> None:
    if not all(map(shutil.which, MooseFS.TOOLS)):
        sys.exit(f"MooseFS is missing: apt install {MooseFS.PACKAGES}")
    files = {"kib": kib, "written": [count]}
    write = Row("write", "files", workloads.write_files, {"kib": kib, "count": count}, 4)
    warm, stat = Row("warm", "files", workloads.epoch, files, 8), Row("stat", "files", programs.stat_files, files)
    cold, run = warm._replace(needs=("write",)), partial(measuring.measure, seconds=3600)
    print(f"{count:,} files of {kib} KiB")
    with (
        running(MooseFS, directory, Setup()) as moosefs,
        running(System, directory, Setup()) as disk,
        running(partial(Frozen, SHOAL, ""), directory, Setup()) as frozen,
    ):
        turns: dict[System, list[Result]] = {moosefs: [], disk: [], frozen: []}
        for system in turns:
            run(system, write)
        freeze_rounds(frozen, kib, count, rounds)
        image_kib = (frozen.point / "set0/v1").stat().st_size // 1024
        for number in range(rounds):
            frozen.version = f"/set{number}:v1"
            for system, results in turns.items():
                results.append(run(system, cold))
        peer, local = report("MooseFS, cold", turns[moosefs]), report("local disk, cold", turns[disk])
        report("frozen, cold", turns[frozen], peer)
        run(disk, warm)  # the last cold epoch has emptied the page cache
        for row in (warm, stat):
            pairs = [(run(disk, row), run(frozen, row)) for _ in range(WARM_TURNS * rounds)]
            theirs, ours = map(list, zip(*pairs, strict=True))
            report(f"frozen, {row.title}", ours, report(f"local disk, {row.title}", theirs))
        with_caches(frozen, cold, image_kib, peer, local)


def with_caches(system: Frozen, cold: Row, image_kib: int, peer: tuple[str, float], local: tuple[str, float]) -> None:
    whole = f"cache={system.client.home}/whole,cache_size={2 * image_kib}KiB"
    half = f"cache={system.client.home}/half,cache_size={image_kib // 2}KiB"
    scarce = f"cache_bytes={max(16_384, image_kib // 16)}KiB"  # as for a set that is larger than the memory
    for title, options, beside in (
        ("cold, little memory", scarce, peer),
        ("filling the node's cache", whole, peer),
        ("from the node's cache", whole, local),
        ("from the node's cache, little memory", f"{whole},{scarce}", local),
        ("filling a cache for half of it", half, peer),
        ("with a cache for half of it", half, peer),
    ):
        system.cache_options = options
        measure(system, title, cold, beside)


def tiny_archive(count: int) -> Iterator[bytes]:
    for path in map(programs.tiny_path, range(count)):
        member = tarfile.TarInfo(path)
        member.size = len(path)
        yield member.tobuf(tarfile.USTAR_FORMAT) + path.encode().ljust(tarfile.BLOCKSIZE, b"\0")
    yield bytes(2 * tarfile.BLOCKSIZE)


def watch_memory(system: Frozen, *words: object, given: Iterable[bytes] = ()) -> None:
    """Anonymous memory only: the kernel can take back the pages of the mapped list of files."""

    def watch() -> int:
        peak_kib = 0
        while process.poll() is None:
            found = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
            peak_kib = max([peak_kib, *map(int, found)])
            time.sleep(0.05)
        return peak_kib

    began, command = time.monotonic(), [*system.client.prefix, SHOAL, "dataset", *words]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    with ThreadPoolExecutor(1) as thread, process.stdin:
        peak_kib = thread.submit(watch)
        process.stdin.writelines(given)
    if process.returncode:
        sys.exit(f"shoal dataset {words[0]} has failed: see above")
    print(f"  {words[0]:38}{time.monotonic() - began:9.1f} s{peak_kib.result() / 1024:9.0f} MiB of memory", flush=True)


def many(directory: str, readers: int, count: int) -> None:
    print(f"{count:,} tiny files from a tar stream")
    with running(partial(Frozen, SHOAL, ""), directory, Setup()) as system:
        system.unmount()
        system.version = "many:v1"
        watch_memory(system, "create", system.version, "-", given=tiny_archive(count))
        watch_memory(system, "show", system.version, "--files", "--json")
        watch_memory(system, "verify", system.version)
        watch_memory(system, "mount", system.version, system.point)
        epoch = Row("epoch", "files", programs.tiny_epoch, {"count": count}, readers, ("create",))
        measure(system, "frozen, cold", epoch)


def model(directory: str, count: int, mib: int) -> None:
    """The last host is killed when a third of the model has been sent."""
    with TemporaryDirectory(dir=directory) as root, open_hosts(Path(root), 2 + count) as hosts, ExitStack() as stack:
        system, group = Frozen(SHOAL, "", Roles(hosts[:1], hosts[1:2], hosts[1:2])), f"{root}/group"
        system.start()
        stack.callback(system.detach)
        system.mount()
        system.client.run("dd", "if=/dev/urandom", f"of={root}/model", "bs=1M", f"count={mib}")
        system.client.run("cp", f"{root}/model", system.point)
        system.unmount()
        system.client.run(SHOAL, "cache", "group", group, *(f"{host.address}:7420" for host in hosts[2:]))
        for host in hosts[2:]:
            host.run(SHOAL, "cluster", "join", system._token("client"), "--name", host.name)
            node = Shoalfs(
                SHOAL, f"cache={host.home},cache_size={3 * mib}MiB,cache_group={group}", Roles([host], [], [])
            )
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
    parser.add_argument(
        "--only",
        choices=["images", "small", "many", "model", "versions"],
        help="default: all but versions, which freezes ten times the files, and takes 45 GiB",
    )
    parser.add_argument("--scale", type=float, default=1.0, help="times the files, and the model's size")
    parser.add_argument("--directory", default="/var/tmp", help="on the disk to use; default: %(default)s")
    parser.add_argument("--rounds", type=int, choices=range(1, 10), default=3, metavar="N", help="default: %(default)s")
    given = parser.parse_args()
    parts = [
        ("images", partial(epochs, rounds=given.rounds), 110, 20_000),
        ("small", partial(epochs, rounds=given.rounds), 4, 50_000),
        ("many", many, 2, 1_000_000),
        ("model", model, 8, 1024),
        ("versions", versions, 110, 200_000),
        ("versions", versions, 4, 500_000),
    ]
    for name, part, kind, amount in parts:
        if given.only == name or (given.only is None and part is not versions):
            part(given.directory, kind, max(1, round(amount * given.scale)))


if __name__ == "__main__":
    main()
