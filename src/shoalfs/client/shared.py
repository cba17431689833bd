"""What all views of one client share: its session with the cluster, and the parts that work under it."""

import logging
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from typing import Final

import trio

from shoalfs.base.cgroups import own_job
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import DIRTY_BYTES_DEFAULT, READ_CACHE_BYTES_DEFAULT
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.client.leased_reads import LeasedReads, Offers
from shoalfs.client.left_sessions import end_left, own_file
from shoalfs.client.mount_paths import MountPaths
from shoalfs.client.no_kernel import NoKernel
from shoalfs.client.paths import Walker
from shoalfs.client.session_watch import SessionWatch
from shoalfs.fs.base import memory
from shoalfs.fs.base.settings import Deferred, MountSettings
from shoalfs.fs.chunks.read_engine import ReadEngine
from shoalfs.fs.chunks.upload_chunks import UploadChunks
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.meta.fetched_files import FetchedFiles
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.connection import Cluster, connect
from shoalfs.fs.vfs.file_locks import Locks
from shoalfs.fs.vfs.file_ranges import FileRanges
from shoalfs.fs.vfs.last_commit import STALLED, commit_until_stalled
from shoalfs.fs.vfs.meters import Meter, Meters
from shoalfs.fs.vfs.parts import Parts
from shoalfs.fs.vfs.preallocation import Preallocation
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.host import mountinfo
from shoalfs.mds.client.session import MdsClient, NoPreviousSession, SessionStart
from shoalfs.mds.messages import ROOT_CREDENTIALS
from shoalfs.process.config import MountTable

log = logging.getLogger("shoal.client")

START_MS: Final = 10_000  # how long a client waits for a metadata service that does not respond
_LEASES_S: Final = 1.0
_REPORT_AT_END_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Budget:
    """The limits of a client's memory.

    Writers wait while ``dirty_bytes`` are written and not committed. ``cache_bytes`` is for chunks that were read, and
    as much again for small files that are stored in the metadata.

    >>> with shoalfs.connect(budget=shoalfs.Budget(cache_bytes=1 << 30)) as client:
    ...     client.write("/sample", bytes(1000))
    ...     client.prefetch(["/sample"])
    1000
    """

    dirty_bytes: int = DIRTY_BYTES_DEFAULT
    cache_bytes: int = READ_CACHE_BYTES_DEFAULT


@dataclass(frozen=True, slots=True)
class Shared:
    """The parts of one connected client.

    ``files`` keeps the bytes of files, ``ranges`` copies them without reading. ``background`` lasts as long as the
    client, for tasks that raise nothing.
    """

    vfs: Vfs
    metadata: MetadataCache
    pending: PendingChanges
    files: FileTable
    ranges: FileRanges
    walker: Walker
    watch: SessionWatch
    locks: Locks
    fetched: FetchedFiles
    background: trio.Nursery
    meters: Meters
    meter: Meter  # of this process's job
    session: MdsClient
    reads: LeasedReads


@asynccontextmanager
async def share(
    cluster: Cluster,
    root: str,
    budget: Budget,
    *,
    start_ms: int = START_MS,
    places: str = "",
    label: str = "python",
    syncs_early: bool = False,
    is_copier: bool = False,
) -> AsyncIterator[Shared]:
    """Connect. ``root``: the directory of the cluster that is the root of all paths; symlinks are followed. ``places``:
    see `client/left_sessions.py`; empty: if this process is killed, others wait until its session expires. ``label``
    ends the name that operators see. ``syncs_early``: see :class:`UploadChunks`. ``is_copier``: see
    :class:`OpenSession`. At the end everything that was written is committed. Raises ShoalError."""
    name = f"{socket.gethostname()}:{os.getpid()}"
    offers = Offers()
    handles = OpenHandles(offers)

    def make_parts(session: MdsClient, chunks: ChunkClient) -> Parts:
        limits = memory.Budget(budget.dirty_bytes, budget.cache_bytes)
        settings = MountSettings(MountTable(), limits, Deferred.SIZES, has_kernel=False)
        engine = ReadEngine(session, chunks, limits, has_page_cache=False)
        uploads = UploadChunks(chunks, engine.cache) if syncs_early else None
        return Parts(session, uploads or chunks, handles, NoKernel(), settings, engine=engine)

    with own_file(places) if places else nullcontext() as place:
        start = SessionStart(start_ms, previous=place or NoPreviousSession(), is_copier=is_copier)
        async with (
            connect(cluster, name, f"{name}:{label}", handles, make_parts, start) as connection,
            trio.open_nursery() as nursery,
        ):
            parts = connection.parts
            nursery.start_soon(parts.run)
            nursery.start_soon(connection.meters.run)
            if places:
                nursery.start_soon(end_left, places, parts.core.session)
            try:
                yield await _shared(cluster, parts, offers, connection.meters, root, nursery)
            finally:
                with trio.CancelScope(shield=True):
                    await _commit_last(parts)
                    await connection.meters.report_last()
            nursery.cancel_scope.cancel()


async def _commit_last(parts: Parts) -> None:
    if await commit_until_stalled(parts) == STALLED:  # other losses are logged already
        log.error("closing the client: %s", STALLED)
        return
    with trio.move_on_after(_REPORT_AT_END_S):
        await parts.report_all()


async def _shared(
    cluster: Cluster, parts: Parts, offers: Offers, meters: Meters, root: str, background: trio.Nursery
) -> Shared:
    core, vfs = parts.core, parts.vfs
    with trio.move_on_after(_LEASES_S):  # nothing is kept in memory before the first renewal of the session
        while not core.metadata.left_s():  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(0.001)
        await meters.has_asked.wait()
    watch, mounts = SessionWatch(core.session, cluster.nodes), mountinfo.mounts()
    background.start_soon(watch.warn_of_silence)
    walker = Walker(vfs, core, watch, ROOT_INODE, MountPaths(mounts, cluster.nodes))
    if root.strip("/"):
        top = await walker.inode(ROOT_CREDENTIALS, root)
        walker = Walker(vfs, core, watch, top.ino, MountPaths(mounts, cluster.nodes, root))
    ranges = FileRanges(core.handles, Preallocation(parts), vfs.attributes.getattr)
    return Shared(
        vfs,
        core.metadata,
        parts.pending,
        core.files,
        ranges,
        walker,
        watch,
        core.session.locks,
        core.fetched,
        background,
        meters,
        meters.of(own_job(), os.geteuid()),
        core.session,
        LeasedReads(offers, core),
    )
