"""Connects a client of the filesystem to its cluster: the session, the metadata cache under its leases, and the files.

Mounts and the Python client use it. The order at the end: the caller commits what is written, then the session is
closed, then the connections.
"""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

import trio

from shoalfs.base.errors import Overloaded
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Nothing
from shoalfs.base.speeds import Work
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.client.messages import GET, GET_MANY, PUT, PUT_CHAIN, PUT_MANY
from shoalfs.chunkserver.client.node_cache import CachePaths, NodeCache
from shoalfs.fs.base.profile import Sources
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.meters import Meters
from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds import messages as m
from shoalfs.mds.client.ledger import Ledger
from shoalfs.mds.client.session import MdsClient, SessionOwner, SessionStart, open_session
from shoalfs.mds.messages.change_log import LIST_UNFINISHED
from shoalfs.mds.messages.space import COMPACT, FORGET_EXTENTS, LIST_NEEDED, Compact, Compacted
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.path_state import PathState
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.session import PROTOCOL_VERSION, Hello


@dataclass(frozen=True, slots=True)
class Connection:
    parts: Parts
    calls: Dispatcher
    meters: Meters  # the caller runs them


@dataclass(frozen=True, slots=True)
class Cluster:
    """Where to connect. ``nodes``: addresses of metadata nodes, at least one. ``id``: 16 bytes, or empty to accept any
    cluster at these addresses."""

    nodes: tuple[str, ...]
    id: bytes
    carriers: Carriers
    cache: str = ""  # the directory of this machine's cache of chunks
    machine: str = ""  # for a further filesystem: the directory of this machine's files, whose table names its nodes


class Dispatcher:
    """Passes the calls of the leader and of the session to ``parts``. These are made once the session is open; until
    then nothing is cached or written. A process that continues a session answers the leader only when it knows what the
    session has."""

    def __init__(self, handles: OpenHandles, ledger: Ledger) -> None:
        self.parts: Parts | None = None
        self._handles = handles
        self._ledger = ledger
        self._large_turn = trio.Lock()  # large compactions take turns
        self.service = Service()
        self.service.add(m.INVALIDATE, self._invalidate)
        self.service.add(m.WRITE_BACK, self._write_back)
        self.service.add(m.LIST_WRITTEN, self._list_written)
        self.service.add(LIST_UNFINISHED, self._list_unfinished)
        self.service.add(LIST_NEEDED, self._list_needed)
        self.service.add(COMPACT, self._compact)
        self.service.add(FORGET_EXTENTS, self._forget_extents)
        self.owner = SessionOwner(
            opens=handles.reported,
            writes=lambda: self.parts.pending.leased_inodes() if self.parts else (),
            claims=lambda: self.parts.pending.claimed_names() if self.parts else (),
            ranges=lambda: self.parts.pending.ranges.reported() if self.parts else (),
            take_used=lambda: self.parts.core.metadata.take_used() if self.parts else (),
            on_new_leader=self._meet_new_leader,
            on_lost=lambda: self.parts.session_lost() if self.parts else None,
            on_locks_lost=self._lose_locks,
            is_pending=lambda ino: self.parts.pending.is_private(ino) if self.parts else False,
            is_leased=lambda ino: self.parts.pending.is_leased(ino) if self.parts else False,
            read_bytes=self._read_bytes,
            open_files=lambda: self.parts.pending.closing.count_open() if self.parts else 0,
            slow=lambda: self.parts.core.files.slow_targets.report() if self.parts else (),
            reserves=lambda: self.parts.reserves if self.parts else False,
            maps_files=lambda: handles.mappings.is_recording,
            extra=lambda: self.parts.core.files.reservation.report_extra() if self.parts else (0, 0),
            fenced=lambda: self.parts.core.files.fence.names() if self.parts else (),
            unacknowledged=lambda: self.parts.core.files.losses.count if self.parts else None,
            lost=lambda: self.parts.pending.counts.lost if self.parts else 0,
        )

    def read_on(self, path: PathState) -> Work:
        return self.parts.core.files.engine.work_on(path) if self.parts else Work()

    def _read_bytes(self) -> int:
        if self.parts is None:
            return 0
        self.parts.core.files.engine.count()
        return Sources.counted(self.parts.core.files.counters).chunk_bytes

    def _lose_locks(self, inos: Iterable[InodeId]) -> None:
        if self.parts:
            self.parts.pending.drain(None)
        self._handles.lose(inos)

    async def _meet_new_leader(self) -> None:
        if self.parts:
            await self.parts.meet_new_leader()

    async def _invalidate(self, call: Call, request: m.Invalidate, payload: memoryview) -> m.Invalidated:
        await self._ledger.wait_restored()
        if request.credits and self.parts:
            self.parts.pending.credits.quota_set()
        return await self.parts.core.metadata.handle_invalidate(request) if self.parts else m.Invalidated()

    async def _write_back(self, call: Call, request: m.WriteBack, payload: memoryview) -> m.WrittenBack:
        await self._ledger.wait_restored()
        return await self.parts.pending.handle_write_back(request) if self.parts else m.WrittenBack(done=True)

    async def _list_needed(self, call: Call, request: m.ChunkList, payload: memoryview) -> m.ChunkList:
        await self._ledger.wait_restored()
        return m.ChunkList(tuple(self._handles.mappings.needed_among(request.chunks)))

    async def _compact(self, call: Call, order: Compact, payload: memoryview) -> Compacted:
        await self._ledger.wait_restored()
        if self.parts is None:
            raise Overloaded("the client is starting")
        if not (order.is_own or self.parts.compacts_for_others):
            return Compacted(None)
        return Compacted(
            await self.parts.core.files.mover(in_reserves=order.may_use_reserves).compact(order, self._large_turn)
        )

    async def _forget_extents(self, call: Call, request: m.InodeList, payload: memoryview) -> Nothing:
        await self._ledger.wait_restored()
        for ino in request.inos:
            if self.parts and (file := self.parts.core.files.peek(ino)) is not None:
                file.compacted()
                self._handles.invalidator.contents(ino)
                self._handles.mappings.compacted(ino)
        return Nothing()

    async def _list_written(self, call: Call, request: m.InodeList, payload: memoryview) -> m.InodeList:
        """Report to the leader which of these files are open for writing here."""
        await self._ledger.wait_restored()
        return m.InodeList(tuple(self._handles.open_for_writing().intersection(request.inos)))

    async def _list_unfinished(self, call: Call, request: m.InodeList, payload: memoryview) -> m.InodeList:
        """As :meth:`_list_written`, and also the closed files with changes that are not committed yet."""
        await self._ledger.wait_restored()
        if self.parts is None:
            return request
        opened, files, pending = self._handles.open_for_writing(), self.parts.core.files, self.parts.pending
        return m.InodeList(
            tuple(ino for ino in request.inos if ino in opened or files.is_dirty(ino) or pending.has_changed(ino))
        )


@asynccontextmanager
async def connect(
    cluster: Cluster,
    name: str,
    label: str,
    handles: OpenHandles,
    make_parts: Callable[[MdsClient, ChunkClient], Parts],
    start: SessionStart,
    on_removed: Callable[[], None] = lambda: None,
) -> AsyncIterator[Connection]:
    """Open the network and a session, build the client's parts, and yield them.

    ``name`` names the connections, ``label`` the session, both for operators. ``on_removed`` is called if the
    filesystem is removed. Raises ShoalError if no metadata node responds within the timeout of ``start``.
    """
    if cluster.machine:
        from shoalfs.mds.client.filesystems import find_nodes

        files = MachineFiles(cluster.machine)
        start = replace(start, find_nodes=partial(find_nodes, files, cluster.carriers, cluster.id, on_removed))
    hello, calls = Hello(PROTOCOL_VERSION, cluster.id, m.CLIENT, name), Dispatcher(handles, start.ledger)
    puts = PUT, PUT_MANY, PUT_CHAIN
    calls.owner.on_cleartext = calls.service.cleartext.follow
    async with (
        open_network(
            cluster.carriers,
            hello,
            calls.service,
            parallel=puts,
            read_on=calls.read_on,
            cleartext=(*puts, GET, GET_MANY),
        ) as network,
        open_session(network, cluster.nodes, label, owner=calls.owner, start=start) as session,
    ):
        cache = NodeCache(CachePaths(cluster.cache), network, session.permits) if cluster.cache else None
        chunks = ChunkClient(network, session.permits, cache)
        calls.parts = parts = make_parts(session, chunks)
        yield Connection(parts, calls, Meters(session, name))
