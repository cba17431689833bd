"""Whether chunks may be deleted now, or deletion is suspended or delayed. Pure.

**Suspended**, by an operator or a restore of the metadata, until `shoal gc release` (``Upkeep.deletions_held``). No
chunk is deleted anywhere, and unreferenced chunks do not become garbage: they may be all that is left of newer files.

**Delayed**, while more chunks of removed files wait than the mass-deletion limit allows, as after a script has removed
the wrong tree. Garbage is then kept for DELETION_DELAY_MS while there is room. Operations keep the number
(``Counters.removed_garbage``), so the decision takes no time, and a new leader makes the same one. These chunks do not
count: those from before a release (``deletions_released_ns``), those of scratch directories, and those that were
overwritten, truncated or merged, of which a database leaves very many.

The limit holds for the number of chunks and for their bytes, each by itself: a tree of checkpoints has few of the
chunks, and a tree of images few of the bytes.
"""

from collections.abc import Iterator
from typing import Final

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import BRAKE_PERCENT_DEFAULT, DELAY_YIELDS_PERCENT, MIB
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import TargetState, Upkeep
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy.target_table import Amount, TargetTable
from shoalfs.mds.store.txn import ReadTxn

BRAKE_CHUNKS_MIN: Final = 10_000
BRAKE_BYTES_MIN: Final = 40 * 1024 * MIB
_NOTHING: Final = Amount()


def is_held(txn: ReadTxn) -> bool:
    return bool(map_store.load_upkeep(txn).deletions_held)


def all_heard(index: MapIndex, targets: TargetTable) -> bool:
    """Whether every target in service has reported its number of chunks to this leader: only then a share means
    anything."""
    silent = (TargetState.DOWN, TargetState.OUT)
    return all(targets.usage(t) is not None for t, target in index.targets.items() if target.state not in silent)


def is_space_short(index: MapIndex, targets: TargetTable) -> bool:
    """Whether a target that takes new chunks is so full that ordinary garbage must go sooner."""
    return next(short_targets(index, targets), None) is not None


def short_targets(index: MapIndex, targets: TargetTable) -> Iterator[TargetId]:
    usages = ((t, targets.usage(t)) for t, target in index.targets.items() if target.state is TargetState.UP)
    return (t for t, one in usages if one and 100 * one.used_bytes >= DELAY_YIELDS_PERCENT * one.capacity_bytes > 0)


def reason_to_delay(txn: ReadTxn, index: MapIndex, targets: TargetTable, gone: Amount = _NOTHING) -> str:
    """Why deletion has to be delayed now; empty: it need not be. ``gone``: chunks of removed files that would still
    be garbage if they had not been deleted early."""
    upkeep = map_store.load_upkeep(txn)
    stored, percent, counts = _stored(index, targets), _percent(upkeep), scans.counts(txn)
    limit = _limit(stored, percent)
    if counts.removed_garbage + gone.chunks > limit.chunks:
        share = f"{limit.chunks} of about {stored.chunks} chunks"
    elif counts.removed_bytes + gone.size_bytes > limit.size_bytes:
        share = f"{limit.size_bytes >> 30} of about {stored.size_bytes >> 30} GiB"
    else:
        return ""
    return f"more than {share} would be deleted at once (the limit is {percent} %)" if percent < 100 else ""


def room(txn: ReadTxn, index: MapIndex, targets: TargetTable) -> Amount:
    """How much more may become garbage within the limit, at least; nothing while deletion is suspended, or this leader
    cannot judge."""
    upkeep = map_store.load_upkeep(txn)
    if upkeep.deletions_held or not all_heard(index, targets):
        return _NOTHING
    limit, counts = _limit(_stored(index, targets), _percent(upkeep)), scans.counts(txn)
    return Amount(max(0, limit.chunks - counts.removed_garbage), max(0, limit.size_bytes - counts.removed_bytes))


def _percent(upkeep: Upkeep) -> int:
    return BRAKE_PERCENT_DEFAULT if upkeep.brake_percent is None else upkeep.brake_percent


def _limit(stored: Amount, percent: int) -> Amount:
    chunks, size_bytes = stored.chunks * percent // 100, stored.size_bytes * percent // 100
    return Amount(max(BRAKE_CHUNKS_MIN, chunks), max(BRAKE_BYTES_MIN, size_bytes))


def _stored(index: MapIndex, targets: TargetTable) -> Amount:
    """Estimate the chunks and bytes in the cluster, from the copies that targets report without their pools.

    The number assumes the mean number of copies. The bytes assume the most redundant pool, so their limit is never too
    high.
    """
    if not index.members:
        return _NOTHING
    usages = list(filter(None, map(targets.usage, index.targets)))
    disk_bytes = sum([one.used_bytes if one.stored_bytes is None else one.stored_bytes for one in usages])
    size_bytes = min(disk_bytes * pool.data // pool.replicas for pool in index.pools.values())
    return Amount(sum([one.chunks for one in usages]) * len(index.groups) // index.members, size_bytes)
