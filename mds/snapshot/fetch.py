"""The receiving side of snapshots: fetches one when the leader's log does not reach back far enough.

Nothing of this node changes until the snapshot is staged (see `mds/snapshot/install.py`). Failures are logged, and the
fetch is repeated. The store is never replaced under a running node: `run` returns when a snapshot is ready, and its
caller starts the node again.
"""

import logging
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol

import trio
from xxhash import xxh3_128, xxh3_128_digest

from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError, StorageFailed
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_LEASE_MS, SNAPSHOT_RETRY_MS
from shoalfs.base.method import Method
from shoalfs.mds.messages.snapshot import (
    OPEN_SNAPSHOT,
    READ_SNAPSHOT,
    OpenSnapshot,
    ReadSnapshot,
    SnapshotOffer,
    SnapshotPiece,
)
from shoalfs.mds.snapshot.install import RECEIVING, stage
from shoalfs.mds.store.lmdb_store import DATA_FILE
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.server import Reply

log: Final = logging.getLogger("shoal.mds.snapshot.fetch")

_LOOK_SECONDS: Final = 0.6  # every node looks all the time
_BYTES_PER_S: Final = 100_000_000


class Caller(Protocol):
    """What this module needs of transport.network.Network."""

    async def call(
        self, address: str, method: Method[Any, Any], request: Any, *, timeout_ms: int = ...
    ) -> Reply[Any]: ...


async def run(
    source: Callable[[], str | None],
    applied_index: Callable[[], int],
    network: Caller,
    node: NodeId,
    directory: Path,
    cluster_id: bytes,
) -> None:
    """Wait until ``source`` names a leader's address; fetch a snapshot there and stage it in ``directory``.

    Returns when a snapshot is ready for the next start. Cancelled: nothing has changed, or the snapshot is ready.
    """
    while True:
        address = source()
        if address is None:
            await next_period(_LOOK_SECONDS)
            continue
        began = trio.current_time()
        try:
            offer = await fetch(network, address, node, directory, cluster_id, applied_index)
        except (ShoalError, StorageFailed, OSError) as error:
            log.error("cannot fetch a snapshot from %s, this node is still behind and tries again: %s", address, error)
            await trio.sleep(SNAPSHOT_RETRY_MS / 1000)
            continue
        took_s = trio.current_time() - began
        log.info("received a snapshot at entry %d, %d bytes, in %.2f s", offer.index, offer.size_bytes, took_s)
        return


async def fetch(
    network: Caller,
    address: str,
    node: NodeId,
    directory: Path,
    cluster_id: bytes,
    applied_index: Callable[[], int] = lambda: -1,
) -> SnapshotOffer:
    """Fetch a snapshot and stage it. Raises ShoalError, StorageFailed or OSError, and then nothing has changed."""
    receiving = directory / RECEIVING
    await trio.to_thread.run_sync(_make_empty, receiving)
    opened = await network.call(address, OPEN_SNAPSHOT, OpenSnapshot(node))
    offer: SnapshotOffer = opened.body
    descriptor = os.open(receiving / DATA_FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        offset, digest = 0, xxh3_128()
        while offset < offer.size_bytes:
            reply = await _read(network, address, ReadSnapshot(node, offer.number, offset))
            if len(reply.payload) != min(SNAPSHOT_CHUNK_BYTES, offer.size_bytes - offset):
                raise StorageFailed(f"{address} sent {len(reply.payload)} bytes of a snapshot at {offset}")
            if xxh3_128_digest(reply.payload) != reply.body.digest:
                raise StorageFailed(f"what arrived from {address} at {offset} is not the snapshot that was sent")
            await trio.to_thread.run_sync(_write_all, descriptor, reply.payload, offset)
            digest.update(reply.payload)
            offset += len(reply.payload)
    finally:
        os.close(descriptor)
    with suppress(ShoalError):  # then the other member releases it when its lease is over
        await network.call(address, READ_SNAPSHOT, ReadSnapshot(node, offer.number, offer.size_bytes))
    if offer.index <= applied_index():
        raise StorageFailed(f"the snapshot of {address} is at entry {offer.index}, this node is at {applied_index()}")
    await trio.to_thread.run_sync(stage, directory, cluster_id, offer, digest.digest())
    return offer


async def _read(network: Caller, address: str, request: ReadSnapshot) -> Reply[SnapshotPiece]:
    """One piece. It is asked for again after a break of the connection, so that hours of fetching are not wasted: for
    as long as they have taken at 100 MB/s, and at most for half of the lease. Raises ShoalError."""
    give_up = trio.current_time() + min(request.offset / _BYTES_PER_S, SNAPSHOT_LEASE_MS / 2000)
    while True:
        try:
            return await network.call(address, READ_SNAPSHOT, request)
        except (PeerUnreachable, DeadlineExceeded) as error:
            if trio.current_time() >= give_up:
                raise
            log.warning("the snapshot from %s is interrupted at %d bytes, resuming: %s", address, request.offset, error)
            await trio.sleep(SNAPSHOT_RETRY_MS / 1000)


def _make_empty(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700)


def _write_all(descriptor: int, data: memoryview, offset: int) -> None:
    while data:
        written = os.pwrite(descriptor, data, offset)
        data, offset = data[written:], offset + written
