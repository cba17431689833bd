"""ReadAhead: has the kernel read the inline data of many files at once.

LMDB's map has no readahead. Where the store is not in memory, the leader would wait for the disk once for each page.
"""

import logging
import os
import resource
from collections.abc import Iterable, Sequence
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, KIB
from shoalfs.mds.native.loader import extension
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import BulkTxn

log = logging.getLogger("shoal.mds.read_ahead")

_FILES_MIN: Final = 16
_AFTER_BYTES: Final = 32 * KIB  # a value's further pieces, and its neighbours, were often written right after it
_RUN_BYTES_MAX: Final = 128 * KIB  # Linux may ignore what is beyond a device's readahead


class ReadAhead:
    """Does nothing while this thread reads nothing from disks: finding the pages takes 3 us for each file."""

    def __init__(self) -> None:
        self._blocks_read = -1

    def begin(self, txn: BulkTxn, inos: Sequence[InodeId]) -> None:
        """Waits for the pages of the tree, but not for the data."""
        if len(inos) >= _FILES_MIN:
            before, self._blocks_read = self._blocks_read, resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
            if before != self._blocks_read:
                _advise(txn, inos[:FETCH_BATCH_MAX])


def _advise(txn: BulkTxn, inos: Sequence[InodeId]) -> None:
    if extension is None or (commit := txn.file_and_commit()) is None:
        return
    offsets = memoryview(extension.own_pages(commit, b"".join(map(keys.inline, inos)))).cast("q")
    try:
        with open(commit[0], "rb", buffering=0) as file:
            for start, end in _runs(offsets):
                os.posix_fadvise(file.fileno(), start, end - start, os.POSIX_FADV_WILLNEED)
    except OSError as error:
        log.debug("cannot read ahead: %s", error)  # the read itself reports what matters


def _runs(offsets: Iterable[int]) -> list[list[int]]:
    """Start and end of the ranges that have the values at these offsets."""
    found: list[list[int]] = []
    for offset in sorted(offsets):
        end = offset + _AFTER_BYTES
        if found and offset <= found[-1][1] and end - found[-1][0] <= _RUN_BYTES_MAX:
            found[-1][1] = end
        else:
            found.append([offset, end])
    return found
