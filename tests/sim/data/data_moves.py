"""Random histories of the data world in which files move between two pools and back.

The mover is the real one, with the real reader and writer of chunks. Before each of its requests and before each answer
the history may go on (`data_run.py`): clients write and remove the same files, servers die, groups move. The mover is
killed and fenced, and answers to it are lost.

Beside all promises of the data world: a move changes no byte and no attribute; what it links is on disk; what it
replaces is garbage, and stays for the grace period; and what it reports as moved has left its pool.
"""

from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import msgspec
import trio

from harness.in_process.no_engine import NoEngine
from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError
from shoalfs.base.ids import ChunkId, InodeId, PoolId, chunk_pg
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.fs.chunks import chunk_writer, encoding
from shoalfs.fs.chunks.bad_replica_reports import BadReplicaReports
from shoalfs.fs.chunks.chunk_reader import ChunkReader
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data.extent_mover import Control, ExtentMover
from shoalfs.mds import messages as m
from shoalfs.mds.client.outages import Outages
from shoalfs.mds.query import reads
from shoalfs.mds.store import keys, records
from shoalfs.transport.rpc.server import Reply
from sim.broken import Broken
from sim.data import data_promises as promises
from sim.data.data_run import SLOTS, History
from sim.data.data_server import Peers, Server
from sim.data.data_writer import POOL, WRITE_BYTES
from sim.leases.lease_group import run_history

MOVES = 8
STEPS_PER_MOVE_MAX = 25


async def _at_once(function: Any, *arguments: Any) -> Any:
    """Instead of a thread, whose end no seed decides."""
    return function(*arguments)


class Mover:
    """One process that moves files: the metadata service and the chunkservers as it sees them."""

    node_cache = None

    def __init__(self, history: MoveHistory) -> None:
        self.outages = Outages(trio.current_time)
        self.history, self.world = history, history.world
        nonce = b"mover %10d" % self.world.md.machine.applied_index
        self.session = self.world.md.do(m.OpenSession(nonce, "tests"), session=0).session
        self.map = self.world.md.map()
        self.life = trio.CancelScope()
        self.outcomes: list[int | ShoalError] = []  # none if it is killed

    async def move(self, inodes: Sequence[m.Inode], pool: PoolId) -> None:
        bad, counters = BadReplicaReports(self), Counter()
        reader = ChunkReader(self, self, bad, counters, NoEngine(self, 1 << 20))
        mover = ExtentMover(self, ChunkWriter(self, self, bad, counters), reader)
        with self.life, patch.object(chunk_writer, "prepare", self.prepare), patch("trio.to_thread.run_sync", _at_once):
            self.outcomes = await mover.move(inodes, pool, Control())

    async def prepare(self, payload: Sequence[memoryview], pool: m.Pool, **_: Any) -> encoding.Pieces:
        pieces = await encoding.prepare(payload, pool)
        self.history.payloads[pieces.chunk_hash] = b"".join(payload)
        return pieces

    def end(self) -> None:
        with self.world.md.store.read() as txn:
            is_alive = txn.get(keys.session(self.session)) is not None
        if is_alive:
            self.world.fence(self)

    async def travel(self, *, may_be_lost: bool = True) -> None:
        """A message is on its way."""
        history = self.history
        await trio.sleep(history.chance.random() / 100)
        if not history.meanwhile():
            return
        draw = history.chance.random()
        if draw < 0.01:
            history.met["mover killed"] += 1
            self.life.cancel()
            await trio.lowlevel.checkpoint()
        elif draw < 0.02:
            history.met["mover fenced"] += 1
            self.end()
        elif draw < 0.08 and may_be_lost:
            raise DeadlineExceeded

    # --- the metadata service ----------------------------------------------------------------------------------------

    async def refresh_map(self) -> m.ClusterMap:
        await self.travel(may_be_lost=False)
        self.map = self.world.md.map()
        return self.map

    async def read(self, method: Any, request: m.GetExtents) -> Reply[m.ExtentMap]:
        assert method is m.GET_EXTENTS
        await self.travel()
        page, _ = self.world.md.read(reads.get_extents, msgspec.structs.replace(request, count=SLOTS - 2))
        return Reply(page, memoryview(b""))

    async def chunk_sequence(self) -> int:
        return self.world.md.do(m.ReserveChunks(1), session=self.session).first_sequence

    async def mutate(self, op: m.Op, request: m.MergeExtents, reply: type) -> m.Committed:
        await self.travel()
        committed = self.history.replace(request, self.session)
        await self.travel()
        return committed

    # --- chunkservers ------------------------------------------------------------------------------------------------

    async def reach(self, target: m.Target) -> Server:
        await self.travel()
        server = self.world.by_id(target.id)
        if server is None or not self.world.reaches(server):
            raise PeerUnreachable
        return server

    async def get(self, target: m.Target, **wanted: Any) -> memoryview:
        return await ChunkClient(Peers([await self.reach(target)])).get(target, **wanted)

    def begin_put(self, *_: object) -> bool:
        return False

    async def put(self, target: m.Target, *, chunk: ChunkId, payload: Any, durable: bool, **more: Any) -> m.Receipt:
        server = await self.reach(target)
        data = payload if isinstance(payload, list | tuple) else [payload]
        await server.put(chunk=chunk, data=data, chunk_hash=more["chunk_hash"], durable=durable, replaces_other=False)
        if chunk in self.world.condemned:
            self.world.arrived_late.add(chunk)
        receipt = server.receipt(chunk, durable=durable)
        await self.travel()
        return receipt

    async def sync(self, target: m.Target, chunks: Sequence[ChunkId]) -> tuple[m.Receipt, ...]:
        server = await self.reach(target)
        await server.sync(chunks)
        receipts = tuple(server.receipt(chunk, durable=True) for chunk in chunks if chunk in server.disk)
        await self.travel()
        return receipts


class MoveHistory(History):
    def __init__(self, seed: int, pool: str) -> None:
        super().__init__(seed, pool, ("crash", "cut", "move", "disk"))
        self.world.now_ms = 1  # garbage of the time 0 counts as ordered away by an operator
        hot = self.world.pool
        self.cold = self.world.md.do(m.CreatePool("cold", hot.replicas, hot.data, hot.min_ack), session=0).pool.id
        self.world.copied = {}
        self.replaced_ms: dict[ChunkId, int] = {}
        self.payloads: dict[bytes, bytes] = {}  # what movers have stored, by its hash
        self.steps_left = 0

    def run_moves(self) -> None:
        """Raises Broken."""
        for number in range(MOVES):
            for _ in range(SLOTS):
                self.write_at_once()
            self.move_all(self.cold if number % 2 == 0 else POOL, STEPS_PER_MOVE_MAX)
            self.step()
            if number % 4 == 3:
                self.rest()
        outcomes = self.move_all(self.cold, 0)
        if self.elsewhere(self.cold) & {extent.chunk for ino, extent in self.world.linked() if ino in self.files}:
            raise Broken(f"a move without faults leaves chunks behind: {outcomes}")
        self.rest()

    def write_at_once(self) -> None:
        """So that there is much to move, and many a move meets a write."""
        group = self.chance.choice([group for group in self.world.md.map().groups if group.pool == POOL])
        offset = self.chance.randrange(SLOTS) * WRITE_BYTES
        self.world.write(group, set(group.targets), offset, self.chance.choice(self.files))

    def step(self) -> None:
        super().step()
        for chunk in self.world.condemned & self.replaced_ms.keys():
            if self.world.now_ms - self.replaced_ms.pop(chunk) < self.world.grace_ms:
                raise Broken(f"chunk {chunk:x} was moved, and is to be deleted while readers may know only it")

    def meanwhile(self) -> bool:
        """Perhaps the others go on. Returns whether they did."""
        if not self.steps_left or self.chance.random() > 0.25:
            return False
        self.steps_left -= 1
        if self.chance.random() < 0.3:
            self.write_at_once()
        with ThreadPoolExecutor(1) as thread:  # a server that rebuilds a fragment runs a loop of its own
            thread.submit(self.step).result()
        return True

    def move_all(self, pool: PoolId, steps: int) -> list[int | ShoalError]:
        self.steps_left = steps
        mover, inodes, before = Mover(self), [self.inode(ino) for ino in self.files], self.elsewhere(pool)
        run_history(self.chance.getrandbits(32), lambda: mover.move(inodes, pool))
        outcomes = mover.outcomes
        mover.end()
        done = {inode.ino for inode, outcome in zip(inodes, outcomes, strict=False) if isinstance(outcome, int)}
        for ino, extent in self.world.linked():
            if ino in done and extent.chunk in before:
                raise Broken(f"inode {ino} was moved, and still has chunk {extent.chunk:x}")
        return outcomes

    def replace(self, request: m.MergeExtents, session: int) -> m.Committed:
        """Apply the mover's command. Raises its refusal."""
        world = self.world
        world.copied[request.extent.chunk] = self.payloads[request.extent.chunk_hash]
        before = self.as_programs_see(request.ino)
        try:
            committed = world.md.do(request, session=session)
        except ShoalError as error:
            self.met[type(error).__name__] += 1
            raise
        if self.as_programs_see(request.ino) != before:
            raise Broken(f"a move has changed the bytes or attributes of inode {request.ino}")
        promises.check_linked(world, request.extent.chunk, durable=True)
        world.promised.add(request.extent.chunk)
        for chunk in {piece.chunk for piece in request.pieces} - {extent.chunk for extent in world.extents()}:
            self.replaced_ms[chunk] = world.now_ms
            with world.md.store.read() as txn:
                if txn.get(keys.garbage(chunk)) is None:
                    raise Broken(f"chunk {chunk:x} was moved, and is neither used nor garbage")
        world.check()
        self.met["replaced"] += 1
        return committed

    def inode(self, ino: InodeId) -> m.Inode | None:
        with self.world.md.store.read() as txn:
            return records.INODE.load(txn, keys.inode(ino))

    def as_programs_see(self, ino: InodeId) -> tuple[m.Inode | None, bytearray]:
        data, inode = bytearray(SLOTS * WRITE_BYTES), self.inode(ino)
        for extent in (extent for owner, extent in self.world.linked() if owner == ino):
            part = self.world.bytes_of(extent.chunk)[extent.chunk_offset_bytes :]
            data[extent.offset_bytes : extent.end_bytes] = part[: extent.length_bytes]
        return inode and msgspec.structs.replace(inode, version=0, extents=0), data

    def elsewhere(self, pool: PoolId) -> set[ChunkId]:
        groups = promises.groups_of(self.world)
        return {extent.chunk for extent in self.world.extents() if groups[chunk_pg(extent.chunk)].pool != pool}


def history(seed: int, pool: str) -> MoveHistory:
    """Raises Broken, with the seed."""
    run = MoveHistory(seed, pool)
    try:
        run.run_moves()
    except Broken as error:
        raise Broken(f"seed {seed}, {pool}: {error}") from error
    return run
