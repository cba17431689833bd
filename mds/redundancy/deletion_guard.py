"""Whether chunks may be deleted now, or deletion is suspended: by an operator, a restore, or the mass-deletion limit.
Pure.

After a mistake (a script that removes the wrong tree, metadata restored from an old dump), an unusual share of all
chunks becomes garbage at once. Then the leader suspends deletion until an operator releases it. This is replicated
state (``Upkeep.deletions_held``), so it outlives the leader. Garbage from before the release
(``deletions_released_ns``) does not count again. Nor do chunks whose bytes were overwritten, truncated or merged into
other chunks: no file was removed, and a database leaves very many of them. Operations keep the number
(``Counters.removed_garbage``), so the decision takes no time.

Meanwhile no chunk is deleted anywhere, and unreferenced chunks do not become garbage: after a restore of the metadata,
they may be all that is left of newer files.
"""

from typing import Final

from shoalfs.base.limits import BRAKE_PERCENT_DEFAULT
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


def reason_to_hold(txn: ReadTxn, index: MapIndex, targets: TargetTable, gone: int = 0) -> str:
    """Why deletion has to be suspended now; empty: it need not be. ``gone``: chunks of removed files that would still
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
