"""How long the leader's thread is held by deciding who moves where, with more and more disks.

The disks are invented: they beat, and have no chunks. What decides and what is applied is real. For each number of
disks there are three clusters: one that was started server by server, so that the first groups have all copies on one
server; one of which a disk is out; and one of which nothing is to be said. Of each: processor time of the longest of
ROUNDS rounds; an election comes after 400 ms. 12 disks to a server, 3 copies.

    python -m bench decisions [--beside DIRECTORY] [disks...]

``--beside``: another version of the source, such as a `git worktree` of it, is measured after each number, too. What
takes longer than SECONDS_MAX is not waited for.
"""

import argparse
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import msgspec

from harness.in_process.memory_store import MemoryStore
from shoalfs.base.ids import PgId, PoolId, TargetId
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store
from shoalfs.mds.leader.background_plan import BackgroundPlan, Clock
from shoalfs.mds.leader.heartbeats import Heartbeats
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.model.store_format import Layout, format_store
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.store import keys

try:
    from shoalfs.mds.cluster.map_cache import MapCache
except ImportError:
    MapCache = None  # the version beside may have none

DISKS = (48, 96, 240, 720, 2_400)
DISKS_PER_SERVER = 12
GROUPS_PER_DISK = 10
COPIES = 3
ROUNDS = 5
SECONDS_MAX = 60
CAPACITY_BYTES = 1 << 44
CASES = ("server by server", "a disk is out", "at rest")
_encode = msgspec.msgpack.encode


def disks(count: int) -> list[m.Target]:
    return [
        m.Target(TargetId(n), n.to_bytes(16, "big"), f"server-{(n - 1) // DISKS_PER_SERVER}", "tcp:server:1", 1,
                 m.TargetState.UP, CAPACITY_BYTES)
        for n in range(1, count + 1)
    ]  # fmt: skip


def groups(made: list[m.Target], *, one_by_one: bool) -> list[m.PlacementGroup]:
    """``one_by_one``: of a disk's groups, all copies are on the servers that were there when it came."""
    chance, found = random.Random(1), []
    for disk in made:
        server = (disk.id - 1) // DISKS_PER_SERVER
        there = made[: (server + 1) * DISKS_PER_SERVER] if one_by_one else made
        servers = len({other.node for other in there})
        for _ in range(GROUPS_PER_DISK):
            members = {disk.id: disk.node}
            while len(members) < COPIES:
                other = chance.choice(there)
                is_far = other.node not in members.values() or len(set(members.values())) == servers
                if other.id not in members and is_far:
                    members[other.id] = other.node
            found.append(m.PlacementGroup(PgId(len(found) + 1), PoolId(1), tuple(members), (), 1))
    return found


class OneLeader:
    def __init__(self, made: list[m.Target], placed: list[m.PlacementGroup]) -> None:
        self.store = MemoryStore()
        format_store(self.store, b"benchmark-of-mds", [m.Pool(PoolId(1), "hot", COPIES, 2)], Layout())
        with self.store.write() as txn:
            for disk in made:
                map_store.store_target(txn, disk)
            for group in placed:
                map_store.store_group(txn, group)
        self.now_ms = 1_000_000
        self.state = LeaderState(SessionTable(20_000))
        store = self.store
        if MapCache is not None:
            store = self.state.map_rows = MapCache(store)
        self.machine = Machine(store, OnDamage.STOP)
        clock = Clock(lambda: self.now_ms, lambda: self.now_ms * 1_000_000)
        self.rounds = BackgroundPlan(self.store, self.state, clock, grace_ms=900_000, out_ms=600_000)
        with self.store.read() as txn:
            self.state.lead(txn, 1, self.now_ms)
        self.now_ms += 60_000
        self.beat(made)

    def beat(self, made: list[m.Target]) -> None:
        """All of them tell that they have nothing, of which nothing is missing."""
        beats = Heartbeats(self.state, lambda: self.now_ms)
        for disk in made:
            if disk.state is m.TargetState.UP:
                report = m.TargetReport(
                    disk.id, disk.epoch, CAPACITY_BYTES, 0, 0, inventory_through=keys.U64_MAX, map_epoch=1
                )
                with self.store.read() as txn:
                    beats.heartbeat(txn, m.Heartbeat(disk.node, (report,)))

    def round_s(self) -> float:
        """One round of decisions. Returns the longest that it went on without a break."""
        self.now_ms += 5_000
        steps, outcomes, longest_s = self.rounds.change_map(), None, 0.0
        while True:
            began = time.process_time()
            try:
                proposal = steps.send(outcomes)
            except StopIteration:
                return max(longest_s, time.process_time() - began)
            longest_s = max(longest_s, time.process_time() - began)
            commands = [(0, m.Command(0, 0, int(proposal.op), msgspec.Raw(_encode(r)))) for r in proposal.requests]
            entry = encode_entry(self.now_ms * 1_000_000, commands)
            (outcomes,) = self.machine.apply([(self.machine.applied_index + 1, 1, entry)])


def measure(count: int, case: str) -> None:
    """Prints milliseconds."""
    made = disks(count)
    placed = groups(made, one_by_one=case == CASES[0])
    if case == CASES[1]:
        made[4] = msgspec.structs.replace(made[4], state=m.TargetState.OUT)
    leader = OneLeader(made, placed)
    print(round(max(leader.round_s() for _ in range(ROUNDS)) * 1000, 1))


def measured(source: Path | None, count: int, case: str) -> str:
    """In a process of its own, with the modules of ``source``."""
    path = os.pathsep.join(filter(None, [str(source / "src") if source else "", os.environ.get("PYTHONPATH", "")]))
    command = [sys.executable, __file__, "--one", case, str(count)]
    try:
        done = subprocess.run(
            command, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, timeout=SECONDS_MAX
        )
    except subprocess.TimeoutExpired:
        return f"> {SECONDS_MAX} s"
    return f"{done.stdout.strip()} ms" if done.returncode == 0 else done.stderr.strip().splitlines()[-1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--beside", type=Path)
    parser.add_argument("--one", choices=CASES, help=argparse.SUPPRESS)
    parser.add_argument("disks", type=int, nargs="*")
    options = parser.parse_args()
    if options.one:
        measure(options.disks[0], options.one)
        return
    sources = [None, *([options.beside.absolute()] if options.beside else [])]
    print(f"{'disks':>6} {'':18}" + "".join(f"{'beside' if source else 'here':>12}" for source in sources))
    for count in options.disks or DISKS:
        for case in CASES:
            print(f"{count:6} {case:18}" + "".join(f"{measured(s, count, case):>12}" for s in sources), flush=True)


if __name__ == "__main__":
    main()
