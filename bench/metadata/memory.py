"""What calls cost a leader whose store is three times its memory. Needs root.

One real metadata node is filled with inline files, 4,000 in each directory. It is then started twice: with the store in
the page cache, and in a cgroup with a third of the store's size. Each time, 16 clients with one request in flight
look up random files with their contents, create files with random names in random directories, and remove random files.
"""

import argparse
import itertools
import os
import random
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from bench.metadata.leader import REQUEST, WHO, Client, certify, context_of, find_leader, load, start_nodes
from msgspec import Raw
from msgspec.msgpack import decode, encode

from harness.machine import cgroup
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.mds import messages as m
from shoalfs.mds.snapshot.install import STORE
from shoalfs.mds.store.store_files import DATA_FILE

SHOAL = Path(sys.executable).with_name("shoal")
CALLS = ("lookup", "create", "remove")
CLIENTS, PER_DIRECTORY, PER_BATCH = 16, 4_000, 200
FILE_BYTES = 1_000
ROUNDS = 3


class RandomClient(Client):
    """It shares no directory, so that the leader recalls nothing from it. ``files``: those that it may use."""

    def __init__(self, root: Path, files: list[tuple[int, int]]) -> None:
        super().__init__(context_of(root, "client"), 1)
        self._files, self.calls = files, 0

    def begin(self, call: str) -> None:
        self.calls += 1
        directory, number = self._files.pop() if call == "remove" else random.choice(self._files)
        if call == "lookup":
            request = m.Lookup(WHO, directory, b"%d" % number, self.session, with_content=True)
            self.send(REQUEST, request, m.LOOKUP.number)
        elif call == "create":
            name = b"%d-%s" % (number, os.urandom(8).hex().encode())
            self._propose(m.Op.CREATE, m.Create(WHO, directory, name, 0o644, exclusive=True))
        else:
            self._propose(m.Op.UNLINK, m.Unlink(WHO, directory, b"%d" % number))


def add_directory(root: Path) -> int:
    client = Client(context_of(root, "client"), 1)
    directory = client.change(m.Op.MKDIR, m.Mkdir(WHO, ROOT_INODE, b"%d" % client.session, 0o755)).inode.ino
    first = client.change(m.Op.RESERVE_INODES, m.ReserveInodes(PER_DIRECTORY), m.InodesReserved).first_ino
    client.call(m.LEASE_WRITE, m.LeaseWrite(client.session, directory))
    data = os.urandom(FILE_BYTES)
    for start in range(0, PER_DIRECTORY, PER_BATCH):
        numbers = range(start, start + PER_BATCH)
        creates = (m.Create(WHO, directory, b"%d" % n, 0o644, True, ino=first + n, data=data) for n in numbers)
        steps = tuple(m.Step(m.Op.CREATE, Raw(encode(one)), one.ino, at_ns=time.time_ns()) for one in creates)
        outcomes = client.change(m.Op.STEPS, m.Steps(steps), m.Stepped).outcomes
        assert [one.text for one in outcomes] == [""] * PER_BATCH, outcomes[-1:]
    client.end_session()
    return directory


def fill(root: Path, size_bytes: int) -> list[int]:
    """Returns the directories."""
    with ExitStack() as stack:
        start_nodes(stack, SHOAL, root, 1)
        find_leader(context_of(root, "client"), root, 1)[1].end_session()
        operator, directories = Client(context_of(root, "operator"), 1, role=m.ADMIN), []
        while decode(operator.call(m.STATUS, m.GetStatus()), type=m.MdsStatus).store.used_bytes < size_bytes:
            directories.append(add_directory(root))
        return directories


def disk_reads(pid: int) -> int:
    """The major page faults of a process."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[9])


def measure(root: Path, shares: list[list[tuple[int, int]]], memory_bytes: int, seconds: float) -> None:
    """Print the medians. ``memory_bytes``: 0 for no limit."""
    with (root / "1" / STORE / DATA_FILE).open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        while not memory_bytes and file.read(MIB):
            pass
    with ExitStack() as stack:
        limit = stack.enter_context(cgroup.made("memory")) or sys.exit("cannot make a cgroup: run this as root")
        if memory_bytes:
            limit.limit(memory_bytes)
        pid = start_nodes(stack, SHOAL, root, 1)[1]
        (limit.path / "cgroup.procs").write_text(str(pid))
        find_leader(context_of(root, "client"), root, 1)[1].end_session()
        for call in CALLS:
            rounds = [one_round(root, shares, call, seconds, pid) for _ in range(1 + ROUNDS)][1:]  # one warms up
            rate, busy_us, reads = map(statistics.median, zip(*rounds, strict=True))
            title = f"{call}, {f'{memory_bytes // MIB} MiB' if memory_bytes else 'no limit'}"
            print(f"{title:20}{rate:10.0f}{busy_us:12.0f}{reads:12.2f}", flush=True)


def one_round(root: Path, shares: list[list[tuple[int, int]]], call: str, seconds: float, pid: int) -> list[float]:
    clients, before = [RandomClient(root, files) for files in shares], disk_reads(pid)
    rate, busy_us = load(clients, len(clients), call, seconds, pid)
    reads = (disk_reads(pid) - before) / sum(client.calls for client in clients)
    for client in clients:
        client.end_session()
    return [rate, busy_us, reads]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--memory", type=int, default=512, metavar="MIB", help="of the node; 256 or more")
    parser.add_argument("--seconds", type=float, default=4, help="for each round; at most 15")
    parser.add_argument("--directory", type=Path, default="/var/tmp", help="for the store")
    options = parser.parse_args()
    if options.memory < 256 or not 0 < options.seconds <= 15:
        parser.error("--memory must be at least 256, and --seconds above 0 and at most 15")
    with tempfile.TemporaryDirectory(dir=options.directory) as name:
        certify(root := Path(name))
        directories = fill(root, 3 * options.memory * MIB)
        shares = [[*itertools.product(directories[n::CLIENTS], range(PER_DIRECTORY))] for n in range(CLIENTS)]
        for files in shares:
            random.shuffle(files)
        print(f"{len(directories) * PER_DIRECTORY} files in {3 * options.memory} MiB")
        print(f"{'':20}{'calls/s':>10}{'thread, us':>12}{'disk reads':>12}")
        for memory_bytes in (options.memory * MIB, 0):
            measure(root, shares, memory_bytes, options.seconds)


if __name__ == "__main__":
    main()
