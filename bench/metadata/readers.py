"""What a cold open costs the leader's Python thread, and how the rate of such opens grows with readers. Needs root.

Real metadata nodes with TLS on loopback, and simulated mounts. Each opens random files of 4 KiB, one at a time, as a
mount does on a miss: it leases a directory when it first needs it, and asks one of the nodes that the leader names for
the name and its content. First one node runs without a limit; its Python thread's time includes the leases, renewals
and timers. Then a cgroup limits each node to a share of one processor, alone and with three readers.
"""

import argparse
import os
import random
import select
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from bench.metadata.leader import PORT, REQUEST, START_S, WHO, Client, busy_ns, certify, find_leader, start_nodes
from msgspec.msgpack import decode

from harness.daemons.scraping import own_host
from harness.machine import cgroup
from harness.waits import wait_until
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.messages import readers as r

SHOAL = Path(sys.executable).with_name("shoal")
FILE_BYTES = 4096
FILES_EACH = 1000  # in a directory
TOGETHER = 50  # files in one command
NODES = 4

Name = tuple[int, bytes]


class Mount(Client):
    def __init__(self, context) -> None:
        super().__init__(context, 1)
        self._context = context
        self._indices: dict[int, int] = {}  # of its directory leases

    def lease(self, *directories: int) -> r.DirectoriesLeased:
        self.send(REQUEST, r.LeaseDirectories(self.session, directories), r.LEASE_DIRECTORIES.number)
        leased = decode(self.receive(), type=r.DirectoriesLeased)
        self._indices |= dict.fromkeys(leased.granted, leased.index)
        return leased

    def choose_reader(self) -> None:
        named = self.lease().readers
        address = named[self.session % len(named)]
        self.reader = Client(self._context, int(address.rpartition(":")[2]) - PORT if address else 1, reads_only=True)
        self.renew()

    def begin_open(self, parent: int, name: bytes) -> None:
        if parent not in self._indices:
            self.lease(parent)
        self.reader.send(REQUEST, r.ReaderLookup(self._indices[parent], parent, name, True), r.READER_LOOKUP.number)


def fill(client: Client, directories: int) -> list[Name]:
    names = []
    for number in range(directories):
        parent = client.change(m.Op.MKDIR, m.Mkdir(WHO, ROOT_INODE, b"%d" % number, 0o755)).inode.ino
        for _ in range(FILES_EACH // TOGETHER):
            first = client.change(m.Op.RESERVE_INODES, m.ReserveInodes(TOGETHER), m.InodesReserved).first_ino
            steps = []
            for ino in range(first, first + TOGETHER):
                names.append((parent, os.urandom(8).hex().encode()))
                file = m.Create(WHO, *names[-1], 0o644, exclusive=True, ino=ino, data=os.urandom(FILE_BYTES))
                steps.append(m.Step(op=m.Op.CREATE, ino=ino, body=m.command_of(m.Op.CREATE, file).body))
            made = client.change(m.Op.STEPS, m.Steps(tuple(steps)), m.Stepped).made
            client.send(REQUEST, m.Release(client.session, tuple(ino for ino, _ in made)), m.RELEASE.number)
            client.receive()
        client.renew()
    client.end_session()
    return names


def opens(mounts: list[Mount], names: list[Name], seconds: float) -> tuple[int, float]:
    """Returns their number, and how many there were in a second."""
    waiting = {mount.reader.socket.fileno(): mount for mount in mounts}
    count, began = 0, time.monotonic()
    with select.epoll() as poll:
        for descriptor, mount in waiting.items():
            poll.register(descriptor, select.EPOLLIN)
            mount.begin_open(*random.choice(names))
        while waiting:
            for descriptor, _ in poll.poll(START_S) or sys.exit(f"no answer within {START_S} s"):
                assert decode(waiting[descriptor].reader.receive(), type=m.Fetched).data_bytes == FILE_BYTES
                count += 1
                if time.monotonic() < began + seconds:
                    waiting[descriptor].begin_open(*random.choice(names))
                else:
                    del waiting[descriptor]
    rate = count / (time.monotonic() - began)
    for mount in mounts:
        mount.renew()
    return count, rate


def start_reader(stack: ExitStack, root: Path, node: int) -> int:
    own = ["--listen", f"tcp:{own_host()}:{PORT + node}", "--data-dir", root / str(node)]
    with open(root / "log", "ab") as log:
        command = [SHOAL, "mds", "join", "--reader", "--config", root / "1.toml", *own]
        process = stack.enter_context(subprocess.Popen(command, stderr=log))
    stack.callback(process.terminate)
    return process.pid


def process_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def measure(stack: ExitStack, options: argparse.Namespace) -> None:
    root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
    limits = [stack.enter_context(cgroup.made("cpu", f"-{node}")) for node in range(NODES)]
    if not all(limits):
        sys.exit("cannot make a cgroup: run this as root")
    context = certify(root)
    leader = start_nodes(stack, SHOAL, root, 1)[1]
    names = fill(find_leader(context, root, 1)[1], max(1, options.files // FILES_EACH))
    mounts = [Mount(context) for _ in range(options.mounts)]
    for mount in mounts:
        mount.choose_reader()
    python_ns, all_s = busy_ns(leader), process_s(leader)
    count, rate = opens(mounts, names, options.seconds)
    python_us, all_us = (busy_ns(leader) - python_ns) / count / 1e3, (process_s(leader) - all_s) / count * 1e6
    print(f"no limit: {rate:.0f} opens/s; each takes {python_us:.1f} us of Python, {all_us:.1f} us of all threads")
    limits[0].throttle(leader, options.percent)
    _, alone = opens(mounts, names, options.seconds)
    print(f"1 node at {options.percent} %: {alone:.0f} opens/s", flush=True)
    limits[0].throttle(leader, 100)
    pids = [leader]
    for node in range(2, NODES + 1):
        pids.append(start_reader(stack, root, node))
        wait_until(lambda: count_readers(mounts) == len(pids), "the reader keeps up", 10 * START_S)
    for mount in mounts:
        mount.choose_reader()
    opens(mounts, names, options.seconds)  # the new nodes map their pages, as the first has done
    for limit, pid in zip(limits, pids, strict=True):
        limit.throttle(pid, options.percent)
    _, rate = opens(mounts, names, options.seconds)
    print(f"{NODES} nodes at {options.percent} % each: {rate:.0f} opens/s, {rate / alone:.2f} times as many")


def count_readers(mounts: list[Mount]) -> int:
    for mount in mounts:
        mount.renew()
    return len(mounts[0].lease().readers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mounts", type=int, default=128)
    parser.add_argument("--files", type=int, default=20_000, help=f"in directories of {FILES_EACH}")
    parser.add_argument("--percent", type=int, default=10, help="of a processor, for each node; 10 or more")
    parser.add_argument("--seconds", type=float, default=5, help="for each figure; at most 15")
    parser.add_argument("--directory", type=Path, default="/var/tmp", help="for the nodes' stores and logs")
    with ExitStack() as stack:
        measure(stack, parser.parse_args())


if __name__ == "__main__":
    main()
