"""How a received snapshot becomes this node's store, so that a crash at any moment leaves the old one or the new one.

A node's directory has ``store`` and ``log``. While a snapshot arrives, it has ``receiving``; then ``installing``, a
complete and durable store; and for a moment ``replaced``, the old one.

Durable steps:

1. Receive the copy into ``receiving``, compare its digest, and make it a store there: open it, compare its cluster,
   format and applied entry, and write and sync a checkpoint.
2. Rename ``receiving`` to ``installing``, and sync the parent directory. From here on there is no way back.
3. The node ends its tasks and starts again, as after a crash. The steps from here are those of every start:
4. Reset the log to begin after the snapshot's entry (a record, synced), unless that is done already.
5. Rename ``store`` to ``replaced``, and ``installing`` to ``store``; sync the parent directory after each.
6. Remove ``replaced``.

==================  =====================================================================================
a crash after       the next start finds
==================  =====================================================================================
a part of 1         the old store and log; it removes ``receiving``
2, 3                ``installing`` beside the old ones; it continues with step 4
4                   a log that begins after the old store's end, where ``installing`` ends; step 5
the first rename    no ``store``, and ``installing``; the second rename
5                   the new ones; it removes ``replaced``
==================  =====================================================================================

An older state never replaces a newer one. A snapshot replaces a store that is behind it, if the log does not have the
snapshot's entry. If the log has it, the node has all that is in the snapshot, and may have acknowledged more: then the
snapshot is deleted. Another entry in that place was never committed.
"""

import logging
import shutil
from pathlib import Path
from typing import Final, Protocol

import xxhash

from shoalfs.base.errors import StorageFailed
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import SNAPSHOT_CHUNK_BYTES
from shoalfs.mds.messages.snapshot import SnapshotOffer
from shoalfs.mds.model.store_format import check_format, load_applied
from shoalfs.mds.model.upgrade import upgrade
from shoalfs.mds.raft.journal import Journal, JournalRefused, read_owner
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import DATA_FILE, LmdbStore
from shoalfs.process.new_file import sync_directory

log: Final = logging.getLogger("shoal.mds.install")

STORE: Final = "store"
LOG: Final = "log"
RECEIVING: Final = "receiving"
INSTALLING: Final = "installing"
REPLACED: Final = "replaced"


class LogView(Protocol):
    """What `is_wanted` needs of a log."""

    @property
    def base_index(self) -> int: ...
    def term_at(self, index: int) -> int | None: ...


def is_wanted(journal: LogView, store_index: int | None, index: int, term: int) -> bool:
    """Whether a snapshot of (index, term) replaces a store at ``store_index`` (None: there is none) with this log."""
    if store_index is None:
        return True
    if index <= store_index:
        return False
    if journal.base_index > store_index:  # only a reset of the log does that
        return (journal.base_index, journal.term_at(journal.base_index)) == (index, term)
    return journal.term_at(index) != term


def digest_file(path: Path) -> bytes:
    """The file's xxh3-128 hash."""
    digest = xxhash.xxh3_128()
    with path.open("rb") as file:
        while piece := file.read(SNAPSHOT_CHUNK_BYTES):
            digest.update(piece)
    return digest.digest()


def stage(directory: Path, cluster_id: bytes, offer: SnapshotOffer, digest: bytes) -> None:
    """Do the end of step 1, and step 2. ``digest``: of all pieces that were sent. Raises StorageFailed, and the node
    goes on as before."""
    receiving = directory / RECEIVING
    data = receiving / DATA_FILE
    if data.stat().st_size != offer.size_bytes or digest_file(data) != digest:
        raise StorageFailed(f"{data}: what arrived is not the snapshot that was sent")
    made, applied = _look_into(LmdbStore.adopt(str(receiving)))
    if made.cluster_id != cluster_id:
        raise StorageFailed(f"{data}: this is a snapshot of cluster {made.cluster_id.hex()}, not {cluster_id.hex()}")
    if (applied.index, applied.term) != (offer.index, offer.term):
        raise StorageFailed(f"{data}: this snapshot is at entry {applied.index}, {offer.index} was announced")
    _rename(directory, RECEIVING, INSTALLING)


def finish(directory: Path) -> None:
    """Do steps 4 to 6, at every start, before store and log are opened. Raises JournalRefused and StorageFailed."""
    shutil.rmtree(directory / RECEIVING, ignore_errors=True)
    if (directory / INSTALLING).exists():
        owner = read_owner(directory / LOG)
        if owner is None:
            raise JournalRefused(f"{directory}: a snapshot waits for a log that is missing: start a new node instead")
        journal = Journal(directory / LOG, owner.cluster_id, NodeId(owner.node))
        try:
            _install(directory, journal)
        finally:
            journal.close()
    shutil.rmtree(directory / REPLACED, ignore_errors=True)


def _install(directory: Path, journal: Journal) -> None:
    has_store = (directory / STORE).exists()
    store_index = _look_into(LmdbStore.open(str(directory / STORE)))[1].index if has_store else None
    _, applied = _look_into(LmdbStore.open(str(directory / INSTALLING)))
    if not is_wanted(journal, store_index, applied.index, applied.term):
        log.error("snapshot at entry %d discarded: this node already has its entries", applied.index)
        shutil.rmtree(directory / INSTALLING)
        return
    reset_log(journal, applied.index, applied.term)
    if has_store:
        shutil.rmtree(directory / REPLACED, ignore_errors=True)
        _rename(directory, STORE, REPLACED)
    _rename(directory, INSTALLING, STORE)
    log.info("installed a snapshot at entry %d; the store was at %s", applied.index, store_index)


def reset_log(journal: Journal, index: int, term: int) -> None:
    """Do step 4. Raises JournalFailed."""
    if journal.term_at(index) != term:
        journal.reset(index, term)
    if term > journal.current_term:
        journal.set_hard_state(term, 0)
    journal.sync()


def _look_into(store: LmdbStore) -> tuple[records.Format, records.Applied]:
    """The format record of a store, and the last entry applied to it. Closes the store."""
    try:
        upgrade(store, lambda: store.checkpoint().write())
        with store.read() as txn:
            check_format(txn)
            return records.FORMAT.require(txn, keys.FORMAT), load_applied(txn)
    finally:
        store.close()


def _rename(directory: Path, old: str, new: str) -> None:
    (directory / old).rename(directory / new)
    sync_directory(directory)
