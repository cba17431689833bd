"""When a pool is nearly full, removed files go before their time: which, how many, and when not."""

import logging

import pytest

from harness.in_process.metadata import ALICE, BOB, ROOT, Metadata
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.background_plan import TRASH_YIELD_MS, BackgroundPlan, Clock
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.query import scans, trash
from shoalfs.mds.redundancy import trash_reclaim
from shoalfs.mds.redundancy.trash_reclaim import nearly_full
from shoalfs.mds.redundancy.trash_tally import Tally
from shoalfs.mds.space.reclaim import Reclaim

CAPACITY = 100_000
HOUR_MS = 3_600_000


class Desk:
    """Metadata with three targets, and the leader's decision about the trash."""

    def __init__(self):
        self.md = Metadata()
        self.md.add_targets()
        self.md.do(m.Upkeep(trash_retention_ms=HOUR_MS), session=0)
        self.state = LeaderState(SessionTable(20_000))
        with self.md.store.read() as txn:
            self.state.lead(txn, 1, 0)
        self.now_ms, self.reports = 0, []
        clock = Clock(lambda: self.now_ms, lambda: self.md.now_ns)
        self.reclaim = Reclaim(self.state, clock)
        self.is_full = False
        self.rounds = BackgroundPlan(
            self.md.store, self.state, clock, grace_ms=1, out_ms=1, is_full=lambda: self.is_full
        )

    def fill(self, *percents, chunks=100):
        self.reports.clear()
        for target, percent in zip(self.md.map().targets, percents, strict=True):
            report = m.TargetReport(target.id, target.epoch, CAPACITY, CAPACITY * percent // 100, chunks)
            self.state.targets.report(report, self.now_ms)
            self.reports.append(report)

    def removed(self, name, size_bytes, owner=ROOT):
        ino = self.md.create(name).ino
        self.md.do(m.SetAttr(ROOT, ino, uid=owner.uid))
        if size_bytes:
            self.md.write(ino, 0, size_bytes)
        self.md.do(m.Unlink(ROOT, ROOT_INODE, name))
        return ino

    def round(self):
        """One look, TRASH_YIELD_MS after the last. Returns what is said."""
        self.now_ms += TRASH_YIELD_MS
        self.state.sessions.renew(self.md.session, (), self.now_ms)
        said = []
        with self.md.store.read() as txn:
            self.state.nearly_full = nearly_full(self.state.map_index(txn), self.state.targets)
            self.reclaim.give_way(txn)
            self.now_ms += 1
            for report in self.reports:
                self.state.targets.report(report, self.now_ms)
            self.reclaim.give_way(txn)
        steps = self.rounds.yield_trash()
        proposal = next(steps, None)
        while proposal is not None:
            said.append((proposal.level, proposal.text))
            for request in proposal.requests:
                self.md.do(request, session=0)
            proposal = next(steps, None)
        return said

    def kept(self):
        return [item.name for item in self.md.read(trash.list_trash, m.ListTrash()).items]


@pytest.fixture
def desk():
    return Desk()


def test_nothing_goes_while_there_is_room(desk):
    desk.removed(b"old", 5000)
    desk.fill(94, 94, 94)
    assert desk.round() == []
    assert desk.kept() == [b"old"]


def test_pool_without_a_group_with_room_is_nearly_full(desk):
    index = MapIndex(desk.md.map())
    desk.fill(97, 50, 50)
    assert nearly_full(index, desk.state.targets) == (), "groups of the two others take new chunks"
    desk.fill(97, 96, 50)
    assert [full.percent for full in nearly_full(index, desk.state.targets)] == [96]


def test_the_oldest_go_first_and_no_more_than_is_needed(desk):
    for name in (b"first", b"second", b"third", b"fourth"):
        desk.removed(name, 3000)
    desk.fill(96, 96, 96)  # 3 percent of three targets are 9,000 bytes: two files with two copies each
    ((level, text),) = desk.round()
    assert level == logging.WARNING
    assert text.startswith("targets are 96 % full: 2 removed files of those who have most in the trash")
    assert desk.kept() == [b"third", b"fourth"]
    assert desk.md.findings() == []


def test_user_with_most_in_the_trash_loses_first(desk):
    desk.removed(b"thesis", 1000, BOB)
    times = []
    for step in range(6):
        desk.removed(b"step %d" % step, 3000, ALICE)
        times.append(desk.md.now_ns)
    desk.fill(96, 96, 96)
    desk.round()
    assert desk.kept() == [b"thesis", b"step 2", b"step 3", b"step 4", b"step 5"]
    items = desk.md.read(trash.list_trash, m.ListTrash(has_kinds=True)).items
    assert [one.name for one in items if one.kind is m.TrashKind.PURGED] == [b"step 0", b"step 1"]
    assert desk.md.read(trash.reach, desk.md.now_ns) == m.TrashReach(items[0].deleted_ns, purged_ns=times[1])
    assert desk.md.read(trash.reach, times[1] + HOUR_MS * 1_000_000).purged_ns == 0, "it would have expired by then"
    assert desk.md.findings() == []


def test_users_with_as_much_lose_in_turn(desk):
    for owner in (ALICE, BOB):
        for number in range(3):
            desk.removed(b"%d of %d" % (number, owner.uid), 3000, owner)
    desk.fill(96, 96, 96)
    desk.round()
    assert desk.kept() == [b"1 of 1000", b"2 of 1000", b"1 of 1001", b"2 of 1001"]


def test_new_leader_purges_nothing_before_it_knows_who_has_most(desk, monkeypatch):
    monkeypatch.setattr("shoalfs.mds.leader.background_plan.TRASH_TALLIED_MAX", 1)
    monkeypatch.setattr(trash_reclaim, "_ROWS_MAX", 8)
    desk.removed(b"thesis", 1000, BOB)
    for _ in range(20):
        desk.removed(b"small", 0, BOB)
    desk.removed(b"checkpoint", 9000, ALICE)
    desk.fill(96, 96, 96)
    assert any(desk.round() for _ in range(5))
    assert desk.kept() == [b"thesis", *[b"small"] * 20]


def test_temporary_file_counts_for_its_owner_once_it_is_closed(desk):
    opened = {desk.removed(b"temporary", 0, ALICE)}
    tally = Tally(opened.__contains__)
    for is_closed in (False, True):
        with desk.md.store.read() as txn:
            tally.look(txn, desk.state.map_index(txn), 0, 10, 60_000)
        assert tally.count.users[ALICE.uid].bytes_in({1}) == 5000 * is_closed
        if opened:
            desk.md.write(opened.pop(), 0, 5000)


def test_full_store_takes_from_the_user_with_most_entries(desk):
    desk.fill(10, 10, 10)
    desk.removed(b"thesis", 1000, BOB)
    ino = desk.md.create(b"cached").ino
    desk.md.do(m.SetAttr(ROOT, ino, uid=ALICE.uid))
    for _ in range(3):
        desk.md.do(m.Link(ROOT, ino, ROOT_INODE, b"link"))
        desk.md.do(m.Unlink(ROOT, ROOT_INODE, b"link"))
    last_ns, desk.is_full = desk.md.now_ns, True
    desk.round()
    page = desk.md.read(trash.list_trash, m.ListTrash(has_kinds=True))
    assert ([one.name for one in page.items], page.dropped_ns) == ([b"thesis"], last_ns)


def test_full_store_leaves_the_directories_that_lead_to_files_of_others(desk):
    desk.fill(10, 10, 10)
    top = desk.md.mkdir(b"top").ino
    inner = desk.md.mkdir(b"inner", parent=top).ino
    desk.md.do(m.SetAttr(ROOT, desk.md.create(b"thesis", parent=inner).ino, uid=BOB.uid))
    desk.md.do(m.Unlink(ROOT, inner, b"thesis"))
    desk.md.do(m.Rmdir(ROOT, top, b"inner"))
    desk.md.do(m.Rmdir(ROOT, ROOT_INODE, b"top"))
    desk.removed(b"other", 0)
    desk.is_full = True
    desk.round()
    assert desk.kept() == [b"thesis", b"inner", b"top"]
    for _ in range(4):  # a store that stays full gets them all
        desk.round()
    assert desk.kept() == []


def test_what_waits_for_its_deletion_counts_as_gone(desk):
    for name in (b"first", b"second"):
        desk.removed(name, 3000)
    busy = desk.md.create(b"busy").ino
    for _ in range(11):
        desk.md.write(busy, 0, 10)  # ten chunks become garbage
    desk.fill(96, 96, 96, chunks=10)  # a copy has 9,600 bytes on the mean: more than enough
    assert desk.round() == []
    assert desk.kept() == [b"first", b"second"]


def test_what_takes_no_chunks_stays(desk):
    desk.removed(b"small", 0)
    desk.removed(b"large", 3000)
    desk.fill(96, 96, 96)
    assert len(desk.round()) == 1
    assert desk.kept() == [b"small"]


def test_nothing_goes_while_deletion_is_held(desk):
    desk.removed(b"old", 5000)
    desk.fill(99, 99, 99)
    desk.md.do(m.Upkeep(deletions_held=True, held_reason="restored"), session=0)
    assert desk.round() == []
    assert desk.kept() == [b"old"]
    desk.md.do(m.Upkeep(deletions_held=False), session=0)
    assert len(desk.round()) == 1


def test_nothing_goes_before_every_target_was_heard(desk):
    desk.removed(b"old", 5000)
    for target in desk.md.map().targets[:2]:
        desk.state.targets.report(m.TargetReport(target.id, target.epoch, CAPACITY, CAPACITY, 1), 0)
    assert desk.round() == []


def test_file_beyond_the_mass_deletion_limit_is_purged_too(desk, monkeypatch):
    desk.removed(b"many chunks", 5000)
    monkeypatch.setattr("shoalfs.mds.redundancy.deletion_guard.BRAKE_CHUNKS_MIN", 0)
    desk.fill(99, 99, 99, chunks=0)
    desk.round()
    assert desk.kept() == []


def test_tally_proceeds_in_steps_and_restarts_when_files_change(desk):
    for i in range(5):
        desk.removed(b"file %d" % i, 1000 + i)
    tally = Tally()

    def look(now_ms=0, count=2):
        with desk.md.store.read() as txn:
            tally.look(txn, desk.state.map_index(txn), now_ms, count, 60_000)
        return tally.total_bytes

    assert [look() for _ in range(3)] == [None, None, 5010]
    assert look() == 5010
    desk.removed(b"more", 90)
    assert [look() for _ in range(3)] == [5100] * 3
    with desk.md.store.read() as txn:
        inos = tuple(item.inode.ino for item in trash.list_trash(txn, m.ListTrash()).items)
    desk.md.do(m.PurgeTrash(inos), session=0)
    assert [look() for _ in range(2)][-1] == 0, "a recount that was under way ends first"


def test_the_tally_sees_open_files_grow_after_a_while(desk):
    ino = desk.removed(b"open", 1000)
    tally = Tally()
    with desk.md.store.read() as txn:
        tally.look(txn, desk.state.map_index(txn), 0, 10, 60_000)
    desk.md.write(ino, 1000, 500)
    for now_ms, expected in ((59_999, 1000), (60_000, 1500)):
        with desk.md.store.read() as txn:
            tally.look(txn, desk.state.map_index(txn), now_ms, 10, 60_000)
        assert tally.total_bytes == expected
    assert desk.md.read(lambda txn, _: scans.counts(txn), None).trashed == 1


def test_when_the_metadata_are_full_all_kinds_go(desk):
    desk.fill(10, 10, 10)
    kept = [desk.removed(name, size_bytes) for name, size_bytes in ((b"small", 0), (b"large", 1_000))]
    assert desk.round() == []
    desk.is_full = True
    desk.md.do(m.Upkeep(deletions_held=True, held_reason="a test"), session=0)
    assert desk.round() == []
    desk.md.do(m.Upkeep(deletions_held=False), session=0)
    ((_, text),) = desk.round()
    assert (
        text == f"the metadata store is full: {len(kept)} removed files of those who have most in the trash are purged"
    )
    assert desk.round() == []
