"""Backups: writes dumps of all metadata at regular times, to the node's own disk or to one mounted there.

Each node that is configured for it dumps what it has applied, so a backup does not depend on the leader. If a backup
fails, the node goes on and tries again soon. Until then `shoal status`, `shoal doctor` and a metric report the failure.

**Order on disk.** Write a temporary file, sync it, rename it, sync the directory, and only then remove the oldest
backup. So a crash never leaves fewer complete backups than are to be kept. It may leave an incomplete file, which the
next backup removes (`process/new_file.py`).

**Interim dumps.** Compaction and moves give a file new chunks although no program has changed it. The last dump still
names the old chunks, so the leader keeps them until there is a later dump (`mds/backup/dump_survey.py`). To free them
sooner, the node writes an *interim* dump in each half of the garbage's grace period, as long as there are such chunks.
The next dump replaces an interim one, which therefore displaces no regular dump.
"""

import errno
import logging
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import DamagedRecord, StorageFailed, UserError
from shoalfs.base.method import Nothing
from shoalfs.mds.backup import dump_file, dump_format
from shoalfs.mds.messages.backups import GET_BACKUP, GET_DUMPED, BackupStatus, Dumped
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import protected_garbage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.process import large_files
from shoalfs.process.config import MdsTable
from shoalfs.process.new_file import new_file
from shoalfs.transport.rpc.service import Call, Service

log: Final = logging.getLogger("shoal.mds.backup")
_PART_OF_0_1: Final = "backup.part"  # what a crash of release 0.1 left
_RETRY_S: Final = 5.0  # doubled after each failure, up to the interval
_LATE_S: Final = 3_600.0  # an attempt may take at least so long before it counts as hanging
_INTERIM_S_MIN: Final = 60.0
_REST_FACTOR: Final = 4  # interim dumps of a large store must not follow each other without a pause
_LOOKED_AT_MAX: Final = 1_000  # rows of garbage that are searched for a replaced chunk
_HEADER_BYTES_MAX: Final = 4_096


class Backups:
    """Writes the regular dumps of one node, if it has a ``backup_dir``, and reports their state.

    ``scratch`` is a directory on the node's own disk that is emptied at each start.
    """

    def __init__(self, store: LmdbStore, table: MdsTable, scratch: Path) -> None:
        self._scratch = scratch
        self._store = store
        self._table = table
        self._newest_ns = 0
        self.dumped_ns = 0 if table.backup_dir else None  # the time of the newest dump's state; see Dumped
        self._interim: Path | None = None  # the newest dump, if it is an interim one
        self._regular_ns = 0  # when the newest regular dump was written
        self._took_s = 0.0  # how long the newest dump took
        self._failure = ""
        self._late_at = math.inf  # when the attempt in progress counts as failed

    def status(self) -> BackupStatus:
        """Return when the newest dump was written, and why the last attempt failed or is overdue."""
        is_late = time.monotonic() > self._late_at
        failure = "the dump in progress does not end" if is_late else self._failure
        return BackupStatus(self._table.backup_dir, self._newest_ns, failure)

    def install(self, service: Service) -> None:
        service.add(GET_BACKUP, self._get)
        service.add(GET_DUMPED, self._get_dumped)

    async def _get_dumped(self, call: Call, request: Nothing, payload: memoryview) -> Dumped:
        return Dumped(self.dumped_ns)

    async def _get(self, call: Call, request: Nothing, payload: memoryview) -> BackupStatus:
        return self.status()

    async def run(self) -> None:
        """Write backups until cancelled. The first is due when the newest existing one is older than the interval."""
        if not self._table.backup_dir:
            return
        stopping = threading.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_set_on_cancel, stopping)
            await self._make_forever(Path(self._table.backup_dir), lambda: not stopping.is_set())

    async def _make_forever(self, directory: Path, is_wanted: Callable[[], bool]) -> None:
        """Wait until a dump is due, write it, and so on. After a failure, try again with growing pauses."""
        interval_s, retry_s = self._table.backup_interval_ms / 1000, _RETRY_S
        while True:
            try:
                self._newest_ns = await self._attempt(trio.to_thread.run_sync(_newest_ns, self._store, directory))
                self.dumped_ns = await self._attempt(trio.to_thread.run_sync(_dumped_ns, self._store, directory))
                if self._interim is None:
                    self._regular_ns = self._newest_ns
                left_s = interval_s - max(0.0, time.time() - self._regular_ns / 1e9)
                is_interim = await self._wait(0 if self._failure else left_s)
                replaced = self._interim
                # A new interim dump, and the one that this dump replaces, do not count towards ``backup_keep``.
                keep = self._table.backup_keep + is_interim + (replaced is not None)
                work = partial(make, directory=directory, keep=keep, is_wanted=is_wanted)
                began_s = trio.current_time()
                path = await self._attempt(dump_file.in_thread(self._store, self._scratch, work))
                self._took_s = trio.current_time() - began_s
                self._interim = path if is_interim else None
                if replaced is not None and path not in (None, replaced):
                    await self._attempt(trio.to_thread.run_sync(large_files.remove, replaced))
            except (OSError, StorageFailed, DamagedRecord) as error:
                self._failure = str(getattr(error, "strerror", None) or error)
                retry_s = min(retry_s, interval_s)
                log.error("backup to %s failed: %s; next attempt in %g s", directory, error, retry_s)
                await trio.sleep(retry_s)
                retry_s *= 2
            else:
                self._newest_ns, self._failure, retry_s = time.time_ns(), "", _RETRY_S
                log.info("backup %s is written", path)

    async def _wait(self, left_s: float) -> bool:
        """Wait ``left_s`` for the next regular dump. Returns True, and sooner, if an interim dump is due."""
        with trio.move_on_after(max(0.0, left_s)):
            while True:
                await trio.sleep(max(_INTERIM_S_MIN, self._table.garbage_grace_ms / 2000, _REST_FACTOR * self._took_s))
                with self._store.read() as txn:
                    if _has_replaced_after(txn, self.dumped_ns or 0):
                        return True
        return False

    async def _attempt[T](self, work: Awaitable[T]) -> T:
        """Await work on the directory, and have :meth:`status` report it if it hangs, as on a remote filesystem."""
        self._late_at = time.monotonic() + max(_LATE_S, 2 * self._table.backup_interval_ms / 1000)
        try:
            return await work
        finally:
            self._late_at = math.inf


def _has_replaced_after(txn: ReadTxn, dumped_ns: int) -> bool:
    """Whether compaction or a move has replaced chunks after this time. With much newer garbage that is assumed."""
    if not scans.counts(txn).merged_garbage:
        return False
    newer = scans.garbage_before(txn, keys.U64_MAX, _LOOKED_AT_MAX, (dumped_ns + 1, 0))
    return len(newer) == _LOOKED_AT_MAX or any(protected_garbage.row_of(txn, chunk).merged for _, chunk in newer)


async def _set_on_cancel(stopping: threading.Event) -> None:
    """Set the event when cancelled: a thread cannot be cancelled, but checks the event."""
    try:
        await trio.sleep_forever()
    finally:
        stopping.set()


def _newest_ns(store: LmdbStore, directory: Path) -> int:
    """Create the directory if needed, and return when its newest backup was written; 0 if there is none.

    Raises OSError if no backup could be written there.
    """
    os.makedirs(directory, mode=0o700, exist_ok=True)
    if not os.access(directory, os.R_OK | os.W_OK | os.X_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(directory))
    return max((path.stat().st_mtime_ns for path in dump_file.kept(directory, _cluster_id(store))), default=0)


def _dumped_ns(store: LmdbStore, directory: Path) -> int:
    """Return the time of the state in the newest backup; 0 if there is none, or it cannot be read."""
    for path in dump_file.kept(directory, _cluster_id(store))[-1:]:
        with suppress(OSError, UserError), path.open("rb") as file:
            return dump_format.read_header(file.readline(_HEADER_BYTES_MAX)).time_ns
    return 0


def _cluster_id(store: LmdbStore) -> bytes:
    with store.read() as txn:
        return records.FORMAT.require(txn, keys.FORMAT).cluster_id


def make(
    source: dump_file.Source, directory: Path, keep: int, is_wanted: Callable[[], bool] = lambda: True
) -> Path | None:
    """Write one backup, then remove all but the newest ``keep``, and return its path. This is slow: use a thread.

    Returns None if ``is_wanted`` became false meanwhile. Raises OSError, StorageFailed, DamagedRecord.
    """
    os.makedirs(directory, mode=0o700, exist_ok=True)
    cluster_id = _cluster_id(source.store)
    (directory / _PART_OF_0_1).unlink(missing_ok=True)
    with new_file(directory, "backup") as new:
        index = source.write(new.file, is_wanted)
        if index is None:
            return None
        path = directory / dump_file.name(cluster_id, index, time.time())
        new.finish(path)
    for old in dump_file.kept(directory, cluster_id)[:-keep]:
        if old != path:
            large_files.remove(old)
    return path
