"""The checkpoint of a target's index: an earlier state of it that survives a power cut, in ``index/checkpoint.mdb``.

The index itself is never synced, so a power cut leaves a mixture of old and new pages. The checkpoint is a second LMDB
file with the same tables, and each of its transactions is synced. Every transaction of the index notes its changes in a
log, which is a table of the index. :meth:`~shoalfs.chunkserver.store.index.Index.checkpoint` does, in durable order:

1. It reads the log.
2. The segments are synced: every record that these changes name is on disk.
3. The changes are applied to the checkpoint, in one synced transaction. A power cut before: the previous state counts.
4. They leave the log. A crash of the process before: they are applied again, with the same result.

After a power cut the index is a copy of the checkpoint, and recovery.py scans what lies behind its watermarks. A scan
finds only what was added. So a deletion is in the checkpoint before it is reported, and before its segment is unlinked.

The checkpoint may be missing: then the index is made from the segments. One that cannot be kept up to date is removed.
All functions raise OSError and lmdb.Error.

Pinning a state of the index, as the metadata store does, would need LMDB's reader table, which can block the server on
a hanging disk.
"""

import contextlib
import logging
import os
import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import batched
from typing import Final

import lmdb

from shoalfs.base.limits import MIB
from shoalfs.chunkserver.store import faults
from shoalfs.chunkserver.store.io_watchdog import Watch

_log: Final = logging.getLogger("shoal.chunkserver.index_checkpoint")
INDEX_FILE: Final = "data.mdb"
CHECKPOINT_FILE: Final = "checkpoint.mdb"
_COPY_FILE: Final = "copy.new"
_PIECE_BYTES: Final = 8 * MIB  # of a copy, in one call to the disk
_SYNC_BYTES: Final = 8 * _PIECE_BYTES  # so that no single sync lasts for long enough to look like a disk that hangs
ROWS_PER_CALL: Final = 32  # that count as one call to the disk: each may have to wait for a page
_CHANGE: Final = struct.Struct("<BBI")  # table, length of the key, length of the value
_DELETED: Final = 0xFFFFFFFF  # instead of the length of a value


def encode_change(table: int, key: bytes, value: bytes | None) -> bytes:
    """An entry of the log is any number of these, joined. ``value`` None: the row is deleted."""
    return _CHANGE.pack(table, len(key), _DELETED if value is None else len(value)) + key + (value or b"")


def encode_rows(table: int, rows: Sequence[tuple[bytes, bytes]]) -> bytes:
    """As :func:`encode_change`, for keys of one length and values of one length."""
    prefix = _CHANGE.pack(table, *map(len, rows[0]))
    return prefix + prefix.join([key + value for key, value in rows])


def _last_values(log: bytes) -> dict[int, dict[bytes, bytes | None]]:
    """Return the last value in a log of each table and key. Neighbours of the same shape are unpacked together."""
    tables: dict[int, dict[bytes, bytes | None]] = defaultdict(dict)
    end = 0
    while end < len(log):
        table, key_bytes, value_bytes = _CHANGE.unpack_from(log, end)
        is_deleted, start, prefix = value_bytes == _DELETED, end, log[end : end + _CHANGE.size]
        layout = f"{_CHANGE.size}x{key_bytes}s{0 if is_deleted else value_bytes}s"
        size_bytes = struct.calcsize(layout)
        while log.startswith(prefix, end):
            end += size_bytes
        rows = struct.iter_unpack(layout, log[start:end])
        tables[table].update([(key, None) for key, _ in rows] if is_deleted else rows)
    return tables


class Checkpoint:
    """The open checkpoint of the index in ``path``. For one thread at a time."""

    def __init__(self, path: str, tables: Sequence[bytes], map_bytes: int, watch: Watch) -> None:
        self._watch = watch
        self._env = lmdb.open(
            f"{path}/{CHECKPOINT_FILE}",
            subdir=False,
            map_size=map_bytes,
            max_dbs=len(tables),
            lock=False,
            readahead=False,
        )
        try:
            self._tables = [self._env.open_db(name, create=False) for name in tables]
        except lmdb.Error:
            self._env.close()
            raise

    def apply(self, entries: Iterable[bytes]) -> None:
        """Apply entries of the log, all or none. On disk when it returns."""
        tables = _last_values(b"".join(entries))
        with self._watch.call("a checkpoint of its index"), self._env.begin(write=True) as txn:
            for table, values in tables.items():
                rows = [(key, value) for key in sorted(values) if (value := values[key]) is not None]
                for some in batched(rows, ROWS_PER_CALL, strict=False):
                    with self._watch.call("an index lookup"):
                        txn.cursor(self._tables[table]).putmulti(some)
                for key in sorted([key for key, value in values.items() if value is None]):
                    with self._watch.call("an index lookup"):
                        txn.delete(key, db=self._tables[table])

    def close(self) -> None:
        self._env.close()


def exists(path: str) -> bool:
    return os.path.exists(f"{path}/{CHECKPOINT_FILE}")


def make(path: str, watch: Watch) -> bool:
    """Copy the index, which no thread is writing, as its first checkpoint. On disk when it returns. False: no space."""
    if not _copy(path, INDEX_FILE, CHECKPOINT_FILE, watch, is_synced=True):
        return False
    with watch.call("fsync"):
        _sync_directory(path)
    return True


def restore(path: str, watch: Watch) -> bool:
    """Replace the index, which is closed, by a copy of its checkpoint. False: there is none, or no space, and the index
    is gone."""
    with watch.call("removing its old index"):
        _unlink(f"{path}/{INDEX_FILE}")
        if not exists(path):
            return False
    return _copy(path, CHECKPOINT_FILE, INDEX_FILE, watch, is_synced=False)


def remove(path: str, watch: Watch) -> None:
    """Remove the checkpoint, if there is one. On disk when it returns."""
    with watch.call("removing the checkpoint of its index"):
        if exists(path):
            os.unlink(f"{path}/{CHECKPOINT_FILE}")
            _sync_directory(path)


def _copy(path: str, source: str, name: str, watch: Watch, *, is_synced: bool) -> bool:
    """The copy gets its name when it is whole. False: the disk has no space for it."""
    beside = f"{path}/{_COPY_FILE}"
    with watch.call("copying its index"):
        _unlink(beside)  # left by a crash
        try:
            with open(f"{path}/{source}", "rb") as old, open(beside, "xb", opener=_private) as new:
                while piece := old.read(_PIECE_BYTES):
                    with watch.call("write"):
                        new.write(piece)
                        if is_synced and new.tell() % _SYNC_BYTES == 0:
                            os.fdatasync(new.fileno())
                new.flush()
                if is_synced:
                    os.fdatasync(new.fileno())
            os.rename(beside, f"{path}/{name}")
        except OSError as error:
            if faults.meaning(error) is not faults.Meaning.FULL:
                raise
            _log.warning("%s: no space for a copy of %s: %s", path, source, error)
            _unlink(beside)
            return False
    return True


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _unlink(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def _sync_directory(path: str) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
