"""After a power cut the index is its checkpoint and a tail of the segments: nothing is lost, and nothing comes back."""

import errno
import itertools
import os
import random

import lmdb
import pytest

from chunkserver_support import SEGMENTS, TARGET, Rig, content
from harness.in_process.memory_disk import MemoryDisk
from shoalfs.base.errors import TargetDown
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.store import chunk_store, index_checkpoint, target_dir
from shoalfs.chunkserver.store.index_checkpoint import CHECKPOINT_FILE, Checkpoint

TEN_RECORDS_BYTES = 81_920


def put(rig, chunks, *, durable=False):
    for chunk in chunks:
        rig.put(chunk, content(chunk, 100), durable=durable)


def delete(rig, chunks):
    rig.store.delete([ChunkId(chunk) for chunk in chunks])


def reads_after_power_cut(rig) -> int:
    rig.disk.calls.clear()
    rig.power_cut()
    return rig.disk.calls["preadv"]


@pytest.fixture
def full_rig(make_rig):
    """Six sealed segments, and four chunks in one that is not."""
    rig = make_rig(segment_bytes_max=TEN_RECORDS_BYTES)
    put(rig, range(1, 65))
    rig.store.sync_round()
    return rig


def test_power_cut_costs_reads_only_for_what_came_after_the_checkpoint(make_rig, full_rig):
    of_nothing = reads_after_power_cut(make_rig())
    delete(full_rig, range(5, 25))
    rows = full_rig.rows()
    assert reads_after_power_cut(full_rig) == of_nothing
    assert full_rig.rows() == rows
    put(full_rig, [65, 66], durable=True)
    assert reads_after_power_cut(full_rig) == of_nothing + 2 * 3, "header, block hashes and data of each"
    assert full_rig.chunks() == [*range(1, 5), *range(25, 67)]


def test_changes_before_a_crash_of_the_process_reach_the_checkpoint(full_rig):
    put(full_rig, range(65, 80))
    full_rig.crash()
    full_rig.store.sync_round()
    rows = full_rig.rows()
    assert reads_after_power_cut(full_rig) < 5
    assert full_rig.rows() == rows


def test_checkpoint_names_no_record_that_is_not_on_disk(make_rig):
    """A deletion makes a checkpoint while a PUT is in the index, and not finished."""
    for seed in range(8):
        rig = make_rig(segment_bytes_max=TEN_RECORDS_BYTES)
        put(rig, range(1, 13))
        rig.store.sync_round()
        rig.store._segments.finish = lambda place, rig=rig: delete(rig, [1])
        put(rig, [13])
        rig.power_cut(seed)
        assert rig.chunks() == list(range(2, 14))
        assert rig.get(13) == content(13, 100)


def test_quarantine_survives_a_power_cut(full_rig):
    full_rig.flip(f"{SEGMENTS}/00000001.seg", dict(full_rig.rows())[5].position_bytes + 20)
    delete(full_rig, [5])
    full_rig.power_cut()
    assert 5 not in full_rig.chunks()
    assert len(full_rig.store.quarantined()) == 1


def test_checkpoint_that_an_older_release_left_behind_is_not_used(full_rig, monkeypatch):
    """It changes the index without the log, and writes state.json without the tab."""
    full_rig.store.close()
    with monkeypatch.context() as older:
        older.setattr(target_dir, "_KEEPS_CHECKPOINT", b" ")
        older.setattr(index_checkpoint, "exists", lambda path: False)
        older.setattr(index_checkpoint, "make", lambda path, watch: False)
        full_rig.open()
        delete(full_rig, [5, 6])
    assert (full_rig.index_dir / CHECKPOINT_FILE).exists()
    for _ in range(2):
        full_rig.power_cut()
        assert full_rig.chunks() == [*range(1, 5), *range(7, 65)]


@pytest.mark.parametrize("damage", [b"", b"no LMDB" * 3_000], ids=["empty", "noise"])
@pytest.mark.parametrize("then", [Rig.power_cut, Rig.open])
def test_damaged_checkpoint_is_made_anew(full_rig, damage, then):
    rows = full_rig.rows()
    full_rig.store.abandon()
    (full_rig.index_dir / CHECKPOINT_FILE).write_bytes(damage)
    full_rig.store.abandon = lambda: None
    then(full_rig)
    assert full_rig.rows() == rows
    assert reads_after_power_cut(full_rig) < 5
    assert full_rig.rows() == rows


def failing(error):
    def fail(*arguments):
        raise error

    return fail


def test_full_disk_ends_the_checkpoint_and_not_the_deletions(full_rig, monkeypatch):
    with monkeypatch.context() as full:
        full.setattr(Checkpoint, "apply", failing(lmdb.DiskError("mdb_txn_commit: No space left on device")))
        delete(full_rig, [5])
        delete(full_rig, [6])
    full_rig.power_cut()
    assert full_rig.chunks() == [*range(1, 5), *range(7, 65)]
    assert reads_after_power_cut(full_rig) < 5, "the start has made one again"


def test_target_opens_on_a_disk_without_space_for_a_copy(full_rig, monkeypatch):
    rows = full_rig.rows()
    monkeypatch.setattr(index_checkpoint, "_private", failing(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))))
    full_rig.power_cut()
    assert full_rig.rows() == rows
    assert os.listdir(full_rig.index_dir) == ["data.mdb"]


def test_deletion_is_not_reported_if_the_checkpoint_fails(full_rig, monkeypatch):
    with monkeypatch.context() as broken, pytest.raises(TargetDown):
        broken.setattr(Checkpoint, "apply", failing(lmdb.Error("mdb_txn_commit: Input/output error")))
        delete(full_rig, [5])
    full_rig.disk.unlink(f"{TARGET}/state.json")
    full_rig.crash()
    assert full_rig.chunks() == [*range(1, 5), *range(6, 65)]


class Stopped(BaseException):
    """The machine or the process has stopped: no further call has any effect."""


class StoppingDisk(MemoryDisk):
    """Stops when ``steps_left`` changes have been made."""

    steps_left = 1 << 30

    def step(self):
        self.steps_left -= 1
        if self.steps_left < 0:
            raise Stopped

    def _begin(self, operation):
        if operation not in ("open", "preadv", "space"):
            self.step()
        super()._begin(operation)


def live(rig, certain: set[int], gone: set[int]) -> None:
    """Stores, seals, deletes, frees and moves. ``certain`` and ``gone`` are what was promised so far."""
    for chunks, doomed in (range(1, 8), [2, 3, 4, 5, 6]), (range(8, 10), [7, 8]), (range(10, 11), [1]):
        for chunk in chunks:
            put(rig, [chunk], durable=chunk % 3 == 0)
            certain |= {chunk} if chunk % 3 == 0 else set()
        rig.store.sync_round()
        certain |= set(chunks)
        certain -= set(doomed)
        delete(rig, doomed)
        gone |= set(doomed)
        rig.store.reclaim_space()


@pytest.mark.in_ci("power cut-holes", "killed, then power cut-moving")
@pytest.mark.long
@pytest.mark.parametrize("holes", [True, False], ids=["holes", "moving"])
@pytest.mark.parametrize("is_killed_first", [False, True], ids=["power cut", "killed, then power cut"])
def test_power_cut_at_every_step_keeps_all_promises(tmp_path, monkeypatch, caplog, holes, is_killed_first):
    apply = Checkpoint.apply

    def apply_as_a_step(checkpoint, entries):
        disk.step()
        apply(checkpoint, entries)
        disk.step()

    monkeypatch.setattr(Checkpoint, "apply", apply_as_a_step)
    monkeypatch.setattr(chunk_store, "MOVING_ROOM_BYTES", 0)
    for steps in itertools.count():
        disk, certain, gone = StoppingDisk(), set(), set()
        disk.takes_holes = holes
        rig = Rig(tmp_path / str(steps), disk=disk, segment_bytes_max=4 * 8192)
        disk.steps_left = steps
        try:
            live(rig, certain, gone)
        except Stopped:
            disk.steps_left = 1 << 30
        else:
            break
        if is_killed_first:
            rig.crash()
        caplog.clear()
        rig.power_cut(random.Random(steps).getrandbits(32))
        assert "the index in" not in caplog.text, "it was made anew"
        assert certain <= set(rig.chunks()), steps
        assert gone.isdisjoint(rig.chunks()), steps
        delete(rig, [chunk for chunk in range(1, 11) if chunk not in certain])  # orders are repeated
        rig.power_cut(steps)
        assert {chunk: rig.get(chunk) for chunk in rig.chunks()} == {chunk: content(chunk, 100) for chunk in certain}
        assert rig.store.live_bytes == 8192 * len(certain)
        rig.store.abandon()
    assert "00000001.seg" not in rig.segment_names()
    assert steps > 50
    rig.store.abandon()
