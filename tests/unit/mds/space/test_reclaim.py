"""What yields to a writer that has found no room, in which order, and what never does."""

import errno
from types import SimpleNamespace

import pytest
import trio

from harness.in_process.metadata import ROOT, command
from shoalfs.base.errors import ChunkNotReserved, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB, STEP_ITEMS_MAX, TARGET_DOWN_MS, reserve_bytes
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import TRASH_YIELD_MS, Clock
from shoalfs.mds.messages.pool_space import Space
from shoalfs.mds.messages.space import MakeRoom, Reserve
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.query import reads
from shoalfs.mds.redundancy.trash_reclaim import nearly_full
from shoalfs.mds.space.reclaim import SHORT_GRACE_MS, Reclaim
from shoalfs.mds.space.removed_files import survey
from shoalfs.mds.space.reserve_budget import ReserveBudget
from shoalfs.mds.space.service import CENSUS_DELAY_MS_MAX, SpaceService
from shoalfs.mds.store import keys
from unit.mds.leader.test_garbage import GRACE_MS, Desk
from unit.mds.ops.data.test_merge_extents import pieces_of


class Leader(Desk):
    def __init__(self):
        super().__init__()
        self.now_ms = 0
        self.state.targets.lead(-GRACE_MS)
        self.reclaim = Reclaim(self.state, Clock(lambda: self.now_ms, lambda: self.md.now_ns))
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

    def overwritten(self, size_bytes=MIB, name=b"file"):
        ino, extent = self.md.create(name).ino, self.md.extent(self.md.chunk(), 0, size_bytes)
        self.md.commit(ino, extent)
        self.md.write(ino, 0, size_bytes)
        return ino, extent

    def large(self, name, chunks=1):
        ino = self.md.create(name).ino
        for at in range(chunks):
            self.md.write(ino, at * 10 * MIB, 10 * MIB)
        return ino

    def gives_way(self, percent):
        """Two looks, with reports between them. Returns the bytes that are wanted of the trash."""
        self.now_ms += TRASH_YIELD_MS
        for _ in range(2):
            self.now_ms += 100
            self.fill(percent)
            self.state.sessions.renew(self.md.session, (), self.now_ms)
            with self.md.store.read() as txn:
                self.state.nearly_full = nearly_full(self.state.map_index(txn), self.state.targets)
                self.reclaim.give_way(txn)
        return self.state.pressure.trash_wanted_bytes.pop(1, 0)

    def possible_mib(self):
        return self.md.read(self.reclaim.possible_bytes, 1) // MIB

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


def test_refusal_is_not_repeated_after_a_removal(leader):
    leader.large(b"ballast")
    assert not leader.is_freeing()
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"ballast"))
    leader.now_ms -= 99
    assert leader.is_freeing()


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
    assert not leader.is_freeing(), "that client may itself be waiting for space"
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


def test_garbage_that_is_too_small_for_the_writer_gives_no_hope(leader):
    leader.overwritten(MIB // 16)
    assert [leader.is_freeing(size_bytes) for size_bytes in (4 * MIB, MIB // 16)] == [False, True]
    assert leader.state.pressure.last_resort_pools


def test_allocation_gives_nothing_up_and_counts_garbage_and_trash(leader):
    leader.fill(50)
    before = leader.possible_mib()
    leader.remove(b"gone", leader.large(b"gone", 2))
    leader.md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    leader.large(b"kept", 3)
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"kept"))
    assert not list(leader.rounds.yield_trash())
    assert leader.possible_mib() == before + 50
    assert (leader.is_freeing(1000 * MIB), leader.grace_ms(), leader.gives_way(50)) == (False, None, 0)
    leader.md.do(m.Upkeep(deletions_held=True), session=0)
    assert leader.possible_mib() == before


def replace_chunks(leader, ino):
    for old in pieces_of(leader.md, ino):
        new = leader.md.extent(leader.md.chunk(), old.offset_bytes, old.length_bytes)
        leader.md.do(m.MergeExtents(ino, (old,), new, leader.md.receipts(new.chunk), is_packed=True))


@pytest.mark.parametrize("kind", ["removed", "replaced"])
def test_protected_garbage_yields_as_far_as_a_nearly_full_pool_needs_and_before_the_trash(leader, kind):
    md, ino = leader.md, leader.large(b"f", 7)
    md.do(m.Upkeep(dumped_ns=m.NOW), session=0)
    leader.remove(b"f", ino) if kind == "removed" else replace_chunks(leader, ino)
    md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    leader.large(b"kept")
    md.do(m.Unlink(ROOT, ROOT_INODE, b"kept"))
    freed = []
    for percent in (94, 96, 94, 95):
        assert not leader.gives_way(percent)
        leader.delete_early()
        freed.append(len(leader.state.garbage.freed))
    assert freed == [0, 5, 5, 7], "three targets are 30 MiB above their 93 % each, and a chunk takes 20"
    assert leader.gives_way(95) == 60 * MIB


def test_trash_stays_if_other_programs_leave_no_room_even_for_empty_targets(leader, monkeypatch):
    leader.md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    leader.large(b"f", 3)
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))

    def report(capacity_mib):
        for target in leader.md.map().targets:
            told = m.TargetReport(target.id, target.epoch, capacity_mib * MIB, 30 * MIB, 0)
            leader.state.targets.report(told, leader.now_ms)

    monkeypatch.setattr(leader, "fill", report)
    assert (leader.gives_way(0), leader.is_freeing(), leader.gives_way(0)) == (0, False, 0)
    assert leader.gives_way(20) >= 30 * MIB, "now a purge makes room"


def test_garbage_that_is_being_freed_saves_the_trash(leader):
    leader.md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    replace_chunks(leader, leader.large(b"f", 3))
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    assert leader.gives_way(95) == 0
    leader.delete_early()
    assert leader.gives_way(95) == 60 * MIB


def test_deletion_that_is_confirmed_before_its_space_is_reported_costs_no_trash(leader):
    leader.md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    leader.large(b"f")
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    for _ in range(5):
        assert leader.is_freeing()
        leader.md.read(lambda txn, _: leader.reclaim.give_way(txn), None)
    assert not leader.state.pressure.trash_wanted_bytes


HOLDER = 71


def pause_holder(leader, seconds):
    sessions = leader.state.sessions
    for _ in range(seconds // 5):
        leader.now_ms += 5_000
        sessions.renew(leader.md.session, (), leader.now_ms)
        sessions.lapse(leader.now_ms)


def removed_while_open(leader, remover, size_bytes=10 * MIB):
    sessions = leader.state.sessions
    leader.md.write(ino := leader.md.create(b"open").ino, 0, size_bytes)
    sessions.opened(HOLDER, "test", 0)
    if remover == "missed":
        sessions.unanswered[HOLDER] = {ino}
    else:
        sessions.hold(HOLDER, ino)
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"open"))
    if remover in ("other", "holder"):
        sessions.note_removed(HOLDER if remover == "holder" else leader.md.session, ino)
    return ino


@pytest.mark.parametrize("remover", ["other", "missed"])
def test_file_that_others_have_removed_leaves_a_silent_reader_whose_session_stays(leader, remover):
    sessions, ino = leader.state.sessions, removed_while_open(leader, remover)
    assert not leader.is_freeing()
    pause_holder(leader, 10)
    assert leader.is_freeing(), "it may be dead"
    leader.gives_way(98)
    pause_holder(leader, 20)
    leader.gives_way(94)
    assert sessions.may_be_open(ino)
    leader.gives_way(96)
    assert not sessions.may_be_open(ino)
    assert sessions.accepts(HOLDER)


@pytest.mark.parametrize("remover", ["holder", "unknown"])
@pytest.mark.parametrize("size_bytes", [MIB // 16, 10 * MIB])
def test_own_file_of_a_silent_client_goes_after_ten_minutes_if_that_satisfies_the_writer(leader, remover, size_bytes):
    sessions, ino = leader.state.sessions, removed_while_open(leader, remover, size_bytes)
    for seconds, is_freeing in ((600, False), (30, size_bytes > MIB)):
        pause_holder(leader, seconds)
        leader.gives_way(98)
        assert sessions.may_be_open(ino)
        assert leader.is_freeing() == is_freeing
        leader.gives_way(98)
        assert sessions.may_be_open(ino) != is_freeing
    assert sessions.accepts(HOLDER)


def test_reserved_room_of_a_removed_file_leaves_a_silent_client_as_its_bytes_do(leader):
    md, sessions = leader.md, leader.state.sessions
    ino = removed_while_open(leader, "other")
    md.do(m.SetAttr(ROOT, ino, size_bytes=0, by_handle=True))
    md.do(Reserve(md.session, ino, 0, 50 * MIB), session=0)
    pause_holder(leader, 30)
    with md.store.read() as txn:
        found = survey(txn, leader.state, {1}, leader.now_ms)
    assert found.of_others == {ino: 50 * MIB * md.map().pools[0].replicas}
    leader.gives_way(98)
    assert not sessions.may_be_open(ino)


def test_own_file_that_would_not_be_given_up_gives_no_hope(leader):
    ino = removed_while_open(leader, "holder")
    pause_holder(leader, 700)
    leader.fill(97)
    assert not leader.is_freeing(), "the sum of the rooms suffices"
    leader.gives_way(97)
    assert leader.state.sessions.may_be_open(ino)


def test_file_that_is_partly_removed_gives_an_error_and_goes_although_a_client_returns(leader):
    ino = leader.file(b"f", STEP_ITEMS_MAX + 1)
    leader.md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    leader.md.apply(encode_entry(0, [(0, command(m.Reap(ino), seq=0))], cluster_version=NEWEST_VERSION))
    assert len(leader.md.read(lambda txn, _: list(txn.range(*keys.under(b"X", ino))), None)) == 1
    with pytest.raises(PosixError) as caught:
        leader.md.read(reads.get_extents, m.GetExtents(ino, 0, 50))
    assert caught.value.errno == errno.ESTALE
    assert leader.md.findings() == []
    leader.state.sessions.hold(leader.md.session, ino)
    assert not list(leader.rounds.reap_orphans())
    assert next(leader.rounds.reap_orphans()).requests == [m.Reap(ino)]


def other_pool(leader):
    """An empty one on a target of its own. Returns a group of it."""
    md = leader.md
    target = md.do(m.RegisterTarget(b"o" * 16, "o", "unix:/o", 1 << 40, media=m.OBJECT_STORE), session=0).target
    md.do(m.CreatePool("other", 1, media=m.OBJECT_STORE), session=0)
    leader.state.targets.report(m.TargetReport(target.id, target.epoch, 1 << 40, 0, 0), 0)
    leader.targets.append(target.id)
    return next(group for group in md.map().groups if group.pool != 1)


def test_trash_and_compaction_on_other_targets_keep_no_writer_waiting(leader):
    md, group = leader.md, other_pool(leader)
    md.do(m.Upkeep(trash_retention_ms=GRACE_MS), session=0)
    md.commit(md.create(b"f").ino, md.extent(md.chunk(group.id), 0, 10))
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    leader.state.pressure.compacting[group.pool] = 1
    leader.is_freeing()
    leader.state.pressure.trash_wanted_bytes[1] = leader.gives_way(98)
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


def service_of(leader):
    clock = Clock(lambda: leader.now_ms, lambda: 0)
    return SpaceService(leader.md.store, leader.state, clock, None, lambda: 1, SimpleNamespace(add=lambda *_: None))


def without_links(leader):
    leader.state.coherence = SimpleNamespace(recalls=SimpleNamespace(link=lambda session: None))
    leader.state.sessions.note_troubles(m.Renew(leader.md.session, maps_files=False))
    leader.state.sessions.opened(HOLDER, "test", 0)
    return service_of(leader)


async def test_silent_mount_keeps_garbage_unless_the_pool_is_full(leader):
    service = without_links(leader)
    pause_holder(leader, 30)
    assert await service._needed([1], spares_silent=True) is None
    assert await service._needed([1], spares_silent=False) == set()


async def test_dead_client_that_maps_no_files_keeps_no_garbage(leader):
    service = without_links(leader)
    leader.state.sessions.note_troubles(m.Renew(HOLDER, maps_files=False))
    assert await service._needed([1], spares_silent=True) == set()


async def test_mounts_that_die_one_after_the_other_delay_deletion_only_once(leader, autojump_clock):
    service, sessions = without_links(leader), leader.state.sessions

    async def die():
        for session in range(HOLDER + 1, HOLDER + 100):
            await trio.sleep(5)
            sessions.opened(session, "test", leader.now_ms)
            pause_holder(leader, 5)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(die)
        assert await service._needed([1], spares_silent=False) == set()
        assert 20 <= trio.current_time() < 30
        nursery.cancel_scope.cancel()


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
    leader.file(b"f", 1)
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    md.do(m.DiscardChunks(tuple(md.chunk(group.id) for _ in range(50))))
    assert leader.gives_way(95) == 60 * MIB


async def test_census_waits_for_a_pause_a_minute_or_a_lack_of_space(leader, autojump_clock):
    service, md = service_of(leader), leader.md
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
