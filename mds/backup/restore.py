"""Makes the store of a metadata node from a dump: `shoal load`.

The directory must have neither a store nor a log. The steps, and what a crash between them leaves:

1. Write the rows into ``loading``, compare the last line of the dump, and sync a checkpoint. A crash leaves
   ``loading``, which the next attempt removes, and which nothing else reads.
2. Rename ``loading`` to ``store``, and sync the directory. From here on it is a node that was never started.

What differs from the dump, because the cluster went on after it was made:

* The next numbers to give out (inodes, chunks, sessions) are far above those of the dump, and so are the epochs of map
  and targets. So what was given out after the dump is never given out again.
* Deletion is suspended until an operator releases it: chunks that the metadata do not know may be newer than the dump,
  and all that is left of their files.
* There are no sessions. The members are those in the configuration: this node alone, to which others join, or several
  founders, on each of which the same dump is loaded. It is another incarnation of the filesystem
  (`mds/raft/incarnations.py`): nodes that still run with the previous one end when they learn of it.
"""

import os
import secrets
import shutil
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.base.ids import CHUNK_SEQUENCE_MAX
from shoalfs.mds.backup import dump_format
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages.membership import Members
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.store_format import check_format
from shoalfs.mds.model.upgrade import upgrade
from shoalfs.mds.raft.incarnations import SESSIONS_SKIPPED
from shoalfs.mds.raft.membership import founding
from shoalfs.mds.snapshot.install import LOG, STORE
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.records import Applied
from shoalfs.mds.store.txn import Txn
from shoalfs.process.new_file import sync_directory

LOADING: Final = "loading"
_ROWS_PER_TRANSACTION: Final = 5_000
SKIPPED: Final = 1 << 32  # numbers of inodes and chunks that may have been given out after the dump
SKIPPED_EPOCHS: Final = 1 << 20


def load(source: BinaryIO, directory: Path, cluster_id: bytes, members: Members) -> dump_format.Header:
    """Fill ``directory``. Raises UserError if it is in use or the dump is incomplete, StorageFailed."""
    os.makedirs(directory, mode=0o700, exist_ok=True)
    for name in (STORE, LOG):
        if (directory / name).exists():
            raise UserError(f"load: {directory}: holds a {name} already: choose an empty directory")
    loading = directory / LOADING
    shutil.rmtree(loading, ignore_errors=True)
    loading.mkdir(mode=0o700)
    store = LmdbStore.open(str(loading))
    try:
        header = _fill(store, source, cluster_id, members)
        store.checkpoint().write()
    finally:
        store.close()
    loading.rename(directory / STORE)
    sync_directory(directory)
    return header


def _lines(source: BinaryIO) -> Iterator[bytes]:
    while line := source.readline(dump_format.LINE_BYTES_MAX + 1):
        yield line


def _fill(store: LmdbStore, source: BinaryIO, cluster_id: bytes, members: Members) -> dump_format.Header:
    rows = dump_format.rows(_lines(source))
    header, _, _ = next(rows)
    assert header is not None, "the first row is the header"
    if cluster_id not in (b"", bytes.fromhex(header.cluster_id)):
        raise UserError(f"load: the dump is of cluster {header.cluster_id}, the configuration names {cluster_id.hex()}")
    while batch := list(islice(rows, _ROWS_PER_TRANSACTION)):
        with store.write() as txn:
            for _, key, value in batch:
                txn.put(key, value)
    upgrade(store, lambda: store.checkpoint().write())
    with store.write() as txn:
        check_format(txn)
        _reset_for_new_group(txn, header, members)
    return header


def _reset_for_new_group(txn: Txn, header: dump_format.Header, members: Members) -> None:
    """Change what must differ from the dump, once all rows are written."""
    replace = msgspec.structs.replace
    old = inodes.load_counters(txn)
    inodes.store_counters(
        txn,
        replace(
            old,
            next_ino=old.next_ino + SKIPPED,
            next_sequence=min(old.next_sequence + SKIPPED, CHUNK_SEQUENCE_MAX),
            next_session=old.next_session + SESSIONS_SKIPPED,
            sessions=0,
        ),
    )
    map_store.store_epoch(txn, map_store.load_epoch(txn) + SKIPPED_EPOCHS)
    for target in map_store.load_targets(txn):
        map_store.store_target(txn, replace(target, epoch=target.epoch + SKIPPED_EPOCHS))
    reason = f"the metadata were restored from a dump, as of entry {header.index}"
    map_store.store_upkeep(txn, replace(map_store.load_upkeep(txn), deletions_held=True, held_reason=reason))
    # Even if the clock is wrong: later than all that is in the dump, including its own last restore.
    restored_ns = max(time.time_ns(), header.time_ns + 1)
    members = founding(members, [msgspec.msgpack.encode(header)], secrets.token_bytes(16), restored_ns)
    records.MEMBERS.store(txn, keys.MEMBERS, members)
    records.APPLIED.store(txn, keys.APPLIED, Applied(0, 0, header.time_ns))
