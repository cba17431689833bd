"""What two network ports carry between one server and one mount, and how long the cut of one pauses a job.

Needs root. The links are slow enough that they are the limit, and not the processors. The disk is memory.
"""

import argparse
import os
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from harness.machine.hosts import Hosts
from harness.machine.machines import Machine, boot, wait_healthy
from harness.machine.switches import RAILS, Switches

MIB = 1 << 20
CUT_S = 6.0


@contextmanager
def mounted(client: Machine) -> Iterator[Path]:
    """A new mount, which has cached and measured nothing."""
    client.run("shoal mount -d shoal: /mnt/shoal")
    yield client.path("/mnt/shoal")
    client.run("shoal umount /mnt/shoal")


def write(path: Path, size_mib: int) -> None:
    block = os.urandom(MIB)
    with open(path, "wb", buffering=0) as file:
        for _ in range(size_mib):
            file.write(block)
        os.fsync(file.fileno())


def seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def speeds(client: Machine, name: str, size_mib: int) -> None:
    with mounted(client) as top:
        write_s = seconds(partial(write, top / name, size_mib))
    with mounted(client) as top, open(top / name, "rb", buffering=0) as file:
        read_s = seconds(lambda: sum(map(len, iter(partial(file.read, MIB), b""))))
    print(f"{name:24} write {size_mib / write_s:5.1f} MiB/s   read {size_mib / read_s:5.1f} MiB/s", flush=True)


def longest_s(call: Callable[[], object]) -> float:
    until, found = time.monotonic() + CUT_S, 0.0
    while time.monotonic() < until:
        found = max(found, seconds(call))
        time.sleep(0.05)
    return found


def pauses(client: Machine, name: str, connect: Callable[[bool], None]) -> None:
    with mounted(client) as top, open(top / "samples", "rb", buffering=0) as file, ThreadPoolExecutor() as threads:
        chance, size_bytes = random.Random(1), os.fstat(file.fileno()).st_size
        calls = {
            "write and fsync": partial(write, top / "checkpoint", 1),
            "read": lambda: os.pread(file.fileno(), 4096, chance.randrange(size_bytes)),
        }
        found = {what: threads.submit(longest_s, call) for what, call in calls.items()}
        time.sleep(CUT_S / 3)
        connect(False)
        print(f"{name:24} longest", "   ".join(f"{what} {one.result():.1f} s" for what, one in found.items()))
        connect(True)
        time.sleep(CUT_S / 2)  # until the path is in use again


def cuts(given: argparse.Namespace) -> None:
    """Cut each port and each switch under three machines that serve."""
    with closing(Hosts(4, disk_mib=1024)) as hosts:
        switches = Switches(hosts, one_subnet=given.one_subnet)
        first, *others, client = machines = boot(hosts, "a", "b", "c", "client")
        for machine in (first, *others):
            machine.run("mount -t tmpfs disk /srv/disk1")
            command = "shoal cluster init" if machine is first else first.run("shoal cluster token create metadata")
            machine.run(f"{command} --disk /srv/disk1 {switches.options(machine.host)}")
        client.run(first.run("shoal cluster token create client"))
        wait_healthy(first)
        with mounted(client) as top:
            write(top / "samples", 128)
        before = first.json("shoal status")
        for rail in RAILS:
            for machine in machines:
                pauses(client, f"cut of {machine.name} port {rail}", partial(switches.plug, machine.host, rail))
            if not given.one_subnet:
                pauses(client, f"cut of switch {rail}", partial(switches.forward, rail))
        after = first.json("shoal status")
        marked = sum(old["epoch"] != new["epoch"] for old, new in zip(before["targets"], after["targets"], strict=True))
        print(f"{after['term'] - before['term']} elections, {marked} targets marked down")


def transfers(given: argparse.Namespace) -> None:
    with closing(Hosts(2, disk_mib=1024)) as hosts:
        switches = Switches(hosts, one_subnet=given.one_subnet)
        server, client = boot(hosts, "server", "client")
        for host in hosts.hosts:
            for rail in RAILS:
                switches.limit(host, rail, given.mbit)
        first, second = (switches.address(server.host, rail) for rail in RAILS)
        server.run(f"mount -t tmpfs -o size={given.disk_gib}g disk /srv/disk1")
        server.run(f"shoal cluster init --replicas 1 --disk /srv/disk1 --address {first}")
        client.run(server.run("shoal cluster token create client"))
        speeds(client, "one port", given.mib)
        server.run(f"shoal cluster address {first} {second}")
        speeds(client, "two ports", given.mib)
        for rail, factor in ((1, 4), (0, 10)):
            switches.limit(server.host, rail, given.mbit // factor)
            speeds(client, f"port {rail} {factor} times slower", given.mib)
            switches.limit(server.host, rail, given.mbit)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mbit", type=int, default=200, help="speed of a port")
    parser.add_argument("--mib", type=int, default=384, help="size of the file")
    parser.add_argument("--one-subnet", action="store_true", help="all ports on one switch")
    parser.add_argument("--disk-gib", type=int, default=1024, help="a small disk makes writers wait for commits")
    parser.add_argument("--cuts", action="store_true", help="measure pauses instead of speeds")
    given = parser.parse_args()
    (cuts if given.cuts else transfers)(given)


if __name__ == "__main__":
    main()
