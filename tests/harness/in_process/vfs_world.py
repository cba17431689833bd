"""A cluster in this process over the memory carrier, and mounts of it without a kernel: real services, real disks."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import trio

from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.no_engine import NoEngine
from harness.in_process.node_options import node_options
from harness.in_process.settings import settings_of
from harness.native.compiled_part import CompiledPart
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import SESSION_TTL_MS
from shoalfs.chunkserver.server import ServerOptions
from shoalfs.chunkserver.server import run as run_chunkserver
from shoalfs.chunkserver.target.target_manager import TargetOptions
from shoalfs.client.no_kernel import NoKernel
from shoalfs.fs.base.interfaces import Chunks, ThreadState
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.connection import Cluster, connect
from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds.client.session import MdsClient, SessionStart
from shoalfs.mds.messages import ROOT_CREDENTIALS, ClusterMap, TargetState
from shoalfs.mds.server import MdsOptions
from shoalfs.mds.server import run as run_mds
from shoalfs.transport.carriers.addresses import Carriers

MDS = "memory:mds"


@dataclass
class Kernel(NoKernel):
    """Writes down what the kernel would be told."""

    pages: list[InodeId] = field(default_factory=list)
    attributes: list[InodeId] = field(default_factory=list)
    names: int = 0
    threads: dict[int, ThreadState] = field(default_factory=dict)
    forgetting: set[InodeId] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.stale_tables = (self.forgetting,)

    def is_forgetting(self, ino: InodeId) -> bool:
        return ino in self.forgetting

    def forget_names(self) -> None:
        self.names += 1

    def forget_pages(self, ino: InodeId) -> None:
        self.pages.append(ino)

    def forget_attributes(self, ino: InodeId) -> bool:
        self.attributes.append(ino)
        return True

    async def wait_for_pages(self, ino: InodeId) -> None:
        await trio.lowlevel.checkpoint()
        self.forgetting.discard(ino)

    async def thread_states(self, threads) -> dict[int, ThreadState]:
        return {thread: self.threads.get(thread, ThreadState("S", 0)) for thread in threads}


class Inside:
    """The parts of a mount, for tests that look into them."""

    def __init__(self, parts: Parts) -> None:
        core, pending = parts.core, parts.pending
        self.parts, self.vfs, self.pending = parts, parts.vfs, pending
        self.session, self.cache, self.metadata, self.data_path = core.session, core.cache, core.metadata, core.files
        self.handles, self.releases, self.kernel = core.handles, core.releases, core.kernel
        self.queue, self.closes, self.commits = pending._queue, pending._closes, pending._commits
        self.directories, self.entries, self.recalls = pending._own.directories, pending._own.entries, pending._recalls
        self.new_files, self.sender = self.queue.files, pending._sender


class Client(Inside):
    """One mount without a kernel."""

    def __init__(self, parts: Parts, compiled: CompiledPart) -> None:
        super().__init__(parts)
        self.compiled = compiled
        self._made = 0

    async def write_file(self, name: bytes, data: bytes, parent: InodeId = ROOT_INODE) -> InodeId:
        inode, number, _ = await self.vfs.create(ROOT_CREDENTIALS, parent, name, 0o644, os.O_WRONLY | os.O_CREAT)
        await self.vfs.files.write(number, 0, data)
        await self.close(number)
        return inode.ino

    async def read_file(self, name: bytes, parent: InodeId = ROOT_INODE) -> bytes:
        inode = await self.vfs.lookup(ROOT_CREDENTIALS, parent, name)
        number, _ = await self.vfs.files.open(ROOT_CREDENTIALS, inode.ino, os.O_RDONLY)
        data = bytes(await self.vfs.files.read(number, 0, 1 << 30))
        await self.close(number)
        return data

    async def open(self, name: bytes, flags: int) -> tuple[int, bool]:
        """The handle, and whether the kernel may keep its pages."""
        inode = await self.vfs.lookup(ROOT_CREDENTIALS, ROOT_INODE, name)
        number, caching = await self.vfs.files.open(ROOT_CREDENTIALS, inode.ino, flags)
        return number, caching.keep

    async def make(self, name: bytes, parent: InodeId = ROOT_INODE, flags: int = os.O_RDWR) -> tuple[InodeId, int]:
        """Create a file and leave it open: its inode and its handle."""
        inode, number, _ = await self.vfs.create(ROOT_CREDENTIALS, parent, name, 0o644, flags | os.O_CREAT)
        return inode.ino, number

    async def own(self, directory: InodeId) -> None:
        """Fill the directory until this mount has it to itself."""
        with trio.fail_after(10):
            while not (self.metadata.has_write_lease(directory) and self.cache.is_complete(directory)):
                await self.write_file(b"own%d" % self._made, b"", directory)
                self._made += 1
                await trio.sleep(0.01)

    async def close(self, number: int) -> None:
        await self.vfs.files.flush(number)
        await self.vfs.files.release(number)


@dataclass
class World:
    """The services; ``client()`` mounts. ``is_ordered``: with the settings of a new cluster, unless it is given others;
    otherwise with durable names and closes that commit."""

    carriers: Carriers
    mds_options: MdsOptions
    nursery: trio.Nursery
    is_ordered: bool = True
    mds_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    mds_ended: trio.Event = field(default_factory=trio.Event)

    async def start_mds(self) -> None:
        """Start the metadata node; returns when it answers."""
        await self.nursery.start(self._run_mds)

    async def _run_mds(self, task_status: trio.TaskStatus[str]) -> None:
        self.mds_ended = trio.Event()
        with trio.CancelScope() as self.mds_scope:
            await run_mds(self.mds_options, self.carriers, task_status=task_status)
        self.mds_ended.set()

    async def start_chunkserver(self, path: Path, number: int, size_bytes: int | None = None) -> None:
        target = TargetOptions(str(path / f"target{number}"), size_bytes)
        options = ServerOptions(f"node{number}", f"memory:chunks{number}", (target,), (MDS,))
        await self.nursery.start(run_chunkserver, options, self.carriers)

    async def stop_mds(self) -> None:
        """End it as a signal would; :meth:`start_mds` begins where it stopped."""
        self.mds_scope.cancel()
        await self.mds_ended.wait()

    @asynccontextmanager
    async def client(
        self,
        *,
        durable_close: bool = False,
        ordered_names: bool | None = None,
        ordered_close: bool | None = None,
        notes_reads: bool | None = None,
        is_active: bool = True,
    ) -> AsyncIterator[Client]:
        """``is_active`` False: the extension neither creates nor loads files.

        Unlike a real mount, it commits nothing at its end, and a close may return before its commit. So await
        ``parts.commit_all()`` if its changes have to outlast it.
        """
        if ordered_names is None and ordered_close is None:
            ordered_close = self.is_ordered
        compiled = CompiledPart()
        handles = OpenHandles(native=compiled)
        options = settings_of(
            durable_close=durable_close,
            ordered_names=bool(ordered_names or ordered_close),
            ordered_close=bool(ordered_close),
            notes_reads=notes_reads,
        )

        def make_parts(session: MdsClient, chunks: Chunks) -> Parts:
            engine = NoEngine.of_parts(session, options)
            return Parts(session, chunks, handles, Kernel(), options, compiled if is_active else None, engine=engine)

        async with (
            connect(Cluster((MDS,), b"", self.carriers), "test", "test", handles, make_parts, SessionStart()) as made,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(made.parts.run)
            yield Client(made.parts, compiled)
            nursery.cancel_scope.cancel()


def _is_ready(cluster_map: ClusterMap, chunkservers: int) -> bool:
    """A chunkserver registers after it has started, and a map that was restored has its groups before that."""
    up = [target for target in cluster_map.targets if target.state == TargetState.UP]
    return len(up) >= chunkservers and bool(cluster_map.groups)


@asynccontextmanager
async def world(
    path: Path,
    *,
    chunkservers: int = 2,
    replicas: int = 2,
    session_ttl_ms: int = SESSION_TTL_MS,
    is_ordered: bool = True,
    target_bytes: int | None = None,
) -> AsyncIterator[World]:
    """One metadata node and chunkservers with one target each, below ``path``."""
    carriers = Carriers(MemoryFabric())
    async with trio.open_nursery() as nursery:
        options = node_options(str(path / "mds"), MDS, replicas=replicas, session_ttl_ms=session_ttl_ms)
        ready = World(carriers, options, nursery, is_ordered)
        await ready.start_mds()
        for number in range(chunkservers):
            await ready.start_chunkserver(path, number, target_bytes)
        async with ready.client() as client:
            with trio.fail_after(10):
                while not _is_ready(await client.session.refresh_map(), chunkservers):
                    await trio.sleep(0.05)
        yield ready
        nursery.cancel_scope.cancel()
