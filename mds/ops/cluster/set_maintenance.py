"""SET_UPKEEP: change the maintenance settings: pause rebalancing, request a scrub, suspend deletion."""

from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import NOW, Upkeep
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

TRASH_RETENTION_MS_MAX: Final = 10 * 365 * 86_400_000

_REASON_CHARACTERS_MAX: Final = 200


def set_upkeep(txn: Txn, context: Context, request: Upkeep) -> Upkeep:
    """Change the given maintenance settings, and return all as they are afterwards. Raises BadMessage."""
    if request.brake_percent is not None and not 1 <= request.brake_percent <= 100:
        raise BadMessage("deletion can be held at 1 to 100 percent")
    if request.trash_retention_ms is not None and not 0 <= request.trash_retention_ms <= TRASH_RETENTION_MS_MAX:
        raise BadMessage("removed files are kept for 0 ms to 10 years")
    upkeep = map_store.load_upkeep(txn)
    if request.rebalance_paused is not None:
        upkeep = msgspec.structs.replace(upkeep, rebalance_paused=request.rebalance_paused)
    if request.scrub_requested_ns is not None:
        asked_ns = context.now_ns if request.scrub_requested_ns == NOW else request.scrub_requested_ns
        upkeep = msgspec.structs.replace(upkeep, scrub_requested_ns=asked_ns)
    if request.deletions_released_ns is not None:
        # The time in the request does not matter: all present garbage is released.
        upkeep = msgspec.structs.replace(upkeep, deletions_released_ns=context.now_ns)
        inodes.store_counters(
            txn, msgspec.structs.replace(inodes.load_counters(txn), removed_garbage=0, removed_bytes=0)
        )
    if request.deletions_due_ns is not None:
        upkeep = msgspec.structs.replace(upkeep, deletions_due_ns=context.now_ns)
    if request.dumped_ns is not None and context.rules.dump_times:
        upkeep = msgspec.structs.replace(upkeep, dumped_ns=context.now_ns if request.dumped_ns else None)
    if request.deletions_held is not None:
        reason = (request.held_reason or "")[:_REASON_CHARACTERS_MAX] if request.deletions_held else ""
        upkeep = msgspec.structs.replace(upkeep, deletions_held=request.deletions_held, held_reason=reason)
    if request.brake_percent is not None:
        upkeep = msgspec.structs.replace(upkeep, brake_percent=request.brake_percent)
    if request.trash_retention_ms is not None:
        upkeep = msgspec.structs.replace(upkeep, trash_retention_ms=request.trash_retention_ms)
    map_store.store_upkeep(txn, upkeep)
    return upkeep
