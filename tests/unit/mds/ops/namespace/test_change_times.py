"""The times of changes that are logged late, before and after the feature `change-times`."""

import pytest

from shoalfs.base.ids import ROOT_INODE as TOP
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import store_format, trash
from unit.mds.ops.namespace.test_steps import ROOT, SECOND_NS, Metadata, codes, step

pytestmark = pytest.mark.parametrize("is_on", [False, True])


@pytest.fixture
def md(monkeypatch, is_on):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 13 - (not is_on))
    return Metadata()


def test_end_of_sharing_keeps_the_mtime(md, is_on):
    before = md.mkdir(b"d")
    md.do(m.DateDirectory(before.ino), session=0)
    after = md.read(inodes.load, before.ino)
    assert (after.mtime_ns, after.ctime_ns) == (before.mtime_ns if is_on else md.now_ns, md.now_ns)


@pytest.mark.parametrize("how", ["unlink", "rmdir", "rename"])
def test_late_step_keeps_its_time_and_the_whole_retention(md, is_on, how):
    md.do(m.Upkeep(trash_retention_ms=60_000), session=0)
    ino, other = (md.mkdir if how == "rmdir" else md.create)(b"old").ino, md.create(b"new").ino
    at_ns, md.now_ns = md.now_ns + 1, md.now_ns + 3_600 * SECOND_NS
    if how == "rename":
        late = step(m.Rename(ROOT, TOP, b"new", TOP, b"old"), other, ino, at_ns)
    else:
        late = step((m.Rmdir if how == "rmdir" else m.Unlink)(ROOT, TOP, b"old"), ino, at_ns=at_ns)
    assert codes(md, late) == [0]
    found = md.read(inodes.load, TOP).mtime_ns, md.read(trash.row_of, ino).deleted_ns
    assert found == ((at_ns, md.now_ns) if is_on else (md.now_ns - 60 * SECOND_NS,) * 2)
