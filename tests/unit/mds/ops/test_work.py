"""The rows that commands touch on large inputs: they follow the leader's count of items, and that is bounded."""

import errno

import pytest

from harness.in_process.memory_store import MemoryTxn
from harness.in_process.metadata import OP_OF, ROOT, Metadata, command
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import BadMessage, ChunkNotReserved, PosixError
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.base.limits import (
    CHUNK_RANGE_MAX,
    COMMAND_BYTES_MAX,
    COMMAND_ITEMS_MAX,
    EXTENTS_PER_COMMIT_MAX,
    STEP_ITEMS_MAX,
)
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.data.pending_writes import Unit, commits_of, receipts_of
from shoalfs.mds import messages as m
from shoalfs.mds.check import repair_planner
from shoalfs.mds.messages.change_log import FinishWrites, SetChangeLog, TendChangeLog
from shoalfs.mds.messages.grants import MarkRealm
from shoalfs.mds.messages.mirrors import MARKS_MAX, Mirror, Role, SetMirror
from shoalfs.mds.messages.space import Reserve
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.work import COUNTS, items_of
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.bounds import BOUNDS

ROWS_PER_ITEM = 16
ROWS_PER_COMMAND = 32  # the session, counters, usage, the pool and its targets
MOST = EXTENTS_PER_COMMIT_MAX
FRAGMENT = b"f" * 16
# They change the cluster map or settings, and read no file. tests/unit/mds/test_large_cluster.py has large maps.
OF_NO_FILE = {
    *(m.Op.REGISTER_TARGET, m.Op.SET_TARGET_STATE, m.Op.SET_TARGET, m.Op.REMOVE_TARGET, m.Op.CHANGE_GROUP),
    *(m.Op.SETTLE_GROUP, m.Op.CREATE_POOL, m.Op.SET_POOL, m.Op.REMOVE_POOL, m.Op.CHANGE_GRANTS, m.Op.SET_LIMIT),
    *(m.Op.SET_SCHEDULE, m.Op.NOTE_BACKUP, m.Op.SET_USER_SNAPSHOTS, m.Op.EXPECT_TARGET),
}


class Counted(Metadata):
    """Checks each command. ``items``: the most that a command of each operation had."""

    version = NEWEST_VERSION

    def __init__(self, touched, *, is_coded=False):
        self.touched, self.items = touched, {}
        super().__init__()
        self.add_targets()
        self.top = self.mkdir(b"top").ino
        self.fragments = 3 * FRAGMENT if is_coded else b""
        if is_coded:
            self.do(m.CreatePool("coded", 3, 2), session=0)
            self.do(m.SetXattr(ROOT, self.top, b"trusted.shoal.pool", b"coded"))
        self.group, self.epochs = self.map().groups[-1], {one.id: one.epoch for one in self.map().targets}

    def entry(self, commands):
        ((_, one),) = commands
        op, items = m.Op(one.op), items_of(self.store.now, BOUNDS, one)
        self.touched.clear()
        self.now_ns += 1_000
        outcomes = self.apply(encode_entry(self.now_ns, commands, cluster_version=self.version))
        if op not in OF_NO_FILE and self.version == NEWEST_VERSION:
            assert len(self.touched) <= ROWS_PER_COMMAND + ROWS_PER_ITEM * items, (op, items)
        self.items[op] = max(self.items.get(op, 0), items)
        return outcomes

    def alone(self, request, op=None):
        return self.do(request, op=op, session=0)

    def chunks(self, count):
        first = self.do(m.ReserveChunks(count)).first_sequence
        return tuple(chunk_id(self.group.id, first + at) for at in range(count))

    def stored(self, count, offset=0, length=1):
        """Extents of new chunks, and their receipts."""
        chunks, whole = self.chunks(count), chunk_hash(self.fragments) if self.fragments else FRAGMENT
        made = (m.Extent(offset + at, length, one, 0, length, whole, self.fragments) for at, one in enumerate(chunks))
        receipts = (m.Receipt(one, t, self.epochs[t], True, FRAGMENT) for one in chunks for t in self.group.targets)
        return tuple(made), tuple(receipts)

    def large(self, name, commits):
        ino = self.create(name, parent=self.top).ino
        for at in range(commits):
            self.do(m.CommitExtents(ino, *self.stored(MOST, at * MOST)))
        return ino

    def extents(self, ino):
        return self.read(records.INODE.require, keys.inode(ino)).extents


@pytest.fixture
def touched(monkeypatch):
    found, scan = set(), MemoryTxn.range

    def noting(method):
        return lambda txn, key, *more: found.add(key) or method(txn, key, *more)

    for name in ("get", "put", "delete"):
        monkeypatch.setattr(MemoryTxn, name, noting(getattr(MemoryTxn, name)))
    monkeypatch.setattr(MemoryTxn, "range", lambda *a, **k: (found.add(row[0]) or row for row in scan(*a, **k)))
    return found


def step(request, ino):
    return m.Step(OP_OF[type(request)], command(request).body, ino)


def change_contents(md, one, other):
    (merged,), receipts = md.stored(1, 0, 256)
    pieces, of_pieces = md.stored(256)
    md.do(m.CommitExtents(one, pieces, of_pieces))
    md.do(m.MergeExtents(one, pieces, merged, receipts))
    for start in (1, 0):
        assert md.alone(Reserve(md.session, one, start, 1 << 30)).inode.reserved
    assert md.do(m.CloneRange(one, other, 0, 0, 1 << 30)).length_bytes < 2 * MOST
    assert md.do(m.CommitExtents(one, *md.stored(MOST, MOST))).left == MOST - COMMAND_ITEMS_MAX
    assert md.do(m.CommitExtents(one, *md.stored(1, 0, 1 << 20))).left
    assert md.do(m.Allocate(one, 0, 1 << 30, m.AllocateMode.ZERO_RANGE)).left
    md.do(m.SetAttr(ROOT, one, size_bytes=0))
    assert not md.alone(m.Trim(one)).done
    md.do(m.CommitExtents(one, *md.stored(1, 0, 1 << 20), append=True))
    md.do(m.DiscardChunks(unused := md.chunks(BOUNDS.discarded_max)), op=m.Op.DISCARD_CHUNKS)
    md.alone(m.ChunkList(unused), m.Op.DROP_GARBAGE)
    md.alone(m.ChunkList(unused), m.Op.ADD_GARBAGE)


def change_names(md, names, large):
    top, inos, free = md.top, tuple(names.values()), md.do(m.ReserveInodes(2)).first_ino
    md.do(m.Create(ROOT, top, b"made", 0o600, True, 0, free, b"", *md.stored(64)))
    xattrs = tuple((b"user.%d" % at, b"") for at in range(200))
    md.do(m.PutFile(ROOT, top, b"one", 0o600, False, ino=free + 1, xattrs=xattrs))
    md.write_inline(free + 1, 0, b"x")
    md.do(m.SetXattr(ROOT, free + 1, b"user.more", b""))
    md.do(m.RemoveXattr(ROOT, free + 1, b"user.more"))
    md.do(m.Mknod(ROOT, top, b"fifo", 0o10600, 0))
    md.do(m.Symlink(ROOT, top, b"symlink", b"one"))
    md.do(m.Link(ROOT, large, top, b"link"))
    md.do(m.Rename(ROOT, ROOT_INODE, b"top", md.mkdir(b"above").ino, b"top"))
    md.mkdir(b"empty", parent=top)
    md.do(m.Rmdir(ROOT, top, b"empty"))
    md.alone(m.DateDirectory(top))
    md.alone(m.NoteReads(md.session, tuple(m.ReadFile(ino, md.now_ns, md.now_ns) for ino in inos)))
    md.alone(FinishWrites(md.session, inos, md.now_ns))
    md.alone(MarkRealm(top, tuple((top, name) for name in names)))
    for name in (b"one", b"other", b"link"):
        md.do(m.Unlink(ROOT, top, name))
    md.alone(m.CountOpen(large))
    assert not md.alone(m.Reap(large)).done
    assert not md.alone(m.Reap(free + 1)).done
    assert not md.findings()
    assert md.alone(m.Reap(free + 1)).done
    md.alone(m.Upkeep(trash_retention_ms=60_000))
    md.do(m.Steps(tuple(step(m.Unlink(ROOT, top, name), ino) for name, ino in names.items())))
    md.alone(m.RestoreTrash(inos[0], top, b"restored"))
    way, md.version = [top], OLDEST_VERSION  # not checked: each of these changes the usage of all above it
    for _ in range(60):
        way.append(md.do(m.Mkdir(ROOT, way[-1], b"deep", 0o755)).inode.ino)
    beside = md.create(b"beside", parent=way[-2]).ino
    md.do(m.Unlink(ROOT, way[-2], b"beside"))
    for parent in reversed(way[:-1]):
        md.do(m.Rmdir(ROOT, parent, b"deep"))
    md.version = NEWEST_VERSION
    with md.store.read() as txn:
        deleted_ns = records.TRASH.require(txn, keys.trash(beside)).deleted_ns
    md.alone(m.PurgeOwn(ROOT, beside, deleted_ns, top))
    md.alone(m.RestoreOwn(ROOT, way[-1], top, top, b"deepest"))
    md.alone(m.PurgeTrash(inos))
    assert md.alone(m.ReapMany(inos)).left == inos[:1]


def change_settings(md):
    account = m.Account(m.AccountKind.DIRECTORY, md.top)
    md.alone(m.SetQuota(account, m.Limits(size_bytes=1 << 40)))
    md.do(m.Tmpfile(ROOT, md.top, 0o600, False))
    md.alone(m.RemoveQuota(account))
    md.alone(m.SetScratch(md.top, True))
    md.alone(m.SetScratch(cache := md.mkdir(b"cache").ino, True, 1 << 20))
    md.do(m.CommitExtents(md.create(b"f", parent=cache).ino, *md.stored(MOST)))
    md.alone(m.EvictFile(cache, cache, b"f", md.now_ns))
    md.alone(m.Upkeep(trash_retention_ms=1_000_000))
    inos = tuple(md.create(b"%d" % at, parent=cache).ino for at in range(256))
    md.alone(m.ScratchRule(cache, 1_000, has_job_quotas=True))
    md.alone(m.SetJobQuota(ROOT, cache, md.mkdir(b"job", parent=cache).ino, m.Limits(files=1)))
    md.alone(m.WatchInodes(inos))
    md.alone(m.NoteReads(md.session, (), inos))
    md.now_ns += 10**10
    md.alone(m.CountTime(1 << 40))
    md.alone(m.ExpireFile(cache, b"0", inos[0]))
    md.alone(m.ApplyRepair(0, tuple((b"O%08d" % at, None) for at in range(BOUNDS.repaired_max))))
    marks = tuple(m.SetScratch(md.mkdir(b"marked%d" % at, parent=md.top).ino, True) for at in range(MARKS_MAX))
    md.alone(SetMirror(Mirror("id", Role.SOURCE, md.top, b"/top", "west", b"/top", epoch=1), marks))
    md.alone(m.NoteSilence(md.session, True))
    for _ in range(BOUNDS.ranges_max + 200):
        md.do(m.ReserveChunks(CHUNK_RANGE_MAX))
    md.alone(m.EndSession(md.session))


@pytest.mark.long
@pytest.mark.parametrize("is_coded", [False, True])
def test_every_operation_touches_few_rows_for_each_item(touched, is_coded):
    md = Counted(touched, is_coded=is_coded)
    md.alone(m.Upkeep(trash_retention_ms=0))
    one, other = md.large(b"one", 4), md.large(b"other", 2)
    names = {name: md.create(name, parent=md.top).ino for name in (b"%d" % at for at in range(256))}
    for ino in names.values():
        md.do(m.CommitExtents(ino, *md.stored(1)))
    md.alone(SetChangeLog(3_600, 1 << 30))
    md.alone(TendChangeLog())
    taken = [md.alone(m.CreateSnapshot(name, md.top, b"/top", mirror=name[1:])).generation for name in ("am", "b")]
    md.alone(m.IndexNames(taken[0], (md.top, ROOT_INODE)))
    md.alone(m.ConfirmSnapshot(taken[0]))
    change_contents(md, one, other)
    change_names(md, names, other)
    for generation in reversed(taken):
        md.alone(m.RemoveSnapshot(generation))
        while not md.alone(m.SweepSnapshot(generation)).done:
            pass
    change_settings(md)
    assert set(m.Op) - OF_NO_FILE - md.items.keys() == set(), "add a large input for each new operation"
    assert {op for op, items in md.items.items() if items > 1} == COUNTS.keys()
    assert md.items.pop(m.Op.COMMIT_EXTENTS) == MOST + COMMAND_ITEMS_MAX
    assert max(md.items.values()) <= 2 * COMMAND_ITEMS_MAX
    assert md.items[m.Op.END_SESSION] == BOUNDS.ranges_max // 2
    assert {md.items[op] for op in (m.Op.SETATTR, m.Op.TRIM, m.Op.SWEEP_SNAPSHOT)} == {STEP_ITEMS_MAX}


@pytest.mark.parametrize(("is_on", "steps", "cut", "reaped"), [(False, 5, 500, 1_000), (True, 3, 128, 128)])
def test_entry_keeps_the_bounds_of_its_version(touched, is_on, steps, cut, reaped):
    md = Counted(touched)
    md.version, ino = 14 - (not is_on), md.large(b"f", 4)
    commits = tuple(step(m.CommitExtents(ino, *md.stored(1, at * 200, 200)), ino) for at in range(5))
    assert len(md.do(m.Steps(commits)).outcomes) == steps
    before = md.extents(ino)
    assert md.do(m.SetAttr(ROOT, ino, size_bytes=4 * MOST - 500)).inode.extents == before - cut
    md.do(m.Unlink(ROOT, md.top, b"f"))
    md.alone(m.Reap(ino))
    assert md.extents(ino) == before - cut - reaped


def test_longer_lists_are_taken_only_in_old_entries(touched):
    md = Counted(touched)
    md.version = 13
    discard = m.DiscardChunks(md.chunks(BOUNDS.discarded_max + 1))
    repair = m.ApplyRepair(0, tuple((b"O%08d" % at, None) for at in range(BOUNDS.repaired_max + 1)))
    md.do(discard, op=m.Op.DISCARD_CHUNKS)
    md.alone(repair)
    md.version = NEWEST_VERSION
    with pytest.raises(BadMessage):
        md.do(discard, op=m.Op.DISCARD_CHUNKS)
    with pytest.raises(BadMessage):
        md.alone(repair)


def test_large_repair_takes_several_rounds(touched):
    md = Counted(touched)
    extents, _ = md.stored(3 * COMMAND_ITEMS_MAX)
    with md.store.write() as txn:
        for extent in extents:
            records.EXTENT.store(txn, keys.extent(md.top, extent.offset_bytes), extent)
    request = m.PlanRepair(tuple(one for one in md.findings() if one.kind == "bytes-of-no-file"))
    for _ in range(3):
        *_, planned = repair_planner.plan(md.store.now, request)
        md.alone(planned.plans[0].repair)
    assert not md.findings()


def test_session_keeps_its_newest_ranges(touched):
    md = Counted(touched)
    ino, oldest, second = md.create(b"f").ino, md.stored(1), md.stored(1)
    for _ in range(BOUNDS.ranges_max - 1):
        md.do(m.ReserveChunks(CHUNK_RANGE_MAX))
    md.do(m.CommitExtents(ino, *second))
    with pytest.raises(ChunkNotReserved):
        md.do(m.CommitExtents(ino, *oldest))
    assert not md.findings()


def test_steps_end_when_new_files_have_many_extents(touched):
    md = Counted(touched)
    inos = range(first := md.do(m.ReserveInodes(10)).first_ino, first + 10)
    files = [step(m.Create(ROOT, md.top, b"%d" % ino, 0o600, True, 0, ino, b"", *md.stored(64)), ino) for ino in inos]
    assert len(md.do(m.Steps(tuple(files))).outcomes) == BOUNDS.stepped_max // 64


@pytest.mark.parametrize("truncates", [False, True])
def test_file_of_many_extents_is_rewritten_in_a_full_quota(touched, truncates):
    md = Counted(touched)
    ino = md.large(b"f", 1)
    md.alone(m.SetQuota(m.Account(m.AccountKind.DIRECTORY, md.top), m.Limits(size_bytes=MOST)))
    if truncates:
        md.do(m.SetAttr(ROOT, ino, size_bytes=0))
    ((extent,), receipts), at = md.stored(1, 0, MOST), 0
    for _ in range(MOST // COMMAND_ITEMS_MAX):
        reply = md.do(m.CommitExtents(ino, (extent.part(at, MOST),), receipts))
        at = reply.left_from_bytes
    assert (reply.left, reply.inode.extents, reply.inode.used_bytes) == (0, 1, MOST)
    with pytest.raises(PosixError) as refused:
        md.do(m.CommitExtents(ino, *md.stored(1, MOST)))
    assert refused.value.errno == errno.EDQUOT


@pytest.mark.parametrize(("fragments", "parts"), [(0, 1), (11, 1), (32, 1), (20, 100)])
def test_commits_of_a_mount_fit_into_commands(fragments, parts):
    chunk, data = keys.U64_MAX, memoryview(bytes(1 << 16))
    receipts = (m.Receipt(chunk, 1 << 31, 1 << 40, True, FRAGMENT),) * (fragments or 2)
    unit = Unit([((at + 1) << 40, data) for at in range(parts)])
    unit.stored = Stored(chunk, FRAGMENT, receipts, fragments * FRAGMENT)
    batches = list(commits_of([unit] * 600))
    assert sum(map(len, batches)) == 600
    linked = max(batches, key=len)
    request = m.CommitExtents(chunk, tuple(unit.extents()) * len(linked), receipts_of(linked))
    assert len(linked) <= COMMAND_ITEMS_MAX
    assert len(command(request).body) < COMMAND_BYTES_MAX


@pytest.mark.parametrize("number", [-(1 << 63), -1, 0, (1 << 64) - 1])
def test_invalid_request_is_counted_without_an_error(touched, number):
    md = Counted(touched)
    ino = md.create(b"f").ino
    md.do(m.CommitExtents(ino, *md.stored(200)))
    md.do(m.SetAttr(ROOT, ino, size_bytes=1))
    requests = [m.Reap(number), m.EndSession(number), m.SetAttr(ROOT, ino, size_bytes=number)]
    for a, b in ((number, 1), (1, number), (number, number)):
        requests += [m.Allocate(ino, a, b), m.CloneRange(ino, ino, a, a, b), m.CloneRange(a, b, 0, 0, 1)]
        requests.append(m.CommitExtents(ino, *md.stored(1, a, b), append=True))
    for request in requests:
        assert all(1 <= items_of(md.store.now, BOUNDS, command(request, op=op)) <= 2 * MOST for op in COUNTS)
