"""ReadAhead: has the kernel read the inline data of many files at once.

LMDB's map has no readahead. Where the store is not in memory, a fetch would wait for the disk once for each page.
"""

import resource
from collections.abc import Sequence
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import BulkTxn

_FILES_MIN: Final = 16


class ReadAhead:
    """Does nothing while this thread reads nothing from disks."""

    def __init__(self) -> None:
        self._blocks_read = -1

    def begin(self, txn: BulkTxn, inos: Sequence[InodeId]) -> None:
        if len(inos) >= _FILES_MIN:
            before, self._blocks_read = self._blocks_read, resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
            if before != self._blocks_read:
                txn.read_ahead([*map(keys.inline, inos[:FETCH_BATCH_MAX])])
