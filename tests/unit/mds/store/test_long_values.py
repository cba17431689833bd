"""Long values of the metadata store in pieces of a page: a store of values of any length, old ones among them."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shoalfs.base.errors import DamagedRecord
from shoalfs.mds.model.upgrade import upgrade
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.long_values import PIECE_BYTES, PIECES
from shoalfs.mds.store.row_checksum import SEAL_BYTES, seal

FULL = PIECE_BYTES - SEAL_BYTES


@pytest.fixture
def store(tmp_path):
    store = LmdbStore.open(str(tmp_path / "store"))
    yield store
    store.close()


def stored(store):
    """What LMDB has: key and length of the value."""
    with store._env.begin() as txn, txn.cursor() as cursor:
        return {key: len(value) for key, value in cursor}


def test_a_long_value_takes_single_pages(store):
    with store.write() as txn:
        for number, size_bytes in enumerate((FULL - 1, FULL, FULL + 1, 20_456, 65_536)):
            txn.put(b"L%d" % number, bytes(size_bytes))
    assert max(stored(store).values()) == PIECE_BYTES
    tree = store._env.stat()
    assert tree["overflow_pages"] == 1 + 1 + 1 + 5 + 16
    with store.read() as txn:
        assert [len(value) for _, value in txn.range(b"L", b"M")] == [FULL - 1, FULL, FULL + 1, 20_456, 65_536]


_sizes = st.sampled_from([0, 10, FULL - 1, FULL, FULL + 1, FULL + PIECE_BYTES, FULL + PIECE_BYTES + 1, 20_456])
_steps = st.lists(st.tuples(st.sampled_from([b"L1", b"L2", b"L3"]), st.none() | _sizes, st.booleans()), max_size=30)


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=_steps)
def test_nothing_is_left_of_what_is_replaced(store, steps):
    """``old``: as releases before format 3 wrote it, in one piece."""
    model = {}
    for number, (key, size_bytes, old) in enumerate(steps):
        if size_bytes is None:
            with store.write() as txn:
                assert txn.delete(key) == (model.pop(key, None) is not None)
            continue
        model[key] = value = (b"%08d" % number * (size_bytes // 8 + 1))[:size_bytes]
        with store.write() as txn:
            txn.delete(key)
            if old:
                txn._txn.put(key, seal(key, value))
            else:
                txn.put(key, value)
    with store.read() as txn:
        assert dict(txn.range(b"\0", b"\xff" * 4)) == model
        assert list(txn.range(b"L", b"M", reverse=True)) == sorted(model.items(), reverse=True)
        assert {key: txn.get(key) for key in model} == model
    with store.write() as txn:
        for key in model:
            txn.delete(key)
    assert not stored(store)


def test_a_value_that_lost_a_piece_is_damaged(store):
    with store.write() as txn:
        txn.put(b"L1", bytes(20_000))
    with store._env.begin(write=True) as txn:
        assert txn.delete(PIECES + b"L1\x02")
    with store.read() as txn, pytest.raises(DamagedRecord):
        txn.get(b"L1")


def test_a_store_of_format_2_is_read_as_it_is(store):
    """Only what it says of itself changes, so that an older program does not take pieces for damage."""
    key = keys.inline(7)
    with store.write() as txn:
        txn.put(keys.FORMAT, records.FORMAT.encode(records.Format(bytes(16), 2)))
        txn._txn.put(key, seal(key, b"old" * 6_000))
    before = stored(store)
    upgrade(store)
    assert stored(store) == before
    with store.read() as txn:
        assert txn.get(key) == b"old" * 6_000
        assert records.FORMAT.require(txn, keys.FORMAT).version == 4


def test_a_wish_for_another_format_of_new_files_does_not_hinder(tmp_path, monkeypatch):
    monkeypatch.setenv("LMDB_DEFAULT_LIB_VERSION", "1")
    LmdbStore.open(str(tmp_path / "new")).close()
    LmdbStore.open(str(tmp_path / "new")).close()
