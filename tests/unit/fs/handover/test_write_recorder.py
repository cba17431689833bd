"""What a successor finds of written bytes (fs/handover/write_recorder.py)."""

import os
import random
from collections.abc import Iterator

import pytest

from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.succession import Memory
from shoalfs.fs.handover.write_recorder import DATED, RECORDER_BYTES_MIN, Entry, WriteRecorder, recorder_bytes_for

SIZE_BYTES = 64 << 10


class Process:
    """One at a time uses the memory."""

    def __init__(self) -> None:
        self.memory = Memory.make()
        self.records = Records(self.memory.records)
        self.recorder = WriteRecorder(self.records, self.memory.recorder, SIZE_BYTES)

    def succeed(self) -> None:
        self.records.close()
        self.records = Records(self.memory.records)
        self.recorder = WriteRecorder(self.records, self.memory.recorder, SIZE_BYTES)

    def writes(self) -> dict[int, list[tuple[int, bytes]]]:
        read = self.recorder.read
        return {ino: [(entry.offset_bytes, data) for entry, data in read(ino)] for ino in self.recorder.inodes}


@pytest.fixture
def process() -> Iterator[Process]:
    made = Process()
    yield made
    made.records.close()
    for fd in made.memory:
        os.close(fd)


def test_only_committed_records_survive(process):
    table = Table(process.records, "a", int, str)
    Table(process.records, "ab", int, str).put(1, "of another table")
    table.put(1, "kept")
    table.commit()
    table.put(2, "lost")
    table.remove(1)
    process.succeed()
    assert Table(process.records, "a", int, str).read() == {1: "kept"}


@pytest.mark.parametrize("seed", range(5))
def test_a_successor_finds_the_uncommitted_writes_in_their_order(process, seed):
    chance, model, marks, refused = random.Random(seed), {}, [], 0
    for step in range(1_000):
        ino, choice = chance.randrange(1, 4), chance.random()
        if choice < 0.5:
            offset, data = chance.randrange(10_000), chance.randbytes(chance.randrange(1, 9_000))
            if process.recorder.add(ino, offset, data, 0):
                model.setdefault(ino, []).append((step, offset, data))
            else:
                refused += 1
                assert model, "an empty recorder has room"
        elif choice < 0.65:
            marks.append((ino, step, process.recorder.moment()))  # a commit begins
        elif choice < 0.8 and marks:
            ino, began, mark = marks.pop(chance.randrange(len(marks)))
            process.recorder.remove(ino, mark)
            model[ino] = [write for write in model.get(ino, ()) if write[0] > began]
        elif choice < 0.83:
            process.recorder.restart()
        elif choice < 0.9:
            process.recorder.remove(ino)
            model[ino] = []
        elif choice < 0.95:
            size = chance.randrange(15_000)
            process.recorder.cut(ino, size)
            model[ino] = [(at, offset, data[: max(0, size - offset)]) for at, offset, data in model.get(ino, ())]
        else:
            process.succeed()
            marks.clear()
        model = {ino: writes for ino, writes in model.items() if writes}
        assert process.writes() == {ino: [write[1:] for write in writes] for ino, writes in model.items()}
    assert refused
    assert os.fstat(process.memory.recorder).st_size <= 2 * SIZE_BYTES


@pytest.mark.parametrize("seed", range(5))
def test_new_files_take_the_gaps_of_committed_ones_and_precede_their_later_writes(process, seed):
    chance, model = random.Random(seed), {}
    for ino in range(1, 400):
        data, dated_ns = chance.randbytes(chance.randrange(1, 7_000)), chance.choice((None, 5))
        later = [] if dated_ns is None else [Entry(ino, DATED, 0, dated_ns)]
        process.recorder.add_accepted(data, Entry(ino, 0, len(data), 0), *later)
        model[ino] = [(0, data)] if dated_ns is None else [(0, data), (DATED, b"")]
        if ino < 200:
            assert process.recorder.has_room, "it is never empty, and needs no restart"
        elif process.recorder.add(other := chance.choice([*model]), 1, data, 0):
            model[other].append((1, data))
        else:
            process.recorder.restart()
        if chance.random() < 0.2:
            process.succeed()
        assert process.writes() == model
        if len(model) == 3:
            process.recorder.remove(other := chance.choice([*model]))
            del model[other]


class Killed(Exception):
    pass


@pytest.mark.parametrize("seed", range(3))
def test_a_kill_at_any_point_of_a_restart_loses_nothing(process, monkeypatch, seed):
    chance, pwrite, left = random.Random(seed), os.pwrite, 0

    def torn(fd, data, position):
        nonlocal left
        if not (left := left - 1):
            pwrite(fd, b"?" * len(data), position)
            raise Killed
        return pwrite(fd, data, position)

    monkeypatch.setattr(os, "pwrite", torn)
    kills = 0
    for last in range(1, 9):
        left = 0
        while process.recorder.add(chance.randrange(1, 4), 0, chance.randbytes(chance.choice((9, 4_096, 9_000))), 0):
            pass
        process.recorder.remove(2)
        expected, left = process.writes(), last
        try:
            process.recorder.restart()
        except Killed:
            kills += 1
        left = 0
        process.succeed()
        assert process.writes() == expected
        for ino in expected:
            process.recorder.remove(ino)
    assert kills >= 3


def test_records_that_fill_it_leave_room_after_a_restart(process):
    recorder, written = process.recorder, []
    for ino in range(1, 10):
        written.append(0)
        while recorder.add(ino, 0, bytes(4_096), 0):
            written[-1] += 1
        recorder.restart()
    assert written == [16, 8, 4, 2, 1, 0, 0, 0, 0], "it grows to twice its size"


def test_its_size_follows_the_processors_and_the_ceiling():
    machines = (2, 0), (16, 0), (128, 0), (128, 512), (128, 2_048)
    assert [recorder_bytes_for(count, mib << 20) >> 20 for count, mib in machines] == [32, 128, 256, 32, 128]


def test_an_empty_and_unused_recorder_frees_its_memory(process):
    recorder, data = (
        WriteRecorder(process.records, process.memory.recorder, 2 * RECORDER_BYTES_MIN),
        bytes(range(256)) * 150_000,
    )
    assert recorder.add(1, 0, data, 0)
    for _ in range(2):
        recorder.give_back()
    process.succeed()  # with a smaller one
    assert process.writes() == {1: [(0, data)]}
    process.recorder.remove(1)
    for _ in range(2):
        process.recorder.give_back()
    assert os.fstat(process.memory.recorder).st_blocks * 512 <= RECORDER_BYTES_MIN
