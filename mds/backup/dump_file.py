"""Writes a dump into a file while the service goes on working.

A large store takes hours. So another process encodes the rows (`mds/backup/dump_worker.py`), and a thread only copies
its output. As for a check, an undo log keeps the state that it reads, so the store's file does not grow.
"""

import os
import secrets
import select
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
import outcome
import trio

from shoalfs.base.errors import StorageFailed
from shoalfs.base.limits import DUMP_PIECE_BYTES, MIB
from shoalfs.mds.backup.dump_format import Header
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.undo_log import UndoLog
from shoalfs.process import large_files

_DATE: Final = "%Y%m%dT%H%M%SZ"
_LOOK_MS: Final = 200
_SYNCED_BYTES: Final = 8 * MIB  # gigabytes at once would delay the log's syncs, and take the store's memory


@dataclass(frozen=True)
class Source:
    """One state of a store."""

    store: LmdbStore
    undo_log: UndoLog

    def write(self, file: BinaryIO, is_wanted: Callable[[], bool]) -> int | None:
        """Write the dump; call this once, in a thread.

        Returns the last entry in the dump; None if ``is_wanted`` became false. The file is flushed, and its end is not
        synced. Raises OSError, and StorageFailed, also at a row that cannot be read.
        """
        scratch, store = self.undo_log.directory, os.path.dirname(self.store.data_path)
        command = [sys.executable, "-P", "-m", "shoalfs.mds.backup.dump_worker", store, str(scratch)]
        with (
            (scratch / "errors").open("w+", errors="replace") as errors,
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors) as process,
        ):
            assert process.stdout is not None
            try:
                if (head := self._copy(process.stdout.fileno(), file, is_wanted)) is None:
                    return None
                if code := process.wait():
                    errors.seek(0)
                    ended = f"the process that writes the dump ended with {code}: see the system's log"
                    raise StorageFailed([ended, *errors.read().splitlines()][-1])
            finally:
                process.kill()
        return msgspec.json.decode(head.partition(b"\n")[0], type=Header).index

    def _copy(self, pipe: int, file: BinaryIO, is_wanted: Callable[[], bool]) -> bytes | None:
        """Copy the worker's output to the file.

        Returns its first bytes, with a whole line; None if it is not wanted.
        """
        head, unsynced_bytes, readable = b"", 0, select.poll()
        readable.register(pipe, select.POLLIN)
        while is_wanted():
            piece = os.read(pipe, DUMP_PIECE_BYTES) if readable.poll(_LOOK_MS) else None
            if failure := self.undo_log.failure:  # this piece may be of a mixture of states
                raise StorageFailed(f"cannot keep the state that is dumped: {failure}: free some disk space")
            if piece is None:
                continue
            if not piece:
                return head
            head += b"" if b"\n" in head else piece
            file.write(piece)
            file.flush()
            if (unsynced_bytes := unsynced_bytes + len(piece)) >= _SYNCED_BYTES:
                os.fdatasync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                unsynced_bytes = 0
        return None


async def in_thread[T](store: LmdbStore, scratch: Path, work: Callable[[Source], T]) -> T:
    """Call ``work`` with the present state, which is kept in a new directory below ``scratch`` meanwhile. Raises
    OSError, StorageFailed, and what ``work`` raises."""
    store.commit()  # the process must see all that was acknowledged
    undo_log = UndoLog(scratch / secrets.token_hex(8), store.lacks_disk)
    store.undo_logs.append(undo_log)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_empty_after_failure, undo_log)
            result = await trio.to_thread.run_sync(outcome.capture, work, Source(store, undo_log))
            nursery.cancel_scope.cancel()
        return result.unwrap()
    finally:
        store.undo_logs.remove(undo_log)
        undo_log.close()
        store.forget_dead_readers()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(large_files.remove_scratch, undo_log.directory)


async def _empty_after_failure(undo_log: UndoLog) -> None:
    """The thread may hang in a write, as to a dead NFS server. A log that has filled the disk must not wait for it."""

    def empty() -> None:
        with suppress(OSError):  # the directory is removed when the thread has ended
            for path in undo_log.directory.iterdir():
                path.unlink(missing_ok=True)

    while not undo_log.failure:  # noqa: ASYNC110 - the store, which sets it, knows no event loop
        await trio.sleep(_LOOK_MS / 1000)
    await trio.to_thread.run_sync(empty)


def name(cluster_id: bytes, index: int, now_s: float) -> str:
    """The name of a backup's file. Names sort by time (UTC), because the entries begin again after a restore."""
    return f"shoal-{cluster_id.hex()[:8]}-{time.strftime(_DATE, time.gmtime(now_s))}-{index:020d}.jsonl"


def kept(directory: Path, cluster_id: bytes) -> list[Path]:
    """Complete backups of this cluster, the oldest first. Those of older releases have no date in their names."""

    def age(path: Path) -> tuple[str, int]:
        is_dated = path.name.count("-") > 2
        return (path.name, 0) if is_dated else ("", path.stat().st_mtime_ns)

    return sorted(directory.glob(f"shoal-{cluster_id.hex()[:8]}-*.jsonl"), key=age)
