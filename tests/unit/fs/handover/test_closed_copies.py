"""What a successor finds of the records, whenever its predecessor has ended."""

import os
import random
from contextlib import closing

import pytest

from shoalfs.fs.handover import records as records_module
from shoalfs.fs.handover.closed_copies import RUNS_MAX, SEGMENT_BYTES, ClosedCopies, ClosedFile
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.succession import Memory
from shoalfs.mds.messages import Inode
from sim.takeovers.held_mount import copy_of


@pytest.fixture
def memory():
    yield (memory := Memory.make())
    for fd in memory:
        os.close(fd)


def left_in(memory, read):
    """What ``read`` finds, given the records and the memory of a successor."""
    copy = copy_of(memory)
    with closing(Records(copy.records)) as records:
        found = read(records, copy)
    for fd in copy:
        os.close(fd)
    return found


def test_only_whole_commits_count_while_the_log_fills_and_is_applied(memory, monkeypatch):
    monkeypatch.setattr(records_module, "LOG_BYTES", 4_096)
    chance, model, committed = random.Random(1), {}, {}

    def check():
        assert left_in(memory, lambda records, _: Table(records, "t", int, bytes).read()) == committed

    with closing(Records(memory.records)) as records:
        table, apply = Table(records, "t", int, bytes), records._apply

        def apply_and_check(changes):
            apply(changes)
            if changes is not records.changes:
                check()  # the log is applied, and not emptied yet

        records._apply = apply_and_check
        for _ in range(200):
            if chance.random() < 0.3:
                table.remove(key := chance.randrange(8))
                model.pop(key, None)
            else:
                model[key := chance.randrange(8)] = chance.randbytes(chance.choice((1, 300, 1_500, 5_000)))
                table.put(key, model[key])
            if chance.random() < 0.5:
                records.commit()
                committed = dict(model)
            check()


@pytest.mark.long
def test_copies_stay_until_their_removal_is_committed_and_their_memory_is_used_again(memory):
    chance, model, committed = random.Random(2), {}, {}

    def read(records, copy):
        left = ClosedCopies(records, copy.opens).take_left(range(6))
        return {inode.ino: [(entry.offset_bytes, data) for entry, data in entries] for inode, entries in left}

    with closing(Records(memory.records, lambda: copies.committed())) as records:
        copies = ClosedCopies(records, memory.opens)
        for _ in range(60):
            if (ino := chance.randrange(6)) in model and chance.random() < 0.5:
                copies.remove(ino)
                del model[ino]
            else:
                model[ino] = [(0, chance.randbytes(9)), (20, bytes([chance.randrange(256)]) * 700_000)]
                copies.put(ClosedFile(Inode(ino, *[0] * 13), 7, 7), model[ino])
            if chance.random() < 0.4:
                records.commit()
                committed = dict(model)
            assert left_in(memory, read) == committed
        assert os.fstat(memory.opens).st_blocks * 512 <= 10 * SEGMENT_BYTES
        for ino in model:
            copies.remove(ino)
        records.commit()
        for _ in range(2):
            copies.give_back()
        assert not os.fstat(memory.opens).st_blocks


def test_no_more_runs_are_copied_than_a_successor_can_take(memory):
    scattered = [(2 * number, b"x") for number in range(RUNS_MAX + 1)]
    first, second = (ClosedFile(Inode(ino, *[0] * 13), 0, 0) for ino in (7, 8))
    with closing(Records(memory.records)) as records:
        copies = ClosedCopies(records, memory.opens)
        copies.put(first, scattered)
        with pytest.raises(OSError, match="scattered"):
            copies.put(second, scattered[:2])
        copies.put(second, scattered[:1])
        copies.remove(7)
        copies.put(second, scattered)
        assert [*copies.inodes] == [8]
