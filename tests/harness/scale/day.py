"""The routine work of a large job's day, one kind after the other and without the hours between, beside a quiet client.

The store begins with ``size.files`` shards (shards.py). The first of them are two old checkpoints.
"""

import bisect
import os

import trio

from harness.scale import files, shards
from harness.scale.peers import mutate
from harness.scale.quiet_client import session_at
from harness.scale.story import CLUSTER, Reporter, Story
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.base.method import Nothing
from shoalfs.cli.commands import dump, fsck
from shoalfs.mds import messages as m
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

RANKS_PER_MOUNT = 8
COMMITTED_TOGETHER = 250  # chunks: the most unwritten data that a mount keeps by default
ROOT = m.ROOT_CREDENTIALS


async def _synced(call, request, payload):
    return Nothing()


class Day(Story):
    awaits_comparison = False  # of all replicas by a new leader: that takes minutes, and the day goes on meanwhile

    def __init__(self, directory, size, nursery, network):
        super().__init__(directory, size, nursery, network)
        self.quiet = Reporter("quiet_client.py", self.addresses, directory / "quiet.log")
        self.operator = fsck.Operator(network, self.leader)
        self.removed = 0  # shards
        self.parent = self.snapshot = None
        for server in self.servers:
            server.address = f"unix:{directory}/{server.node}.sock"

    def stages(self):
        stages = [self.power_cut, self.mounting, self.rest, self.save, self.remove, self.remove_kept, self.expire]
        stages += [self.delete, self.dead_server, self.dump, self.fsck]
        stages += [self.failover] if self.size.nodes > 1 else []
        return [stage for stage in stages if stage.__name__ not in self.size.skipped]

    def fill(self, store, groups):
        shards.fill(store, groups, self.size.files)

    def chunks_of(self, group, groups):
        return shards.chunks_of(group, groups, range(self.removed, self.size.files))

    # --- stages ------------------------------------------------------------------------------------------------------

    async def power_cut(self):
        await super().power_cut()
        self.parent = (await self.leader.call(m.LOOKUP, m.Lookup(ROOT, ROOT_INODE, shards.DIRECTORY))).body.inode.ino
        await mutate(self.leader, m.Op.SET_UPKEEP, m.Upkeep(trash_retention_ms=1), m.Upkeep)
        await self.quiet.start()

    async def save(self):
        """All ranks commit as fast as the leader answers."""
        ranks = range(self.size.files, self.size.files + self.size.ranks)
        async with trio.open_nursery() as nursery:
            for at in range(0, len(ranks), RANKS_PER_MOUNT):
                nursery.start_soon(self._save_from_mount, ranks[at : at + RANKS_PER_MOUNT])
        await self._whole()

    async def remove(self):
        """The oldest checkpoint, through the trash."""
        async with session_at(self.addresses, "rm") as session:
            for shard in range(self.removed, self.removed + self.size.ranks):
                await session.mutate(m.Op.UNLINK, m.Unlink(ROOT, self.parent, shards.name_of(shard)), m.Unlinked)
        self.removed += self.size.ranks
        await self._until(lambda: self.status.trashed + self.status.orphans)

    async def remove_kept(self):
        """The next one, below a snapshot."""
        for server in self.servers:
            (service := Service()).add(m.SYNC_TARGET, _synced)
            hello = Hello(cluster_id=CLUSTER, role=m.CHUNKSERVER, name=server.node)
            await self.nursery.start(serve, Carriers.standard(None), server.address, service, hello)
        request = m.CreateSnapshot("nightly", self.parent, b"/" + shards.DIRECTORY, b"token")
        self.snapshot = (await self.leader.call(m.TAKE_SNAPSHOT, request, m.TAKE_MS)).body
        await self.remove()
        assert self.status.snapshots.held_bytes == self.size.ranks * shards.EXTENTS * shards.CHUNK_BYTES

    async def expire(self):
        await mutate(self.leader, m.Op.REMOVE_SNAPSHOT, m.RemoveSnapshot(self.snapshot.generation), Nothing)
        await self._until(lambda: self.status.snapshots.removing + self.status.snapshots.held_bytes)

    async def delete(self):
        """The grace period of the chunks of both checkpoints ends."""
        await mutate(self.leader, m.Op.SET_UPKEEP, m.Upkeep(deletions_due_ns=m.NOW), m.Upkeep)
        await self._until(lambda: self.status.garbage_chunks)
        disks, groups = {disk.id: disk for disk in self._disks()}, self.status.map.groups
        for group in groups:
            removed = shards.chunks_of(group.id, len(groups), range(self.removed))
            assert not any(disks[t].has(chunk) for t in group.targets for chunk in removed), f"{group} keeps garbage"
            await trio.lowlevel.checkpoint()

    async def dump(self):
        async with await trio.open_file(os.devnull, "wb") as nowhere:
            await dump.fetch(self.operator, nowhere.wrapped)
        await self._whole()

    async def fsck(self):
        """What the metadata nodes do for it: they check all rows, and classify the chunks of each disk; here of one."""
        inodes = 0
        async for page in fsck.read_check(self.operator, await fsck.open_check(self.operator)):
            assert not page.findings, page.findings
            inodes += page.inodes
        assert inodes == self.status.inodes
        assert set(await fsck._classify(self.operator, self._disks()[0].chunks)) == {m.ChunkClass.LINKED}
        await self._whole()

    # --- inside ------------------------------------------------------------------------------------------------------

    async def _save_from_mount(self, ranks):
        disks, map_ = {disk.id: disk for disk in self._disks()}, self.status.map
        epochs = {target.id: target.epoch for target in map_.targets}
        async with session_at(self.addresses, f"ranks-{ranks[0]}") as session:
            for rank in ranks:
                create = m.Create(ROOT, self.parent, shards.name_of(rank), 0o644, True)
                ino = (await session.mutate(m.Op.CREATE, create, m.Created)).inode.ino
                for first in range(0, shards.EXTENTS, COMMITTED_TOGETHER):
                    extents, receipts = [], []
                    for at in range(first, first + COMMITTED_TOGETHER):
                        sequence = await session.chunk_sequence()
                        group = map_.groups[sequence % len(map_.groups)]
                        extents.append(shards.extent_of(chunk := chunk_id(group.id, sequence), at))
                        for target in group.targets:
                            bisect.insort(disks[target].chunks, chunk)
                            receipts.append(m.Receipt(chunk, target, epochs[target], True, files.hash_of(chunk)))
                    request = m.CommitExtents(ino, tuple(extents), tuple(receipts))
                    assert (await session.mutate(m.Op.COMMIT_EXTENTS, request, m.Progress)).is_done
