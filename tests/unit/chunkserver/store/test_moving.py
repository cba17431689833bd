"""Segments that are mostly dead are emptied where the filesystem has no holes. Wherever that is cut short, every chunk
is there once, and none that was deleted."""

import random
import threading

import pytest

from chunkserver_support import SEGMENTS, Rig, content
from harness.in_process.memory_disk import MemoryDisk
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId

LINE = b"a line of a log\n"


class Stopped(BaseException):
    """The machine, or the process, stands still here."""


def without_holes(path, **options) -> Rig:
    disk = MemoryDisk()
    disk.takes_holes = False
    return Rig(path / "index", disk=disk, segment_bytes_max=200_000, **options)


@pytest.fixture
def rig(tmp_path):
    rig = without_holes(tmp_path)
    yield rig
    rig.store.abandon()


def delete(rig, chunks):
    rig.store.delete([ChunkId(chunk) for chunk in chunks])


def give_back(rig):
    for _ in range(100):
        if not rig.store.reclaim_space():
            return
    raise AssertionError("it never ends")


def filled(rig, count=200):
    """One chunk in twenty lives long."""
    chunks = {}
    for chunk in range(1, count + 1):
        chunks[chunk] = LINE if chunk % 3 else content(chunk, 9_000)
        rig.put(chunk, chunks[chunk])
    rig.store.sync_round()
    gone = [chunk for chunk in chunks if chunk % 20]
    delete(rig, gone)
    return {chunk: data for chunk, data in chunks.items() if chunk not in gone}


def check(rig, chunks):
    assert rig.chunks() == sorted(chunks)
    assert all(rig.get(chunk) == data for chunk, data in chunks.items())
    assert rig.store.quarantined() == []


def taken(rig):
    return sum(rig.disk.allocated(f"{SEGMENTS}/{name}") for name in rig.segment_names())


def test_what_lives_long_keeps_no_segment(rig):
    chunks = filled(rig)
    before = taken(rig)
    assert before > 1_500_000
    give_back(rig)
    assert taken(rig) < 300_000, "the segment that takes records, and what lives"
    assert rig.store.usage().chunks == len(chunks)
    check(rig, chunks)
    rig.power_cut()
    check(rig, chunks)
    rig.restart()
    check(rig, chunks)


def test_a_segment_of_which_much_lives_stays(rig):
    for chunk in range(1, 101):
        rig.put(chunk, LINE)
    rig.store.sync_round()
    delete(rig, range(1, 101, 2))
    rows = rig.rows()
    assert not rig.store.reclaim_space()
    assert rig.rows() == rows


def test_what_is_said_of_a_fragment_moves_with_it(rig):
    data = content(1, 5_000)
    from chunkserver_support import hash_of

    hashes = hash_of(data) + bytes(32)
    fragment = Fragment(0, 2, 1, 10_000, hashes)
    received = {"ino": InodeId(3), "offset_bytes": 77, "data": [data], "expected_hash": hash_of(data)}
    rig.store.put(chunk=ChunkId(1_000), fragment=fragment, **received)
    filled(rig)
    head = rig.store.reader.get(ChunkId(1_000), 0, 10)
    old = rig.store.verify(ChunkId(1_000), deep=True)
    give_back(rig)
    new = rig.store.verify(ChunkId(1_000), deep=True)
    assert new.segment != old.segment
    assert new[2:] == old[2:], "the time when it was stored, too"
    moved = rig.store.reader.get(ChunkId(1_000), 0, 10)
    assert (moved.ino, moved.file_offset_bytes) == (head.ino, head.file_offset_bytes) == (3, 77)


def test_a_damaged_record_stays_where_it_is(rig):
    chunks = filled(rig)
    row = rig.store.verify(ChunkId(60), deep=False)
    rig.flip(f"{SEGMENTS}/{row.segment:08}.seg", row.position_bytes + 5_000)
    give_back(rig)
    assert rig.store.verify(ChunkId(60), deep=False) == row
    del chunks[60]
    assert all(rig.get(chunk) == data for chunk, data in chunks.items())


@pytest.mark.in_ci("power_cut")
@pytest.mark.long
@pytest.mark.parametrize("then", ["power_cut", "crash"])
def test_wherever_it_is_cut_short_every_chunk_is_there_once(tmp_path, then):
    """Each call to the disk is the last one, in turn."""
    calls = 0
    for last in range(1, 2_000):
        rig = without_holes(tmp_path / f"{last}")
        chunks = filled(rig, 60)
        begin, left = rig.disk._begin, last

        def count(operation, begin=begin):
            nonlocal left
            left -= 1
            if left < 0:
                raise Stopped
            begin(operation)

        rig.disk._begin = count
        try:
            give_back(rig)
        except Stopped:
            calls += 1
        del rig.disk._begin
        rig.power_cut(last) if then == "power_cut" else rig.crash()
        check(rig, chunks)
        gone = sorted(chunks)[::2]
        delete(rig, gone)
        rig.power_cut(last + 1)
        check(rig, {chunk: data for chunk, data in chunks.items() if chunk not in gone})
        rig.store.abandon()
        if left >= 0:
            break
    assert left >= 0, "it was never through"
    assert calls > 5


@pytest.mark.long
def test_who_reads_or_deletes_meanwhile_notices_nothing(rig):
    chunks = filled(rig, 1_000)
    chance, errors, ended = random.Random(1), [], threading.Event()
    kept = sorted(chunks)[::2]

    def read():
        while not ended.is_set():
            chunk = chance.choice(kept)
            try:
                assert rig.get(chunk) == chunks[chunk]
                rig.store.verify(ChunkId(chunk), deep=True)
            except Exception as error:
                errors.append(error)

    def remove():
        for chunk in sorted(chunks)[1::2]:
            delete(rig, [chunk])

    threads = [threading.Thread(target=work) for work in (read, read, remove)]
    for thread in threads:
        thread.start()
    give_back(rig)
    threads[-1].join()
    ended.set()
    for thread in threads:
        thread.join()
    give_back(rig)
    assert errors == []
    assert rig.chunks() == kept
    rig.power_cut()
    check(rig, {chunk: chunks[chunk] for chunk in kept})
