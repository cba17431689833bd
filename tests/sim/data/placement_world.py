"""A cluster of 72 to 192 disks that grows and fails in a seeded order. Decisions and operations are real, disks are
invented and empty. When nothing happens any more the map has to come to rest, with every group in its place."""

import random

from harness.in_process.invented import DISKS_PER_SERVER, InventedCluster, targets
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import new_groups
from shoalfs.mds.leader.background_plan import Proposal
from sim.broken import Broken

SERVERS_FIRST = 6  # so that pools of four copies have room when one has left and one is away
SERVERS_MAX = 16
EVENTS = 8


class PlacementWorld:
    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        disks = targets(SERVERS_MAX * DISKS_PER_SERVER, racks=self.chance.choice([0, 6]))
        self.unborn = [disks[at : at + DISKS_PER_SERVER] for at in range(0, len(disks), DISKS_PER_SERVER)]
        self.running: list[tuple[m.Target, ...]] = []
        self.away: list[tuple[m.Target, ...]] = []
        self.cluster = InventedCluster((), ())
        self.history: list[str] = []

    def run(self, settle_s: int = 600) -> None:
        """Raises Broken."""
        for _ in range(SERVERS_FIRST):
            self._start(self.unborn.pop(0))
        events = [self.servers_come, self.server_stops, self.server_leaves, self.pool_changes, self.cluster.begin]
        for event in self.chance.choices(events, k=EVENTS):
            self.history.append(event.__name__)
            event()
            for _ in range(self.chance.randrange(4)):
                self.cluster.second()
        while self.away:
            self._start(self.away.pop())
        try:
            self.cluster.rest(settle_s)
        except AssertionError as error:
            raise Broken(f"never settles after {self.history}: {error}") from error
        if flaws := self._flaws():
            raise Broken(f"{flaws} after {self.history}")

    def servers_come(self) -> None:
        for _ in range(min(len(self.unborn), self.chance.randrange(1, 5))):
            self._start(self.unborn.pop(0))

    def server_stops(self) -> None:
        """One at a time: the one before returns."""
        if self.away:
            self._start(self.away.pop())
        self.away.append(self._take(m.TargetState.DOWN))

    def server_leaves(self) -> None:
        if len(self.running) >= SERVERS_FIRST:
            self._take(self.chance.choice([m.TargetState.OUT, m.TargetState.DRAINING]))

    def pool_changes(self) -> None:
        if self.chance.random() < 0.3 and len(self.cluster.index().pools) == 1:
            self.cluster.apply(Proposal(m.Op.CREATE_POOL, [m.CreatePool("coded", 4, data=2)]))
        else:
            self.cluster.apply(Proposal(m.Op.SET_POOL, [m.SetPool("default", replicas=self.chance.choice([2, 3, 4]))]))

    def _start(self, server: tuple[m.Target, ...]) -> None:
        for disk in server:
            request = m.RegisterTarget(disk.uuid, disk.node, disk.address, disk.capacity_bytes, disk.rack)
            self.cluster.apply(Proposal(m.Op.REGISTER_TARGET, [request]))
        self.running.append(server)

    def _take(self, state: m.TargetState) -> tuple[m.Target, ...]:
        server = self.running.pop(self.chance.randrange(len(self.running)))
        self.cluster.apply(Proposal(m.Op.SET_TARGET_STATE, [m.SetTargetState(disk.id, state) for disk in server]))
        return server

    def _flaws(self) -> dict[str, int]:
        index, up = self.cluster.index(), {disk.id for server in self.running for disk in server}
        groups = index.groups.values()
        found = {
            "disks not up": sum(index.targets[disk].state is not m.TargetState.UP for disk in up),
            "disks without a group": sum(not index.member_of(disk) for disk in up),
            "groups on disks that left": sum(not up.issuperset(group.holders) for group in groups),
            "groups moving": len(index.moving),
            "groups not on as many servers as their pool has copies": sum(
                len({index.targets[t].node for t in group.targets}) != index.pools[group.pool].replicas
                for group in groups
            ),
            "pools that lack groups": new_groups.lacking(index) is not None,
        }
        return {what: count for what, count in found.items() if count}
