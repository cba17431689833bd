"""The inline bytes of small files: one row ``L`` per file, never empty, never longer than the file's size.

If the row is shorter than the file, the rest reads as zeros (truncate(2) made the file longer).
"""

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import ReadTxn, Txn


def load(txn: ReadTxn, ino: InodeId) -> bytes:
    return txn.get(keys.inline(ino)) or b""


def store(txn: Txn, ino: InodeId, before: bytes, after: bytes) -> None:
    """Replace the inline bytes ``before`` by ``after`` (empty: remove the row), and update the counters."""
    if after == before:
        return
    if after:
        txn.put(keys.inline(ino), after)
    else:
        txn.delete(keys.inline(ino))
    counters = inodes.load_counters(txn)
    counters = msgspec.structs.replace(
        counters,
        inline_files=counters.inline_files + bool(after) - bool(before),
        inline_bytes=counters.inline_bytes + len(after) - len(before),
    )
    inodes.store_counters(txn, counters)
