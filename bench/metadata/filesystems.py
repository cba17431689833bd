"""How the rate of creates grows with the filesystems of a cluster, when their leaders are the limit. Needs root.

A cluster of `shoal cluster init` and `shoal filesystem create` on loopback, with TLS and one metadata node for each
filesystem. A cgroup limits each node to a share of one processor. Simulated mounts create files of 1,000 bytes in
batches, each in a directory of its own: in turns all in one filesystem, and spread over all. A round counts only if the
cgroups have held the leaders back. That shows that the filesystems are independent, and not how fast one is.
"""

import argparse
import json
import os
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.metadata.leader import PORT, WHO, Client

from harness.daemons.scraping import own_host
from harness.machine import cgroup
from shoalfs.base.ids import ROOT_INODE
from shoalfs.host.state_dir import StateDir
from shoalfs.mds import messages as m

SHOAL = Path(sys.executable).with_name("shoal")
BATCH = 100
DATA = bytes(1000)
THROTTLED_MIN = 0.8  # of a leader's periods
FLOOR = 0.8  # of the number of filesystems


class Leader(NamedTuple):
    port: int
    cluster_id: bytes
    limit: cgroup.Cgroup


def start(stack: ExitStack, root: Path, options: argparse.Namespace) -> list[Leader]:
    environment = os.environ | {"SHOAL_CONFIG_DIR": f"{root}/keys", "SHOAL_STATE": f"{root}/state"}

    def shoal(line: str) -> str:
        done = subprocess.run([SHOAL, *line.split()], env=environment, capture_output=True, text=True, check=False)
        return done.stdout if done.returncode == 0 else sys.exit(f"shoal {line}: {done.stderr}")

    limits = [stack.enter_context(cgroup.made("cpu", f"-{number}")) for number in range(options.filesystems)]
    if not all(limits):
        sys.exit("cannot make a cgroup: run this as root")
    (root / "disk").mkdir()
    shoal(f"cluster init --name one --address {own_host()} --port {PORT} --disk {root}/disk --replicas 1")
    stack.callback(shoal, "cluster stop --force")
    for number in range(1, options.filesystems):
        shoal(f"filesystem create fs{number} --on one --share {100 // options.filesystems}")
    pids = {record.name: record.process.pid for record in StateDir(f"{root}/state").records()}
    leaders = []
    for row, limit in zip(json.loads(shoal("status --wait -o json"))["filesystems"], limits, strict=True):
        limit.throttle(pids["mds" if row["name"] == "main" else f"mds-{row['name']}"], options.percent)
        leaders.append(Leader(int(row["leader_address"].rpartition(":")[2]), bytes.fromhex(row["cluster_id"]), limit))
    return leaders


def mount_of(context: ssl.SSLContext, leader: Leader) -> tuple[Client, int]:
    """A client, and its new directory."""
    maker, name = Client(context, leader.port - PORT, cluster=leader.cluster_id), os.urandom(8).hex().encode()
    directory = maker.change(m.Op.MKDIR, m.Mkdir(WHO, ROOT_INODE, name, 0o755)).inode.ino
    maker.end_session()  # with its leases
    return Client(context, leader.port - PORT, cluster=leader.cluster_id), directory


def create(client: Client, directory: int, until_s: float) -> int:
    count = 0
    while time.monotonic() < until_s:
        first = client.change(m.Op.RESERVE_INODES, m.ReserveInodes(BATCH), m.InodesReserved).first_ino
        steps = []
        for ino in range(first, first + BATCH):
            file = m.Create(WHO, directory, b"%012d" % ino, 0o644, exclusive=True, ino=ino, data=DATA)
            steps.append(m.Step(op=m.Op.CREATE, ino=ino, body=m.command_of(m.Op.CREATE, file).body))
        made = client.change(m.Op.STEPS, m.Steps(tuple(steps)), m.Stepped).made
        assert len(made) == BATCH
        client.call(m.RELEASE, m.Release(client.session, tuple(ino for ino, _ in made)))
        count += BATCH
    return count


def round_with(context: ssl.SSLContext, leaders: list[Leader], options: argparse.Namespace) -> tuple[float, float]:
    """Returns the files of a second, and the lowest share of periods in which a leader was held back."""
    mounts = [mount_of(context, leaders[number % len(leaders)]) for number in range(options.mounts)]
    before, began_s = [leader.limit.periods() for leader in leaders], time.monotonic()
    with ThreadPoolExecutor(len(mounts)) as threads:
        count = sum(threads.map(lambda mount: create(*mount, began_s + options.seconds), mounts))
    rate, after = count / (time.monotonic() - began_s), [leader.limit.periods() for leader in leaders]
    for client, _ in mounts:
        client.end_session()
    return rate, min((new[1] - old[1]) / (new[0] - old[0]) for old, new in zip(before, after, strict=True))


def measure(stack: ExitStack, options: argparse.Namespace) -> None:
    root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
    leaders, keys = start(stack, root, options), root / "keys/shoal"
    context = ssl.create_default_context(cafile=keys / "ca.pem")
    context.check_hostname = False
    context.load_cert_chain(keys / "host.pem", keys / "host.key")
    ratios = []
    for _ in range(options.rounds):
        (one, held), (every, all_held) = (round_with(context, some, options) for some in (leaders[:1], leaders))
        counts = min(held, all_held) >= THROTTLED_MIN
        ratios += [every / one] if counts else []
        print(
            f"1 filesystem: {one:.0f} files/s; {len(leaders)}: {every:.0f} files/s, {every / one:.2f} times; held back "
            f"in {held:.0%} and {all_held:.0%} of the periods{'' if counts else ': does not count'}",
            flush=True,
        )
    if not ratios:
        sys.exit("the leaders were not the limit: run this on an idle machine, or with a lower --percent")
    print(f"median of {len(ratios)}: {statistics.median(ratios):.2f} times; the floor is {FLOOR * len(leaders):.1f}")
    sys.exit(statistics.median(ratios) < FLOOR * len(leaders))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--filesystems", type=int, default=4, choices=range(2, 17), metavar="N")
    parser.add_argument("--percent", type=int, default=15, help="of one processor, for each leader")
    parser.add_argument("--mounts", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=6.0, help="of each half of a round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", help="where the cluster is stored")
    with ExitStack() as stack:
        measure(stack, parser.parse_args())


if __name__ == "__main__":
    main()
