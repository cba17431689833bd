"""Whether chunks may be deleted now, or deletion is suspended or delayed. Pure.

**Suspended**, by an operator or a restore of the metadata, until `shoal gc release` (``Upkeep.deletions_held``). No
chunk is deleted anywhere, and unreferenced chunks do not become garbage: they may be all that is left of newer files.

**Delayed**, while more chunks of removed files wait than the mass-deletion limit allows, as after a script has removed
the wrong tree. Garbage is then kept for DELETION_DELAY_MS, unless space is short. Operations keep the number
(``Counters.removed_garbage``), so the decision takes no time, and a new leader makes the same one. These chunks do not
count: those from before a release (``deletions_released_ns``), those of scratch directories, and those that were
overwritten, truncated or merged, of which a database leaves very many.
"""

from collections.abc import Iterator
from typing import Final

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import BRAKE_PERCENT_DEFAULT, DELAY_YIELDS_PERCENT
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import TargetState, Upkeep
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy.target_table import TargetTable
from shoalfs.mds.store.txn import ReadTxn

BRAKE_CHUNKS_MIN: Final = 10_000


def is_held(txn: ReadTxn) -> bool:
    return bool(map_store.load_upkeep(txn).deletions_held)


def all_heard(index: MapIndex, targets: TargetTable) -> bool:
    """Whether every target in service has reported its number of chunks to this leader: only then a share means
    anything."""
    silent = (TargetState.DOWN, TargetState.OUT)
    return all(targets.usage(t) is not None for t, target in index.targets.items() if target.state not in silent)


def is_space_short(index: MapIndex, targets: TargetTable) -> bool:
    """Whether a target that takes new chunks is so full that the mass-deletion limit must not keep garbage."""
    return next(short_targets(index, targets), None) is not None


def short_targets(index: MapIndex, targets: TargetTable) -> Iterator[TargetId]:
    usages = ((t, targets.usage(t)) for t, target in index.targets.items() if target.state is TargetState.UP)
    return (t for t, one in usages if one and 100 * one.used_bytes >= DELAY_YIELDS_PERCENT * one.capacity_bytes > 0)


def reason_to_delay(txn: ReadTxn, index: MapIndex, targets: TargetTable, gone: int = 0) -> str:
    """Why deletion has to be delayed now; empty: it need not be. ``gone``: chunks of removed files that would still
    be garbage if they had not been deleted early."""
    upkeep = map_store.load_upkeep(txn)
    stored, percent = _stored_chunks(index, targets), _percent(upkeep)
    limit = _limit(stored, percent)
    if percent >= 100 or scans.counts(txn).removed_garbage + gone <= limit:
        return ""
    return f"more than {limit} of about {stored} chunks would be deleted at once (the limit is {percent} %)"


def room(txn: ReadTxn, index: MapIndex, targets: TargetTable) -> int:
    """How many more chunks may become garbage within the limit, at least; 0 while deletion is suspended, or this leader
    cannot judge."""
    upkeep = map_store.load_upkeep(txn)
    if upkeep.deletions_held or not all_heard(index, targets):
        return 0
    limit = _limit(_stored_chunks(index, targets), _percent(upkeep))
    return max(0, limit - scans.counts(txn).removed_garbage)


def _percent(upkeep: Upkeep) -> int:
    return BRAKE_PERCENT_DEFAULT if upkeep.brake_percent is None else upkeep.brake_percent


def _limit(stored_chunks: int, percent: int) -> int:
    return max(BRAKE_CHUNKS_MIN, stored_chunks * percent // 100)


def _stored_chunks(index: MapIndex, targets: TargetTable) -> int:
    """How many chunks there are, from the copies that targets report and the mean number of copies of a chunk."""
    copies = sum(usage.chunks for target in index.targets if (usage := targets.usage(target)) is not None)
    return copies * len(index.groups) // index.members if index.members else 0
