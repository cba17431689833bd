"""The part of the trash is what a purge frees."""

import pytest

from harness.in_process.metadata import ROOT, Metadata
from shoalfs.base.limits import MIB
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.redundancy.target_table import TargetTable
from shoalfs.mds.space import census
from shoalfs.mds.store import keys


class Files(Metadata):
    """Each chunk has 1 MiB, and two copies."""

    def __init__(self):
        super().__init__()
        self.add_targets()
        self.do(m.Upkeep(trash_retention_ms=1 << 30), session=0)
        self.d = self.mkdir(b"d").ino

    def file(self, name):
        ino = self.create(name, parent=self.d).ino
        self.write(ino, 0, MIB)
        return ino

    def clone(self, source, name):
        self.do(m.CloneRange(source, self.create(name, parent=self.d).ino, 0, 0, MIB))

    def remove(self, *names):
        for name in names:
            self.do(m.Unlink(ROOT, self.d, name))

    def snapshot(self, root):
        self.do(m.ConfirmSnapshot(self.do(m.CreateSnapshot("s", root, b"/d"), session=0).generation), session=0)

    def purge(self):
        inos = self.read(lambda txn, _: [keys.first_field(key) for key, _ in txn.range(*keys.all_of(b"Q"))], None)
        self.do(m.PurgeTrash(tuple(inos)), session=0)
        for ino in inos:
            self.do(m.Reap(ino), session=0)

    def chunks(self):
        """How many each part has, without those that have none."""
        targets = TargetTable()
        for target in self.map().targets:
            targets.report(m.TargetReport(target.id, 1, 1 << 40, 1 << 30, 1), 0)
        counting = census.Census(MapIndex(self.map()), targets, 0)
        list(counting.count(self.store.read, ()))
        parts = counting.usage(0, is_current=True)[0].parts
        return {name: size // (2 * MIB) for name, size in parts.items() if size and name != "other"}


def in_a_snapshot(md):
    md.file(b"a")
    md.snapshot(md.d)


def beside_a_snapshot(md):
    md.file(b"a")
    md.snapshot(md.mkdir(b"other").ino)


def after_a_snapshot(md):
    md.snapshot(md.d)
    md.file(b"a")


def appended_to_after_a_snapshot(md):
    ino = md.file(b"a")
    md.snapshot(md.d)
    md.write(ino, MIB, MIB)


def with_a_clone(md):
    md.clone(md.file(b"a"), b"b")


def with_a_removed_clone(md):
    with_a_clone(md)
    md.remove(b"b")


def cloned_from_what_a_snapshot_keeps(md):
    ino = md.file(b"b")
    md.snapshot(md.d)
    md.clone(ino, b"a")
    md.do(m.SetAttr(ROOT, ino, size_bytes=0))


def with_a_removed_clone_that_is_open(md):
    with_a_clone(md)
    md.do(m.Upkeep(trash_retention_ms=0), session=0)
    md.remove(b"b")
    md.do(m.Upkeep(trash_retention_ms=1 << 30), session=0)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (in_a_snapshot, {"snapshots": 1}),
        (beside_a_snapshot, {"trash": 1}),
        (after_a_snapshot, {"trash": 1}),
        (appended_to_after_a_snapshot, {"trash": 1, "snapshots": 1}),
        (with_a_clone, {"files": 1}),
        (with_a_removed_clone, {"trash": 1}),
        (cloned_from_what_a_snapshot_keeps, {"snapshots": 1}),
        (with_a_removed_clone_that_is_open, {"removed_open": 1}),
    ],
)
def test_purge_frees_the_part_of_the_trash_and_changes_no_other(make, expected):
    make(md := Files())
    md.remove(b"a")
    assert md.chunks() == expected
    md.purge()
    assert md.chunks() == {part: count for part, count in expected.items() if part != "trash"}


def test_shared_chunks_beyond_the_bound_count_as_files(monkeypatch):
    monkeypatch.setattr(census, "SHARED_CHUNKS_MAX", 1)
    md = Files()
    for ino, name in [(md.file(b"a"), b"c"), (md.file(b"b"), b"d")]:
        md.clone(ino, name)
    md.remove(b"a", b"b", b"c", b"d")
    assert md.chunks() == {"files": 1, "trash": 1}
