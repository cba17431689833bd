"""Dumps of all metadata at regular times, on the node's own disk or on one mounted there.

Each node that is configured for it writes its own, of what it has applied, so a backup does not depend on the leader.
The order: write a temporary file, sync it, rename it, sync the directory, and only then remove the oldest backup. A
crash leaves an incomplete file, which the next backup removes (`process/new_file.py`), and never fewer
complete backups than are to be kept. If a backup fails, the node logs that, tries again at the next time, and goes on.
"""

import logging
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import DamagedRecord, StorageFailed
from shoalfs.base.limits import BACKUP_INTERVAL_MS_DEFAULT, BACKUPS_KEPT_DEFAULT
from shoalfs.mds.backup import dump_file
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.new_file import new_file

log: Final = logging.getLogger("shoal.mds.backup")
_PART_OF_0_1: Final = "backup.part"  # what a crash of release 0.1 left


@dataclass(frozen=True, slots=True)
class BackupOptions:
    """``directory`` empty: no backups. ``keep``: how many complete ones to keep, at least 1."""

    directory: str = ""
    interval_ms: int = BACKUP_INTERVAL_MS_DEFAULT
    keep: int = BACKUPS_KEPT_DEFAULT


async def run(store: LmdbStore, options: BackupOptions | None) -> None:
    """Write backups until cancelled. The first one is due when the newest existing one is older than the interval."""
    if options is None or not options.directory:
        return
    stopping = threading.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_set_on_cancel, stopping)
        await _make_forever(store, Path(options.directory), options, stopping)


async def _set_on_cancel(stopping: threading.Event) -> None:
    """Set the event when cancelled: a thread cannot be cancelled, but checks the event."""
    try:
        await trio.sleep_forever()
    finally:
        stopping.set()


async def _make_forever(store: LmdbStore, directory: Path, options: BackupOptions, stopping: threading.Event) -> None:
    while True:
        try:
            await trio.sleep(await trio.to_thread.run_sync(_wait_s, directory, options.interval_ms))
            path = await trio.to_thread.run_sync(make, store, directory, options.keep, lambda: not stopping.is_set())
            log.info("backup %s is written", path)
        except (OSError, StorageFailed, DamagedRecord) as error:
            log.error("backup to %s failed: %s; next attempt in %d ms", directory, error, options.interval_ms)
            await trio.sleep(options.interval_ms / 1000)


def _wait_s(directory: Path, interval_ms: int) -> float:
    os.makedirs(directory, mode=0o700, exist_ok=True)
    found = dump_file.kept(directory)
    if not found:
        return 0.0
    age_s = time.time() - found[-1].stat().st_mtime
    return min(max(0.0, interval_ms / 1000 - age_s), interval_ms / 1000)


def make(store: LmdbStore, directory: Path, keep: int, is_wanted: Callable[[], bool] = lambda: True) -> Path | None:
    """Write one backup now; slow, for a thread. None: ``is_wanted`` became false. Raises OSError, StorageFailed,
    DamagedRecord. Old backups are removed only after that."""
    os.makedirs(directory, mode=0o700, exist_ok=True)
    with store.read() as txn:
        cluster_id = records.FORMAT.require(txn, keys.FORMAT).cluster_id
    (directory / _PART_OF_0_1).unlink(missing_ok=True)
    with new_file(directory, "backup") as new:
        applied = dump_file.write(store, new.file, is_wanted)
        if applied is None:
            return None
        path = directory / dump_file.name(cluster_id, applied.index)
        new.finish(path)
    for old in dump_file.kept(directory)[:-keep]:
        if old != path:
            old.unlink()
    return path
