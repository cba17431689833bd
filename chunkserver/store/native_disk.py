"""Lets the native threads read a store (chunkserver/native/disk.h), and books what they do as the store's own."""

import logging
import os
import struct
from collections import Counter
from functools import partial
from typing import Final

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import MIB
from shoalfs.base.machine_memory import room_bytes
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.chunkserver.native.interface import Extension, extension
from shoalfs.chunkserver.store.index import Index, IndexDamaged
from shoalfs.chunkserver.store.io_watchdog import Watch
from shoalfs.chunkserver.store.target_dir import TargetDirectory
from shoalfs.transport.native.serving import add_timing

_log: Final = logging.getLogger("shoal.chunkserver.native")
_ROWS_BYTES_MIN: Final = 64 * MIB  # a million rows
_RANGE: Final = struct.Struct("=QQQ")


class NativeDisk:
    """Opening and closing wait for the disk, and nothing else does. Raises OSError."""

    def __init__(
        self, native: Extension, directory: TargetDirectory, index: Index, cluster_id: bytes, watch: Watch
    ) -> None:
        self._native = native
        self._watch = watch
        self._is_withdrawn = False
        with watch.call("open"):
            read_rows = partial(_read_rows, index)
            segments, rows_bytes = os.fsencode(directory.segments_path), max(_ROWS_BYTES_MIN, room_bytes() // 8)
            self.handle: Final = native.open_disk(read_rows, segments, cluster_id, rows_bytes)
        index.on_drop = partial(native.drop_rows, self.handle)
        watch.native_longest_s = partial(native.longest_s, self.handle)

    def serve_as(self, target: int) -> None:
        if not self._is_withdrawn:
            self._native.set_target(self.handle, target)

    def withdraw(self) -> None:
        """Leave all later requests to Python."""
        self._is_withdrawn = True
        self._native.set_target(self.handle, 0)

    def close(self) -> None:
        with self._watch.call("close"):
            self._native.close_disk(self.handle)

    def collect(self, counters: Counter[str]) -> list[tuple[ChunkId, int, int]]:
        """Count the reads since the last call. Returns chunk, offset and length of the first few that failed."""
        gets, timing, failed = self._native.disk_report(self.handle)
        if gets:
            counters.update(gets=gets, native_gets=gets)
        if timing and REGISTRY.is_timing:
            add_timing(self._watch.timings["read"], timing)
        return list(_RANGE.iter_unpack(failed))


def _read_rows(index: Index, keys: bytes, neighbours: int) -> bytes | None:
    try:
        return index.packed_rows(keys, neighbours)
    except IndexDamaged:
        return None  # the client asks Python, which meets the same error and reports it


def open_native(directory: TargetDirectory, index: Index, cluster_id: bytes, watch: Watch) -> NativeDisk | None:
    """Give the native threads access to a store. Returns None if that fails: then Python serves all its reads."""
    try:
        return NativeDisk(extension(), directory, index, cluster_id, watch)
    except OSError as error:
        _log.warning("%s: Python serves its reads, on one core, until the next start: %s", directory.path, error)
        return None
