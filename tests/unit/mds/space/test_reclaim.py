"""What yields to a writer that has found no room, in which order, and what never does."""

from types import SimpleNamespace

import pytest

from harness.in_process.metadata import ROOT
from shoalfs.base.errors import ChunkNotReserved
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB, TARGET_DOWN_MS, reserve_bytes
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Clock
from shoalfs.mds.leader.heartbeats import Heartbeats
from shoalfs.mds.messages.heartbeat import encoded_ids
from shoalfs.mds.messages.pool_space import Space
from shoalfs.mds.messages.space import MakeRoom
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.redundancy.trash_reclaim import next_step
from shoalfs.mds.space.reclaim import SHORT_GRACE_MS, Reclaim
from shoalfs.mds.space.reserve_budget import ReserveBudget
from shoalfs.mds.space.service import CENSUS_DELAY_MS_MAX, SpaceService
from shoalfs.mds.store.keys import U64_MAX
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

    def is_freeing(self, size_bytes=MIB, session=None, is_starved=False):
        self.now_ms += 100
        self.state.sessions.renew(session := session or self.md.session, (), self.now_ms, 0)
        return self.md.read(self.reclaim.make_room, MakeRoom(session, 1, size_bytes, is_starved)).is_freeing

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
    assert (leader.is_freeing(), leader.state.pressure.trash_wanted_bytes) == (True, {})
    leader.delete_early()
    assert not leader.is_freeing(1000 * MIB), "all of it would not be enough"
    assert (leader.is_freeing(), leader.state.pressure.trash_wanted_bytes) == (True, {1: 2 * MIB})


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


def other_pool(leader):
    """An empty one on a target of its own. Returns a group of it."""
    md = leader.md
    target = md.do(m.RegisterTarget(b"o" * 16, "o", "unix:/o", 1 << 40, media=m.OBJECT_STORE), session=0).target
    md.do(m.CreatePool("other", 1, media=m.OBJECT_STORE), session=0)
    leader.state.targets.report(m.TargetReport(target.id, target.epoch, 1 << 40, 0, 0), 0)
    leader.targets.append(target.id)
    return next(group for group in md.map().groups if group.pool != 1)


def listed_chunk(leader, group=1):
    """A new one, which an inventory has shown to the leader."""
    chunk = leader.md.chunk(group)
    number = leader.md.receipts(chunk)[0].target
    epoch = next(target.epoch for target in leader.md.map().targets if target.id == number)
    report = m.TargetReport(
        number, epoch, 1000 * MIB, 980 * MIB, 1, inventory=encoded_ids([chunk]), inventory_through=U64_MAX
    )
    leader.md.read(Heartbeats(leader.state, lambda: leader.now_ms).heartbeat, m.Heartbeat("node", (report,)))
    return chunk


def fall_silent(leader):
    """The session of ``leader.md`` does. Returns another one."""
    sessions, waiter = leader.state.sessions, 71
    sessions.renew(leader.md.session, (), 0)
    sessions.opened(waiter, "test", 0)
    while not sessions.lapse(leader.now_ms):
        leader.now_ms += 5_000
        sessions.renew(waiter, (), leader.now_ms)
    return waiter


@pytest.mark.parametrize("has", ["uncommitted", "committed", "chunk_elsewhere", "file_elsewhere"])
def test_silent_session_is_fenced_only_if_that_frees_space_in_the_pool(leader, has):
    md, sessions = leader.md, leader.state.sessions
    chunk = listed_chunk(leader, other_pool(leader).id if "elsewhere" in has else 1)
    if has in ("committed", "file_elsewhere"):
        md.commit(ino := md.create(b"f").ino, md.extent(chunk, 0, 10))
    if has == "file_elsewhere":
        sessions.hold(md.session, ino)
        md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    waiter = fall_silent(leader)
    assert {leader.is_freeing(session=waiter) for _ in range(30)} == {has == "uncommitted"}
    assert sessions.accepts(md.session) == (has != "uncommitted")
    assert bool(leader.state.pressure.last_resort_pools) == (has != "uncommitted"), "the last waste comes after that"


def test_no_session_is_fenced_while_other_space_is_freed(leader):
    listed_chunk(leader)
    waiter = fall_silent(leader)
    for look in range(50):
        leader.state.pressure.compacting[1] = look % 10 == 0
        assert leader.is_freeing(session=waiter)
    assert leader.state.sessions.accepts(leader.md.session)


def test_garbage_that_never_ends_saves_neither_trash_nor_silent_session_from_a_starved_writer(leader):
    md = leader.md
    md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    leader.overwritten()
    md.do(m.Unlink(ROOT, ROOT_INODE, b"file"))
    listed_chunk(leader)
    waiter = fall_silent(leader)
    for is_starved in False, True:
        leader.fill(98)
        assert all(leader.is_freeing(session=waiter, is_starved=is_starved) for _ in range(30))
        assert bool(leader.state.pressure.trash_wanted_bytes) == is_starved
        assert leader.state.sessions.accepts(md.session)
    leader.state.pressure.spent_trash[1] = 1
    for look in range(401):
        assert leader.state.sessions.accepts(md.session)
        leader.fill(98)
        assert leader.is_freeing(session=waiter, is_starved=look % 2 == 0)
    assert not leader.state.sessions.accepts(md.session)


def test_trash_and_compaction_on_other_targets_keep_no_writer_waiting(leader):
    md, group = leader.md, other_pool(leader)
    md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    md.commit(md.create(b"f").ino, md.extent(md.chunk(group.id), 0, 10))
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    leader.state.pressure.compacting[group.pool] = 1
    leader.is_freeing()
    assert not list(leader.rounds.yield_trash())
    assert not leader.is_freeing()
    assert [leader.state.trash_tally.bytes_in({pool}) for pool in (1, group.pool)] == [0, 10]


def test_garbage_on_other_targets_stays_until_these_fill_up(leader):
    md, group = leader.md, other_pool(leader)
    md.do(m.DiscardChunks((md.chunk(group.id),)))
    for expected in (set(), set(group.targets)):
        with md.store.read() as txn:
            leader.reclaim.early.spare(leader.reclaim.targets_with_room(txn))
        assert leader.delete_early() == expected
        leader.fill(98)


def test_delay_that_counts_deleted_chunks_holds_until_space_is_short(leader):
    leader.state.garbage.delay_reason = "too many"
    leader.fill(50)
    assert (leader.is_freeing(1000 * MIB), leader.grace_ms()) == (False, None)
    leader.fill(98)
    assert leader.grace_ms() == 0


async def test_silent_session_keeps_garbage_unless_the_pool_is_full(leader):
    leader.state.session_ended(fall_silent(leader))
    service = SimpleNamespace(_state=SimpleNamespace(sessions=leader.state.sessions, coherence=object()))
    assert await SpaceService._needed(service, [1], spares_older=True) is None
    assert await SpaceService._needed(service, [1], spares_older=False) == set()


def test_compaction_takes_half_of_the_reserves_until_its_garbage_is_deleted():
    budget, space = ReserveBudget(), Space(1000 * MIB, 0, 0)
    size_bytes = reserve_bytes(space.capacity_bytes) // 4
    assert [budget.take(size_bytes, space) for _ in range(3)] == [True, True, False]
    budget.settle(space, has_garbage=True)
    assert budget.is_spent
    budget.settle(space, has_garbage=False)
    assert budget.take(3 * size_bytes, space)


def test_garbage_on_other_targets_does_not_save_the_trash(leader):
    md, group = leader.md, other_pool(leader)
    md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    ino = leader.file(b"f", 1)
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    for number, purged in ((group.id, (ino,)), (1, ())):
        md.do(m.DiscardChunks((md.chunk(number),)))
        with md.store.read() as txn:
            assert next_step(txn, leader.state.map_index(txn), leader.state.targets, (0, 0), [1]).inos == purged


def test_trash_is_not_purged_again_when_other_garbage_hides_its_own(leader, monkeypatch):
    monkeypatch.setattr("shoalfs.mds.redundancy.trash_reclaim._GARBAGE_SAMPLE", 1)
    md, group = leader.md, other_pool(leader)
    md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    ino = leader.file(b"f", 1)
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    for number in 1, group.id:
        md.do(m.DiscardChunks((md.chunk(number),)))
    with md.store.read() as txn:
        asked = txn, leader.state.map_index(txn), leader.state.targets, (0, 0), [1]
        assert [next_step(*asked, purged_bytes=size).inos for size in (0, 1 << 50)] == [(ino,), ()]


async def test_census_waits_for_a_pause_a_minute_or_a_lack_of_space(leader, autojump_clock):
    clock, md = Clock(lambda: leader.now_ms, lambda: 0), leader.md
    service = SpaceService(md.store, leader.state, clock, None, lambda: 1, SimpleNamespace(add=lambda *_: None))
    names = (b"%d" % number for number in range(99))

    async def counts(percent=10, *, after_change=True):
        before = service._now().census
        if after_change:
            md.create(next(names))
        leader.fill(percent)
        await service._count()
        return service._now().census is not before

    assert [await counts(), await counts(), await counts()] == [True, False, False]
    assert [await counts(after_change=False), await counts(after_change=False)] == [True, False]
    leader.now_ms += CENSUS_DELAY_MS_MAX
    assert [await counts(), await counts()] == [True, False]
    assert [await counts(90), await counts(90), await counts()] == [True, True, False]
    leader.state.pressure.until_ms = leader.now_ms + 1
    assert [await counts(), await counts()] == [True, True]
