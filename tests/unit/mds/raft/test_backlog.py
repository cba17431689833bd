"""Entries that have left the journal: kept while a member lacks them and there is room, and never sent wrongly."""

import random

import pytest

from shoalfs.base.limits import DISK_RESERVE_BYTES
from shoalfs.mds.messages import StoreRoom
from shoalfs.mds.raft import backlog_files
from shoalfs.mds.raft import journal as journal_module
from shoalfs.mds.raft.backlog import Backlog
from shoalfs.mds.raft.backlog_files import BacklogFiles
from shoalfs.mds.raft.journal import Journal, create_journal
from shoalfs.mds.store import capacity


class Log:
    """``entries``: all that were ever appended, by their index."""

    def __init__(self, directory):
        create_journal(directory / "log", bytes(16), 1)
        self.journal = Journal(directory / "log", bytes(16), 1, sync_file=lambda _: None)
        self.directory, self.bytes_max, self.entries = directory / "backlog", 1 << 30, [(b"", 0, 0)]
        self.backlog, self.files = Backlog(self.journal), BacklogFiles(self.directory, lambda _: self.bytes_max)

    async def grow(self, count, everywhere=0, term=1):
        for index in range(len(self.entries), len(self.entries) + count):
            self.entries.append((b"%d" % index * 100, index, term))
            self.journal.append(index, term, self.entries[-1][0])
            self.journal.sync()
        await self.files.save(self.backlog, everywhere, self.journal.last_index)
        self.journal.remove(self.journal.drop_through(self.journal.last_index))

    async def sent(self):
        """All that can be sent."""
        found = []
        while (first := found[-1][1] + 1 if found else self.backlog.base_index + 1) <= self.journal.last_index:
            assert self.backlog.term_at(first - 1) == self.entries[first - 1][2]
            found += self.backlog.slice(first, 7)
            await self.files.load(self.backlog)
        return found


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(journal_module, "LOG_SEGMENT_BYTES", 5_000)
    monkeypatch.setattr(backlog_files, "PIECE_BYTES", 5_000)
    made = Log(tmp_path)
    yield made
    made.journal.close()


@pytest.mark.parametrize("seed", range(4))
async def test_what_can_be_sent_is_the_end_of_the_log(log, seed):
    chance, everywhere, term = random.Random(seed), 0, 1
    for _ in range(25):
        term += chance.random() < 0.4
        everywhere = chance.choice([everywhere] * 3 + [0, chance.randint(0, len(log.entries) - 1)])
        log.bytes_max, before = chance.choice([1 << 30] * 4 + [30_000, 3_000]), log.backlog.base_index
        await log.grow(chance.randint(0, 40), everywhere, term)
        assert await log.sent() == log.entries[log.backlog.base_index + 1 :]
        assert sum(path.stat().st_size for path in log.directory.glob("*")) <= log.bytes_max + 5_000
        assert log.bytes_max < 1 << 30 or log.backlog.base_index <= max(before, everywhere)


async def test_nothing_is_kept_that_all_members_have(log):
    await log.grow(100)
    assert (log.backlog.base_index, log.journal.base_index > 50) == (0, True)
    await log.grow(100, everywhere=200)
    assert log.backlog.base_index == log.journal.base_index
    assert not list(log.directory.iterdir())


@pytest.mark.parametrize("harm", [lambda path: path.write_bytes(path.read_bytes()[:-1] + b"?"), lambda p: p.unlink()])
async def test_a_damaged_piece_drops_the_backlog(log, harm, caplog):
    await log.grow(100)
    harm(next(log.directory.glob("1-*")))
    assert await log.sent() == log.entries[log.journal.base_index + 1 :]
    assert "need a snapshot" in caplog.text
    await log.grow(100)
    assert len(await log.sent()) >= 100


async def test_a_backlog_that_cannot_be_written_leaves_no_gap(log, monkeypatch, caplog):
    def full(*_):
        raise OSError("no space left")

    await log.grow(100)
    monkeypatch.setattr(log.files, "write", full)
    await log.grow(100)
    assert "no space left" in caplog.text
    assert log.backlog.base_index == log.journal.base_index


def test_the_backlog_is_no_larger_than_the_store_and_gone_before_the_disk_is_full():
    assert capacity.backlog_bytes_max(StoreRoom(500 << 30, 1 << 40, 2 << 40), 0) == 500 << 30
    assert capacity.backlog_bytes_max(StoreRoom(500 << 30, 1 << 40, 1 << 30), 20 << 30) == 10 << 30
    assert capacity.backlog_bytes_max(StoreRoom(500 << 30, 1 << 40, 2 * DISK_RESERVE_BYTES), 0) == 0
