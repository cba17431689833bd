"""Expiring directories and job quotas in the state machine, and the pass that finds what has expired."""

import errno

import pytest

from harness.in_process.metadata import ALICE, BOB, ROOT, SECOND_NS, Metadata, command, contents
from shoalfs.base.errors import NotAllowed, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.grants import commands, requests
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.messages.grants import Grant, Grants, MarkRealm
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import scratch, store_format, trash, usage
from shoalfs.mds.query.expiry_scan import ExpiryScan
from shoalfs.mds.store import keys

DAY_MS = 86_400_000


class Site(Metadata):
    """``top`` expires after 30 days."""

    def __init__(self):
        super().__init__()
        self.do(m.Upkeep(trash_retention_ms=7 * DAY_MS), session=0)
        self.top = self.mkdir(b"top", mode=0o777).ino
        self.expire(30)

    def expire(self, days, ino=None):
        self.do(m.ScratchRule(ino or self.top, days * DAY_MS), session=0)
        self.run(0)

    def run(self, days):
        """The cluster runs for so long."""
        counted_ns = self.read(lambda txn, _: scratch.load_rules(txn), None).clock.counted_ns
        self.now_ns += int(days * DAY_MS) * 1_000_000
        self.do(m.CountTime((self.now_ns + SECOND_NS - counted_ns) // 1_000_000), session=0)

    def jump(self, days):
        """The time of day moves, and no leader has run meanwhile."""
        self.now_ns += days * DAY_MS * 1_000_000
        self.do(m.CountTime(0), session=0)

    def scan(self):
        scan = self.read(ExpiryScan, self.top)
        while not scan.is_done:
            self.read(scan.advance, 3)
        return scan

    def sweep(self):
        """One pass. Returns the names that went."""
        scan = self.scan()
        for request in (m.WatchInodes(tuple(inode.ino for inode in scan.unwatched)), *scan.expired):
            self.do(request, session=0)
        assert not self.scan().expired
        return {request.name for request in scan.expired}

    def use(self, ino):
        self.do(m.NoteReads(self.session, (), (ino,)), session=0)

    def tree(self, name, parent=ROOT_INODE):
        """The directory ``name``, with sub/file."""
        ino = self.mkdir(name, parent=parent).ino
        return ino, self.create(b"file", parent=self.mkdir(b"sub", parent=ino).ino).ino


@pytest.fixture
def md():
    md = Site()
    yield md
    assert md.findings() == []


def test_unused_file_goes_to_the_trash_and_its_owner_restores_it(md):
    cold, used, changed = (md.create(name, parent=md.top, who=ALICE).ino for name in (b"cold", b"used", b"changed"))
    md.run(29)
    md.use(used)
    md.do(m.SetAttr(ALICE, changed, atime_ns=0, mtime_ns=0))
    md.run(1)
    assert md.sweep() == set()
    md.run(2)
    assert md.sweep() == {b"cold"}
    assert md.read(trash.row_of, cold).removal.program == m.EXPIRY_PROGRAM
    assert not md.do(m.RestoreOwn(ALICE, cold, md.top, md.top, b"cold"), session=0).inode.is_scratch
    md.run(29)
    assert md.sweep() == {b"used", b"changed"}


def test_only_regular_files_outside_of_data_sets_and_inner_scratch_go(md):
    md.tree(b"plain", md.top)
    md.do(m.SetScratch(inner := md.mkdir(b"inner", parent=md.top).ino, True), session=0)
    md.create(b"kept", parent=inner)
    md.do(m.Symlink(ROOT, md.top, b"link", b"plain"))
    md.do(m.SetXattr(ROOT, image := md.do(m.Tmpfile(ROOT, md.top, 0o444, True)).inode.ino, m.SEAL_XATTR, b""))
    md.do(m.Link(ROOT, image, md.top, b"image"))
    md.run(99)
    assert md.sweep() == {b"file"}
    md.do(m.SetScratch(inner, False), session=0)
    md.run(29)
    assert md.sweep() == set()
    md.run(3)
    assert md.sweep() == {b"kept"}


@pytest.mark.parametrize("origin", ["outside", "another expiring directory"])
def test_age_counts_from_the_arrival_of_a_tree(md, origin):
    parent = md.mkdir(b"other").ino
    if origin != "outside":
        md.expire(365, parent)
    _, file = md.tree(b"tree", parent)
    md.run(100)
    md.do(m.Rename(ROOT, parent, b"tree", md.top, b"tree", 0))
    before = md.read(inodes.load, file)
    assert md.sweep() == set()
    marked = md.read(inodes.load, file)
    assert marked.watched_ns
    assert (marked.atime_ns, marked.mtime_ns, marked.ctime_ns) == (before.atime_ns, before.mtime_ns, before.ctime_ns)
    md.run(30)
    assert md.sweep() == set()
    md.run(2)
    assert md.sweep() == {b"file"}


def test_time_before_a_file_is_watched_does_not_count(md):
    md.create(b"file")
    md.do(m.Rename(ROOT, ROOT_INODE, b"file", md.top, b"file", 0))
    md.run(100)
    assert md.sweep() == md.sweep() == set()


@pytest.mark.parametrize(("days", "goes"), [(30, True), (20, False)])
def test_another_expiry_begins_all_ages_again_and_the_same_does_not(md, days, goes):
    md.tree(b"tree", md.top)
    md.run(32)
    md.expire(days)
    assert bool(md.sweep()) is goes


@pytest.mark.parametrize("jumps", [(365,), (365, -365), (1,) * 40])
def test_time_counts_only_while_the_cluster_runs(md, jumps):
    md.create(b"file", parent=md.top)
    md.run(20)
    for days in jumps:
        md.jump(days)
    assert md.sweep() == set()
    md.jump(365)
    md.run(10)
    assert md.sweep() == set()
    md.run(2)
    assert md.sweep() == {b"file"}


def test_hard_links_go_together_and_a_name_outside_keeps_the_file(md):
    inside, shared = md.create(b"a", parent=md.top).ino, md.create(b"home").ino
    for ino, name in ((inside, b"b"), (inside, b"c"), (shared, b"d")):
        md.do(m.Link(ROOT, ino, md.top, name))
    md.sweep()
    md.run(20)
    md.use(shared)  # by any of its names
    md.run(20)
    assert md.sweep() == {b"a", b"b", b"c"}
    assert md.read(trash.row_of, inside) is not None
    md.run(20)
    assert md.sweep() == {b"d"}
    assert md.read(inodes.load, shared).nlink == 1
    assert len(md.read(lambda txn, _: list(trash.positions(txn, (0, 0), keys.U64_MAX)), None)) == 4


@pytest.mark.parametrize("event", ["nothing", "used", "replaced", "moved out", "never", "unset", "no trash", "jump"])
def test_chosen_file_goes_only_if_nothing_has_happened_since(md, event):
    _, ino = md.tree(b"tree", md.top)
    md.run(20 if event == "jump" else 32)
    request = m.ExpireFile(sub := md.read(inodes.load, ino).parent, b"file", ino)
    if event == "used":
        md.use(ino)
    elif event == "replaced":
        ino = md.create(b"new").ino
        md.do(m.Rename(ROOT, ROOT_INODE, b"new", sub, b"file", 0))
    elif event == "moved out":
        md.do(m.Rename(ROOT, md.top, b"tree", ROOT_INODE, b"tree", 0))
    elif event == "jump":
        md.now_ns += 365 * DAY_MS * 1_000_000
    elif event != "nothing":
        setting = {"never": m.ScratchRule(md.top), "unset": m.SetScratch(md.top, False)}
        md.do(setting.get(event, m.Upkeep(trash_retention_ms=0)), session=0)
    md.do(request, session=0)
    assert md.read(inodes.load, ino).nlink == (event != "nothing")


def test_pass_reads_a_bounded_number_of_rows_and_ends_where_the_tree_has_left(md):
    tree = md.mkdir(b"tree", parent=md.top).ino
    for number in range(50):
        md.create(b"%d" % number, parent=tree)
    md.run(32)
    scan = md.read(ExpiryScan, md.top)
    md.read(scan.advance, 20)
    assert 0 < (found := len(scan.expired)) < 20
    md.do(m.Rename(ROOT, md.top, b"tree", ROOT_INODE, b"tree", 0))
    md.read(scan.advance, 1_000)
    assert (scan.is_done, len(scan.expired)) == (True, found)


def test_version_before_refuses_rules_and_ignores_uses(monkeypatch):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 15)
    md = Metadata()
    md.do(m.SetScratch(top := md.mkdir(b"top").ino, True), session=0)
    for request in (m.ScratchRule(top, DAY_MS), m.CountTime(0), m.WatchInodes((top,))):
        with pytest.raises(NotAllowed):
            md.do(request, session=0)
    md.do(m.NoteReads(md.session, (), tuple(range(1, 1_000))), session=0)
    md.do(m.SetScratch(top, False), session=0)
    assert keys.SCRATCH_RULES not in contents(md.store)


def restricted(md, root, **terms):
    md.do(MarkRealm(root, is_last=True), session=0)
    return RestrictedClient("gpu", Grants((Grant(b"/", root, serial=1, **terms),)))


def test_read_only_grant_reports_the_uses_of_its_own_files(md):
    client = restricted(md, md.top, read_only=True)
    own, other = md.create(b"own", parent=md.top).ino, md.create(b"other").ino
    request = m.NoteReads(md.session, (), (own, other))
    assert md.read(lambda txn, _: requests.RULES[m.NOTE_READS](Reach(txn, client), request), None).used == (own,)


def test_job_quota_is_for_root_and_the_owner_of_a_directory_that_allows_it(md):
    jobs = md.mkdir(b"jobs", parent=md.top, who=ALICE, mode=0o777).ino
    job = md.mkdir(b"17", parent=jobs, who=BOB).ino
    deeper, limits = md.mkdir(b"deeper", parent=job).ino, m.Limits(files=5)

    def refused(*fields):
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.EPERM):
            md.do(m.SetJobQuota(*fields, limits), session=0)

    refused(ROOT, jobs, job)
    md.do(m.ScratchRule(jobs, has_job_quotas=True), session=0)
    for fields in (
        (BOB, jobs, job),
        (ROOT, md.top, jobs),
        (ROOT, jobs, jobs),
        (ROOT, jobs, deeper),
        (BOB, job, deeper),
    ):
        refused(*fields)
    md.do(m.SetJobQuota(ALICE, jobs, job, limits), session=0)
    assert md.read(usage.quota_of, usage.of_directory(job)).limits == limits
    md.do(m.SetJobQuota(ROOT, jobs, job, m.Limits()), session=0)
    assert md.read(usage.quota_of, usage.of_directory(job)) is None


def test_machine_that_is_granted_only_the_job_cannot_set_its_quota(md):
    md.do(m.ScratchRule(md.top, has_job_quotas=True), session=0)
    client = restricted(md, job := md.mkdir(b"17", parent=md.top).ino)
    request = command(m.SetJobQuota(ROOT, md.top, job, m.Limits()))
    assert md.read(lambda txn, _: commands.admitted(Reach(txn, client), 0, request), None).code == errno.EACCES


@pytest.mark.parametrize("is_step", [False, True])
def test_file_that_is_dated_by_a_clock_that_was_set_back_is_new(md, is_step):
    md.expire(1)
    md.run(99)
    at_ns, ino = md.now_ns - 40 * DAY_MS * 1_000_000, md.do(m.ReserveInodes(1)).first_ino
    md.do(m.CountTime(1_000, behind_ms=40 * DAY_MS), session=0)
    request = m.Create(ROOT, md.top, b"new", 0o644, True, ino=ino, attributes=m.NewAttributes(ctime_ns=at_ns))
    md.do(m.Steps((m.Step(m.Op.CREATE, command(request).body, ino, at_ns=at_ns),)) if is_step else request)
    md.run(0.5)
    assert md.sweep() == set()
    md.run(1)
    assert md.sweep() == {b"new"}
