"""Histories of groups that begin, beside others and after them. Each raises Broken if data are voted away."""

import shutil
from pathlib import Path

from shoalfs.base.ids import NodeId
from shoalfs.mds.messages.membership import Member, Members
from shoalfs.mds.raft import incarnations
from shoalfs.mds.raft.membership import founders
from sim.broken import Broken
from sim.raft.checks import Promises
from sim.raft.process import Process
from sim.raft.world import World


def configured(*nodes: int, restored_ns: int = 0, chance: bytes = b"simulated") -> Members:
    """The founders as one of them is told."""
    named = (Member(NodeId(n), f"peer-{n}", f"client-{n}") for n in nodes)
    return founders(named, incarnations.made_of([chance], restored_ns))


class TwoHistories(World):
    """Nodes in ``others`` keep what they apply apart from the rest, and are judged by themselves."""

    others: frozenset[int] = frozenset()
    other_promises: Promises

    def promises_of(self, node: NodeId) -> Promises:
        return self.other_promises if node in self.others else self.promises


def replace_disk(world: World, node: NodeId, log_id: bytes) -> Process:
    """An empty disk under the old number; not started."""
    old = world.processes[node]
    if old.up:
        old.stop(power=True)
    old.life += 1
    shutil.rmtree(old.directory)
    return world.add(node, log_id)


def before_they_met(seed: int, directory: Path) -> None:
    """Founders start one by one, and two of the three lose their disks before that: they found one group."""
    world = World(seed, directory, loss=0.05)
    chance = world.chance
    try:
        for process in list(world.processes.values()):
            process.stop(power=True)
        late = chance.choice(world.nodes)
        for node in world.nodes:
            if node != late:
                world.processes[node].start()
        world.run(chance.uniform(0.5, 3.0))
        if any(process.up and process.journal.last_index for process in world.processes.values()):
            raise Broken(f"something was founded without node {late}")
        for node in chance.sample(world.nodes, 2):
            fresh = replace_disk(world, node, b"new log of  %04d" % node)
            world.at(world.now + chance.uniform(0.0, 2.0), fresh.start)
        world.at(world.now + chance.uniform(0.0, 2.0), lambda: world.processes[late].start())
        world.run(5.0)
        world.network.loss = 0.0
        for n in range(20):
            for process in world.processes.values():
                if process.works and process.guard.is_leader:
                    world.propose(process, b"%d at %.3f" % (n, world.now))
            world.run(0.1)
        world.run(2.0)
        world.check_healed()
        if not world.acknowledged:
            raise Broken("the founders never found each other")
    finally:
        world.close()


def beside_data(seed: int, directory: Path) -> None:
    """One node has had a filesystem for long. Two empty ones are configured as founders together with it, and it may be
    away when they start."""
    world = World(seed, directory, size=1, loss=0.02)
    chance = world.chance
    try:
        old = world.processes[NodeId(1)]
        world.run(0.5)
        for n in range(10):
            world.propose(old, b"precious %d" % n)
            world.run(0.05)
        before = dict(world.acknowledged)
        if chance.random() < 0.7:
            old.stop(power=chance.random() < 0.5)
            world.at(world.now + chance.uniform(0.5, 4.0), old.start)
        for n in (2, 3):
            process = world.add(NodeId(n), b"log of node %04d" % n)
            process.founders = configured(1, 2, 3)
            world.gone.add(process.node)  # it may find out, and end
            world.at(world.now + chance.uniform(0.0, 2.0), process.start)
        for _ in range(70):
            world.run(0.1)
            for process in world.processes.values():
                if process.node != 1 and process.up and process.guard.is_leader:
                    raise Broken(f"node {process.node} founds a filesystem beside the one of node 1")
        if not before or not old.works or not old.guard.is_leader or old.machine.applied_index < max(before.values()):
            raise Broken("node 1 does not serve what it has")
        if any(process.up for process in world.processes.values() if process is not old):
            raise Broken("an empty node was not told that there is a filesystem")
    finally:
        world.close()


def restored(seed: int, directory: Path) -> None:
    """A group's first node is restored, under its number and address, alone or as one of two founders, while the rest
    of the old group still runs and calls it."""
    chance_seed = seed
    world = TwoHistories(seed, directory, loss=0.02)
    world.other_promises = Promises(configured(1))
    chance = world.chance
    try:
        world.wait_founded()
        for n in range(10):
            for process in world.processes.values():
                if process.works and process.guard.is_leader:
                    world.propose(process, b"old %d at %.3f" % (n, world.now))
            world.run(0.05)
        world.run(0.5)
        is_alone = chance.random() < 0.5
        world.others = frozenset({1} if is_alone else {1, 2})
        late = 10**18 + chance_seed
        for node in sorted(world.others):
            fresh = replace_disk(world, NodeId(node), b"restored no %04d" % node)
            fresh.founders = configured(*world.others, restored_ns=late + node)
            fresh.start()
        world.gone.update(node for node in world.nodes if node not in world.others)
        for n in range(40):
            for process in world.processes.values():
                if process.works and process.guard.is_leader and process.node in world.others:
                    process.propose(b"new %d" % n, lambda _: None)
            world.run(0.1)
        new = world.other_promises.history
        if not any(command.startswith(b"new") for _, _, command in new.values()):
            raise Broken("the restored group does not work")
        for node in world.others:
            if not world.processes[NodeId(node)].up:
                raise Broken(f"node {node}, which was restored, was sent away by the past")
    finally:
        world.close()


def anew_beside(seed: int, directory: Path) -> None:
    """A member comes back with an empty disk, and its configuration names nobody else: it makes a filesystem, and must
    soon see that there is one."""
    world = TwoHistories(seed, directory, loss=0.02)
    lost = NodeId(world.chance.choice(world.nodes))
    world.other_promises = Promises(configured(lost))
    try:
        world.wait_founded()
        for n in range(20):
            for process in world.processes.values():
                if process.works and process.guard.is_leader:
                    world.propose(process, b"%d at %.3f" % (n, world.now))
            world.run(0.05)
        world.gone.add(lost)
        world.others = frozenset({lost})
        fresh = replace_disk(world, lost, b"made anew no %03d" % lost)
        fresh.founders = configured(lost, chance=b"by chance")
        fresh.start()
        world.run(4.0)
        if fresh.up:
            raise Broken(f"node {lost} serves an empty filesystem beside the one it belonged to")
        if not any(p.works and p.guard.is_leader for p in world.processes.values()):
            raise Broken("the others do not go on")
    finally:
        world.close()
