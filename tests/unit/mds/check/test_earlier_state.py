"""A reader that goes from state to state of a changing store sees the one in which its undo log began."""

import os
import random
from contextlib import closing, nullcontext

import pytest

from shoalfs.base.errors import DamagedRecord
from shoalfs.mds.check import earlier_state
from shoalfs.mds.store import undo_log
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.long_values import PIECE_BYTES
from shoalfs.mds.store.undo_log import UndoLog, UndoReader

KEYS = [b"k%03d" % number for number in range(120)]
LENGTHS = (0, 1, 100, PIECE_BYTES - 8, PIECE_BYTES, 3 * PIECE_BYTES)


@pytest.fixture
def store(tmp_path, monkeypatch):
    with closing(LmdbStore.open(str(tmp_path / "store"))) as opened:
        # One process cannot open a store twice; test_worker_pool.py has two.
        monkeypatch.setattr(earlier_state, "open_beside", lambda path: nullcontext(opened._env))
        yield opened
        for log in opened.undo_logs:
            log.close()


def from_now_on(store, tmp_path):
    store.undo_logs.append(UndoLog(tmp_path / "undo"))
    return earlier_state.read_earlier("", tmp_path / "undo")


def change(store, chance):
    with store.write() as txn:
        for key in chance.choices(KEYS, k=6):
            if chance.random() < 0.4:
                txn.delete(key)
            else:
                txn.put(key, chance.randbytes(chance.choice(LENGTHS)))


@pytest.mark.parametrize("seed", range(6))
def test_every_read_is_of_the_first_state(store, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(undo_log, "FILE_BYTES", 50_000)
    monkeypatch.setattr(earlier_state, "_BATCHES_PER_COMMIT", 2)
    monkeypatch.setattr(earlier_state, "_PAUSE_ROWS", 3)
    chance, pauses = random.Random(seed), []
    for _ in range(20):
        change(store, chance)
    with store.read() as txn:
        first = dict(txn.range(b"k", b"l"))

    def go_on():
        state.suspend()
        for _ in range(chance.choice((0, 1, 5))):
            change(store, chance)
        while not state.resume(0):
            pass
        change(store, chance)  # which the open state does not have

    with from_now_on(store, tmp_path) as state:
        state.pause = lambda: pauses.append(go_on())
        go_on()
        for reverse in (False, True):
            low, high = chance.choice(KEYS[:30]), chance.choice(KEYS[-30:])
            rows = []
            for row in state.range(low, high, reverse=reverse):
                rows.append(row)
                if chance.random() < 0.3:
                    go_on()
            assert rows == sorted((row for row in first.items() if low <= row[0] < high), reverse=reverse)
            assert [state.get(key) for key in KEYS] == [first.get(key) for key in KEYS]
        state.suspend()
    assert pauses
    assert not (tmp_path / "undo" / "0").exists(), "what was read is removed"


def test_change_just_before_a_state_is_opened_is_put_back(store, tmp_path):
    with from_now_on(store, tmp_path) as state:
        take_in = state._take_in

        def then_change():
            state._take_in = take_in
            more = take_in()
            with store.write() as txn:
                txn.put(b"k", b"new")
            return more

        state._take_in = then_change
        assert state.resume(60)
        assert state.get(b"k") is None
        state.suspend()


def test_row_that_was_damaged_is_still_damaged(store, tmp_path):
    with store._env.begin(write=True) as raw:
        raw.put(b"k", b"no checksum")
    with from_now_on(store, tmp_path) as state:
        with store.write() as txn:
            txn.put(b"k", b"new")
        assert state.resume(60)
        with pytest.raises(DamagedRecord):
            state.get(b"k")
        state.suspend()


def test_batch_that_is_being_written_is_read_when_it_is_whole(tmp_path):
    with closing(UndoLog(tmp_path / "undo")) as log:
        log.append({b"k": b"old", b"l": None})
    file = tmp_path / "undo" / "0"
    whole = file.read_bytes()
    os.truncate(file, 0)
    with closing(UndoReader(tmp_path / "undo")) as reader, file.open("ab", buffering=0) as writer:
        for byte in whole:
            assert reader.next() is None
            writer.write(bytes([byte]))
        assert reader.next() == {b"k": b"old", b"l": None}
        assert reader.next() is None
