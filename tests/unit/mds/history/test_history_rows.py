"""Snapshots in the state machine: refusals, a full store, dumps, fsck, and what their reads cost."""

import errno
import io
from itertools import count

import pytest

from harness.in_process.metadata import ROOT, SECOND_NS, Metadata, command, contents
from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.errors import NotAllowed, Overloaded, PosixError
from shoalfs.base.ids import ROOT_INODE, NodeId
from shoalfs.fs.meta.snapshot_views import SnapshotViews
from shoalfs.mds import messages as m
from shoalfs.mds.backup import dump_format, restore
from shoalfs.mds.check import find_paths
from shoalfs.mds.messages.membership import Member
from shoalfs.mds.model.history import view
from shoalfs.mds.model.history.coverage import History, all_snapshots
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import history, reads
from shoalfs.mds.raft.membership import founders
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore


class Kept(Metadata):
    """With /d/f, of one chunk."""

    def __init__(self):
        super().__init__()
        self.add_targets()
        self.d = self.mkdir(b"d").ino
        self.f = self.create(b"f", parent=self.d).ino
        self.write(self.f, 0, 1000)

    def take(self, name="s", root=ROOT_INODE, **more):
        made = self.do(m.CreateSnapshot(name, root, b"/", **more), session=0)
        return self.do(m.ConfirmSnapshot(made.generation), session=0)

    def shown(self, function, request):
        with self.store.read() as txn:
            return function(view.with_snapshots(self.machine.history, txn), request)

    def count(self, table):
        return sum(key[:1] == table for key in contents(self.store))

    def status(self, now_ns=0):
        return self.read(lambda txn, _: history.status(txn, now_ns, {}), None)


@pytest.fixture
def md():
    return Kept()


def fails(number):
    return pytest.raises(PosixError, check=lambda error: error.errno == number)


def test_snapshot_is_refused_in_older_entries(md):
    with md.store.write() as txn:
        records.FORMAT.store(txn, keys.FORMAT, records.Format(b"c" * 16, 4, 9))
    md.machine = Machine(md.store, OnDamage.REFUSE)
    with pytest.raises(NotAllowed):
        md.take()
    md.apply(encode_entry(0, [], cluster_version=10))
    md.take()


def test_rows_without_snapshots_have_their_old_bytes():
    assert records.CHUNK_USE.encode(records.ChunkUse(1, 2, b"h")) == b"\x94\x01\x02\xc4\x01h\xc4\x00"
    assert records.COUNTERS.encode(records.Counters(2))[0] == 0x90 + 15


def test_repeated_request_finds_its_snapshot(md):
    pending = md.do(m.CreateSnapshot("s", md.d, b"/d", b"token"), session=0)
    with fails(errno.EEXIST):
        md.take(token=b"other")
    made = md.take(token=b"token")
    assert made.generation > pending.generation, "the next leader does not know whether it is on disk"
    assert md.do(m.CreateSnapshot("s", md.d, b"/d", b"token"), session=0) == made
    with fails(errno.ENOENT):
        md.do(m.ConfirmSnapshot(pending.generation), session=0)


def test_reads_and_changes_elsewhere_keep_nothing(md):
    other = md.create(b"other").ino
    md.take(root=md.d)
    md.do(
        m.NoteReads(1, (m.ReadFile(md.f, md.read(reads.getattr_, m.GetAttr(md.f)).inode.atime_ns, md.now_ns),)),
        session=0,
    )
    md.write(other, 0, 10)
    md.write(md.create(b"new").ino, 0, 10)
    assert md.count(b"b") == 0
    for number in range(5):
        md.create(b"%d" % number, parent=md.d)
        md.write(md.f, 0, 10, append=True)
    assert md.count(b"b") == 2, "the two inodes"


def test_held_bytes_count_a_chunk_once_and_expiry_trips_no_limit(md):
    first = md.take("first")
    md.do(m.CloneRange(md.f, copy := md.create(b"copy").ino, 0, 0, 1000))
    second = md.take("second")
    md.write(md.f, 0, 1000)
    assert md.status().held_bytes == 0
    md.write(copy, 0, 1000)
    for snapshot in (second, first):
        assert md.status().held_bytes == 1000
        md.do(m.RemoveSnapshot(snapshot.generation), session=0)
        assert md.do(m.SweepSnapshot(snapshot.generation), session=0).done
    counters = md.read(records.COUNTERS.require, keys.COUNTERS)
    assert (counters.held_bytes, counters.garbage_chunks, counters.removed_garbage) == (0, 1, 0)


def test_full_store_keeps_no_more_rows_and_removes_snapshots(md):
    numbered = count(1)

    def when_full(request, session=0):
        sent = command(request, slot=1, seq=next(numbered))
        return md.apply(encode_entry(md.now_ns, [(session, sent)], is_full=True))[0].code

    snapshot, unlink = md.take(), m.Unlink(ROOT, md.d, b"f")
    md.write(md.f, 0, 10)
    assert when_full(unlink, md.session) == when_full(m.CreateSnapshot("t", md.d, b"/d")) == errno.ENOSPC
    assert when_full(m.RemoveSnapshot(snapshot.generation)) == when_full(m.SweepSnapshot(snapshot.generation)) == 0
    assert (when_full(unlink, md.session), md.count(b"b")) == (0, 0)


def test_listing_behind_many_removed_names_takes_bounded_steps(md, monkeypatch):
    monkeypatch.setattr(view, "_SKIPS_PER_REQUEST", 20)
    for number in range(150):
        md.create(b"%d" % number, parent=md.d)
    md.take("full")
    for number in range(149):
        md.do(m.Unlink(ROOT, md.d, b"%d" % number))
    request = m.ReadDir(ROOT, numbers.shown(md.take("empty").view, md.d), 0, 100)
    for _ in range(2):
        with pytest.raises(Overloaded):
            md.shown(reads.readdir, request)
    assert [entry.name for entry in md.shown(reads.readdir, request).entries] == [b"f", b"149"]


def test_snapshot_below_closed_directory_is_listed_at_its_root_only(md):
    sub = md.mkdir(b"sub", parent=(root := md.mkdir(b"root", parent=md.d).ino)).ino
    md.do(m.SetAttr(ROOT, md.d, mode=0o700))
    md.take(root=root)
    md.shown(reads.lookup, m.Lookup(ROOT, root, b".snapshots"))
    with fails(errno.ENOENT):
        md.shown(reads.lookup, m.Lookup(ROOT, sub, b".snapshots"))


def test_each_way_into_a_snapshot_has_its_own_numbers_and_top(md):
    md.mkdir(b"e", parent=md.d)
    md.take()
    paths = (b"/.snapshots/s/d/e", b"/d/.snapshots/s/e", b"/d/e/.snapshots/s", b"/.snapshots/.all/s/d/e")
    found = {md.shown(reads.resolve, m.ResolvePath(path)).inode.ino for path in paths}
    assert (len(found), len(set(map(numbers.original, found)))) == (4, 1)
    for listing in (b"/.snapshots", b"/d/.snapshots", b"/d/e/.snapshots", b"/.snapshots/.all"):
        above = md.shown(reads.resolve, m.ResolvePath(listing + b"/s/.."))
        assert above == md.shown(reads.resolve, m.ResolvePath(listing))


def test_real_entry_hides_the_list_and_usage_is_refused(md):
    real = md.mkdir(b".snapshots", parent=md.d).ino
    snapshot = md.take()
    assert md.shown(reads.lookup, m.Lookup(ROOT, md.d, b".snapshots")).inode.ino == real
    with fails(errno.EOPNOTSUPP):
        md.shown(reads.getxattr, m.GetXattr(ROOT, numbers.shown(snapshot.view, md.d), m.USAGE_XATTR))


def test_fsck_looks_for_chunks_of_snapshots_and_names_their_files(md):
    (extent,) = md.read(reads.get_extents, m.GetExtents(md.f, 0, 1000))[0].extents
    shown = numbers.shown(md.take().view, md.f)
    md.do(m.Unlink(ROOT, md.d, b"f"))
    md.do(m.Reap(md.f), session=0)
    assert [one for page in md.pages() for one in page.extents] == [(shown, extent)]
    *_, found = md.read(lambda txn, inos: list(find_paths.find(txn, inos)), [shown])
    assert found.paths == ((shown, b"/.snapshots/.all/s/d/f"),)


def test_snapshot_is_read_after_dump_and_load(md, tmp_path):
    name = b"n" * 255
    md.do(m.SetXattr(ROOT, md.f, b"user." + name[5:], value := bytes(60_000)))
    md.create(name, parent=md.d)
    snapshot = md.take()
    md.do(m.RemoveXattr(ROOT, md.f, b"user." + name[5:]))
    md.do(m.Unlink(ROOT, md.d, name))
    dump = md.read(lambda txn, _: b"".join(dump_format.lines(txn)), None)
    restore.load(io.BytesIO(dump), tmp_path, b"", founders([Member(NodeId(1), "memory:a", "memory:a")]))
    store = LmdbStore.open(str(tmp_path / "store"))
    try:
        with store.read() as txn:
            shown = view.with_snapshots(History(all_snapshots(txn)), txn)
            assert reads.resolve(shown, m.ResolvePath(b"/d/.snapshots/s/" + name))
            request = m.GetXattr(ROOT, numbers.shown(snapshot.view, md.f), b"user." + name[5:])
            assert reads.getxattr(shown, request).value == value
    finally:
        store.close()


def test_schedule_is_due_once_a_period_and_missed_later(md):
    md.now_ns = 1000 * 3600 * SECOND_NS
    md.do(m.Schedule("hourly", md.d, b"/d", 3600, 24), session=0)
    assert [md.status(md.now_ns + late * SECOND_NS).missed_count for late in (0, 300, 301)] == [0, 0, 1]
    md.take("hourly-1", md.d, schedule="hourly")
    assert [md.status((1001 * 3600 + late) * SECOND_NS).missed_count for late in (300, 301)] == [0, 1]
    with fails(errno.EEXIST):
        md.do(m.Schedule("hourly", ROOT_INODE, b"/", 3600, 1), session=0)


def test_backup_is_overdue_after_its_age(md):
    md.do(m.OffSiteBackup(b"/", at_ns := md.now_ns, 60), session=0)
    assert [md.status(at_ns + age * SECOND_NS).overdue for age in (60, 61)] == [(), (b"/",)]


def test_backups_have_the_same_numbers_and_clients_notice(md):
    views, tops = SnapshotViews(), []
    for name in ("first", "second"):
        snapshot = md.take(name, md.d, is_for_backup=True)
        tops.append(md.shown(reads.resolve, m.ResolvePath(numbers.path_of(name).encode())).inode)
        md.do(m.RemoveSnapshot(snapshot.generation), session=0)
    assert tops[0].ino == tops[1].ino
    assert [views.is_reused(tops[at].ino, tops[at].atime_ns) for at in (0, 0, 1, 1)] == [False, False, True, False]
