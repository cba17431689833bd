"""What a successor finds in the journal and its checkpoint, whenever its predecessor has ended."""

import os
import random
import struct
from contextlib import closing

import pytest

from shoalfs.fs.handover import journal
from shoalfs.fs.handover.journal import FileEntry
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.succession import Memory
from sim.takeovers.held_mount import copy_of


@pytest.fixture
def memory():
    yield (memory := Memory.make())
    for fd in memory:
        os.close(fd)


def left_in(memory: Memory) -> tuple[dict, dict]:
    """The rows and the extension's entries that a successor has, also after a checkpoint of its own."""
    copy, found = copy_of(memory), []
    for _ in range(2):
        with closing(Records(copy.records)) as records:
            found.append((Table(records, "t", int, bytes).read(), records.left))
            records._checkpoint()
    for fd in copy:
        os.close(fd)
    assert found[0] == found[1]
    return found[0]


def append_natively(records: Records, entry: FileEntry) -> None:
    memory, packed = records.journal.memory, entry.packed()
    if 8 + struct.unpack_from("=Q", memory)[0] + len(packed) > len(memory):
        records.make_room()
    (length,) = struct.unpack_from("=Q", memory)
    memory[8 + length : 8 + length + len(packed)] = packed
    struct.pack_into("=Q", memory, 0, length + len(packed))


@pytest.mark.long
def test_only_whole_entries_count_while_the_journal_fills_and_is_applied(memory, monkeypatch):
    monkeypatch.setattr(journal, "JOURNAL_BYTES", 4_096)
    chance, model, committed, files, ending, first = random.Random(1), {}, {}, {}, set(), 1

    def check():
        assert left_in(memory) == (committed, files)

    with closing(Records(memory.records)) as records:
        table, apply = Table(records, "t", int, bytes), records._apply

        def apply_and_check(changes):
            apply(changes)
            if changes is not records.changes:
                check()  # the journal is applied, and not emptied yet

        records._apply = apply_and_check
        records.native_entries = lambda: b"".join(entry.packed() for entry in files.values())
        for _ in range(200):
            if (draw := chance.random()) < 0.2:
                table.remove(key := chance.randrange(8))
                model.pop(key, None)
            elif draw < 0.5:
                model[key := chance.randrange(8)] = chance.randbytes(chance.choice((1, 300, 1_500, 5_000)))
                table.put(key, model[key])
            elif draw < 0.9:
                entry = FileEntry(first + chance.randrange(4), chance.randrange(2), chance.randbytes(456))
                append_natively(records, entry)
                files[entry.ino, entry.version] = entry
            else:
                records.end_files([first])
                ending.add(first)
                first += 1
            if chance.random() < 0.4:
                records.commit()
                committed, files = dict(model), {key: one for key, one in files.items() if one.ino not in ending}
            check()
