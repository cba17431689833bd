"""The batch's transaction is the store below it, only later: any sequence of calls against a dictionary."""

from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from harness.in_process.memory_store import MemoryStore
from shoalfs.mds.store import records, write_batch
from shoalfs.mds.store.records import MapEpoch
from shoalfs.mds.store.write_batch import WriteBatch

KEYS = [b"a", b"b", b"bb", b"c", b"d"]
key = st.sampled_from(KEYS)
epoch = st.integers(0, 1000)
step = st.one_of(
    st.tuples(st.just("put"), key, epoch),
    st.tuples(st.just("store"), key, epoch),
    st.tuples(st.just("delete"), key),
    st.tuples(st.just("get"), key),
    st.tuples(st.just("load"), key),
    st.tuples(st.just("range"), key, key, st.booleans()),
    st.tuples(st.just("through"), st.dictionaries(key, st.none() | epoch)),
    st.tuples(st.just("many"), st.lists(st.sampled_from([b"b", b"bb"]), max_size=8)),
    st.tuples(st.just("between"), st.booleans()),
)


def encoded(number: int) -> bytes:
    return msgspec.msgpack.encode(MapEpoch(number))


def take(txn: WriteBatch, model: dict[bytes, bytes], name: str, arguments: tuple[Any, ...]) -> None:
    match name, arguments:
        case "put", (key, number):
            txn.put(key, encoded(number))
            model[key] = encoded(number)
        case "store", (key, number):
            records.MAP_EPOCH.store(txn, key, MapEpoch(number))
            model[key] = encoded(number)
        case "delete", (key,):
            assert txn.delete(key) == (model.pop(key, None) is not None)
        case "get", (key,):
            assert txn.get(key) == model.get(key)
        case "load", (key,):
            found = records.MAP_EPOCH.load(txn, key)
            assert (None if found is None else msgspec.msgpack.encode(found)) == model.get(key)
        case "range", (first, end, reverse):
            wanted = sorted((k, v) for k, v in model.items() if first <= k < end)
            assert list(txn.range(first, end, reverse=reverse)) == (wanted[::-1] if reverse else wanted)
        case "through", (numbers,):
            rows = {k: None if number is None else encoded(number) for k, number in numbers.items()}
            txn.write_through(rows | {b"z%d" % at: None for at in range(write_batch._FEW_ROWS)})
            for k, value in rows.items():
                model.pop(k, None)
                model.update({k: value} if value else {})
        case "many", (some,):
            assert txn.has_any(some) == any(k in model for k in some)
            assert txn.get_many(some) == [model.get(k) for k in some]
        case "between", _:
            txn.between_commands()


@given(st.dictionaries(key, epoch), st.lists(step, max_size=40), st.booleans())
def test_it_is_the_store_below_with_what_was_done(before: dict, steps: list[tuple], small: bool) -> None:
    store = MemoryStore()
    with store.write() as below:
        for k, number in before.items():
            below.put(k, encoded(number))
    model = {k: encoded(number) for k, number in before.items()}
    bound, write_batch.ROWS_MAX = write_batch.ROWS_MAX, 2 if small else write_batch.ROWS_MAX
    try:
        with store.write() as below:
            txn = WriteBatch(below)
            for name, *arguments in steps:
                take(txn, model, name, tuple(arguments))
            txn.flush()
    finally:
        write_batch.ROWS_MAX = bound
    with store.read() as reader:
        assert dict(reader.range(b"", b"\xff")) == model


def test_what_is_written_many_times_is_put_once() -> None:
    puts = []

    class Below:
        decoded = None

        def get(self, key: bytes) -> bytes | None:
            return None

        def write_many(self, rows) -> None:
            puts.extend(rows)

    txn = WriteBatch(Below())
    for number in range(100):
        records.MAP_EPOCH.store(txn, b"e", MapEpoch(number))
    assert txn.writes == 100
    txn.flush()
    assert puts == [b"e"]


def test_range_saves_only_its_own_table() -> None:
    with MemoryStore().write() as below:
        txn = WriteBatch(below)
        txn.put(b"a1", b"1")
        txn.put(b"b1", b"2")
        assert list(txn.range(b"b", b"b9")) == [(b"b1", b"2")]
        assert below.get(b"a1") is None
