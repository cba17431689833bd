"""A world in which programs on two mounts store to their own rows of the same mapped files, in virtual time. One seed,
one history.

The seed draws each mount's kernel, the bounds of its records of pages, how many rows a program stores at a time, and
whether the pool is full. In a full pool no write has a reservation, chunks wait for room, and garbage is deleted as
soon as no mount needs it. Files are compacted all the time.

What is real is as in sim/world.py; the kernel is that of page_cache.py. What is checked: no call fails or
hangs, a program sees its own rows, and a third mount sees each row that was synced, or a later value of it.
"""

import os
import random
from contextlib import suppress
from itertools import count
from unittest import mock

import trio

from harness.in_process.vfs_world import Client
from harness.native.compiled_part import CompiledPart
from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import KIB, MIB
from shoalfs.fs.meta.mappings import Mappings
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs import page_records
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages.space import Compact
from shoalfs.mds.model import extents
from shoalfs.mds.query import reads, scans
from shoalfs.mds.store.keys import U64_MAX
from sim.broken import Broken
from sim.mapped.page_cache import PAGE, PageCache
from sim.world import Mount, World, run_world
from unit.fs.world import Servers

WRITERS = 2
ROW_BYTES = 64
ENDED_S = 120.0  # after the last round has begun


def row(number: int) -> bytes:
    return b"%08d" % number * (ROW_BYTES // 8)


class WaitingServers(Servers):
    """The world's chunkservers. In a full pool a PUT may wait until garbage is deleted."""

    def __init__(self, world: MappedWorld) -> None:
        vars(self).update(vars(world.servers))
        self._world = world

    async def put(self, target, **more):
        await trio.sleep(self._world.chance.choice((0.001, 0.001, 0.02, 0.3 if self._world.is_full else 0.002)))
        return await super().put(target, **more)


class MappingMount(Mount):
    def __init__(self, world: MappedWorld, number: int) -> None:
        super().__init__(world, number)
        self.servers = WaitingServers(world)
        self.pages = PageCache(world.chance, world.counts, is_recent=world.chance.random() < 0.5)

    async def run(self, *, task_status) -> None:
        compiled = CompiledPart(believed=lambda: bool(self.client.metadata.left_s()))
        handles = OpenHandles(native=compiled, mappings=Mappings(is_recording=True))
        async with self.serving(handles, self.pages, compiled) as (parts, nursery):
            self.client, self.files = Client(parts, compiled), parts.vfs.files
            mapped = MappedPages(handles, self.pages, self.files)
            self.pages.attach(mapped, self.files, nursery)
            nursery.start_soon(parts.vfs.attributes.poll_unleased)
            nursery.start_soon(page_records.PageRecords(handles, mapped.collect).run)
            task_status.started()


class Rank:
    """A program that maps one file, and owns every second row of it."""

    def __init__(self, mount: MappingMount, name: str) -> None:
        self.mount, self.world, self.pages = mount, mount.world, mount.pages
        self.name, self.ino = name, self.world.files[name]
        self.chance = random.Random(self.world.chance.random())
        self._places = range(mount.number * ROW_BYTES, self.world.size_bytes, WRITERS * ROW_BYTES)
        self._stored: dict[int, int] = {}

    async def run(self) -> None:
        while not self.world.is_quiet:
            number, caching = await self.mount.files.open(ROOT, self.ino, os.O_RDWR)
            self.pages.numbers[self.ino] = number
            if not caching.keep:
                await self.pages.drop(self.ino)
            for _ in range(self.chance.randint(1, 3)):
                await self._round(number)
            await self.mount.client.close(number)
            await self._pause()

    async def _round(self, number: int) -> None:
        for at in self.chance.sample(self._places, self.chance.randint(1, self.world.rows_max)):
            if (found := await self.pages.load(self.ino, at, ROW_BYTES)) != row(self._stored.get(at, 0)):
                raise Broken(f"{self.name}@{at}: its owner reads {found[:8]!r} for {self._stored.get(at, 0)}")
            self._stored[at] = next(self.world.numbers)
            await self.pages.store(self.ino, at, row(self._stored[at]))
            if self.chance.random() < 0.03:
                await self.pages.write_back(self.ino)
        await self._pause()
        await self.pages.sync(self.ino)
        await self.mount.files.fsync(number)
        self.world.synced[self.name] |= self._stored
        self.world.counts["rounds"] += 1

    async def _pause(self) -> None:
        await trio.sleep(self.chance.choice((0, 0.01, 0.1, 1.2)))


class MappedWorld(World):
    mount_kind, mount_count = MappingMount, WRITERS + 1

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.is_full = seed % 3 != 2
        self.size_bytes = PAGE * self.chance.choice((2, 6, 20))
        self.rows_max = self.chance.choice((4, 20, 60))
        self.names = [f"f{number}" for number in range(self.chance.choice((1, 3, 4)))]
        self.limits = {
            "KEPT_BYTES_MAX": self.chance.choice((1, 16 * KIB, 128 * MIB)),
            "RENEW_S": self.chance.choice((0.1, 300.0)),
            "LOOK_S": self.chance.choice((0.02, 0.3)),
        }
        self.numbers = count(1)
        self.synced: dict[str, dict[int, int]] = {name: {} for name in self.names}

    async def work(self, seconds: float) -> None:
        async with self.running():
            for name in self.names:
                data = row(0) * (self.size_bytes // ROW_BYTES)
                self.files[name] = await self.mounts[-1].client.write_file(name.encode(), data)
            await self.mounts[-1].client.pending.commit_closed()
            for chore, pause_s in ((self._compact, 0.7), (self._delete_early, 0.1), (self._check_rows, 3.0)):
                self.nursery.start_soon(self._repeat, chore, pause_s)
            await self._run_ranks(seconds)
            await self._check_rows()

    async def _run_ranks(self, seconds: float) -> None:
        with trio.move_on_after(seconds + ENDED_S):
            async with trio.open_nursery() as ranks:
                for mount in self.mounts[:WRITERS]:
                    for name in self.names:
                        ranks.start_soon(Rank(mount, name).run)
                await trio.sleep(seconds)
                self.is_quiet = True
            return
        raise Broken(f"programs still wait after {ENDED_S:g} s")

    async def _repeat(self, chore, pause_s: float) -> None:
        while True:
            await trio.sleep(self.chance.expovariate(1 / pause_s))
            await chore()

    async def _check_rows(self) -> None:
        for name in self.names:
            synced = dict(self.synced[name])
            data = await self.mounts[-1].client.read_file(name.encode())
            for at, number in synced.items():
                if (found := data[at : at + ROW_BYTES]) != row(int(found[:8])) or int(found[:8]) < number:
                    raise Broken(f"{name}@{at}: {number} was synced, and the row is {found!r}")

    async def _compact(self) -> None:
        """As mds/space/compaction.py."""
        ino = self.files[self.chance.choice(self.names)]
        with self.group.store.read() as txn:
            inode = reads.getattr_(txn, m.GetAttr(ino)).inode
            chunks = {one.chunk for one in extents.visible(txn, inode, 0, self.size_bytes) if not one.is_inline}
        order = Compact(ino, inode.pool, 0, self.size_bytes, tuple(sorted(chunks)), with_inline=True, is_own=True)
        with suppress(ShoalError):
            done = await self.chance.choice(self.mounts).calls._compact(None, order, None)
            self.counts["compactions"] += bool(done.size_bytes)
        await trio.sleep(self.chance.random())
        for mount in self.mounts:
            await mount.calls._forget_extents(None, m.InodeList((ino,)), None)

    async def _delete_early(self) -> None:
        """As mds/space/early_deletion.py."""
        if not self.is_full:
            return
        with self.group.store.read() as txn:
            garbage = {chunk for _, chunk in scans.garbage_before(txn, U64_MAX, 100_000)}
        garbage &= {chunk for held in self.servers.chunks.values() for chunk in held}
        for mount in self.mounts:
            await trio.sleep(0.002)
            garbage -= set((await mount.calls._list_needed(None, m.ChunkList(tuple(sorted(garbage))), None)).chunks)
        await trio.sleep(self.chance.choice((0.0, 0.05)))
        self.counts["deleted early"] += len(garbage)
        for held in self.servers.chunks.values():
            for chunk in garbage:
                held.pop(chunk, None)
        self.chance.choice(self.mounts).client.data_path._cache.clear()


def simulate(seed: int, seconds: float = 12.0) -> MappedWorld:
    """Run one history. Raises Broken."""

    async def work(world: MappedWorld) -> None:
        with mock.patch.multiple(page_records, **world.limits):
            await world.work(seconds)

    return run_world(MappedWorld, seed, work)
