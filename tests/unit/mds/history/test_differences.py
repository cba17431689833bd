"""Mirrors' snapshots: what they hold, and what comparing two of them costs. `tests/sim/snapshots` has random cases."""

import errno
from itertools import count

import pytest

from harness.in_process.metadata import ROOT, Metadata, contents
from harness.in_process.snapshot_differences import differences
from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.mds import messages as m
from shoalfs.mds.query import history, reads
from shoalfs.mds.query.differences import caches
from shoalfs.mds.store import keys, records


class Mirrored(Metadata):
    def __init__(self):
        super().__init__()
        self.add_targets()
        self.d = self.mkdir(b"d").ino
        self._names = count()

    def take(self, root=None, mirror="m"):
        made = self.do(m.CreateSnapshot(f"s{next(self._names)}", root or self.d, b"/d", mirror=mirror), session=0)
        return self.do(m.ConfirmSnapshot(made.generation), session=0)

    def paths(self, old, new):
        items = differences(self, old, new)
        return sorted(([one.path for one in item.old_names], [one.path for one in item.new_names]) for item in items)


class Counting:
    """A transaction that counts the rows that are read."""

    decoded = None

    def __init__(self):
        self.rows = 0

    def __call__(self, txn):
        self._txn = txn
        return self

    def get(self, key):
        self.rows += 1
        return self._txn.get(key)

    def range(self, first, end, *, reverse=False):
        self.rows += 1
        for row in self._txn.range(first, end, reverse=reverse):
            self.rows += 1
            yield row


@pytest.fixture
def md():
    return Mirrored()


def fails(number):
    return pytest.raises(PosixError, check=lambda error: error.errno == number)


def rows_read(files, directories):
    """For 20 changes of each kind, beside as many changes in another tree as there are files."""
    md = Mirrored()
    parents = [md.mkdir(b"%d" % number, parent=md.d).ino for number in range(directories)]
    names = [(parents[number % directories], b"f%d" % number) for number in range(files)]
    inos = [md.create(name, parent=parent).ino for parent, name in names]
    elsewhere = [md.create(b"%d" % number).ino for number in range(files)]
    differences(md, None, old := md.take())
    md.take(ROOT_INODE, mirror=""), md.take(ROOT_INODE, mirror="other")
    for ino in elsewhere:
        md.do(m.SetAttr(ROOT, ino, mode=0o600))
    for at in range(0, files, files // 20):
        md.write_inline(inos[at], 0, b"x")
        md.do(m.Unlink(ROOT, *names[at + 1]))
        md.do(m.Rename(ROOT, *names[at + 2], md.d, b"moved%d" % at))
        md.create(b"new%d" % at, parent=names[at][0])
    items = differences(md, old, md.take(), wrap=(counting := Counting()))
    assert sum((item.old or item.new).is_file for item in items) == 80
    return counting.rows


@pytest.mark.long
@pytest.mark.parametrize("directories", [1, 20])
def test_rows_read_do_not_grow_with_the_tree_or_with_changes_elsewhere(directories):
    assert rows_read(3_000, directories) <= 1.2 * rows_read(60, directories)


def test_renamed_directory_is_one_difference(md):
    md.create(b"f", parent=md.mkdir(b"a", parent=md.d).ino)
    old = md.take()
    md.do(m.Rename(ROOT, md.d, b"a", md.d, b"b"))
    assert md.paths(old, md.take()) == [([b""], [b""]), ([b"a"], [b"b"])]


def test_ranges_have_only_what_was_written(md):
    ino = md.create(b"f", parent=md.d).ino
    md.write(ino, 0, 1000)
    first = md.take()
    md.write(ino, 0, 50, append=True)
    second = md.take()
    md.write(ino, 300, 10)
    third = md.take()
    md.do(m.SetAttr(ROOT, ino, mode=0o600))
    pairs = (first, second), (first, third), (third, md.take())
    assert [(item.ranges, item.unchanged_bytes) for pair in pairs for item in differences(md, *pair)] == [
        (((1000, 1050),), 1000),
        (((300, 310), (1000, 1050)), 300),
        ((), 1050),
    ]


def test_scratch_is_held_and_only_true_caches_are_left_out(md):
    runs, cache = (md.mkdir(name, parent=md.d).ino for name in (b"runs", b"cache"))
    md.do(m.SetScratch(cache, True, MIB), session=0)
    rescued = md.mkdir(b"x", parent=cache).ino
    md.do(m.Rename(ROOT, cache, b"x", md.d, b"rescued"))
    for directory in (runs, rescued):
        md.do(m.SetScratch(directory, True), session=0)
    file, *_ = (md.create(b"f", parent=directory).ino for directory in (runs, rescued, cache))
    md.write(file, 0, 1000)
    snapshot = md.take()
    md.do(m.Unlink(ROOT, runs, b"f"))
    md.do(m.Reap(file), session=0)
    expected = [b"", b"cache", b"rescued", b"rescued/f", b"runs", b"runs/f"]
    assert [path for _, (path,) in md.paths(None, snapshot)] == expected
    assert md.read(lambda txn, _: caches(txn, md.machine.history, snapshot.generation), None) == (b"cache",)
    assert md.read(records.COUNTERS.require, keys.COUNTERS).garbage_chunks == 0
    md.do(m.CloneRange(numbers.shown(snapshot.view, file), copy := md.create(b"copy").ino, 0, 0, 1000))
    assert md.read(reads.getattr_, m.GetAttr(copy)).inode.size_bytes == 1000
    md.take(runs)
    with fails(errno.EINVAL):
        md.take(cache)


def test_files_that_come_and_go_leave_no_rows(md):
    md.create(b"latest", parent=md.d)
    differences(md, None, md.take())
    sizes = []
    for _ in range(5):
        md.create(b"tmp", parent=md.d)
        md.do(m.Rename(ROOT, md.d, b"tmp", md.d, b"latest"))
        sizes.append(sum(key[:1] in b"de" for key in contents(md.store)))
    assert len(set(sizes)) == 1


def test_only_living_snapshots_of_mirrors_of_one_directory_are_compared(md):
    old, plain, other, new = md.take(), md.take(mirror=""), md.take(ROOT_INODE), md.take()
    for pair in ((plain, new), (other, new), (new, old)):
        with fails(errno.EINVAL):
            differences(md, *pair)
    md.do(m.RemoveSnapshot(old.generation), session=0)
    with fails(errno.ESTALE):
        differences(md, old, new)


def test_mirror_has_few_snapshots(md):
    for _ in range(m.MIRROR_SNAPSHOTS_MAX):
        md.take()
    with fails(errno.EMLINK):
        md.take()


def test_fsck_finds_marks_without_their_snapshot(md):
    md.take()
    with md.store.write() as txn:
        txn.put(keys.mark(7, md.d), b"")
    assert [one.kind for one in md.findings()] == ["wrong-kept-row"]


def test_protection_counts_what_holds_the_contents(md):
    runs = md.mkdir(b"runs", parent=md.d).ino
    md.do(m.SetScratch(runs, True), session=0)
    md.do(m.Schedule("daily", ROOT_INODE, b"/", 86_400, 7), session=0)
    snapshot, _ = md.take(mirror=""), md.take()
    found = [md.read(lambda txn, ino: history.protection(txn, md.machine.history, ino), one) for one in (md.d, runs)]
    assert [(one.count, one.newest_ns, one.period_s) for one in found] == [(1, snapshot.created_ns, 86_400), (0, 0, 0)]
