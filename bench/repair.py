"""How well draining a disk fills limited links, and what a copy costs the chunkservers' main threads.

Needs root. The share of the links is that of the servers which stay, from the command to the last copy.
Groups move whole, so the server that receives most has a figure of its own.
"""

import argparse
import json
import os
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.peers.hosts import Failed, Host, open_hosts, read_clocks
from bench.peers.systems import Configuration, Roles, Setup, Shoalfs

PATIENCE_S = 600


def received_bytes(host: Host) -> int:
    return int(json.loads(host.run("ip", "-j", "-s", "link", "show", "eth0"))[0]["stats64"]["rx"]["bytes"])


def main_threads_s(hosts: list[Host]) -> float:
    clocks = read_clocks(hosts)
    return sum(clocks[clock._replace(kind="python")] for clock in clocks if clock[:2] == ("chunkserver", "cpu"))


def fill(system: Shoalfs, count: int, data: bytes, chunk_mib: int) -> None:
    try:
        system.mount()
        if chunk_mib:
            os.setxattr(system.point, "trusted.shoal.chunk_bytes", b"%d" % (chunk_mib << 20))
        for number in range(count):
            (system.point / str(number)).write_bytes(data)
        system.unmount()
    finally:
        system.detach()


def drain(system: Shoalfs, mbit: float) -> None:
    leader, servers = system.metadata[0], system.servers
    leader.run(system.shoal, "target", "drain", 1)
    before, before_s, began = [*map(received_bytes, servers)], main_threads_s(servers), time.monotonic()
    ended, moved = began, before
    while time.monotonic() < ended + 5:
        time.sleep(0.5)
        last, moved = moved, [*map(received_bytes, servers)]
        if sum(moved) - sum(last) > 20_000 * len(servers):  # more than heartbeats
            ended = time.monotonic()
        if ended > began + PATIENCE_S:
            raise Failed(f"the disk was not drained within {PATIENCE_S} s")
    spent_s = main_threads_s(servers) - before_s
    repair = json.loads(leader.run(system.shoal, "status", "--json"))["repair"]
    if repair["groups_moving"] or not (copies := repair["copied_chunks"]):
        raise Failed(f"the links are idle, but the disk is not drained: {repair}")
    took_s = ended - began
    print(f"{copies} copies in {took_s:.1f} s, each {1e6 * spent_s / copies:.0f} us of the main threads")
    if mbit:
        shares = [8 * (new - old) / took_s / mbit / 1e6 for old, new in zip(before, moved, strict=True)]
        print(f"{sum(shares) / (len(servers) - 1):.2f} of the links, {max(shares):.2f} of the busiest")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", type=int, default=5, help="with one disk each; files have two copies")
    parser.add_argument("--mbit", type=float, default=30, help="of each server's link; 0: no limit")
    parser.add_argument("--mib", type=int, default=1_200, help="of all files")
    parser.add_argument("--file-kib", type=int, default=110)
    parser.add_argument("--chunk-mib", type=int, default=0, help="0: as the mount chooses")
    parser.add_argument("--shoal", type=Path, default=Path(sys.executable).with_name("shoal"), help="of any release")
    given = parser.parse_args()
    with TemporaryDirectory(dir="/var/tmp") as root, open_hosts(Path(root), given.servers + 2) as hosts:
        (leader, client, *servers), setup = hosts, Setup(given.servers, "2", mbit=given.mbit)
        system = Shoalfs(given.shoal, Configuration(), "", Roles([client], servers, [leader], setup))
        system.start()
        system.prepare()
        fill(system, (given.mib << 10) // given.file_kib, os.urandom(given.file_kib << 10), given.chunk_mib)
        system.change_to(setup)
        drain(system, given.mbit)


if __name__ == "__main__":
    main()
