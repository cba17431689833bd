"""The trash: removed files and directories that are kept for a while. Pure.

If a retention time is set (``Upkeep.trash_retention_ms``), an inode that loses its last name keeps everything, and row
``Q`` records when that was and what the name was. Programs see the inode as removed; those that have it open go on
using it. When its time is over, or it is purged, it becomes an orphan and is removed after its last close. Or it is
restored: by an operator, or by a user (`mds/model/access/own_trash.py`).

Removed directories are kept, too, empty as they were. So the path of each file in a removed tree is still known, and
the tree can be restored from the top.

From cluster version 16 on, each other kind of entry (:class:`~shoalfs.mds.messages.TrashKind`) is a row ``u``. It keeps
no inode alive, and no other row refers to it. Each entry then has a microsecond of its own, so the times give the order
of removals, and one time names one entry.
"""

import heapq
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import PROGRAM_BYTES_MAX, Inode, TrashKind, TrashPosition
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.records import TrashEntry, TrashRow
from shoalfs.mds.store.txn import ReadTxn, Txn

_FIRST_TIMES: Final = records.TrashTimes()


def row_of(txn: ReadTxn, ino: InodeId) -> TrashRow | None:
    return records.TRASH.load(txn, keys.trash(ino)) if 0 < ino <= keys.U64_MAX else None


def find(txn: ReadTxn, deleted_ns: int, ino: InodeId) -> TrashEntry | None:
    """The entry at this position. ``deleted_ns`` 0: that of the inode's last name."""
    if not (0 <= deleted_ns <= keys.U64_MAX and 0 < ino <= keys.U64_MAX):
        return None
    if (row := row_of(txn, ino)) is None or deleted_ns not in (0, row.deleted_ns):
        return records.TRASH_ENTRY.load(txn, keys.trash_entry(deleted_ns, ino))
    inode = records.INODE.load(txn, keys.inode(ino))
    return None if inode is None else TrashEntry(TrashKind.INODE, row, inode)  # the check reports a missing inode


def positions(txn: ReadTxn, after: tuple[int, int], until_ns: int, tables: bytes = b"qu") -> Iterator[TrashPosition]:
    """Those of the entries after this one and before this time, the oldest first."""
    first = keys.trash_by_time(after[0], InodeId(after[1]))[1:] + b"\0"
    end = max(first, keys.trash_by_time(until_ns, InodeId(0))[1:])
    ranges = [txn.range(bytes([table]) + first, bytes([table]) + end) for table in tables]
    return heapq.merge(*(map(_position, rows) for rows in ranges))


def _position(row: tuple[bytes, bytes]) -> TrashPosition:
    return keys.first_field(row[0]), InodeId(keys.second_field(row[0]))


def retention_ms(txn: ReadTxn) -> int:
    upkeep = records.UPKEEP.load(txn, keys.UPKEEP)
    return (upkeep.trash_retention_ms or 0) if upkeep is not None else 0


def times(txn: ReadTxn) -> records.TrashTimes:
    return records.TRASH_TIMES.load(txn, keys.TRASH_TIMES) or _FIRST_TIMES


def keeps_links(txn: ReadTxn, context: Context) -> bool:
    """Whether the trash takes a name that is not the last of its file."""
    return context.rules.removals and bool(retention_ms(txn))


def keep(txn: Txn, context: Context, inode: Inode, row: TrashRow) -> bool:
    """Put a name that the inode has just lost into the trash, with as much of ``row`` as the cluster's version stores.
    False: no retention time is set, or a mirror has removed it, which replaces a growing file in each pass."""
    if context.is_copier or not retention_ms(txn):
        return False
    if inode.nlink:
        note(txn, TrashKind.LINK, _as_stored(txn, context, [row])[0], inode)
    else:
        keep_unnamed(txn, context, {inode.ino: row})
    return True


def keep_unnamed(txn: Txn, context: Context, removed: Mapping[InodeId, TrashRow]) -> None:
    """As :func:`keep`, for inodes that have lost their last names in this order. A retention time is set."""
    rows = _as_stored(txn, context, removed.values())
    txn.write_many(dict(zip(map(keys.trash, removed), map(records.TRASH.encode, rows), strict=True)))
    txn.write_many({keys.trash_by_time(row.deleted_ns, ino): b"" for ino, row in zip(removed, rows, strict=True)})
    _count(txn, len(rows))


def _as_stored(txn: Txn, context: Context, rows: Iterable[TrashRow]) -> list[TrashRow]:
    """Return what the cluster's version stores of these new entries, and note the time of the last."""
    if not context.rules.removals:
        return [replace(row, remover=row.remover if context.rules.removers else None, removal=None) for row in rows]
    before, stored = times(txn), []
    last_ns = before.last_ns
    for row in rows:
        last_ns, removal = max(row.deleted_ns, last_ns // 1_000 * 1_000 + 1_000), row.removal
        if removal is not None and len(removal.program) > PROGRAM_BYTES_MAX:
            removal = replace(removal, program=removal.program[:PROGRAM_BYTES_MAX])
        stored.append(replace(row, deleted_ns=last_ns, removal=removal))
    records.TRASH_TIMES.store(txn, keys.TRASH_TIMES, replace(before, last_ns=last_ns))
    return stored


def note(txn: Txn, kind: TrashKind, row: TrashRow, inode: Inode) -> None:
    """Add an entry that keeps no inode."""
    records.TRASH_ENTRY.store(txn, keys.trash_entry(row.deleted_ns, inode.ino), TrashEntry(kind, row, inode))


def take_out(txn: Txn, entry: TrashEntry) -> None:
    """Remove the rows of an entry. The caller decides what happens to its inode."""
    position = entry.row.deleted_ns, entry.inode.ino
    if entry.kind is not TrashKind.INODE:
        txn.delete(keys.trash_entry(*position))
        return
    txn.delete(keys.trash(entry.inode.ino))
    txn.delete(keys.trash_by_time(*position))
    _count(txn, -1)


def _count(txn: Txn, delta: int) -> None:
    counters = records.COUNTERS.require(txn, keys.COUNTERS)
    records.COUNTERS.store(txn, keys.COUNTERS, replace(counters, trashed=counters.trashed + delta))
