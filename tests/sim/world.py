"""What all worlds of mounts share: the metadata service, chunkservers and mounts, and how a history begins and ends.

What is real: a mount from its VFS down to its session, the transport, and the metadata service with its leases. What
is not: Raft (leases/lease_group.py), the network (leases/lease_network.py), disks, and chunkservers, which are a
dictionary. A world adds its programs, its faults and its checks.

Tests name the seeds that find their planted bugs. So the order in which a world draws from ``chance``, and in which it
starts tasks, must not change without need.
"""

import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio

from harness.in_process.metadata import command
from harness.in_process.no_engine import NoEngine
from harness.in_process.settings import settings_of
from harness.native.compiled_part import CompiledPart
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.connection import Dispatcher
from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds import messages as m
from shoalfs.mds.client.ledger import NoLedger
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.cluster.map_store import load_map
from shoalfs.mds.model import extents, inline
from shoalfs.mds.model.store_format import Layout
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.query import reads
from sim.leases.lease_group import ADDRESSES, NODES, TTL_MS, Group, run_history, serve_node
from sim.leases.lease_network import Line, SimFabric, parts_of
from unit.fs.world import Servers

TTL_S = TTL_MS / 1000
_CAPACITY_BYTES = 1 << 40


class Mount:
    """The parts of one mount, behind a line of its own."""

    def __init__(self, world: World, number: int) -> None:
        self.world, self.number = world, number
        self.line = Line(random.Random(world.chance.random()))
        self.servers = world.servers  # as this mount reaches them

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        raise NotImplementedError

    @asynccontextmanager
    async def serving(
        self, handles: OpenHandles, kernel: Kernel, native: CompiledPart | None = None, **chosen: bool
    ) -> AsyncIterator[tuple[Parts, trio.Nursery]]:
        """Open a session, and run the parts until they are cancelled. ``chosen``: for `settings_of`."""
        options, self.calls = settings_of(clock=trio.current_time, **chosen), self._dispatcher(handles)

        def make(session: MdsClient) -> Parts:
            engine = NoEngine.of_parts(session, options)
            return Parts(session, self.servers, handles, kernel, options, native, engine=engine)

        async with (
            parts_of(self.world.fabric, self.line, ADDRESSES, f"mount{self.number}", self.calls, make) as parts,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(parts.run)
            yield parts, nursery

    def _dispatcher(self, handles: OpenHandles) -> Dispatcher:
        return Dispatcher(handles, NoLedger())

    def kill(self) -> None:
        """Nobody hears of it any more."""
        self.line.cut()


class World:
    mount_kind: type[Mount]
    mount_count = 3
    layout = Layout(chunk_bytes=1 << 20, inline_bytes_max=1_000)
    targets = (1, 2)
    calm_s = 3.0  # between two faults, on the average, of each task that makes them
    is_full = False  # its pool

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.fabric = SimFabric()
        self.group = Group(self.chance, self._note_truth, self.layout)
        self.counts: Counter[str] = Counter()
        self.files: dict[str, InodeId] = {}
        self.mounts: list[Any] = []
        self.is_quiet = False  # programs do nothing any more
        self._nodes: dict[int, trio.CancelScope] = {}
        for number in self.targets:
            self.register_target(number)
        with self.group.store.read() as txn:
            self.servers = Servers(load_map(txn))

    # --- what a world fills in ---------------------------------------------------------------------------------------

    async def run(self, seconds: float, kinds: Sequence[str]) -> None:
        """A random history, with faults of these kinds."""
        raise NotImplementedError

    def _note_truth(self) -> None:
        """A command was applied: what has it changed?"""

    async def _make_files(self, mount: Any) -> None:
        """Before the programs begin."""

    async def settle(self) -> None:
        """After the last program, while the mounts still run."""

    def check(self) -> None:
        """After the end. Raises Broken."""

    # --- beginning and end -------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Servers and mounts run in ``nursery`` until the block ends."""
        async with trio.open_nursery() as self.nursery:
            for node in NODES:
                await self._start_node(node)
            self.group.elect(NODES[0])
            if self.targets:
                self.nursery.start_soon(self._keep_targets_up)
            await self._start_mounts()
            yield
            self._stop_mounts()
            self.nursery.cancel_scope.cancel()

    async def _start_node(self, node: int) -> None:
        async def run(*, task_status: trio.TaskStatus[None]) -> None:
            with trio.CancelScope() as self._nodes[node]:
                await serve_node(self.group, self.fabric, node, task_status=task_status)

        await self.nursery.start(run)

    async def _keep_targets_up(self) -> None:
        """In the place of heartbeats."""
        while True:
            for state in self.group.states.values():
                for number in self.servers.chunks:
                    report = m.TargetReport(number, 1, _CAPACITY_BYTES, self.is_full * _CAPACITY_BYTES * 98 // 100, 0)
                    state.targets.report(report, int(trio.current_time() * 1000))
            await trio.sleep(1.0)

    def _make_mounts(self) -> None:
        self.mounts = self.mounts or [self.mount_kind(self, number) for number in range(self.mount_count)]

    async def _start_mounts(self) -> None:
        self._make_mounts()
        for mount in self.mounts:
            await self.nursery.start(mount.run)
        await self._make_files(self.mounts[0])

    def _stop_mounts(self) -> None:
        for mount in self.mounts:
            mount.kill()

    # --- faults ------------------------------------------------------------------------------------------------------

    def register_target(self, number: int, now_ns: int = 1) -> None:
        """As its chunkserver does at each start."""
        request = m.RegisterTarget(bytes([number]) * 16, f"node{number}", f"memory:c{number}", _CAPACITY_BYTES)
        _, (outcome,) = self.group.apply(encode_entry(now_ns, [(0, command(request, seq=0))]))
        assert not outcome.code

    async def replace_leader(self) -> None:
        """The mounts notice it at once."""
        node = next(node for node in NODES if node != self.group.leader)
        self.group.depose()
        self.group.elect(node)
        for mount in self.mounts:
            mount.line.reset()
        await trio.lowlevel.checkpoint()

    async def evict_session(self, session: SessionId) -> None:
        """`shoal session evict`"""
        if self.group.leader:
            with suppress(ShoalError):
                # The handler asks nothing of the call: who may evict was checked before it.
                await self.group.services[self.group.leader]._evict(None, m.EvictSession(session), memoryview(b""))

    # --- what is committed -------------------------------------------------------------------------------------------

    def _content(self, txn: Any, ino: InodeId) -> bytes:
        inode = reads.getattr_(txn, m.GetAttr(ino)).inode
        content = bytearray(inline.load(txn, ino).ljust(inode.size_bytes, b"\0"))
        for extent in extents.visible(txn, inode, 0, FILE_SIZE_BYTES_MAX):
            content[extent.offset_bytes : extent.end_bytes] = extent.data or self._stored(extent)
        return bytes(content)

    def _stored(self, extent: m.Extent) -> bytes:
        chunk = next(held[extent.chunk] for held in self.servers.chunks.values() if extent.chunk in held)
        return chunk[extent.chunk_offset_bytes :][: extent.length_bytes]


def run_world[W: World](kind: type[W], seed: int, script: Callable[[W], Awaitable[None]], **options: Any) -> W:
    """Make a world with these ``options``, and give it to ``script``, which starts it. Raises Broken."""

    async def main() -> W:
        await script(world := kind(seed, **options))
        return world

    return run_history(seed, main)


def simulate[W: World](
    kind: type[W], seed: int, seconds: float, kinds: Sequence[str], *, calm_s: float | None = None
) -> W:
    """Run one random history. Raises Broken."""

    async def run(world: W) -> None:
        world.calm_s = calm_s or world.calm_s
        await world.run(seconds, kinds)
        world.check()

    return run_world(kind, seed, run)


def play[W: World](kind: type[W], script: Callable[[W], Awaitable[None]], seed: int = 0, **options: Any) -> W:
    """Run one directed history: no program runs and nothing breaks but what the script says. Raises Broken."""

    async def run(world: W) -> None:
        async with world.running():
            await trio.sleep(0.1)  # until all have renewed their sessions
            await script(world)
            await world.settle()
        world.check()

    return run_world(kind, seed, run, **options)
