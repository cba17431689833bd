"""How much work a command will be, in **items**: the names, inodes, extents, chunks and kept rows that it changes.
Pure.

An item is a few rows of the store, also under snapshots and with k+m. The leader fills log entries by this count
(`mds/leader/command_queue.py`). It is taken when a command is queued, so it misses what the commands before it add to
the same file. It decides nothing about an outcome: the limits of a single command are in `mds/store/bounds.py`.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

import msgspec

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLONE_EXTENTS_MAX, FILE_SIZE_BYTES_MAX, TRASH_DEPTH_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.messages import packed_files
from shoalfs.mds.messages.change_log import ROWS_TOGETHER_MAX
from shoalfs.mds.messages.space import Reserve
from shoalfs.mds.model import trash
from shoalfs.mds.model.request_heads import CommitHead, CreateHead
from shoalfs.mds.model.step import PACKED_FILES_PER_STEP
from shoalfs.mds.ops.namespace.setattr import truncated_max
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.bounds import Bounds
from shoalfs.mds.store.txn import ReadTxn

_FEW_EXTENTS: Final = 8  # of a file: they count as replaced, without a search
_SESSION_ROWS_MAX: Final = 1_024  # counted; more would fill an entry, too
_RANGES_ITEMS: Final = 32  # for reading the keys of all ranges that a session may have
_PLAIN_ROWS_PER_ITEM: Final = 4  # rows that are deleted without being decoded


def items_of(txn: ReadTxn, bounds: Bounds, command: m.Command | m.Step) -> int:
    """Estimate the work of a command, as at least 1 item. A command that will be refused may count as 1."""
    if command.op not in _COUNTED:
        return 1
    decode, count = _COUNTED[command.op]
    try:
        return count(txn, bounds, decode(command.body)) or 1
    except msgspec.DecodeError, RecursionError, DamagedRecord:
        return 1


def _inode(txn: ReadTxn, ino: InodeId) -> m.Inode | None:
    return records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None


def _rows(txn: ReadTxn, first: bytes, end: bytes, count_max: int) -> int:
    return len(list(islice(txn.range(first, end), count_max)))


def _extents_in(txn: ReadTxn, file: m.Inode | None, first_bytes: int, length_bytes: int, count_max: int) -> int:
    """Count the extents that a change of this range removes: also all that a truncation has cut off before its end."""
    if file is None or first_bytes < 0 or length_bytes <= 0:
        return 0
    if file.extents <= _FEW_EXTENTS:
        return file.extents
    end_bytes = min(first_bytes + length_bytes, FILE_SIZE_BYTES_MAX)
    if file.cut_off_bytes != m.NOT_CUT_OFF:
        first_bytes = min(first_bytes, file.cut_off_bytes)
    elif first_bytes >= file.size_bytes:
        return 0
    return _rows(txn, keys.extent(file.ino, first_bytes), keys.extent(file.ino, end_bytes), count_max)


def _commit(txn: ReadTxn, bounds: Bounds, request: CommitHead) -> int:
    if (file := _inode(txn, request.ino)) is None:
        return 0
    if file.cut_off_bytes != m.NOT_CUT_OFF:
        return len(request.extents) + min(file.extents, bounds.rows_max)
    if file.extents <= _FEW_EXTENTS:
        return len(request.extents) + file.extents
    replaced = 0
    for one in () if request.append else request.extents:
        if one.offset_bytes < file.size_bytes and replaced < bounds.rows_max:
            replaced += _extents_in(txn, file, one.offset_bytes, one.length_bytes, bounds.rows_max - replaced)
    return len(request.extents) + replaced


def _clone(txn: ReadTxn, bounds: Bounds, request: m.CloneRange) -> int:
    length, made_max = request.length_bytes, min(CLONE_EXTENTS_MAX, bounds.cloned_max)
    replaced = _replaced(txn, bounds, request)
    if is_shown(request.source):
        return replaced + min(made_max, max(0, length) // 4_096)  # its rows are slow to count
    source = _inode(txn, request.source)
    return replaced + _extents_in(txn, source, request.source_offset_bytes, length, made_max)


def _replaced(txn: ReadTxn, bounds: Bounds, request: m.Allocate | m.CloneRange) -> int:
    file = _inode(txn, request.ino)
    if file is not None and file.cut_off_bytes != m.NOT_CUT_OFF:  # it may have to trim first
        return min(file.extents, bounds.rows_max)
    return _extents_in(txn, file, request.offset_bytes, request.length_bytes, bounds.rows_max)


def _reserve(txn: ReadTxn, bounds: Bounds, request: Reserve) -> int:
    """It reads the extents of the range, and of a gap that it closes."""
    file = _inode(txn, request.ino)
    return 0 if file is None else min(file.extents, bounds.rows_max)


def _truncate(txn: ReadTxn, bounds: Bounds, request: m.SetAttr) -> int:
    if request.size_bytes is None:
        return 0
    return _extents_in(
        txn, _inode(txn, request.ino), request.size_bytes, FILE_SIZE_BYTES_MAX, truncated_max(txn, bounds)
    )


def _reap(txn: ReadTxn, bounds: Bounds, request: m.Reap) -> int:
    if (orphan := _inode(txn, request.ino)) is None:
        return 0
    xattrs = _rows(txn, *keys.under(b"A", orphan.ino), bounds.xattrs_max) if orphan.xattr_bytes else 0
    return min(orphan.extents, bounds.reaped_max) + xattrs


def _steps(txn: ReadTxn, bounds: Bounds, request: m.Steps) -> int:
    items = 0
    for step in request.steps:
        if step.op == m.NEW_FILES:
            items += packed_files.count_in(step) // PACKED_FILES_PER_STEP or 1
        else:
            items += items_of(txn, bounds, step) if step.op in _LINKING else 1
    return items


def _end_session(txn: ReadTxn, bounds: Bounds, request: m.EndSession) -> int:
    if not 0 < request.session <= keys.U64_MAX:
        return 0
    slots, ranges = (_rows(txn, *keys.under(table, request.session), _SESSION_ROWS_MAX) for table in (b"R", b"n"))
    return (slots + 2 * ranges) // _PLAIN_ROWS_PER_ITEM


def _own_entry(txn: ReadTxn, bounds: Bounds, request: m.RestoreOwn | m.PurgeOwn) -> int:
    """Estimate the work of a user's request to the trash. It reads two rows for each removed directory above the name,
    and to link the file of another user, for each directory above that."""
    if (entry := trash.find(txn, request.deleted_ns, request.ino)) is None:
        return 1
    is_foreign_link = entry.kind is m.TrashKind.LINK and request.who.uid not in (0, entry.inode.uid)
    ways = is_foreign_link + (trash.row_of(txn, entry.row.parent) is not None)
    return ways * 2 * TRASH_DEPTH_MAX // _PLAIN_ROWS_PER_ITEM


Count = Callable[[ReadTxn, Bounds, Any], int]


def _listed(field: str) -> Count:
    return lambda _txn, _bounds, request: len(getattr(request, field))


COUNTS: Final[dict[m.Op, Count]] = {
    m.Op.COMMIT_EXTENTS: _commit,
    m.Op.CLONE_RANGE: _clone,
    m.Op.ALLOCATE: _replaced,
    m.Op.RESERVE: _reserve,
    m.Op.SETATTR: _truncate,
    m.Op.STEPS: _steps,
    m.Op.END_SESSION: _end_session,
    m.Op.RESERVE_CHUNKS: lambda _txn, _bounds, _request: _RANGES_ITEMS,
    m.Op.REAP: _reap,
    m.Op.REAP_MANY: _listed("inos"),
    m.Op.TRIM: lambda _txn, bounds, _request: bounds.cut_max,
    m.Op.SWEEP_SNAPSHOT: lambda _txn, bounds, _request: bounds.swept_max,
    m.Op.INDEX_NAMES: lambda _txn, _bounds, _request: m.INDEXED_TOGETHER_MAX // _PLAIN_ROWS_PER_ITEM,
    m.Op.TEND_CHANGE_LOG: lambda _txn, _bounds, _request: ROWS_TOGETHER_MAX // _PLAIN_ROWS_PER_ITEM,
    m.Op.PUT_FILE: lambda _txn, _bounds, request: len(request.extents) + len(request.xattrs),
    m.Op.CREATE: _listed("extents"),
    m.Op.MERGE_EXTENTS: _listed("pieces"),
    m.Op.NOTE_READS: lambda _txn, _bounds, request: len(request.reads) + len(request.used),
    m.Op.WATCH_INODES: _listed("inos"),
    m.Op.PURGE_TRASH: lambda _txn, _bounds, request: len(request.inos) + len(request.entries),
    m.Op.RESTORE_OWN: _own_entry,
    m.Op.PURGE_OWN: _own_entry,
    m.Op.FINISH_WRITES: _listed("inos"),
    m.Op.MARK_REALM: _listed("names"),
    m.Op.SET_MIRROR: _listed("marks"),
    m.Op.MEND: _listed("seen"),
    m.Op.ADD_GARBAGE: _listed("chunks"),
    m.Op.DROP_GARBAGE: _listed("chunks"),
    m.Op.DISCARD_CHUNKS: _listed("chunks"),
}
"""Every other operation is one item."""

_HEADS: Final = {m.Op.COMMIT_EXTENTS: CommitHead, m.Op.CREATE: CreateHead}
_COUNTED: Final = {
    int(op): (msgspec.msgpack.Decoder(_HEADS.get(op, OPERATIONS[op].request)).decode, COUNTS[op]) for op in COUNTS
}
_LINKING: Final = frozenset({int(m.Op.CREATE), int(m.Op.COMMIT_EXTENTS)})
