"""The room that deleted chunks keep: all of it comes back, and no crash on the way brings a chunk back or hides one."""

import random

import pytest

from chunkserver_support import SEGMENTS, Rig, content
from harness.in_process.memory_disk import MemoryDisk
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.store import dead_records
from shoalfs.chunkserver.store.record import MAGIC, record_bytes

LINE = b"a line of a log\n"
PAGE = 4096


@pytest.fixture(autouse=True)
def worth_a_look(monkeypatch):
    monkeypatch.setattr(dead_records, "_WORTH_BYTES", PAGE)


def delete(rig, chunks):
    rig.store.delete([ChunkId(chunk) for chunk in chunks])


def give_back(rig):
    for _ in range(1_000):
        if not rig.store.reclaim_space():
            return
    raise AssertionError("it never ends")


def taken(rig):
    return sum(rig.disk.allocated(f"{SEGMENTS}/{name}") for name in rig.segment_names())


def lived(rig):
    return sum(record_bytes(row.chunk_bytes) for _, row in rig.rows())


@pytest.mark.parametrize("sealed", [False, True])
def test_one_long_lived_file_keeps_no_more_than_its_own_room(rig, sealed):
    for chunk in range(1, 101):
        rig.put(chunk, LINE if chunk % 10 else content(chunk, 100_000))
    if sealed:
        rig.store.sync_round()
    delete(rig, [chunk for chunk in range(1, 101) if chunk not in (50, 51)])
    assert taken(rig) > lived(rig)
    give_back(rig)
    assert taken(rig) == lived(rig)
    assert rig.store.usage().dead_bytes == 0
    assert rig.get(50) == content(50, 100_000)
    rig.power_cut()
    assert rig.chunks() == [50, 51]
    assert rig.store.quarantined() == []


def test_what_an_earlier_run_left_is_found(rig):
    """Also what an earlier release left, which kept all heads."""
    for chunk in range(1, 1_001):
        rig.put(chunk, LINE)
    rig.store.sync_round()
    delete(rig, range(2, 1_001))
    rig.crash()
    assert taken(rig) > lived(rig)
    give_back(rig)
    sealed = [name for name in rig.segment_names() if name.endswith(".seg")]
    assert sum(rig.disk.allocated(f"{SEGMENTS}/{name}") for name in sealed) == record_bytes(len(LINE))
    assert rig.get(1) == LINE


def test_a_segment_is_looked_through_once_and_a_little_at_a_time(rig, monkeypatch):
    monkeypatch.setattr(dead_records, "RECORDS_PER_STEP", 10)
    for chunk in range(1, 201):
        rig.put(chunk, LINE)
    rig.store.sync_round()
    rig.flip(f"{SEGMENTS}/00000001.seg", 20 * record_bytes(len(LINE)) + 100)  # it is kept, as is its room
    delete(rig, [chunk for chunk in range(1, 101) if chunk != 21])
    rig.crash()
    before = rig.disk.calls["preadv"]
    assert rig.store.reclaim_space()
    assert rig.disk.calls["preadv"] - before <= 12
    give_back(rig)
    before = rig.disk.calls["preadv"]
    give_back(rig)
    assert rig.disk.calls["preadv"] == before


def test_an_order_that_was_cut_short_can_be_repeated(rig):
    """The record is dead, and the index still leads to it: its head is needed."""
    for chunk in range(1, 201):
        rig.put(chunk, LINE)
    rig.store.sync_round()
    assert "00000001.seg" in rig.segment_names()
    row = rig.store.verify(ChunkId(7), deep=False)
    rig.store._mark_dead(ChunkId(7), row)
    delete(rig, range(50, 100))
    rig.crash()
    give_back(rig)
    delete(rig, [7])
    assert rig.store.quarantined() == []
    give_back(rig)
    rig.power_cut()
    assert 7 not in rig.chunks()


def test_a_limited_target_counts_what_is_kept(tmp_path):
    rig = Rig(tmp_path / "index", size_limit_bytes=10_000_000)
    for chunk in range(1, 501):
        rig.put(chunk, LINE)
    rig.store.sync_round()
    rig.disk.takes_holes = True
    rig.flip(f"{SEGMENTS}/00000001.seg", 10)
    delete(rig, [1])  # into quarantine
    give_back(rig)
    usage = rig.store.usage()
    assert usage.dead_bytes == record_bytes(len(LINE))
    assert usage.used_bytes == lived(rig) + usage.dead_bytes
    rig.store.abandon()


def test_nothing_is_tried_where_there_are_no_holes(tmp_path):
    disk = MemoryDisk()
    disk.takes_holes = False
    rig = Rig(tmp_path / "index", disk=disk)
    for chunk in range(1, 11):
        rig.put(chunk, LINE)
    delete(rig, range(1, 10))
    assert not rig.store.reclaim_space()
    assert rig.get(10) == LINE
    rig.store.abandon()


@pytest.mark.in_ci("?")
@pytest.mark.long
@pytest.mark.parametrize("seed", range(40))
def test_power_cuts_bring_no_chunk_back_and_hide_none(tmp_path, seed, monkeypatch):
    """Among them chunks whose pages begin as a header does: somebody stores segment files."""
    monkeypatch.setattr(dead_records, "RECORDS_PER_STEP", 7)
    chance = random.Random(seed)
    rig = Rig(tmp_path / "index", segment_bytes_max=200_000)
    chunks, number = {}, 0
    for _ in range(12):
        for _ in range(chance.randrange(30)):
            number += 1
            chunks[number] = (
                (MAGIC + LINE).ljust(PAGE, b"x") * chance.randrange(1, 8) if chance.random() < 0.5 else LINE
            )
            rig.put(number, chunks[number])
        rig.store.sync_round()
        gone = chance.sample(sorted(chunks), chance.randrange(len(chunks) + 1))
        delete(rig, gone)
        for chunk in gone:
            del chunks[chunk]
        for _ in range(chance.randrange(4)):
            rig.store.reclaim_space()
        chance.choice([rig.power_cut, rig.power_cut, rig.crash, rig.restart, lambda: None])()
        assert rig.chunks() == sorted(chunks)
        assert all(rig.get(chunk) == data for chunk, data in chunks.items())
        assert rig.store.quarantined() == []
    rig.store.abandon()
