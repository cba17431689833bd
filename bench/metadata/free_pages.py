"""Files a second with inline bytes, in a store with many free pages: each file is a transaction of its own.

    python -m bench free_pages [FREE_PAGES...]

Runs twice for each number, in turns: with long values in one piece, as releases before format 3 of the store wrote
them, and in pieces of a page. Free pages come from removing every second of as many rows of one page.
"""

import random
import sys
import tempfile
import time
from unittest import mock

from shoalfs.base.limits import INLINE_BYTES_DEFAULT
from shoalfs.mds.store import long_values
from shoalfs.mds.store.lmdb_store import LmdbStore

SECONDS = 2.0
ROW = bytes(long_values.PIECE_BYTES - 8)


def free(store: LmdbStore, pages: int) -> None:
    """Single free pages, none beside another."""
    for first in range(0, 2 * pages, 2_000):
        with store.write() as txn:
            for number in range(first, min(first + 2_000, 2 * pages)):
                txn.put(b"k%08d" % number, ROW)
    for first in range(0, 2 * pages, 20_000):
        with store.write() as txn:
            for number in range(first, min(first + 20_000, 2 * pages), 2):
                txn.delete(b"k%08d" % number)
    for _ in range(2):  # until no checkpoint holds them
        store.checkpoint().write()
        with store.write() as txn:
            txn.put(b"a", b"")


def files_per_s(store: LmdbStore) -> float:
    data = random.Random(1).randbytes(INLINE_BYTES_DEFAULT)
    made, began = 0, time.process_time()
    while time.process_time() - began < SECONDS:
        with store.write() as txn:
            txn.put(b"L%08d" % made, data)
        made += 1
    return made / (time.process_time() - began)


def main() -> None:
    print(f"{'free pages':>10}  {'in one piece':>12}  {'in pages':>12}  files/s, processor time")
    for pages in map(int, sys.argv[1:] or ["0", "25000", "200000"]):
        figures = []
        for piece_bytes in (1 << 20, long_values.PIECE_BYTES):
            with tempfile.TemporaryDirectory() as directory, mock.patch.object(long_values, "PIECE_BYTES", piece_bytes):
                store = LmdbStore.open(directory)
                free(store, pages)
                figures.append(files_per_s(store))
                store.close()
        print(f"{pages:>10}  {figures[0]:>12,.0f}  {figures[1]:>12,.0f}")


if __name__ == "__main__":
    main()
