"""One real chunkserver in this process, with a stand-in for the metadata service, and a client."""

from contextlib import asynccontextmanager

import msgspec
import trio

from chunkserver_support import CLUSTER, hash_of
from harness.in_process.memory_carrier import MemoryFabric
from shoalfs.base.errors import (
    NotLeader,
)
from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.chunkserver import server
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.server import ServerOptions
from shoalfs.chunkserver.target.target_manager import TargetOptions
from shoalfs.mds import messages as m
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.unix import UnixCarrier
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

MIB = 1 << 20


class FakeMds:
    """Registers targets and answers heartbeats. ``leading`` False: sends everybody to memory:leader."""

    def __init__(self) -> None:
        self.targets: dict[bytes, m.Target] = {}
        self.heartbeats: list[m.Heartbeat] = []
        self.delete: dict[TargetId, tuple[ChunkId, ...]] = {}
        self.copy: dict[TargetId, tuple[m.CopyOrder, ...]] = {}
        self.forget = False
        self.leading = True
        self.beat = trio.Event()
        self.service = Service()
        self.service.add(m.MUTATE, self._mutate)
        self.service.add(m.HEARTBEAT, self._heartbeat)
        self.service.add(m.GET_MAP, self._map)

    def target(self, number: int) -> m.Target:
        return next(target for target in self.targets.values() if target.id == number)

    async def wait_beats(self, count: int) -> m.Heartbeat:
        """Wait for that many further heartbeats; the last one."""
        for _ in range(count):
            self.beat = trio.Event()
            await self.beat.wait()
        return self.heartbeats[-1]

    async def _mutate(self, call, request, payload) -> m.Mutated:
        if not self.leading:
            raise NotLeader("memory:leader")
        assert request.session == 0
        (command,) = request.commands
        assert command.op == m.Op.REGISTER_TARGET
        asked = msgspec.msgpack.decode(command.body, type=m.RegisterTarget)
        old = self.targets.get(asked.uuid)
        number, epoch = (old.id, old.epoch + 1) if old else (TargetId(len(self.targets) + 1), 1)
        target = m.Target(number, asked.uuid, asked.node, asked.address, epoch, m.TargetState.UP, asked.capacity_bytes)
        self.targets[asked.uuid] = target
        body = msgspec.msgpack.encode(m.TargetRegistered(target, 1))
        return m.Mutated(1, (m.Outcome(0, "", msgspec.Raw(body)),))

    async def _heartbeat(self, call, request, payload) -> m.HeartbeatReply:
        if not self.leading:
            raise NotLeader("memory:leader")
        self.heartbeats.append(request)
        orders = []
        for report in request.targets:
            self.delete[report.target] = tuple(
                chunk for chunk in self.delete.get(report.target, ()) if chunk not in report.deleted
            )
            copy = self.copy[report.target] = tuple(
                order for order in self.copy.get(report.target, ()) if order.chunk not in report.copied
            )
            orders.append(m.TargetOrders(report.target, not self.forget, self.delete[report.target], copy))
        self.forget = False
        self.beat.set()
        return m.HeartbeatReply(1, tuple(orders))

    async def _map(self, call, request, payload) -> m.ClusterMap:
        return m.ClusterMap(CLUSTER, 1, (), tuple(self.targets.values()), ())


class Cluster:
    """One chunkserver with two targets, a metadata service, and a client."""

    def __init__(self, tmp_path, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.tmp_path = tmp_path
        self.fabric = MemoryFabric()
        self.carriers = Carriers(self.fabric, UnixCarrier())
        self.mds = FakeMds()
        self.server_scope = trio.CancelScope()
        self.server_done = trio.Event()
        self.client: ChunkClient

    def options(self, **changes) -> ServerOptions:
        defaults = {
            "node": "node1",
            "listen": "memory:cs",
            "targets": (
                TargetOptions(str(self.tmp_path / "a"), 16 * MIB),
                TargetOptions(str(self.tmp_path / "b"), 16 * MIB),
            ),
            "mds": ("memory:mds",),
        }
        return ServerOptions(**{**defaults, **changes})

    async def start_mds(self, address: str = "memory:mds", mds: FakeMds | None = None) -> None:
        hello = Hello(cluster_id=CLUSTER, role="mds", name="mds")
        await self.nursery.start(serve, self.carriers, address, (mds or self.mds).service, hello)

    async def start_server(self, **changes) -> None:
        self.server_scope = trio.CancelScope()
        self.server_done = trio.Event()

        async def run(*, task_status) -> None:
            with self.server_scope:
                await server.run(self.options(**changes), self.carriers, task_status=task_status)
            self.server_done.set()

        await self.nursery.start(run)

    async def stop_server(self) -> None:
        self.server_scope.cancel()
        await self.server_done.wait()

    async def put(self, target: int, chunk: int, data: bytes, *, durable: bool = False, **changes) -> m.Receipt:
        arguments = {
            "chunk": ChunkId(chunk),
            "ino": InodeId(1),
            "offset_bytes": 0,
            "payload": data,
            "chunk_hash": hash_of(data),
            "durable": durable,
            **changes,
        }
        return await self.client.put(self.mds.target(target), **arguments)

    async def get(self, target: int, chunk: int, data: bytes, offset: int = 0, length: int | None = None) -> bytes:
        view = await self.client.get(
            self.mds.target(target),
            chunk=ChunkId(chunk),
            chunk_bytes=len(data),
            chunk_hash=hash_of(data),
            offset_bytes=offset,
            length_bytes=len(data) - offset if length is None else length,
        )
        return bytes(view)


@asynccontextmanager
async def running(tmp_path, role: str = "client", **options):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(tmp_path, nursery)
        await cluster.start_mds()
        await cluster.start_server(**options)
        await cluster.mds.wait_beats(1)
        async with open_network(cluster.carriers, Hello(cluster_id=CLUSTER, role=role, name="test")) as network:
            cluster.client = ChunkClient(network)
            yield cluster
        nursery.cancel_scope.cancel()
