"""A disk whose syncs fail, once, and then succeed though bytes are lost: nothing of the metadata may rest on those."""

import random
from collections.abc import Iterator

import pytest

from harness.in_process.metadata import contents
from harness.machine.thin_disk import ThinDisk, require_thin_disk, thin_disk
from shoalfs.base.errors import StorageFailed
from shoalfs.base.ids import NodeId
from shoalfs.mds.raft.journal import Journal, JournalFailed, create_journal
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore

CLUSTER = bytes(range(16))


@pytest.fixture
def disk() -> Iterator[ThinDisk]:
    require_thin_disk()
    with thin_disk() as disk:
        yield disk


def change(store: LmdbStore, chance: random.Random, index: int, rows: int) -> None:
    with store.write() as txn:
        for _ in range(rows):
            txn.put(b"k%05d" % chance.randrange(10_000), chance.randbytes(3_000))
        txn.put(keys.APPLIED, records.APPLIED.encode(records.Applied(index, 1, 0)))


def test_store_after_failed_sync(disk: ThinDisk):
    chance, path = random.Random(1), str(disk.root / "store")
    store = LmdbStore.open(path, boot_id="same")
    change(store, chance, 10, 1_000)
    store.checkpoint().write()
    expected = contents(store)
    disk.run_out()
    change(store, chance, 20, 5_000)
    with pytest.raises(StorageFailed, match=r"No space left|Input/output error"):
        store.checkpoint().write()
    disk.have_room()
    store.close()

    store = LmdbStore.open(path, boot_id="same")
    assert contents(store) == expected
    change(store, chance, 12, 1_000)
    expected = contents(store)
    store.close()

    disk.unmount()
    disk.mount()
    store = LmdbStore.open(path, boot_id="next")
    assert contents(store) == expected
    store.close()


def test_log_after_failed_sync(disk: ThinDisk):
    chance, directory = random.Random(2), disk.root / "log"
    create_journal(directory, CLUSTER, NodeId(1))
    journal = Journal(directory, CLUSTER, NodeId(1))
    journal.append(1, 1, b"first")
    journal.sync()
    disk.run_out()
    for index in range(2, 60):
        journal.append(index, 1, chance.randbytes(500_000))
    with pytest.raises(JournalFailed):
        journal.sync()
    disk.have_room()
    journal.close()

    journal = Journal(directory, CLUSTER, NodeId(1))
    assert journal.durable_index == journal.last_index >= 1
    promised = list(journal.entries)
    journal.close()

    disk.unmount()
    disk.mount()
    journal = Journal(directory, CLUSTER, NodeId(1))
    assert journal.entries == promised
    journal.close()
