"""Sealed segments are known after a power cut without a look at each record, and what was deleted stays deleted."""

import errno
import random

import msgspec
import pytest
import xxhash

from chunkserver_support import SEGMENTS, TARGET, content
from harness.in_process.memory_disk import MemoryDisk
from shoalfs.base.ids import ChunkId

ROWS = f"{TARGET}/rows"


@pytest.fixture(autouse=True)
def without_checkpoints(monkeypatch):
    """As on a disk without space for one: only then saved rows are used."""
    monkeypatch.setattr("shoalfs.chunkserver.store.index_checkpoint.make", lambda path, watch: False)


@pytest.fixture
def full_rig(make_rig):
    """60 chunks in sealed segments of ten, and one that is not sealed."""
    rig = make_rig(segment_bytes_max=81_920)
    for chunk in range(1, 65):
        rig.put(chunk, content(chunk, 100))
    rig.store.sync_round()
    assert rig.disk.list_dir(ROWS) == [*(f"{number:08}" for number in range(1, 7)), "deleted"]
    return rig


def delete(rig, *chunks: int) -> None:
    rig.store.delete([ChunkId(chunk) for chunk in chunks])


def reads(rig) -> int:
    """How often the disk was read by a start after a power cut."""
    rig.store.abandon()
    rig.disk.power_cut(random.Random(1))
    rig.disk.calls.clear()
    rig.open()
    return rig.disk.calls["preadv"]


def test_power_cut_costs_reads_per_segment_not_per_chunk(full_rig):
    rows, live = full_rig.rows(), full_rig.store._index.segments()
    count = reads(full_rig)
    assert full_rig.rows() == rows
    assert {n: row[1:] for n, row in full_rig.store._index.segments().items()} == {n: r[1:] for n, r in live.items()}
    assert count < 30, "two for each sealed segment, and the records of the last one"
    for name in full_rig.disk.list_dir(ROWS):
        full_rig.disk.unlink(f"{ROWS}/{name}")
    full_rig.disk.sync_dir(ROWS)
    assert reads(full_rig) > 64, "else the number above says nothing"
    assert full_rig.rows() == rows
    assert reads(full_rig) == count, "what was walked is saved"


def test_deleted_chunks_stay_deleted_after_a_power_cut(full_rig):
    delete(full_rig, 5, 33, 64)
    full_rig.power_cut()
    expected = [chunk for chunk in range(1, 65) if chunk not in (5, 33, 64)]
    assert full_rig.chunks() == expected
    full_rig.put(5, content(5, 100), durable=True)
    for _ in range(2):
        full_rig.power_cut()
        assert full_rig.chunks() == sorted([*expected, 5])
        assert full_rig.get(5) == content(5, 100)
    assert full_rig.store.quarantined() == []


def test_saved_rows_are_used_where_the_first_record_is_gone(full_rig):
    count = reads(full_rig)
    delete(full_rig, 1, 11, 12, 21, 39)
    while full_rig.store.reclaim_space():
        pass
    assert reads(full_rig) == count
    assert full_rig.chunks() == [chunk for chunk in range(1, 65) if chunk not in (1, 11, 12, 21, 39)]


def test_segment_number_that_is_used_again_has_its_own_rows(make_rig):
    """Somebody has removed the last segment by hand."""
    rig = make_rig(segment_bytes_max=81_920)
    for chunk in range(1, 5):
        rig.put(chunk, content(chunk, 100))
    delete(rig, 1, 2)
    rig.store.close()
    rig.disk.unlink(f"{SEGMENTS}/00000001.open")
    rig.open()
    for chunk in range(11, 25):
        rig.put(chunk, content(chunk, 100))
    rig.store.sync_round()
    name = f"{ROWS}/00000001"
    saved = bytes(rig.disk.contents(name))
    rig.power_cut()
    assert rig.chunks() == list(range(11, 25))
    rig.store.close()
    rig.disk.unlink(f"{SEGMENTS}/00000001.seg")
    rig.disk.unlink(f"{SEGMENTS}/00000002.open")
    rig.open()
    for chunk in range(31, 45):
        rig.put(chunk, content(chunk, 100))
    rig.store.sync_round()
    rig.disk.rot(name, 0, saved)  # as if what replaced it had not reached the disk
    rig.power_cut()
    assert rig.chunks() == list(range(31, 45))


@pytest.mark.parametrize("offset", [0, 9, 12, 30, 300, -1])
def test_damaged_rows_are_not_believed(full_rig, offset):
    rows = full_rig.rows()
    name = f"{ROWS}/00000003"
    full_rig.flip(name, offset % len(full_rig.disk.contents(name)))
    full_rig.power_cut()
    assert full_rig.rows() == rows


def test_saved_rows_are_ignored_after_an_older_version_deleted(full_rig):
    """It does not write the log, and writes state.json without the blank."""
    log = bytes(full_rig.disk.contents(f"{ROWS}/deleted"))
    delete(full_rig, 5, 6)
    full_rig.store.abandon()
    full_rig.disk.kill()
    full_rig.disk.rot(f"{ROWS}/deleted", 0, log)
    line, _, _ = bytes(full_rig.disk.contents(f"{TARGET}/state.json")).partition(b"\n")
    assert line.endswith(b"}\t ")
    assert msgspec.json.decode(line)["clean"] is False, "which older versions read"
    line = line.rstrip()
    fd = full_rig.disk.open(f"{TARGET}/state.json")
    full_rig.disk.truncate(fd, 0)
    full_rig.disk.pwritev(fd, [line + b"\n" + xxhash.xxh3_64_hexdigest(line).encode() + b"\n"], 0)
    full_rig.disk.fdatasync(fd)
    full_rig.disk.power_cut(random.Random(1))
    full_rig.open()
    assert full_rig.chunks() == [chunk for chunk in range(1, 65) if chunk not in (5, 6)]


def test_chunks_can_be_deleted_from_a_full_disk(full_rig):
    note = full_rig.store._saved.note_deleted

    def note_on_a_full_disk(*rows):  # what marks a record as dead needs no room
        full_rig.disk.fail("pwritev", errno.ENOSPC)
        note(*rows)

    full_rig.store._saved.note_deleted = note_on_a_full_disk
    delete(full_rig, 5, 33, 62)
    assert set(full_rig.disk.list_dir(ROWS)) == {"00000002", "00000003", "00000005", "00000006", "deleted"}
    full_rig.store._saved.note_deleted = note
    for chunk in range(65, 80):
        full_rig.put(chunk, content(chunk, 100))
    full_rig.store.sync_round()
    full_rig.power_cut()
    assert full_rig.chunks() == [chunk for chunk in range(1, 80) if chunk not in (5, 33, 62)]


def test_target_on_a_full_disk_opens_without_a_log(full_rig):
    delete(full_rig, 6)
    full_rig.store.close()
    full_rig.disk.unlink(f"{ROWS}/deleted")
    full_rig.disk.fail("pwritev", errno.ENOSPC)
    full_rig.open()
    assert not full_rig.disk._faults, "it was met"
    delete(full_rig, 5)
    full_rig.power_cut()
    assert full_rig.chunks() == [chunk for chunk in range(1, 65) if chunk not in (5, 6)]


def test_long_log_is_shortened_and_goes_on(full_rig, monkeypatch):
    monkeypatch.setattr("shoalfs.chunkserver.store.saved_rows._LOG_BYTES_MAX", 4095)
    delete(full_rig, *range(1, 21), 22, 63)
    full_rig.restart()
    log = f"{ROWS}/deleted"
    assert len(full_rig.disk.contents(log)) == 2 * 16, "the others were in segments that are gone"
    delete(full_rig, 23)
    full_rig.power_cut()
    assert full_rig.chunks() == [21, *range(24, 63), 64]


def test_damage_in_a_sealed_segment_is_found_again(full_rig):
    """A record whose header rotted before it was deleted: there is nothing to mark as dead."""
    position = dict(full_rig.rows())[5].position_bytes
    full_rig.flip(f"{SEGMENTS}/00000001.seg", position + 20)
    delete(full_rig, 5)
    assert len(full_rig.store.quarantined()) == 1
    full_rig.power_cut()
    assert 5 not in full_rig.chunks()
    assert len(full_rig.store.quarantined()) == 1


def test_large_segment_is_saved_without_being_read(make_rig):
    rig = make_rig(disk=MemoryDisk(), segment_bytes_max=400_000)
    for chunk in range(1, 60):
        rig.put(chunk, content(chunk, 100))
    delete(rig, 7)
    rig.disk.calls.clear()
    rig.store.sync_round()
    assert "00000001" in rig.disk.list_dir(ROWS)
    assert rig.disk.calls["preadv"] == 0
    rig.power_cut()
    assert rig.chunks() == [chunk for chunk in range(1, 60) if chunk != 7]
