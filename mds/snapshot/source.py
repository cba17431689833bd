"""The sending side of snapshots: a pinned state of the store, read straight from its file.

Nothing is copied here, so a snapshot is offered at once and takes no space, however large the store is. Each follower
has at most one, the node SNAPSHOTS_KEPT_MAX. Pieces may be read in any order, and again. A snapshot ends when the
follower has read its end, when no request came for the time of a lease, and when the pages that it pins would fill the
store's file or disk. The log is kept from its last entry on (`held_index`) for one lease after the last read, so that
the follower can install it and continue from there.

A snapshot that cannot be read delays the follower, and never ends this node.
"""

import logging
from dataclasses import dataclass
from typing import Final

import trio
from xxhash import xxh3_128_digest

from shoalfs.base.errors import BadMessage, DamagedRecord, NotAllowed, Overloaded, StorageFailed
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_LEASE_MS
from shoalfs.mds.messages.snapshot import (
    OPEN_SNAPSHOT,
    READ_SNAPSHOT,
    OpenSnapshot,
    ReadSnapshot,
    SnapshotOffer,
    SnapshotPiece,
)
from shoalfs.mds.raft.messages import peer_name
from shoalfs.mds.store.lmdb_store import Image, LmdbStore
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

SNAPSHOTS_KEPT_MAX: Final = 2  # on one node at one time; Overloaded beyond

log: Final = logging.getLogger("shoal.mds.snapshot.source")

_SWEEP_SECONDS: Final = 1.0


@dataclass(slots=True)
class _Kept:
    offer: SnapshotOffer
    image: Image | None  # None: released
    until: float = 0.0  # on trio's clock: until then the image, and the log from its entry on, are kept

    def renew(self) -> None:
        self.until = trio.current_time() + SNAPSHOT_LEASE_MS / 1000

    def release(self) -> None:
        if self.image is not None:
            self.image.release()
            self.image = None


class SnapshotSource:
    """Answers OPEN_SNAPSHOT and READ_SNAPSHOT. ``run`` ends snapshots that no follower reads any more."""

    def __init__(self, store: LmdbStore) -> None:
        self._store = store
        self._kept: dict[NodeId, _Kept] = {}
        self._number = 0

    def held_index(self) -> int | None:
        """A member that reads a snapshot, or has just read one, needs the entries after this one; None: there is
        none."""
        return min((kept.offer.index for kept in self._kept.values()), default=None)

    def install(self, service: Service) -> None:
        service.add(OPEN_SNAPSHOT, self.handle_open)
        service.add(READ_SNAPSHOT, self.handle_read)

    async def handle_open(self, call: Call, request: OpenSnapshot, payload: memoryview) -> SnapshotOffer:
        """Pin the store's present state for a member, and offer it.

        Raises NotAllowed, and Overloaded if there are too many, or the store cannot be read.
        """
        node = _asker(call, request.node)
        if sum(kept.image is not None for member, kept in self._kept.items() if member != node) >= SNAPSHOTS_KEPT_MAX:
            raise Overloaded(f"this node keeps {SNAPSHOTS_KEPT_MAX} snapshots already")
        self._remove(node)
        try:
            image = self._store.image()
        except (StorageFailed, DamagedRecord) as error:
            log.error("no snapshot for member %d: %s", node, error)
            raise Overloaded(f"no snapshot could be made: {error}") from error
        self._number += 1
        offer = SnapshotOffer(self._number, image.size_bytes, image.applied.index, image.applied.term)
        self._kept[node] = _Kept(offer, image)
        self._kept[node].renew()
        log.info("member %d reads a snapshot at entry %d, %d bytes", node, offer.index, offer.size_bytes)
        return offer

    async def handle_read(self, call: Call, request: ReadSnapshot, payload: memoryview) -> tuple[SnapshotPiece, bytes]:
        """Return a piece of a snapshot.

        Raises NotAllowed, Overloaded if the store cannot be read, and BadMessage for a snapshot that does not exist
        (any more).
        """
        kept = self._kept.get(_asker(call, request.node))
        gone = BadMessage(f"there is no snapshot {request.number} here: open a new one")
        if kept is None or kept.image is None or kept.offer.number != request.number:
            raise gone
        if not 0 <= request.offset <= kept.offer.size_bytes:
            raise BadMessage(f"the snapshot has {kept.offer.size_bytes} bytes, not {request.offset}")
        kept.renew()
        try:
            data = await trio.to_thread.run_sync(kept.image.read, request.offset, SNAPSHOT_CHUNK_BYTES)
        except StorageFailed as error:
            log.error("no snapshot for member %d: %s", request.node, error)
            raise Overloaded(str(error)) from error
        if kept.image is None:
            raise gone  # its pages may have been used again while they were read
        if not data:
            kept.release()
        return SnapshotPiece(xxh3_128_digest(data)), data

    async def run(self) -> None:
        """End snapshots whose lease has expired, and all if the store needs their pages, until cancelled."""
        try:
            while True:
                await next_period(_SWEEP_SECONDS)
                for node, kept in list(self._kept.items()):
                    if kept.until < trio.current_time():
                        self._remove(node)
                    elif kept.image is not None and self._store.is_cramped(kept.image.size_bytes):
                        log.error("the snapshot for member %d is aborted: the store has no room to keep it", node)
                        self._remove(node)
        finally:
            for node in list(self._kept):
                self._remove(node)

    def _remove(self, node: NodeId) -> None:
        kept = self._kept.pop(node, None)
        if kept is not None:
            kept.release()


def _asker(call: Call, node: NodeId) -> NodeId:
    if call.peer.name != peer_name(node):
        raise NotAllowed(f"{call.peer.name} is not member {node}")
    return node
