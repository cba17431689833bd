"""What happens to a large cluster, stage by stage, with real metadata nodes and invented peers. A stage ends when the
cluster is whole again, and fails if that does not happen. It does not fail for being slow."""

import json
import math
import os
import resource
import shutil
import subprocess
import sys
from array import array
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path

import trio

from harness.machine import cgroup
from harness.scale import files
from harness.scale.peers import DISKS_PER_SERVER, Mount, Server, mutate
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.cluster import map_store, new_groups
from shoalfs.mds.cluster.map_cache import MapCache
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.ops.cluster.register_target import register_target
from shoalfs.mds.snapshot.install import STORE
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.lmdb_store import DATA_FILE, LmdbStore
from shoalfs.mds.store.write_batch import WriteBatch
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

CLUSTER = b"\x5c" * 16
REPLICAS = 3
MOUNTS_PER_S = 100
HOLD_S = 60  # between two reports


@dataclass(frozen=True)
class Size:
    servers: int
    mounts: int
    files: int
    nodes: int = 3
    racks: int = 10
    rest_s: float = 10
    patience_s: float = 300  # for each stage
    skipped: tuple = ()  # names of stages
    hold_s: float = 0  # after the last stage
    kept: Path | None = None  # a filled store, for later runs of this size in the same directory, without a founding
    ranks: int = 0  # shards of a checkpoint (day.py)
    memory_bytes: int = 0  # of each node, with its helper processes and page cache; 0: no limit


@dataclass(frozen=True)
class Stage:
    """``measured``: by the node that led at its end (node.py). ``terms``: Raft's, that began in it."""

    name: str
    terms: int
    measured: dict
    waits_s: list = field(repr=False)  # of the quiet client
    store_bytes: int
    copied_bytes_per_s: float = 0


class Reporter:
    """A program of this folder that prints its measurements on request."""

    def __init__(self, program, arguments, log):
        self._command, self.log = [sys.executable, Path(__file__).with_name(program), *arguments], log
        self.process = self.cgroup = None

    async def start(self):
        with self.log.open("ab") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            # In a session of its own, as a daemon is: Linux shares the processors out by sessions.
            self.process = await trio.lowlevel.open_process(self._command, start_new_session=True, **pipes)
        if self.cgroup is not None:
            (self.cgroup.path / "cgroup.procs").write_text(str(self.process.pid))
        await self._line()

    async def _line(self):
        line = b""
        while not line.endswith(b"\n"):
            more = await self.process.stdout.receive_some()
            assert more, f"{self._command[1].name} has ended: {self.log.read_text()[-2000:]}"
            line += more
        return line

    async def measured(self):
        await self.process.stdin.send_all(b"\n")
        return json.loads(await self._line())

    async def kill(self):
        if self.process is not None:
            self.process.kill()
            with trio.CancelScope(shield=True):
                await self.process.wait()
                await self.process.stdin.aclose()
                await self.process.stdout.aclose()
            self.process = None


class Node(Reporter):
    def __init__(self, directory, number, members):
        self.data = directory / str(number)
        options = {"data_dir": str(self.data), "listen": members[number], "node": number, "peers": members}
        options |= {"cluster_id": CLUSTER.hex(), "replicas": REPLICAS, "min_ack": 2}
        super().__init__("node.py", [json.dumps(options)], directory / f"{number}.log")

    def drop_cached_store(self):
        """Pages that this process has written would not count towards the node's memory."""
        with (self.data / STORE / DATA_FILE).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _copy_synced(source, destination):
    """Gigabytes that the kernel writes later would delay the syncs of the nodes' logs."""
    with open(shutil.copy2(source, destination), "rb") as copy:
        os.fsync(copy)


class Story:
    awaits_comparison = True

    def __init__(self, directory, size, nursery, network):
        members = {number: f"unix:{directory}/{number}.sock" for number in range(1, size.nodes + 1)}
        self.size, self.nursery, self.addresses = size, nursery, list(members.values())
        self.nodes = {number: Node(directory, number, members) for number in members}
        self.servers = [Server(number, size.racks) for number in range(size.servers)]
        self.mounts = []
        self.leader = LeaderFinder(network, self.addresses)
        self.copied_bytes_per_s = 0  # from when disks were last taken out until all was whole
        self.dead = set()  # targets
        self.status = self.quiet = None
        self.epoch = 0  # of the map, before the last disks went down

    def stages(self):
        failover = [self.failover] if self.size.nodes > 1 else []
        stages = [self.founding, self.power_cut, self.mounting, self.rest, *failover]
        stages += [self.dead_disk, self.dead_server, self.rack_returns, self.second_pool]
        stages += [self.hold] * math.ceil(self.size.hold_s / HOLD_S)
        return [stage for stage in stages if stage.__name__ not in self.size.skipped]

    def fill(self, store, groups):
        files.fill(store, groups, self.size.files)

    def chunks_of(self, group, groups):
        return files.chunks_of(group, groups, self.size.files)

    # --- stages ------------------------------------------------------------------------------------------------------

    async def founding(self):
        """All servers start at once."""
        await self._start_all()
        await self._whole()

    async def power_cut(self):
        """Everything starts again, and has files now."""
        for server in self.servers:
            server.scope.cancel()
        for node in self.nodes.values():
            if node.process is None:
                await node.start()  # formats its store
            await node.kill()
        index = self._fill_stores()
        for node in self.nodes.values() if self.size.memory_bytes else ():
            node.drop_cached_store()
        ids = {target.uuid: target.id for target in index.targets.values()}
        for disk in self._disks():
            disk.id, disk.chunks = ids[disk.uuid], array("Q")
            for group in index.member_of(disk.id):
                disk.chunks.extend(self.chunks_of(group, len(index.groups)))
        await self._start_all()
        await self._whole()
        assert not self.status.repair.copied_chunks, "chunks were copied because of a restart"

    async def mounting(self):
        self.mounts = [Mount(number, self.size.files) for number in range(self.size.mounts)]
        for mount in self.mounts:
            self.nursery.start_soon(mount.run, self.addresses, self.size.mounts / MOUNTS_PER_S)
        await self._whole()

    async def rest(self):
        await trio.sleep(self.size.rest_s)
        await self._whole()

    async def failover(self):
        """Until the new leader has compared all chunks."""
        node = self.nodes[self.status.raft.leader]
        await node.kill()
        await node.start()
        await self._whole()

    async def dead_disk(self):
        disk = self.servers[0].disks[0]
        disk.failed = "invented"
        await self._lose([disk])

    async def dead_server(self):
        self.servers[1].scope.cancel()
        await self._lose(self.servers[1].disks)

    async def rack_returns(self):
        rack = [server for server in self.servers if server.rack == self.servers[2].rack]
        for server in rack:
            server.scope.cancel()
        await self._down([disk for server in rack for disk in server.disks])
        for server in rack:
            self.nursery.start_soon(server.run, self.addresses)
        await self._whole()

    async def second_pool(self):
        await mutate(self.leader, m.Op.CREATE_POOL, m.CreatePool("coded", 6, 4), m.PoolChanged)
        await self._whole()

    async def hold(self):
        await trio.sleep(min(HOLD_S, self.size.hold_s))
        await self._whole()

    # --- inside ------------------------------------------------------------------------------------------------------

    def _disks(self):
        return [disk for server in self.servers for disk in server.disks]

    def _fill_stores(self):
        """Returns the map. Stores that have applied the same entries are equal, so one of them is filled and copied."""
        kept = self.size.kept
        filled = {0: kept} if kept is not None and kept.exists() else {}
        for node in self.nodes.values():
            path = node.data / STORE
            with closing(LmdbStore.open(str(path))) as store:
                applied = store.durable_applied()
                if applied not in filled:
                    self._fill(store)
            if filled.setdefault(applied, path) != path:
                shutil.copytree(filled[applied], path, copy_function=_copy_synced, dirs_exist_ok=True)
        if kept is not None and not kept.exists():
            shutil.copytree(path, kept.with_suffix(".new"), copy_function=_copy_synced, dirs_exist_ok=True).rename(kept)
        with closing(LmdbStore.open(str(path))) as store, store.read() as txn:
            return MapIndex(map_store.load_map(txn))

    def _fill(self, store):
        if self.status is None:
            self._found_in(store)
        with store.read() as txn:
            groups = map_store.load_groups(txn)
        self.fill(store, len(groups))

    def _found_in(self, store):
        """Instead of the first stage: the servers register in turns, one disk each."""
        with MapCache(store).write() as txn:
            batch = WriteBatch(txn)
            for at in range(DISKS_PER_SERVER):
                for server in self.servers:
                    register_target(batch, Context(0, 0), server.registration(server.disks[at]))
            batch.flush()

    async def _start_all(self):
        for node in self.nodes.values():
            await node.start()
        for server in self.servers:
            self.nursery.start_soon(server.run, self.addresses)

    async def _lose(self, disks):
        """An operator takes them out, so that the stage need not wait for ten minutes."""
        await self._down(disks)
        began, before_bytes = trio.current_time(), self.status.repair.copied_bytes
        for disk in disks:
            await mutate(self.leader, m.Op.SET_TARGET_STATE, m.SetTargetState(disk.id, m.TargetState.OUT), m.MapChanged)
            self.dead.add(disk.id)
        await self._whole()
        self.copied_bytes_per_s = (self.status.repair.copied_bytes - before_bytes) / (trio.current_time() - began)
        index, disks_by_id = MapIndex(self.status.map), {disk.id: disk for disk in self._disks()}
        for group in index.groups.values():
            chunks = self.chunks_of(group.id, len(index.groups)) if group.epoch > self.epoch else ()
            assert all(disks_by_id[t].has(chunk) for t in group.targets for chunk in chunks), f"{group} lacks copies"
            if chunks:
                await trio.lowlevel.checkpoint()  # for the heartbeats

    async def _down(self, disks):
        self.epoch, wanted = self.status.map.epoch, {disk.id for disk in disks}
        await self._until(lambda: wanted - {t.id for t in self.status.map.targets if t.state is m.TargetState.DOWN})

    async def _whole(self):
        await self._until(self._flaws)

    async def _until(self, flaws):
        """Until there are no flaws. The leader is asked about once a second."""
        give_up = trio.current_time() + self.size.patience_s
        while True:
            self.status = (await self.leader.call(m.STATUS, m.GetStatus())).body
            lost = [mount.lost for mount in self.mounts if mount.lost]
            assert not lost, f"{len(lost)} mounts have lost their sessions: {lost[0]}"
            if not (found := flaws()):
                return
            assert trio.current_time() < give_up, f"not settled in term {self.status.raft.term}: {found}"
            await trio.sleep(1 + self.size.servers / 100)

    def _flaws(self):
        map_, repair = self.status.map, self.status.repair
        states = Counter(target.state.name for target in map_.targets if target.id not in self.dead)
        racks = {target.id: target.rack for target in map_.targets}
        found = {
            "disks not up": self.size.servers * DISKS_PER_SERVER - len(self.dead) - states["UP"],
            "percent not compared": 100 - repair.checked_percent if self.awaits_comparison else 0,
            "copies missing": repair.missing_chunks,
            "groups moving": repair.groups_moving,
            "mounts waiting": sum(mount.term != self.status.raft.term for mount in self.mounts),
        }
        if not any(found.values()):
            found["groups on dead disks"] = sum(not self.dead.isdisjoint(group.holders) for group in map_.groups)
            found["groups too close"] = sum(len({racks[t] for t in g.targets}) < REPLICAS for g in map_.groups)
            found["pools without all groups"] = new_groups.lacking(MapIndex(map_)) is not None
        return {what: count for what, count in found.items() if count}


async def run_stages(directory, size, on_stage=lambda stage: None, kind=Story):
    """Returns all stages. Raises AssertionError, also in a group."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    done, term = [], 0
    async with (
        open_network(Carriers.standard(None), Hello(role=m.ADMIN, name="story")) as network,
        trio.open_nursery() as nursery,
    ):
        story, limits = kind(directory, size, nursery, network), ExitStack()
        try:
            for number, node in story.nodes.items() if size.memory_bytes else ():
                node.cgroup = limits.enter_context(cgroup.made("memory", f"-{number}"))
                assert node.cgroup, "cannot limit the memory of the nodes: run as root, or without a limit"
                node.cgroup.limit(size.memory_bytes)
            for stage in story.stages():
                await stage()
                measured = {number: await node.measured() for number, node in story.nodes.items()}
                raft = story.status.raft
                name, waits_s = stage.__name__.replace("_", " "), await story.quiet.measured() if story.quiet else []
                done.append(
                    Stage(
                        name,
                        raft.term - term,
                        measured[raft.leader],
                        waits_s,
                        story.status.store.used_bytes,
                        story.copied_bytes_per_s,
                    )
                )
                term, story.copied_bytes_per_s = raft.term, 0
                on_stage(done[-1])
        finally:
            for process in filter(None, [story.quiet, *story.nodes.values()]):
                await process.kill()
            limits.close()
        nursery.cancel_scope.cancel()
    return done
