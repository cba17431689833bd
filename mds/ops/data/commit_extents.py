"""COMMIT_EXTENTS: link stored chunks into a file.

This makes data part of the filesystem. So it checks all that a failed or faulty client could get wrong
(`mds/ops/data/chunk_checks.py`). Set-id bits are cleared as in COMMIT_INLINE. An inline extent brings its bytes, and
needs no receipts.

If more extents lie under the new ones than one command may remove, the commit ends before the rest, which the client
commits with another one. An append is never divided: it waits until the extents that were cut off behind the end are
removed.
"""

import errno
from collections.abc import Iterable, Sequence
from itertools import islice, pairwise

import msgspec

from shoalfs.base.checksum import CHUNK_HASH_BYTES
from shoalfs.base.errors import BadMessage, LayoutConflict, PosixError, StaleReceipt
from shoalfs.base.ids import PoolId, SessionId
from shoalfs.base.limits import (
    CHUNK_BYTES_MAX,
    CREATE_EXTENTS_MAX,
    EXTENTS_PER_COMMIT_MAX,
    FILE_SIZE_BYTES_MAX,
    INLINE_BYTES_MAX,
    TIME_NS_MIN,
)
from shoalfs.mds.messages import NOT_CUT_OFF, CommitExtents, Extent, Inode, Progress, Receipt, Storage
from shoalfs.mds.model import extents, inline, killpriv, quota, reserved
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.reserved import Range
from shoalfs.mds.ops.data.chunk_checks import ChunkChecks
from shoalfs.mds.ops.data.commit_inline import load_writable
from shoalfs.mds.store.bounds import Bounds
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.replay import Rules
from shoalfs.mds.store.txn import ReadTxn, Txn

"""The first byte, and the one behind the last."""
Proof = tuple[Sequence[Extent], Sequence[Receipt], PoolId]
"""The extents of a new file, their receipts, and its pool."""


def commit_extents(txn: Txn, context: Context, request: CommitExtents) -> Progress:
    """Check the extents, their receipts and the quotas; then link the extents, and update the inode.

    The reply says which extents are left for another commit, if any.
    """
    inode = load_writable(txn, request.ino)
    inline_bytes = _check_layout(txn, inode, request)
    base_bytes = inode.size_bytes if request.append else 0
    size_bytes = _check_extents(request.extents, base_bytes, max(inode.size_bytes, request.size_bytes or 0))
    placed = list(request.extents)
    if base_bytes:
        placed = [msgspec.structs.replace(one, offset_bytes=one.offset_bytes + base_bytes) for one in placed]
    if in_chunks := _in_chunks(context, inode, placed):
        ChunkChecks(txn, context.session).check(in_chunks, request.receipts, durable=request.durable)
    ranges = [(one.offset_bytes, one.offset_bytes + one.length_bytes) for one in placed]
    must_trim = False
    if placed:
        context.check_more_bytes(inode)
        try:
            inode = check_quotas(txn, context, inode, ranges)
        except PosixError:
            if not (must_trim := context.rules.commits_trim and may_fit_after_trim(inode)):
                raise

    unwritten_bytes = reserved.unwritten_bytes(txn, context.bounds, inode, ranges)
    edit = extents.Edit(txn, inode, context.bounds.rows_max)
    if placed and inode.storage is Storage.INLINE:
        edit.used_bytes -= len(inline_bytes)
        inline.store(txn, inode.ino, inline_bytes, b"")
    left, left_from_bytes = 0, 0
    if must_trim:
        edit.uncover(FILE_SIZE_BYTES_MAX)
    if placed and not must_trim and _has_room(txn, inode, edit, ranges, context.bounds, append=request.append):
        left, left_from_bytes = _link(edit, placed, context.rules)
    elif placed:
        left, left_from_bytes = len(placed), placed[0].offset_bytes
    written_ns = context.written_ns(request.written_ns)
    if left and written_ns is not None and context.rules.partial_mtimes:
        written_ns = max(written_ns - 1, TIME_NS_MIN)  # a backup of this state must not pass for the last one
    if left:
        ends = [extent.end_bytes for extent in placed[: len(placed) - left]]
        if left_from_bytes > placed[-left].offset_bytes:
            ends.append(left_from_bytes)
        size_bytes = max([inode.size_bytes, *ends])
    written = inodes.content_changed(
        inode,
        context.filled_ns(request.changed_ns, inode),
        written_ns=written_ns,
        size_bytes=size_bytes,
        storage=Storage.EXTENTS if placed else inode.storage,
        **edit.settle(context.now_ns),
        **killpriv.dropped(txn, inode, keeps_set_id=request.keeps_set_id),
    )
    new_extents = written.extents - inode.extents
    filled_bytes = unwritten_bytes - reserved.unwritten_bytes(txn, context.bounds, written, ranges, new_extents)
    inodes.store(txn, written := reserved.changed(inode, written, filled_bytes))
    first_bytes = placed[0].offset_bytes if placed else base_bytes
    return Progress(written, first_bytes, inode.data_version, left, left_from_bytes)


def may_fit_after_trim(inode: Inode) -> bool:
    """Whether a change that a quota has refused should remove extents that a truncation cut off, and have its client
    ask again. They count towards the quota until then."""
    return inode.cut_off_bytes != NOT_CUT_OFF


def check_quotas(
    txn: Txn, context: Context, inode: Inode, written: Sequence[Range], hole: Range | None = None
) -> Inode:
    """Check the quotas for writing these ranges of the file, as :func:`~shoalfs.mds.model.quota.check_bytes` does.

    ``hole`` is a range around them that is emptied first. Only a bounded number of old extents is taken into account.
    """
    if not written or not quota.applies(txn, context):
        return inode
    covered = reserved.joined(written)
    ranges = covered if hole is None else [hole]

    def replaced_bytes() -> int:
        if inode.storage is Storage.INLINE:
            return inode.used_bytes
        found = ((first, end, old) for first, end in ranges for old in extents.visible(txn, inode, first, end))
        some = islice(found, context.bounds.compared_max or context.bounds.rows_max)
        return sum(min(end, old.end_bytes) - max(first, old.offset_bytes) for first, end, old in some)

    return quota.check_bytes(txn, context, inode, covered, replaced_bytes)


def check_replacement(txn: ReadTxn, session: SessionId, extent: Extent, receipts: tuple[Receipt, ...]) -> None:
    """Check whether this extent may replace others that are on disk (MERGE_EXTENTS). Raises what COMMIT_EXTENTS
    raises."""
    _check_extents([extent])
    ChunkChecks(txn, session).check([extent], receipts, durable=True)


def check_first(checks: ChunkChecks, pool: PoolId, placed: Sequence[Extent], receipts: tuple[Receipt, ...]) -> None:
    """Check whether a file of ``pool`` may be created with these extents (CREATE). Raises what COMMIT_EXTENTS raises,
    and StaleReceipt also for a chunk of another pool: the directory's was closing, which the client did not know."""
    if not placed:
        return
    _check_order(placed)
    _check_extents(placed)
    checks.check(placed, receipts, durable=False)
    for extent in placed:
        if checks.group_of(extent.chunk)[1].id != pool:
            raise StaleReceipt(f"chunk {extent.chunk} is not in pool {pool}, where the file is")


def are_new_chunks(txn: Txn, checks: ChunkChecks, placed: Sequence[Extent], proofs: Iterable[Proof]) -> bool:
    """Whether :func:`check_first` accepts these extents of several files, and each is the first to use its chunk.

    ``proofs`` has each file, or one for all whose only chunks have the same group and pool, and receipts of the same
    targets and epochs. Instead of False it may raise what :func:`check_first` raises.
    """
    _check_extents(placed)
    if not checks.are_unused(txn, [extent.chunk for extent in placed]):
        return False
    for of_file, receipts, pool in proofs:
        if len(of_file) > 1:
            _check_order(of_file)
        for extent in of_file:
            if checks.stored_in(extent, receipts).id != pool:
                return False
    return True


def _check_order(placed: Sequence[Extent]) -> None:
    if len(placed) > CREATE_EXTENTS_MAX:
        raise BadMessage(f"a file is made with at most {CREATE_EXTENTS_MAX} extents")
    if len(placed) > 1 and any(one.end_bytes > other.offset_bytes for one, other in pairwise(placed)):
        raise BadMessage("the extents that a file is made with lie one behind the other")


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


def _has_room(txn: Txn, inode: Inode, edit: extents.Edit, ranges: list[Range], bounds: Bounds, *, append: bool) -> bool:
    """Whether linking may begin. If not, some of the extents that a truncation cut off are removed. Raises EFBIG."""
    if not extents.check_count(txn, inode, ranges, len(ranges), bounds):
        edit.uncover(FILE_SIZE_BYTES_MAX)
        return False
    if append:
        if not edit.uncover(max(end for _, end in ranges)):
            return False
        # Behind the end, extents can only replace others of this commit. Each adds at most three rows.
        edit.rows_left = max(bounds.rows_max, 3 * len(ranges))
    return True


def _link(edit: extents.Edit, placed: list[Extent], rules: Rules) -> tuple[int, int]:
    """Link extents until the command has changed as many rows as it may.

    Returns how many of the last extents are left, and the offset at which the first of these continues.
    """
    if rules.appended_extents and edit.append(placed):
        return 0, 0
    for number, extent in enumerate(placed):
        done_bytes = edit.link(extent)
        if done_bytes < extent.offset_bytes + extent.length_bytes:
            return len(placed) - number, done_bytes
    return 0, 0


def _check_layout(txn: ReadTxn, inode: Inode, request: CommitExtents) -> bytes:
    """Return the inline bytes that the extents replace.

    Raises LayoutConflict unless the client has seen exactly these.
    """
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


def _check_extents(asked: Sequence[Extent], base_bytes: int = 0, size_bytes: int = 0) -> int:
    """Check that the extents are valid by themselves, and return the file's size with them.

    Their offsets count from ``base_bytes``. Raises BadMessage, PosixError(EFBIG).
    """
    if len(asked) > EXTENTS_PER_COMMIT_MAX:
        raise BadMessage(f"a commit has at most {EXTENTS_PER_COMMIT_MAX} extents")
    for extent in asked:
        first, length = extent.chunk_offset_bytes, extent.length_bytes
        fits = 0 <= first < first + length <= extent.chunk_bytes <= CHUNK_BYTES_MAX
        if not fits or extent.offset_bytes < 0 or len(extent.chunk_hash) != CHUNK_HASH_BYTES:
            raise BadMessage("an extent does not lie within its chunk")
        if len(extent.data) != (0 if extent.chunk else length):
            raise BadMessage("an extent has a chunk or all of its bytes, and not both")
        if (end_bytes := base_bytes + extent.offset_bytes + length) > size_bytes:
            size_bytes = end_bytes
    if size_bytes > FILE_SIZE_BYTES_MAX:
        raise PosixError(errno.EFBIG)
    return size_bytes


def _in_chunks(context: Context, inode: Inode, placed: list[Extent]) -> list[Extent]:
    """Return the extents that are not inline. Raises BadMessage if the file may not have the inline ones."""
    inlined = [extent for extent in placed if not extent.chunk]
    if not inlined:
        return placed
    if not context.rules.inline_extents:
        raise BadMessage("the cluster takes no inline extents before `shoal cluster upgrade finish`")
    bytes_max = min(inode.inline_bytes_max, INLINE_BYTES_MAX)
    if inode.storage is Storage.INLINE or any(one.fragments or one.chunk_bytes > bytes_max for one in inlined):
        raise BadMessage(f"inline extents have at most {bytes_max} bytes, and are for files that have left their inode")
    return [one for one in placed if one.chunk]
