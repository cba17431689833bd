"""ChunkChecks: whether a session may link stored chunks into a file. Pure.

A chunk's number must be the session's, or in use already. It must not be garbage. And enough targets of its group must
have confirmed, in their current epochs, that they have it. A refusal is recorded with its text, so the order of the
checks is a part of the log's format.
"""

from collections import defaultdict
from collections.abc import Sequence

from shoalfs.base.checksum import CHUNK_HASH_BYTES, chunk_hash
from shoalfs.base.errors import BadMessage, ChunkNotReserved, StaleReceipt
from shoalfs.base.ids import CHUNK_SEQUENCE_BITS, CHUNK_SEQUENCE_MAX, ChunkId, SessionId, TargetId, chunk_pg
from shoalfs.mds.messages import Extent, Pool, Receipt
from shoalfs.mds.model.chunk_ranges import reservation_of
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn
from shoalfs.mds.store.write_batch import KnownMap, WriteBatch


class ChunkChecks:
    """Checks whether a session may link stored chunks into a file.

    For one command, which changes neither the cluster map nor the session's ranges.
    """

    def __init__(self, txn: ReadTxn, session: SessionId) -> None:
        self._txn = txn
        self._session = session
        self._reserved = range(0)  # the session's range that had the last chunk
        self._map = txn.known_map() if isinstance(txn, WriteBatch) else KnownMap()

    def check(self, extents: Sequence[Extent], receipts: Sequence[Receipt], *, durable: bool) -> None:
        """Check that the session may link these chunks, and that they have enough receipts.

        Raises BadMessage, ChunkNotReserved and StaleReceipt.
        """
        of_chunk: dict[ChunkId, list[Receipt]] = defaultdict(list)
        for receipt in receipts:
            of_chunk[receipt.chunk].append(receipt)
        known: dict[ChunkId, tuple[int, bytes, bytes]] = {}
        for extent in extents:
            chunk, identity = extent.chunk, (extent.chunk_bytes, extent.chunk_hash, extent.fragments)
            if chunk not in known:
                use = self._check_reserved(chunk)
                known[chunk] = (use.chunk_bytes, use.chunk_hash or identity[1], use.fragments) if use else identity
                self._check_receipts(extent, of_chunk[chunk], durable=durable)
            if identity != known[chunk]:
                raise BadMessage(f"chunk {chunk} has two lengths or two hashes")

    def are_unused(self, txn: Txn, chunks: Sequence[ChunkId]) -> bool:
        """Whether these are different chunks of the session that are neither linked nor garbage. Instead of False it
        may raise as :meth:`check`."""
        if min(chunks) <= CHUNK_SEQUENCE_MAX or len(set(chunks)) < len(chunks):
            return False
        if txn.has_any(list(map(keys.chunk_use, chunks))) or txn.has_any(list(map(keys.garbage, chunks))):
            return False
        first, end = self._reserved.start, self._reserved.stop
        for chunk in chunks:
            if not first <= chunk & CHUNK_SEQUENCE_MAX < end:
                self._check_reserved(chunk)
                first, end = self._reserved.start, self._reserved.stop
        return True

    def stored_in(self, extent: Extent, receipts: Sequence[Receipt]) -> Pool:
        """Return the pool of a chunk that has enough of these receipts, durable or not. Raises as :meth:`check`."""
        chunk = extent.chunk
        self._check_receipts(extent, [one for one in receipts if one.chunk == chunk], durable=False)
        return self.group_of(chunk)[1]

    def group_of(self, chunk: ChunkId) -> tuple[tuple[TargetId, ...], Pool]:
        """Return the members and the pool of a chunk's group. Raises StaleReceipt."""
        if (found := self._map.groups.get(chunk >> CHUNK_SEQUENCE_BITS)) is None:
            if (group := records.GROUP.load(self._txn, keys.group(chunk_pg(chunk)))) is None:
                raise StaleReceipt(f"chunk {chunk} is of an unknown placement group")
            pool = records.POOL.require(self._txn, keys.pool(group.pool))
            found = self._map.groups[chunk_pg(chunk)] = group.targets, pool
        return found

    def _check_reserved(self, chunk: ChunkId) -> records.ChunkUse | None:
        """The chunk's record, if an extent uses it already. Raises ChunkNotReserved if the session may not link it."""
        txn, sequence = self._txn, chunk & CHUNK_SEQUENCE_MAX
        if not CHUNK_SEQUENCE_MAX < chunk <= keys.U64_MAX or not sequence:
            raise BadMessage(f"{chunk} is no chunk")
        if (use := records.CHUNK_USE.load(txn, keys.chunk_use(chunk))) is not None:
            return use
        if txn.get(keys.garbage(chunk)) is not None:
            raise ChunkNotReserved(f"chunk {chunk} is garbage")
        if sequence not in self._reserved:
            session, numbers = reservation_of(txn, chunk)
            if session != self._session:
                raise ChunkNotReserved(f"chunk {chunk} is not reserved by session {self._session}")
            self._reserved = numbers
        return None

    def _check_receipts(self, extent: Extent, receipts: list[Receipt], *, durable: bool) -> None:
        """Check the receipts of one chunk.

        Raises StaleReceipt unless ``min_ack`` of them count; BadMessage if the extent does not fit the pool.

        Chunks that are not durable yet are synced later, on the targets that gave receipts. So a receipt of a target
        that is not a member (any more) is refused: no client reads from there, and the copy will be deleted. A present
        member is released only once the others were seen to have the chunk.
        """
        chunk, expected, fragments, epochs = extent.chunk, extent.chunk_hash, extent.fragments, self._map.epochs
        members, pool = self.group_of(chunk)
        if len(fragments) != (pool.replicas * CHUNK_HASH_BYTES if pool.data > 1 else 0):
            raise BadMessage(f"chunk {chunk} is of a pool of {pool.redundancy}, its extent is not")
        if fragments and chunk_hash(fragments) != expected:
            raise BadMessage(f"the hash of chunk {chunk} is not that of its fragments")
        holders: set[TargetId] = set()
        for receipt in receipts:
            if (target := receipt.target) not in members:
                if durable:
                    continue
                raise StaleReceipt(f"target {target} is no member of the group of chunk {chunk}: the map is old")
            if fragments:
                at = members.index(target) * CHUNK_HASH_BYTES
                expected = fragments[at : at + CHUNK_HASH_BYTES]
            if receipt.chunk_hash == expected and (receipt.durable or not durable):
                if target not in epochs:
                    epochs[target] = records.TARGET.require(self._txn, keys.target(target)).epoch
                if receipt.target_epoch == epochs[target]:
                    holders.add(target)
        if len(holders) < pool.min_ack:
            raise StaleReceipt(f"chunk {chunk} has {len(holders)} valid receipts and needs {pool.min_ack}")
