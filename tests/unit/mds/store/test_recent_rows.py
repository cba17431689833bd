"""A store that commits later shows the same rows as one that commits each transaction."""

import random
from contextlib import closing, suppress

import pytest

from shoalfs.base.errors import DamagedRecord, StorageFailed
from shoalfs.mds.store import recent_rows, records
from shoalfs.mds.store.lmdb_store import LmdbStore, LmdbTxn, LmdbView
from shoalfs.mds.store.write_batch import WriteBatch

KEYS = [b"k%02d" % number for number in range(40)]


@pytest.fixture
def store(tmp_path):
    with closing(LmdbStore.open(str(tmp_path / "later"))) as opened:
        opened.commits_later = True
        yield opened


def put(store, key, value):
    with store.write() as txn:
        txn.put(key, value)


def committed(store, key):
    with LmdbView(store._env) as txn:
        return txn.get(key)


def observed(txn, first, end):
    """With the key of the damaged row at which each read ends."""
    seen = []
    reads = [lambda: txn.range(first, end), lambda: txn.range(first, end, reverse=True), lambda: [txn.get(first)]]
    if hasattr(txn, "page"):
        reads += [lambda: txn.page(first, end, 5), lambda: txn.get_many(KEYS)]
    for read in reads:
        try:
            seen.extend(read())
        except DamagedRecord as error:
            seen.append(("damaged", error.key))
    return seen


def history(store, seed):
    chance, seen = random.Random(seed), []
    for round_ in range(150):
        first, end = sorted(chance.sample(KEYS, 2))
        with suppress(KeyError), store.write() as txn:
            for key in chance.sample(KEYS, chance.choice((1, 2, 3, 20))):
                value = chance.randbytes(chance.choice((0, 5, 9_000)))
                seen.append(txn.delete(key) if chance.random() < 0.4 else txn.put(key, value))
            seen.extend(txn.has_any(KEYS[at : at + 2]) for at in range(len(KEYS)))
            with suppress(DamagedRecord):
                seen.extend(txn.range(first, end))
            if chance.random() < 0.2:
                raise KeyError("the transaction is undone")
        with store.read() as txn:
            seen.append(observed(txn, first, end))
        assert observed(store.now, first, end) == seen[-1]
        if round_ % 10 == 0:
            store.commit()
            with store._env.begin(write=True) as raw:
                raw.put(chance.choice(KEYS), b"not what its checksum says")
            store.commit()
    return seen


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
def test_all_reads_agree_also_with_damaged_rows_and_undone_transactions(store, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(recent_rows, "RECENT_ROWS_MAX", 16)
    with closing(LmdbStore.open(str(tmp_path / "each"))) as each:
        assert history(store, seed) == history(each, seed)


def test_a_view_never_mixes_two_states(store):
    put(store, b"a", b"old")
    late = store.read()  # as of a thread that is interrupted here
    with store.read() as early:
        put(store, b"a", b"new")
        put(store, b"b", b"new")
        store.commit()
        assert (early.get(b"a"), early.get(b"b")) == (b"old", None)
    with late as txn:
        assert (txn.get(b"a"), txn.get(b"b")) == (b"new", b"new")


def test_a_checkpoint_has_the_recent_rows(store):
    put(store, b"a", b"new")
    assert committed(store, b"a") is None
    store.checkpoint().write()
    assert committed(store, b"a") == b"new"


def test_rows_outlast_a_failed_commit(store, monkeypatch):
    def fail(*_):
        raise StorageFailed("the disk is full")

    put(store, b"a", b"new")
    with monkeypatch.context() as patch:
        patch.setattr(LmdbTxn, "write_many", fail)
        with pytest.raises(StorageFailed):
            store.commit()
    store.commit()
    assert committed(store, b"a") == b"new"


@pytest.mark.parametrize("rows", [0, 1_000])
def test_decoded_records_follow_writes_and_undone_batches(store, rows):
    def write(epoch, *, fails=False):
        with suppress(KeyError), store.write() as txn:
            batch = WriteBatch(txn)
            records.MAP_EPOCH.store(batch, b"e", records.MapEpoch(epoch))
            batch.write_many({b"k%d" % number: b"" for number in range(rows)})
            batch.save()
            if fails:
                raise KeyError("the transaction is undone")
        return records.MAP_EPOCH.load(store.now, b"e").epoch

    assert [write(1), write(2, fails=True), write(3)] == [1, 1, 3]
    put(store, b"e", records.MAP_EPOCH.encode(records.MapEpoch(4)))
    assert records.MAP_EPOCH.load(store.now, b"e").epoch == 4
    with store.write() as txn:
        txn.delete(b"e")
    assert records.MAP_EPOCH.load(store.now, b"e") is None
