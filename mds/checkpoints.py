"""When the metadata store commits, and when it makes checkpoints: regularly, and sooner when much has changed.

Until the next checkpoint, the log since the last one is kept, also in memory, and the store keeps all changed pages.
Both must stay bounded.
"""

from collections.abc import Callable
from typing import Final, Protocol

import trio

from shoalfs.base.limits import CHECKPOINT_LOG_BYTES
from shoalfs.mds.model.store_format import load_applied
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.shared_timer import next_period

CHECKPOINT_MS: Final = 30_000  # between checkpoints of the store; bounds the log that is replayed after a power loss
COMMIT_MS: Final = 200  # between commits of its recent rows; likewise after a crash of the process

_LOOK_S: Final = 1.0


class Log(Protocol):
    """What this module needs of the journal."""

    @property
    def appended_bytes(self) -> int: ...


async def commit_regularly(store: LmdbStore) -> None:
    """Commit the store periodically until cancelled; closing it commits the rest. Raises StorageFailed."""
    store.commits_later = True
    while True:
        await next_period(COMMIT_MS / 1000)
        store.commit()


async def run(store: LmdbStore, log: Log, on_look: Callable[[], None] = lambda: None) -> None:
    """Make checkpoints until cancelled, and call ``on_look`` about once a second. Raises StorageFailed."""
    applied, appended_bytes, due = -1, log.appended_bytes, trio.current_time() + CHECKPOINT_MS / 1000
    while True:
        await next_period(_LOOK_S)
        on_look()
        await trio.to_thread.run_sync(store.look_at_disk, abandon_on_cancel=True)
        has_grown = log.appended_bytes - appended_bytes >= CHECKPOINT_LOG_BYTES or store.has_grown_much()
        if not has_grown and trio.current_time() < due:
            continue
        appended_bytes, due = log.appended_bytes, trio.current_time() + CHECKPOINT_MS / 1000
        with store.read() as txn:
            now_applied = load_applied(txn).index
        if now_applied != applied:
            with trio.CancelScope(shield=True):  # one that has begun must end, or the store cannot be closed
                await trio.to_thread.run_sync(store.checkpoint().write)
            applied = now_applied
