"""What yields to a writer that has found no room, in which order, and what never does."""

import pytest

from harness.in_process.metadata import ROOT
from shoalfs.base.errors import ChunkNotReserved
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB, TARGET_DOWN_MS
from shoalfs.mds import messages as m
from shoalfs.mds.messages.space import MakeRoom
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.space.reclaim import SHORT_GRACE_MS, Reclaim
from unit.mds.leader.test_garbage import GRACE_MS, Desk


class Leader(Desk):
    def __init__(self):
        super().__init__()
        self.now_ms = 0
        self.state.targets.lead(-GRACE_MS)
        self.reclaim = Reclaim(self.state, lambda: self.now_ms)
        self.targets = [target.id for target in self.md.map().targets]
        self.fill(98)

    def fill(self, percent, absent=()):
        for target in self.md.map().targets:
            if target.id not in absent:
                report = m.TargetReport(target.id, target.epoch, 1000 * MIB, 10 * percent * MIB, 0)
                self.state.targets.report(report, self.now_ms)

    def is_freeing(self, size_bytes=MIB, session=None):
        self.now_ms += 100
        self.state.sessions.renew(session := session or self.md.session, (), self.now_ms, 0)
        return self.md.read(self.reclaim.make_room, MakeRoom(session, 1, size_bytes)).is_freeing

    def grace_ms(self):
        with self.md.store.read() as txn:
            return self.reclaim.grace_ms(txn)

    def overwritten(self):
        ino, extent = self.md.create(b"file").ino, self.md.extent(self.md.chunk(), 0, 10)
        self.md.commit(ino, extent)
        self.md.write(ino, 0, 10)
        return ino, extent

    def delete_early(self, needed=()):
        """Returns the targets that have deleted anything."""
        with self.md.store.read() as txn:
            batch = self.reclaim.early.next_batch(txn, self.md.now_ns + 1, 100)
            self.reclaim.early.order(txn, self.state.map_index(txn), batch, needed)
        orders = {target: self.state.garbage.orders(target) for target in self.targets}
        for target, chunks in orders.items():
            self.state.garbage.confirm(target, chunks)
        return {target for target, chunks in orders.items() if chunks}


@pytest.fixture
def leader():
    return Leader()


def test_grace_shrinks_as_the_pool_fills_but_not_for_a_request_alone(leader):
    leader.overwritten()
    leader.fill(50)
    assert (leader.is_freeing(), leader.grace_ms()) == (False, None)
    leader.fill(98)
    assert leader.grace_ms() == SHORT_GRACE_MS
    assert (leader.is_freeing(), leader.grace_ms()) == (True, 0)
    assert leader.delete_early()
    assert not leader.is_freeing()


def test_repeated_commit_of_a_chunk_that_went_early_is_refused(leader):
    ino, extent = leader.overwritten()
    assert leader.delete_early()
    assert leader.deleted(60) == 0
    with pytest.raises(ChunkNotReserved):
        leader.md.commit(ino, extent)
    assert leader.deleted(GRACE_MS // 1000) == 1
    assert not leader.state.garbage.freed


def test_chunk_stays_while_a_client_needs_it(leader):
    _, extent = leader.overwritten()
    assert not leader.delete_early(needed={extent.chunk})
    assert leader.is_freeing()
    assert leader.delete_early()


def test_absent_target_delays_no_other_and_catches_up(leader):
    absent, other = (receipt.target for receipt in leader.md.receipts(leader.overwritten()[1].chunk))
    leader.now_ms += 2 * TARGET_DOWN_MS
    leader.fill(98, [absent])
    assert leader.delete_early() == {other}
    assert not leader.is_freeing()
    leader.fill(98)
    assert absent in leader.delete_early()


def test_hold_keeps_everything(leader):
    leader.overwritten()
    leader.md.do(m.Upkeep(deletions_held=True), session=0)
    assert (leader.is_freeing(), leader.grace_ms()) == (False, None)


def test_large_allocation_does_not_end_the_delay_of_a_mass_deletion(leader, monkeypatch):
    monkeypatch.setattr(deletion_guard, "BRAKE_CHUNKS_MIN", 2)
    leader.remove(b"gone", leader.file(b"gone", 3))
    leader.fill(50)
    assert (leader.is_freeing(1000 * MIB), leader.grace_ms()) == (False, None)


def test_trash_is_wanted_only_after_the_garbage(leader):
    leader.md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    leader.overwritten()
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"file"))
    assert (leader.is_freeing(), leader.state.pressure.trash_wanted_bytes) == (True, 0)
    leader.delete_early()
    assert not leader.is_freeing(1000 * MIB), "all of it would not be enough"
    assert (leader.is_freeing(), leader.state.pressure.trash_wanted_bytes) == (True, 2 * MIB)


def test_removed_file_stays_until_the_session_that_has_it_open_is_silent(leader):
    sessions, (holder, idle) = leader.state.sessions, (71, 72)
    ino = leader.file(b"open", 1)
    for session in (holder, idle):
        sessions.opened(session, "test", 0)
    sessions.hold(holder, ino)
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"open"))
    assert not leader.is_freeing()
    while not sessions.lapse(leader.now_ms):
        leader.now_ms += 5_000
        assert leader.is_freeing()
        assert sessions.accepts(holder)
    assert all(leader.is_freeing() for _ in range(30))
    assert sessions.expire(leader.now_ms) == [holder]
