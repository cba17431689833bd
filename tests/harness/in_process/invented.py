"""The leader of a cluster whose disks are invented, as many as one likes: they beat, have no chunks, and do what they
are told. What decides, and what is applied, is real."""

import random
import time
from collections import Counter

import msgspec

from harness.in_process.memory_store import MemoryStore
from harness.in_process.metadata import CLUSTER, LAYOUT, command
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_cache import MapCache
from shoalfs.mds.cluster.placement import PGS_PER_TARGET
from shoalfs.mds.leader.background_plan import BackgroundPlan, Clock
from shoalfs.mds.leader.heartbeats import Heartbeats
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.store_format import format_store
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.redundancy import used_chunks
from shoalfs.mds.redundancy.map_planner import Planner
from shoalfs.mds.store import keys

DISKS_PER_SERVER = 12
ROUNDS_PER_BEAT = 5
CAPACITY = 1 << 44


def targets(count, racks=0):
    """``racks`` 0: there are none."""
    return tuple(
        m.Target(
            number,
            number.to_bytes(16, "big"),
            f"server-{(number - 1) // DISKS_PER_SERVER}",
            f"tcp:server-{(number - 1) // DISKS_PER_SERVER}:7500",
            1,
            m.TargetState.UP,
            CAPACITY,
            f"rack-{(number - 1) // DISKS_PER_SERVER % racks}" if racks else "",
        )
        for number in range(1, count + 1)
    )


def groups(disks, replicas=3, *, one_by_one=False):
    """On three servers each, by chance; ``one_by_one``: made when no later server was there."""
    chance, made = random.Random(len(disks)), []
    for leader in disks:
        server = (leader.id - 1) // DISKS_PER_SERVER
        there = disks[: (server + 1) * DISKS_PER_SERVER] if one_by_one else disks
        servers = len({disk.node for disk in there})
        for _ in range(PGS_PER_TARGET):
            members = {leader.id: leader.node}
            while len(members) < replicas:
                other = chance.choice(there)
                far = other.node not in members.values() or len(set(members.values())) >= servers
                if far and other.id not in members:
                    members[other.id] = other.node
            made.append(m.PlacementGroup(len(made) + 1, 1, tuple(members), (), 1))
    return tuple(made)


def hear(repairs, txn, index, report, now_ms):
    """A report, with the comparison of its inventory."""
    if (asked := repairs.heard(txn, index, report, now_ms)) is not None:
        repairs.compared(index, asked, used_chunks.compare(txn, asked.part), now_ms)


def planned(view):
    """What the first pass of a planner finds."""
    planning = Planner().changes(view)
    try:
        while True:
            next(planning)
    except StopIteration as end:
        return end.value


class InventedCluster:
    def __init__(self, disks, made, store=None):
        self.store = store or MemoryStore()
        pool = m.Pool(1, "default", len(made[0].targets) if made else 3, 2)
        format_store(self.store, CLUSTER, [pool], LAYOUT)
        with self.store.write() as txn:
            for disk in disks:
                map_store.store_target(txn, disk)
            for group in made:
                map_store.store_group(txn, group)
            next_target = max((disk.id for disk in disks), default=0) + 1
            inodes.store_counters(txn, msgspec.structs.replace(inodes.load_counters(txn), next_target=next_target))
        self.now_ms = 1_000_000
        self.map_rows = MapCache(self.store)
        self.machine = Machine(self.map_rows, OnDamage.REFUSE)
        self.moves = Counter()  # by operation
        self.held_s = []  # processor time of each step of a decision
        self.begin()

    def begin(self):
        """A leadership."""
        self.state = LeaderState(SessionTable(20_000), map_rows=self.map_rows)
        self.beats = Heartbeats(self.state, lambda: self.now_ms)
        clock = Clock(lambda: self.now_ms, lambda: self.now_ms * 1_000_000)
        self.rounds = BackgroundPlan(self.store, self.state, clock, grace_ms=900_000, out_ms=600_000)
        with self.store.read() as txn:
            self.state.lead(txn, 1, self.now_ms)

    def set_states(self, state, *numbers):
        with self.map_rows.write() as txn:
            for disk in map_store.load_targets(txn):
                if disk.id in numbers:
                    map_store.store_target(txn, msgspec.structs.replace(disk, state=state, since_ns=1))
            map_store.store_epoch(txn, map_store.load_epoch(txn) + 1)

    def index(self):
        with self.store.read() as txn:
            return self.state.map_index(txn)

    def map(self):
        return self.index().map

    def beat(self):
        """All servers whose disks are not down or out."""
        servers = {}
        map_ = self.map()
        for disk in map_.targets:
            if disk.state not in (m.TargetState.DOWN, m.TargetState.OUT):
                servers.setdefault(disk.node, []).append(disk)
        for node, disks in servers.items():
            reports = [
                m.TargetReport(d.id, d.epoch, CAPACITY, 0, 0, inventory_through=keys.U64_MAX, map_epoch=map_.epoch)
                for d in disks
            ]
            with self.store.read() as txn:
                self.beats.heartbeat(txn, m.Heartbeat(node, tuple(reports)))

    def decide(self, steps):
        """What the leader decides is applied. Returns how many changes that were."""
        outcomes, changes = None, 0
        while True:
            began = time.process_time()
            try:
                proposal = steps.send(outcomes)
            except StopIteration:
                return changes
            finally:
                self.held_s.append(time.process_time() - began)
            outcomes = self.apply(proposal) if proposal.requests else []
            changes += len(outcomes)

    def apply(self, proposal):
        commands = [(0, command(request, op=proposal.op)) for request in proposal.requests]
        entry = encode_entry(self.now_ms * 1_000_000, commands)
        outcomes = self.machine.apply([(self.machine.applied_index + 1, 1, entry)])[0]
        assert not any(outcome.code for outcome in outcomes), outcomes
        self.moves[proposal.op.name] += len(commands)
        return outcomes

    def second(self):
        """Returns how much changed."""
        self.beat()
        changes = 0
        for _ in range(ROUNDS_PER_BEAT):
            self.now_ms += 1_000 // ROUNDS_PER_BEAT
            changes += self.decide(self.rounds.change_map())
        return changes

    def rest(self, seconds_max, quiet_s=12):
        """Until nothing has changed for a while. Returns how long that took."""
        quiet = 0
        for second in range(seconds_max):
            quiet = 0 if self.second() else quiet + 1
            if quiet == quiet_s:
                return second + 1
        raise AssertionError(f"no rest after {seconds_max} s: {self.moves}")
