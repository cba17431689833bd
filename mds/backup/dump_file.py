"""Writes a dump into a file, in a thread, while the service goes on working.

One read transaction holds one state of the store. Its pages are not used again meanwhile, so the data file may grow by
what changes in that time.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final

from shoalfs.mds.backup import dump_format
from shoalfs.mds.model.store_format import load_applied
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.records import Applied

_DATE: Final = "%Y%m%dT%H%M%SZ"
_AT_ONCE_BYTES: Final = 64 << 10  # about 2 ms of work, then an equal pause, in which the service works


def write(store: LmdbStore, file: BinaryIO, is_wanted: Callable[[], bool] = lambda: True) -> Applied | None:
    """Returns the last entry in the dump; None if ``is_wanted`` became false. The file is flushed and not synced.
    Raises OSError, StorageFailed, and DamagedRecord at a row that cannot be read."""
    with store.read() as txn:
        applied = load_applied(txn)
        pending = bytearray()
        began = time.monotonic()
        for line in dump_format.lines(txn):
            pending += line
            if len(pending) >= _AT_ONCE_BYTES:
                file.write(pending)
                file.flush()
                pending.clear()
                if not is_wanted():
                    return None
                time.sleep(min(0.05, time.monotonic() - began))
                began = time.monotonic()
        file.write(pending)
        file.flush()
    return applied


def name(cluster_id: bytes, index: int, now_s: float) -> str:
    """The name of a backup's file. Names sort by time (UTC), because the entries begin again after a restore."""
    return f"shoal-{cluster_id.hex()[:8]}-{time.strftime(_DATE, time.gmtime(now_s))}-{index:020d}.jsonl"


def kept(directory: Path, cluster_id: bytes) -> list[Path]:
    """Complete backups of this cluster, the oldest first. Those of older releases have no date in their names."""

    def age(path: Path) -> tuple[str, int]:
        is_dated = path.name.count("-") > 2
        return (path.name, 0) if is_dated else ("", path.stat().st_mtime_ns)

    return sorted(directory.glob(f"shoal-{cluster_id.hex()[:8]}-*.jsonl"), key=age)
