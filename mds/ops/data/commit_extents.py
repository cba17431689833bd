"""COMMIT_EXTENTS: link stored chunks into a file.

This makes data part of the filesystem. So it checks all that a failed or faulty client could get wrong: that the
session may use these chunk numbers, that the chunks are not garbage, and that enough targets confirmed, in their
current epochs, that they have them. Set-id bits are cleared as in COMMIT_INLINE. An inline extent brings its bytes, and
needs none of this.

If more extents lie under the new ones than one command may remove, the commit ends before the rest, which the client
commits with another one. An append is never divided: it waits until the extents that were cut off behind the end are
removed.
"""

import errno
from collections import defaultdict
from collections.abc import Sequence
from itertools import islice, pairwise

import msgspec

from shoalfs.base.checksum import CHUNK_HASH_BYTES, chunk_hash
from shoalfs.base.errors import BadMessage, ChunkNotReserved, LayoutConflict, PosixError, StaleReceipt
from shoalfs.base.fragments import fragment_hash
from shoalfs.base.ids import ChunkId, InodeId, PoolId, SessionId, TargetId, chunk_pg, chunk_sequence
from shoalfs.base.limits import (
    CHUNK_BYTES_MAX,
    CREATE_EXTENTS_MAX,
    EXTENTS_PER_COMMIT_MAX,
    FILE_SIZE_BYTES_MAX,
    INLINE_BYTES_MAX,
)
from shoalfs.base.versions import ENTRY_ROWS, INLINE_EXTENTS
from shoalfs.mds.messages import NOT_CUT_OFF, CommitExtents, Committed, Extent, Inode, Pool, Receipt, Storage
from shoalfs.mds.model import extents, inline, killpriv, quota
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.chunk_ranges import reserved_by
from shoalfs.mds.ops.data.commit_inline import load_writable
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.bounds import Bounds
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

Range = tuple[int, int]
"""The first byte, and the one behind the last."""


def commit_extents(txn: Txn, context: Context, request: CommitExtents) -> Committed:
    inode = load_writable(txn, request.ino)
    inline_bytes = _check_layout(txn, inode, request)
    base_bytes = inode.size_bytes if request.append else 0
    placed = [msgspec.structs.replace(e, offset_bytes=e.offset_bytes + base_bytes) for e in request.extents]
    size_bytes = _check_extents(request, placed, inode.size_bytes)
    _check_chunks(txn, context.session, _in_chunks(context, inode, request))
    must_trim = False
    if placed:
        context.check_more_bytes(inode)
        try:
            inode = check_quotas(txn, context, inode, [(one.offset_bytes, one.end_bytes) for one in placed])
        except PosixError:
            # What a truncation has cut off still counts towards the quota.
            if not (must_trim := inode.cut_off_bytes != NOT_CUT_OFF and ENTRY_ROWS.is_in(context.cluster_version)):
                raise

    edit = extents.Edit(txn, inode, context.bounds.rows_max)
    if placed and inode.storage is Storage.INLINE:
        edit.used_bytes -= len(inline_bytes)
        inline.store(txn, inode.ino, inline_bytes, b"")
    left, left_from_bytes = 0, 0
    if must_trim:
        edit.uncover(FILE_SIZE_BYTES_MAX)
    if placed and not must_trim and _has_room(txn, inode, edit, placed, context.bounds, append=request.append):
        left, left_from_bytes = _link(edit, placed)
    elif placed:
        left, left_from_bytes = len(placed), placed[0].offset_bytes
    if left:
        ends = [extent.end_bytes for extent in placed[: len(placed) - left]]
        if left_from_bytes > placed[-left].offset_bytes:
            ends.append(left_from_bytes)
        size_bytes = max([inode.size_bytes, *ends])
    written = inodes.content_changed(
        inode,
        context.changed_ns(request.changed_ns, inode.ctime_ns),
        written_ns=context.written_ns(request.written_ns),
        size_bytes=size_bytes,
        storage=Storage.EXTENTS if placed else inode.storage,
        **edit.settle(context.now_ns),
        **killpriv.dropped(txn, inode),
    )
    inodes.store(txn, written)
    first_bytes = placed[0].offset_bytes if placed else base_bytes
    return Committed(written, first_bytes, inode.data_version, left, left_from_bytes)


def check_quotas(
    txn: Txn, context: Context, inode: Inode, written: Sequence[Range], hole: Range | None = None
) -> Inode:
    """As :func:`~shoalfs.mds.model.quota.check_bytes`, for these ranges of the file. ``hole``: a range around them that
    is emptied first. Only a bounded number of old extents is taken into account."""
    if not written or not quota.applies(txn, context):
        return inode
    covered = _joined(written)
    ranges = covered if hole is None else [hole]

    def replaced_bytes() -> int:
        if inode.storage is Storage.INLINE:
            return inode.used_bytes
        found = ((first, end, old) for first, end in ranges for old in extents.visible(txn, inode, first, end))
        some = islice(found, context.bounds.compared_max or context.bounds.rows_max)
        return sum(min(end, old.end_bytes) - max(first, old.offset_bytes) for first, end, old in some)

    written_bytes = sum(end - first for first, end in covered)
    return quota.check_bytes(txn, context, inode, written_bytes, replaced_bytes)


def _joined(written: Sequence[Range]) -> list[Range]:
    """The same bytes, as ranges that are in order and apart."""
    ranges: list[Range] = []
    for first, end in sorted(written):
        if ranges and first <= ranges[-1][1]:
            ranges[-1] = ranges[-1][0], max(end, ranges[-1][1])
        else:
            ranges.append((first, end))
    return ranges


def check_replacement(
    txn: ReadTxn, session: SessionId, ino: InodeId, extent: Extent, receipts: tuple[Receipt, ...]
) -> None:
    """Check whether this extent may replace others that are on disk (MERGE_EXTENTS). Raises what COMMIT_EXTENTS
    raises."""
    request = CommitExtents(ino, (extent,), receipts, durable=True)
    _check_extents(request, [extent], 0)
    _check_chunks(txn, session, request)


def check_first(
    txn: ReadTxn, session: SessionId, pool: PoolId, placed: Sequence[Extent], receipts: tuple[Receipt, ...]
) -> None:
    """Check whether a file of ``pool`` may be created with these extents (CREATE). Raises what COMMIT_EXTENTS raises,
    and StaleReceipt also for a chunk of another pool: the directory's was closing, which the client did not know."""
    if not placed:
        return
    if len(placed) > CREATE_EXTENTS_MAX:
        raise BadMessage(f"a file is made with at most {CREATE_EXTENTS_MAX} extents")
    if len(placed) > 1 and any(one.end_bytes > other.offset_bytes for one, other in pairwise(placed)):
        raise BadMessage("the extents that a file is made with lie one behind the other")
    request = CommitExtents(InodeId(0), tuple(placed), receipts)
    _check_extents(request, list(placed), 0)
    _check_chunks(txn, session, request)
    for extent in placed:
        if records.GROUP.require(txn, keys.group(chunk_pg(extent.chunk))).pool != pool:
            raise StaleReceipt(f"chunk {extent.chunk} is not in pool {pool}, where the file is")


def link_first(txn: Txn, context: Context, inode: Inode, placed: Sequence[Extent]) -> Inode:
    """Link extents that :func:`check_first` has accepted into an empty file."""
    edit = extents.Edit(txn, inode, context.bounds.rows_max)
    for extent in placed:
        edit.put(extent)
    written = inodes.content_changed(
        inode,
        context.now_ns,
        size_bytes=placed[-1].end_bytes,
        storage=Storage.EXTENTS,
        **edit.settle(context.now_ns),
        **killpriv.dropped(txn, inode),
    )
    inodes.store(txn, written)
    return written


def _has_room(
    txn: Txn, inode: Inode, edit: extents.Edit, placed: list[Extent], bounds: Bounds, *, append: bool
) -> bool:
    """Whether linking may begin. If not, some of the extents that a truncation cut off are removed. Raises EFBIG."""
    ranges = [(extent.offset_bytes, extent.end_bytes) for extent in placed]
    if not extents.check_count(txn, inode, ranges, len(placed), bounds):
        edit.uncover(FILE_SIZE_BYTES_MAX)
        return False
    if append:
        if not edit.uncover(max(extent.end_bytes for extent in placed)):
            return False
        # Behind the end, extents can only replace others of this commit. Each adds at most three rows.
        edit.rows_left = max(bounds.rows_max, 3 * len(placed))
    return True


def _link(edit: extents.Edit, placed: list[Extent]) -> tuple[int, int]:
    """Returns how many of the last extents are left, and where the first of these continues."""
    for number, extent in enumerate(placed):
        done_bytes = edit.link(extent)
        if done_bytes < extent.end_bytes:
            return len(placed) - number, done_bytes
    return 0, 0


def _check_layout(txn: ReadTxn, inode: Inode, request: CommitExtents) -> bytes:
    """The inline bytes that the extents replace. Raises LayoutConflict unless the client has seen exactly these
    bytes."""
    if request.inline_version is not None:
        if inode.storage is not Storage.INLINE:
            raise LayoutConflict("the file has moved to chunks")
        if inode.data_version != request.inline_version:
            raise LayoutConflict("the file's inline bytes have changed")
    inline_bytes = inline.load(txn, inode.ino) if inode.storage is Storage.INLINE else b""
    if inline_bytes and request.extents:
        if request.inline_version is None:
            raise LayoutConflict("the file has inline bytes")
        if request.append:
            raise BadMessage("extents that replace inline bytes say where they lie")
    return inline_bytes


def _check_extents(request: CommitExtents, placed: list[Extent], size_bytes: int) -> int:
    """The file's size afterwards. Raises BadMessage or EFBIG if the extents are invalid by themselves."""
    if len(placed) > EXTENTS_PER_COMMIT_MAX:
        raise BadMessage(f"a commit has at most {EXTENTS_PER_COMMIT_MAX} extents")
    for asked, extent in zip(request.extents, placed, strict=True):
        inside = extent.chunk_offset_bytes >= 0 and extent.length_bytes > 0 and asked.offset_bytes >= 0
        fits = extent.chunk_offset_bytes + extent.length_bytes <= extent.chunk_bytes <= CHUNK_BYTES_MAX
        if not inside or not fits or len(extent.chunk_hash) != CHUNK_HASH_BYTES:
            raise BadMessage("an extent does not lie within its chunk")
        if len(extent.data) != (extent.length_bytes if extent.is_inline else 0):
            raise BadMessage("an extent has a chunk or all of its bytes, and not both")
        size_bytes = max(size_bytes, extent.end_bytes)
    if request.size_bytes is not None:
        size_bytes = max(size_bytes, request.size_bytes)
    if size_bytes > FILE_SIZE_BYTES_MAX:
        raise PosixError(errno.EFBIG)
    return size_bytes


def _in_chunks(context: Context, inode: Inode, request: CommitExtents) -> CommitExtents:
    """The request without its inline extents. Raises BadMessage unless the file may have these."""
    inlined = [extent for extent in request.extents if extent.is_inline]
    if not inlined:
        return request
    if not INLINE_EXTENTS.is_in(context.cluster_version):
        raise BadMessage("the cluster takes no inline extents before `shoal cluster upgrade finish`")
    bytes_max = min(inode.inline_bytes_max, INLINE_BYTES_MAX)
    if inode.storage is Storage.INLINE or any(one.fragments or one.chunk_bytes > bytes_max for one in inlined):
        raise BadMessage(f"inline extents have at most {bytes_max} bytes, and are for files that have left their inode")
    return msgspec.structs.replace(request, extents=tuple(one for one in request.extents if not one.is_inline))


# --- chunks and receipts ------------------------------------------------------------------------------------


def _check_chunks(txn: ReadTxn, session: SessionId, request: CommitExtents) -> None:
    receipts: dict[ChunkId, list[Receipt]] = defaultdict(list)
    for receipt in request.receipts:
        receipts[receipt.chunk].append(receipt)
    epochs: dict[TargetId, int] = {}
    known: dict[ChunkId, tuple[int, bytes, bytes]] = {}
    for extent in request.extents:
        chunk = extent.chunk
        if chunk not in known:
            use = _check_reserved(txn, session, chunk)
            known[chunk] = (
                (use.chunk_bytes, use.chunk_hash or extent.chunk_hash, use.fragments) if use else _identity(extent)
            )
            _check_receipts(txn, extent, receipts[chunk], epochs, durable=request.durable)
        if _identity(extent) != known[chunk]:
            raise BadMessage(f"chunk {chunk} has two lengths or two hashes")


def _identity(extent: Extent) -> tuple[int, bytes, bytes]:
    return extent.chunk_bytes, extent.chunk_hash, extent.fragments


def _check_reserved(txn: ReadTxn, session: SessionId, chunk: ChunkId) -> records.ChunkUse | None:
    """The chunk's record, if an extent uses it already. Raises ChunkNotReserved if the session may not link it."""
    if not 0 < chunk <= keys.U64_MAX or not chunk_pg(chunk) or not chunk_sequence(chunk):
        raise BadMessage(f"{chunk} is no chunk")
    use = records.CHUNK_USE.load(txn, keys.chunk_use(chunk))
    if use is not None:
        return use
    if txn.get(keys.garbage(chunk)) is not None:
        raise ChunkNotReserved(f"chunk {chunk} is garbage")
    if reserved_by(txn, chunk) != session:
        raise ChunkNotReserved(f"chunk {chunk} is not reserved by session {session}")
    return None


def _check_receipts(
    txn: ReadTxn, extent: Extent, receipts: list[Receipt], epochs: dict[TargetId, int], *, durable: bool
) -> None:
    """Raises StaleReceipt unless ``min_ack`` targets of the chunk's group confirmed, in their current epochs, that they
    have it; BadMessage if the extent does not fit the pool.

    Chunks that are not durable yet are synced later, on the targets that gave receipts. So a receipt of a target that
    is not a member (any more) is refused: no client reads from there, and the copy will be deleted. A present member is
    released only once the others were seen to have the chunk.
    """
    chunk = extent.chunk
    group = records.GROUP.load(txn, keys.group(chunk_pg(chunk)))
    if group is None:
        raise StaleReceipt(f"chunk {chunk} is of an unknown placement group")
    pool = records.POOL.require(txn, keys.pool(group.pool))
    _check_fragments(extent, pool)
    holders: set[TargetId] = set()
    for receipt in receipts:
        if receipt.target not in group.targets and not durable:
            raise StaleReceipt(f"target {receipt.target} is no member of the group of chunk {chunk}: the map is old")
        if receipt.target not in group.targets or (durable and not receipt.durable):
            continue
        expected = fragment_hash(extent.fragments, group.place(receipt.target)) if pool.data > 1 else extent.chunk_hash
        if receipt.chunk_hash != expected:
            continue
        if receipt.target not in epochs:
            epochs[receipt.target] = records.TARGET.require(txn, keys.target(receipt.target)).epoch
        if receipt.target_epoch == epochs[receipt.target]:
            holders.add(receipt.target)
    if len(holders) < pool.min_ack:
        raise StaleReceipt(f"chunk {chunk} has {len(holders)} valid receipts and needs {pool.min_ack}")


def _check_fragments(extent: Extent, pool: Pool) -> None:
    """Raises BadMessage unless the extent names exactly the fragments of a chunk in this pool."""
    wanted = pool.replicas * CHUNK_HASH_BYTES if pool.data > 1 else 0
    if len(extent.fragments) != wanted:
        raise BadMessage(f"chunk {extent.chunk} is of a pool of {pool.redundancy}, its extent is not")
    if wanted and chunk_hash(extent.fragments) != extent.chunk_hash:
        raise BadMessage(f"the hash of chunk {extent.chunk} is not that of its fragments")
