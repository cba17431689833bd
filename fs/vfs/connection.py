"""Connects a client of the filesystem to its cluster: the session, the metadata cache under its leases, and the files.

Mounts and the Python client use it. The order at the end: the caller commits what is written, then the session is
closed, then the connections.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import trio

from shoalfs.base.errors import PeerUnreachable, SessionGone
from shoalfs.base.limits import DIAL_TIMEOUT_MS
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.client.local_reads import LocalReads
from shoalfs.fs.base.interfaces import Chunks, Kernel
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.mds.client.ledger import Ledger
from shoalfs.mds.client.session import MdsClient, SessionOwner, SessionStart, open_session
from shoalfs.mds.messages import CLIENT, INVALIDATE, LIST_WRITTEN, WRITE_BACK, InodeList
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc import connection as rpc
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.link import Link
from shoalfs.transport.wire.session import PROTOCOL_VERSION, Hello

Q = TypeVar("Q")
A = TypeVar("A")


@dataclass(frozen=True, slots=True)
class Connection:
    """What :class:`~shoalfs.fs.vfs.parts.Parts` are made of. ``dial`` makes one more connection to an address, which
    is greeted and then belongs to the caller."""

    metadata: MetadataCache
    files: FileTable
    session: MdsClient
    local: LocalReads
    dial: Callable[[str], Awaitable[Link]]


@dataclass(frozen=True, slots=True)
class Cluster:
    """Where to connect. ``nodes``: addresses of metadata nodes, at least one. ``id``: 16 bytes, or empty to accept any
    cluster at these addresses."""

    nodes: tuple[str, ...]
    id: bytes
    carriers: Carriers


@asynccontextmanager
async def connect(
    cluster: Cluster,
    name: str,
    label: str,
    kernel: Kernel,
    handles: OpenHandles,
    make_files: Callable[[MetadataCache, Chunks], FileTable],
    start: SessionStart,
    *,
    has_page_cache: bool = True,
) -> AsyncIterator[Connection]:
    """``name`` names the connections, ``label`` the session, both for operators. Raises ShoalError if no metadata node
    responds within the timeout of ``start``. ``has_page_cache``: the kernel caches what this client reads."""
    metadata = MetadataCache(kernel, handles)
    hello, service = Hello(PROTOCOL_VERSION, cluster.id, CLIENT, name), Service()
    service.add(INVALIDATE, _once_restored(start.ledger, metadata.handle_invalidate))
    service.add(WRITE_BACK, _once_restored(start.ledger, metadata.write_leases.handle_write_back))
    service.add(LIST_WRITTEN, _once_restored(start.ledger, partial(_list_written, handles)))
    tables: list[FileTable] = []  # that of this client, once its session is open

    def session_lost() -> None:
        """Uncommitted bytes are lost, as documented. Files without such bytes continue under the new session."""
        metadata.session_lost()
        handles.registered.clear()
        for table in tables:
            table.lose_all(SessionGone())

    owner = SessionOwner(
        opens=handles.reported,
        writes=metadata.write_leases.kept,
        take_used=metadata.take_used,
        on_new_leader=metadata.meet_new_leader,
        on_lost=session_lost,
        on_locks_lost=handles.lose,
    )
    async with (
        open_network(cluster.carriers, hello, service) as network,
        open_session(network, cluster.nodes, label, owner=owner, start=start) as session,
    ):
        metadata.begin(session)
        chunks = ChunkClient(network, session.permits)
        files = make_files(metadata, chunks)
        tables.append(files)
        if has_page_cache:
            files.reads_into_page_cache()
        async with chunks.reading_locally(files.counters, has_page_cache=has_page_cache) as local:
            yield Connection(metadata, files, session, local, partial(_greeted, cluster.carriers, hello, service))


async def _greeted(carriers: Carriers, hello: Hello, service: Service, address: str) -> Link:
    """Raises ShoalError, or UserError if the address can never work."""
    with trio.move_on_after(DIAL_TIMEOUT_MS / 1000):
        link = await carriers.dial(address)
        await rpc.Connection(link, hello, service, PayloadBudget(0), dialler=True).greet()
        return link
    raise PeerUnreachable(f"{address}: no connection within {DIAL_TIMEOUT_MS} ms")


def _once_restored(
    ledger: Ledger, handler: Callable[[Call, Q, memoryview], Awaitable[A]]
) -> Callable[[Call, Q, memoryview], Awaitable[A]]:
    """A process that continues a session answers the leader only when it knows what the session has."""

    async def handle(call: Call, request: Q, payload: memoryview) -> A:
        await ledger.wait_restored()
        return await handler(call, request, payload)

    return handle


async def _list_written(handles: OpenHandles, call: Call, request: InodeList, payload: memoryview) -> InodeList:
    """Report to the leader which of these files are open for writing here."""
    return InodeList(tuple(handles.open_for_writing().intersection(request.inos)))
