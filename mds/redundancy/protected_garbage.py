"""Garbage that a restore of the metadata may need, and when its protection ends. Pure.

A dump names the chunks that files had at its time. So two kinds of garbage are protected:

* Chunks of **removed** files: during their grace period, and for a day while the mass-deletion limit delays deletion.
* Chunks that compaction or a move has **replaced**: until there is a later periodic dump; and in any case while the
  last `shoal dump` or upgrade is less than a day ago. The release before may have written a dump without recording it.

No chunk is protected for more than a day. A pool that is nearly full takes what it lacks (`mds/space/reclaim.py`).
"""

import enum
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import DELETION_DELAY_MS
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.mds.cluster import map_store
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy.target_table import GarbageWindow
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.records import GarbageRow
from shoalfs.mds.store.txn import ReadTxn

_DAY_NS: Final = DELETION_DELAY_MS * 1_000_000
_UNKNOWN: Final = GarbageRow(0)


class Kind(enum.IntEnum):
    """The kinds of protected garbage, in the order in which they are given up."""

    REMOVED = 1
    REPLACED = 2


def kind_of(row: GarbageRow) -> Kind | None:
    return Kind.REPLACED if row.merged else Kind.REMOVED if row.removed else None


def row_of(txn: ReadTxn, chunk: ChunkId) -> GarbageRow:
    """One that is missing or damaged counts as ordinary garbage; fsck reports it."""
    with suppress(DamagedRecord):
        return records.GARBAGE.load(txn, keys.garbage(chunk)) or _UNKNOWN
    return _UNKNOWN


def has_recent_dump(txn: ReadTxn, now_ns: int) -> bool:
    """Whether a dump that an operator has made in the last day may exist."""
    if records.FORMAT.require(txn, keys.FORMAT).cluster_version < NEWEST_VERSION:
        return True
    return (dumped_ns := map_store.load_upkeep(txn).dumped_ns) is not None and now_ns < dumped_ns + _DAY_NS


def kept_after(txn: ReadTxn, window: GarbageWindow, now_ns: int) -> dict[Kind, int]:
    """The kinds that outlast their grace period now, each if it became garbage after this time."""
    kept, day_ago_ns = dict[Kind, int](), now_ns - _DAY_NS
    if window.delay_reason:
        kept[Kind.REMOVED] = max(day_ago_ns, map_store.load_upkeep(txn).deletions_due_ns or 0)
    if has_recent_dump(txn, now_ns):
        kept[Kind.REPLACED] = day_ago_ns
    elif window.dumped_ns is not None:
        kept[Kind.REPLACED] = max(day_ago_ns, window.dumped_ns)
    return kept


def pass_over(
    txn: ReadTxn, window: GarbageWindow, kept: dict[Kind, int], due: Iterable[tuple[int, ChunkId]]
) -> list[ChunkId]:
    """Return those of ``due`` (time, chunk) that are not protected. The others are left to :func:`released`."""
    if not kept:
        return [chunk for _, chunk in due]
    free = []
    for since_ns, chunk in due:
        kind = None if chunk in window.freed else kind_of(row_of(txn, chunk))
        if kind is not None and since_ns > kept.get(kind, since_ns):
            window.passed_after.setdefault(kind, (since_ns, chunk - 1))
        else:
            free.append(chunk)
    return free


def released(txn: ReadTxn, window: GarbageWindow, kept: dict[Kind, int], count: int) -> list[ChunkId]:
    """Chunks that were passed over, and whose protection has ended since. Reads up to ``count`` rows of each kind."""
    found = []
    for kind, after in list(window.passed_after.items()):
        rows = scans.garbage_before(txn, kept.get(Kind(kind), keys.U64_MAX - 1) + 1, count, after)
        passed = [place for place in rows if place <= window.due_through]
        found += [chunk for _, chunk in passed if kind_of(row_of(txn, chunk)) == kind]
        if len(passed) < len(rows) or (len(rows) < count and kind not in kept):
            del window.passed_after[kind]
        elif passed:
            window.passed_after[kind] = passed[-1]
    return found
