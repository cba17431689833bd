"""Whether the metadata store gets slower or larger as small files are removed and made, again and again.

    python -m bench churn [DELETIONS] [DIRECTORY]

FILES files of up to the inline limit live at a time, each with the four rows that a real one has. One of them, chosen
by chance, makes room for each new one. Rates are per second of processor time.
"""

import random
import sys
import tempfile
import time

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import CHECKPOINT_LOG_BYTES, INLINE_BYTES_DEFAULT
from shoalfs.mds.store import keys
from shoalfs.mds.store.lmdb_store import LmdbStore

FILES = 50_000
TOGETHER = 50  # in one transaction
CHECKPOINT_FILES = CHECKPOINT_LOG_BYTES // (INLINE_BYTES_DEFAULT // 2) // TOGETHER * TOGETHER


def rows_of(ino: InodeId) -> tuple[bytes, ...]:
    return keys.inline(ino), keys.inode(ino), keys.dentry(ROOT_INODE, b"%012d" % ino), keys.listing(ROOT_INODE, ino)


def churn(store: LmdbStore, deletions: int) -> None:
    chance, living = random.Random(1), [InodeId(0)] * FILES
    data = chance.randbytes(INLINE_BYTES_DEFAULT)
    step, began = deletions // 10 // TOGETHER * TOGETHER, 0.0
    print(f"{'deletions':>10}{'files/s':>10}{'file MiB':>10}{'used MiB':>10}")
    for first in range(0, FILES + deletions, TOGETHER):
        with store.write() as txn:
            for ino in map(InodeId, range(first, first + TOGETHER)):
                at = ino if ino < FILES else chance.randrange(FILES)
                for key in rows_of(living[at]) if ino >= FILES else ():
                    txn.delete(key)
                living[at] = ino
                for key, size_bytes in zip(rows_of(ino), (chance.randint(1, len(data)), 100, 20, 30), strict=True):
                    txn.put(key, data[:size_bytes])
        if first % CHECKPOINT_FILES == 0:
            store.checkpoint().write()
        done = first + TOGETHER - FILES
        if done >= 0 and done % step == 0:
            if done:
                rate = step / (time.process_time() - began)
                print(
                    f"{done:10}{rate:10.0f}{store.size_bytes() >> 20:10}{store.room().used_bytes >> 20:10}", flush=True
                )
            began = time.process_time()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir=sys.argv[2] if len(sys.argv) > 2 else None) as directory:
        opened = LmdbStore.open(directory)
        churn(opened, int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000)
        opened.close()
