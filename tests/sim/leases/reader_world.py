"""The world of coherence_world.py with readers that lag, restart from an older state and are cut off.

Mounts lease directories and forget what they have cached, so that readers answer often. Files have names in several
directories. The promise is the same: each answer was the truth at some moment of its call.
"""

import random
from bisect import bisect_right
from contextlib import contextmanager

import trio

from harness.in_process.memory_store import MemoryTxn
from harness.in_process.metadata import CLUSTER
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.write_set import child_of
from shoalfs.mds.readers.service import ReaderService
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import PROTOCOL_VERSION, Hello
from sim.leases.coherence_world import NAMES, CoherenceWorld

READERS = ("memory:reader1", "memory:reader2", "memory:reader3")
DIRECTORIES = 4


class ReaderWorld(CoherenceWorld):
    mount_count = 4

    def __init__(self, seed):
        super().__init__(seed)
        self.names = []
        self._times, self._states = [0.0], [self.group.store.rows.copy()]

    def _note_truth(self):
        self._times.append(now := trio.current_time())
        self._states.append(self.group.store.rows.copy())
        with self.group.store.read() as txn:
            for name in self.names:
                self._note(("name", name), child_of(txn, *name), now)
            for ino in self.inos:
                self._note(("inode", ino), inodes.load(txn, ino).mode, now)

    async def run(self, seconds, kinds):
        async with trio.open_nursery() as nursery:
            for address in READERS:
                nursery.start_soon(self._serve_reader, address, random.Random(self.chance.random()))
            await super().run(seconds, kinds)
            nursery.cancel_scope.cancel()

    async def _serve_reader(self, address, chance):
        @contextmanager
        def view():
            as_of = min(trio.current_time() - lag_s, cut_at)
            yield MemoryTxn(self._states[max(0, bisect_right(self._times, as_of) - 1)])

        while True:
            lag_s, cut_at = chance.choice((0, 0, 0.01, 0.3, 3)), trio.current_time() + chance.expovariate(1 / 3)
            ReaderService(view).install(service := Service())
            with trio.move_on_after(chance.expovariate(1 / 8)):
                await serve(Carriers(self.fabric), address, service, Hello(PROTOCOL_VERSION, CLUSTER, m.MDS, address))
            await trio.sleep(chance.choice((0, 0, 0.5)))

    async def _make_files(self, mount):
        await super()._make_files(mount)
        metadata = mount.metadata
        await metadata.read(m.RELEASE, m.Release(metadata.session, tuple(self.inos)))
        for number in range(DIRECTORIES):
            made = await metadata.mutate(m.Op.MKDIR, m.Mkdir(ROOT, ROOT_INODE, b"%d" % number, 0o755), m.Entry)
            self.names += [(made.inode.ino, name) for name in NAMES]
        for name in self.names[::2]:
            await metadata.mutate(m.Op.LINK, m.Link(ROOT, self.chance.choice(self.inos), *name), m.Entry)
        for state in self.group.states.values():
            state.readers = lambda: READERS

    async def _use(self, mount):
        chance = random.Random(self.chance.random())
        while True:
            await trio.sleep(chance.expovariate(1 / 0.03))
            try:
                with trio.move_on_after(0.003 if mount.linux.device.stops else chance.choice((0.003, 30, 30, 30))):
                    await self._do_one(mount, chance)
            except ShoalError as error:
                self.counts[type(error).__name__] += 1

    async def _do_one(self, mount, chance):
        draw, name, ino = chance.random(), chance.choice(self.names), chance.choice(self.inos)
        metadata, asked, (directory, _) = mount.metadata, trio.current_time(), name
        if mount.number == 3:  # the simulated kernel has no link(2)
            await trio.sleep(3 * draw)
            await mount._change(metadata.mutate(m.Op.LINK, m.Link(ROOT, ino, *name), m.Entry), ("name", name))
        elif draw < 0.2:
            await metadata.getattr(directory)
            await metadata.readers.lease([directory])
        elif draw < 0.45:
            self.check_answer(("name", name), await mount.linux.lookup(name), asked, mount)
        elif draw < 0.6:
            self.check_answer(("inode", ino), (await mount.linux.stat(ino)).mode, asked, mount)
        elif draw < 0.85:
            metadata._cache._forget_names(directory)
            self._check_entry(name, await metadata.lookup(ROOT, *name), asked, mount)
        elif draw < 0.95:
            entries = (await metadata.readdir(m.ReadDir(ROOT, directory, 0, 10))).entries
            self._check_entry(name, {one.name: one.inode for one in entries}.get(name[1]), asked, mount)
        elif draw < 0.99:
            await mount.touch(ino)
        else:
            await mount._change(mount.linux.unlink(name), ("name", name))

    def _check_entry(self, name, inode, asked, mount):
        self.check_answer(("name", name), inode and inode.ino, asked, mount)
        if inode is not None:
            self.check_answer(("inode", inode.ino), inode.mode, asked, mount)
