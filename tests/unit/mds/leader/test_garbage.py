"""When chunks that no file uses are deleted: after a grace, some of removed files sooner, all at an operator's word."""

import pytest

from harness.in_process.metadata import ROOT, Metadata
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.base.limits import DELAY_YIELDS_PERCENT, DELETION_DELAY_MS
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import BackgroundPlan, Clock
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.model import extents
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.redundancy.deletion_guard import BRAKE_CHUNKS_MIN
from unit.mds.ops.data.test_merge_extents import pieces_of

GRACE_MS = 900_000


class Desk:
    """Metadata with targets that delete what they are told to, at once."""

    def __init__(self):
        self.md = Metadata()
        self.md.add_targets()
        self.state = LeaderState(SessionTable(20_000))
        with self.md.store.read() as txn:
            self.state.lead(txn, 1, 0)
        clock = Clock(lambda: self.md.now_ns // 1_000_000, lambda: self.md.now_ns)
        self.rounds = BackgroundPlan(self.md.store, self.state, clock, grace_ms=GRACE_MS, out_ms=1)
        for target in self.md.map().targets:
            self.state.targets.report(m.TargetReport(target.id, target.epoch, 1 << 40, 0, 0), 0)

    def deleted(self, after_s):
        """How many chunks within these seconds. Each command takes one."""
        self.md.now_ns += after_s * 1_000_000_000
        deleted = 0
        for _ in range(8):
            steps = self.rounds.collect_garbage()
            proposal = next(steps, None)
            while proposal is not None:
                for request in proposal.requests:
                    if proposal.op is m.Op.DROP_GARBAGE:
                        deleted += len(request.chunks)
                    self.md.do(request, op=proposal.op, session=0)
                proposal = next(steps, None)
            for target in self.md.map().targets:
                self.state.garbage.confirm(target.id, self.state.garbage.orders(target.id))
        return deleted

    def file(self, name, chunks):
        ino = self.md.create(name).ino
        for at in range(chunks):
            self.md.write(ino, at * 10, 10)
        return ino

    def remove(self, name, ino):
        self.md.do(m.Unlink(ROOT, ROOT_INODE, name))
        self.md.do(m.Reap(ino), session=0)


@pytest.fixture
def desk():
    return Desk()


def test_a_removed_file_gives_its_room_back_within_seconds(desk):
    desk.remove(b"gone", desk.file(b"gone", 5))
    assert desk.deleted(1) == 0, "somebody may be reading"
    assert desk.deleted(5) == 5
    assert desk.md.findings() == []


def test_overwritten_chunks_wait_for_their_grace_alone(desk):
    kept = desk.file(b"kept", 2)
    desk.md.write(kept, 0, 20)
    desk.remove(b"gone", desk.file(b"gone", 5))
    assert desk.deleted(10) == 5
    assert desk.deleted(GRACE_MS // 1000 - 100) == 0
    assert desk.deleted(100) == 2


def test_an_operator_lets_go_of_all_that_waits(desk):
    kept = desk.file(b"kept", 2)
    desk.md.write(kept, 0, 20)
    assert desk.deleted(1) == 0
    desk.md.do(m.Upkeep(deletions_due_ns=m.NOW), session=0)
    assert desk.deleted(0) == 2
    desk.md.write(kept, 0, 20)
    assert desk.deleted(1) == 0, "that came later"


@pytest.mark.long
def test_much_garbage_is_ordered_in_short_steps_and_read_once(desk, monkeypatch):
    """The leader waits two heartbeats for each confirmation, so the rate is what may be under way."""
    read, real = [], scans.garbage_before
    monkeypatch.setattr(scans, "garbage_before", lambda *arguments: read.append(found := real(*arguments)) or found)
    with desk.md.store.write() as txn:
        extents.add_garbage(txn, [chunk_id(1, 1 + number) for number in range(40_000)], 1)
    desk.md.now_ns += 2 * GRACE_MS * 1_000_000
    for _ in range(6):  # nobody confirms
        assert not any(proposal.requests for proposal in desk.rounds.collect_garbage())
    assert desk.state.garbage.knows(chunk_id(1, 40_000))
    assert max(map(len, read)) <= 1_000
    assert sum(map(len, read)) <= 48_000


def test_old_garbage_that_a_repair_adds_is_found_while_much_is_under_way(desk):
    desk.md.now_ns += 2 * GRACE_MS * 1_000_000
    for since_ns, first, count in ((5, 1, 3_000), (2, 9_000, 1)):
        with desk.md.store.write() as txn:
            extents.add_garbage(txn, [chunk_id(1, first + number) for number in range(count)], since_ns)
        desk.md.now_ns += 60_000_000_000
        list(desk.rounds.collect_garbage())
    assert desk.state.garbage.knows(chunk_id(1, 9_000))


@pytest.mark.parametrize("limit", [("BRAKE_CHUNKS_MIN", 20), ("BRAKE_BYTES_MIN", 200)])
def test_most_of_what_pulls_the_brake_is_there_when_it_is_pulled(desk, monkeypatch, limit):
    """Little by little, as a script does that removes the wrong tree."""
    monkeypatch.setattr(deletion_guard, *limit)
    assert BRAKE_CHUNKS_MIN > 20
    removed = deleted = 0
    while not desk.state.garbage.delay_reason:
        name = b"file %d" % removed
        desk.remove(name, desk.file(name, 1))
        removed += 1
        deleted += desk.deleted(6)
        assert removed < 50
    assert removed <= 21
    assert 0 < deleted <= 10


@pytest.fixture
def delayed(desk, monkeypatch):
    """With 30 chunks of a mass deletion, whose usual grace period is over."""
    monkeypatch.setattr(deletion_guard, "BRAKE_CHUNKS_MIN", 20)
    desk.remove(b"gone", desk.file(b"gone", 30))
    assert desk.deleted(2 * GRACE_MS // 1000) == 0
    assert "more than 20" in desk.state.garbage.delay_reason
    return desk


def fill_one_target(desk):
    target = desk.md.map().targets[0]
    desk.state.targets.report(m.TargetReport(target.id, target.epoch, 100, DELAY_YIELDS_PERCENT, 0), 0)


def test_mass_deletion_is_freed_after_the_delay_without_an_operator(delayed):
    assert delayed.deleted(DELETION_DELAY_MS // 1000 - 3_600) == 0
    assert delayed.deleted(3_600) == 30
    assert not delayed.state.garbage.delay_reason


def test_mass_deletion_stays_when_a_target_fills_up_and_other_garbage_does_not(delayed):
    delayed.md.write(delayed.file(b"kept", 2), 0, 20)
    assert delayed.deleted(2 * GRACE_MS // 1000) == 0
    fill_one_target(delayed)
    assert delayed.deleted(6) == 2
    delayed.md.do(m.Upkeep(deletions_held=False, deletions_released_ns=m.NOW), session=0)
    assert delayed.deleted(0) == 30


def test_release_ends_the_delay(delayed):
    delayed.md.do(m.Upkeep(deletions_held=False, deletions_released_ns=m.NOW), session=0)
    assert delayed.deleted(0) == 30


def test_hold_outlasts_the_delay_and_full_targets(delayed):
    delayed.md.do(m.Upkeep(deletions_held=True), session=0)
    fill_one_target(delayed)
    assert delayed.deleted(2 * DELETION_DELAY_MS // 1000) == 0


def test_scratch_garbage_neither_waits_nor_counts(delayed):
    delayed.md.do(m.SetScratch(ROOT_INODE, True), session=0)
    delayed.remove(b"scratch", delayed.file(b"scratch", 25))
    assert delayed.md.read(lambda txn, _: scans.counts(txn).removed_garbage, None) == 30
    assert delayed.md.findings() == []
    assert delayed.deleted(6) == 25


@pytest.mark.parametrize(
    ("dump", "end"), [("periodic", "dump"), ("periodic", "day"), ("by hand", "day"), ("by hand", "forget")]
)
def test_replaced_chunks_stay_for_the_newest_dump_and_hold_up_no_other_garbage(desk, dump, end):
    md, ino = desk.md, desk.file(b"f", 2)
    if dump == "periodic":
        desk.state.garbage.dumped_ns = 0
    else:
        md.do(m.Upkeep(dumped_ns=m.NOW), session=0)
    merged = md.extent(md.chunk(), 0, 20)
    md.do(m.MergeExtents(ino, pieces_of(md, ino), merged, md.receipts(merged.chunk)))
    md.write(desk.file(b"other", 1), 0, 10)
    assert desk.deleted(2 * GRACE_MS // 1000) == 1, "the overwritten one"
    fill_one_target(desk)
    md.do(m.Upkeep(deletions_due_ns=m.NOW), session=0)
    assert desk.deleted(1) == 0
    if end == "dump":
        desk.state.garbage.dumped_ns = md.now_ns
    elif end == "forget":
        md.do(m.Upkeep(dumped_ns=0), session=0)
    assert desk.deleted(DELETION_DELAY_MS // 1000 if end == "day" else 0) == 2
