"""The times that the log gives, before and after the feature `shown-times`."""

import pytest

from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import store_format
from shoalfs.mds.ops.log_entry import encode_entry
from unit.mds.ops.namespace.test_steps import Metadata

pytestmark = pytest.mark.parametrize("is_on", [False, True])


@pytest.fixture
def md(monkeypatch, is_on):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 16 - (not is_on))
    return Metadata()


@pytest.mark.parametrize("later_ns", [-1, 1])
def test_shown_times_are_stored_unless_there_are_later_ones(md, is_on, later_ns):
    before = md.mkdir(b"d")
    md.do(m.DateDirectory(before.ino, (before.mtime_ns + later_ns, before.ctime_ns + later_ns)), session=0)
    after = md.read(inodes.load, before.ino)
    shown_ns = before.ctime_ns + max(0, later_ns)
    assert (after.mtime_ns, after.ctime_ns) == ((shown_ns, shown_ns) if is_on else (before.mtime_ns, md.now_ns))


def test_only_the_first_bytes_of_a_file_keep_its_ctime(md, is_on):
    made = md.create(b"f")
    request = m.CommitInline(made.ino, (m.Patch(0, b"x"),), changed_ns=made.ctime_ns)
    first, second = (md.do(request).inode.ctime_ns - made.ctime_ns for _ in range(2))
    assert (first, second) == ((0, 1) if is_on else (1, 2))


def test_times_rise_while_the_leaders_clock_is_behind(md, is_on, monkeypatch):
    version = 16 - (not is_on)
    first = md.mkdir(b"first")
    monkeypatch.setattr(
        "harness.in_process.metadata.encode_entry",
        lambda _, commands, **__: encode_entry(1, commands, cluster_version=version),
    )
    assert md.mkdir(b"second").ctime_ns - first.ctime_ns == (1_000 if is_on else 0)
