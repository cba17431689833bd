"""A commit gives a file the ctime that programs have seen, within bounds."""

import pytest

from harness.in_process.metadata import ROOT, SECOND_NS, Metadata
from shoalfs.base.ids import SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.model import store_format
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.replay import rules_of


@pytest.mark.parametrize(
    ("asked_ns", "version", "ctime_ns"),
    [(15, 11, 15), (10, 11, 11), (-1, 11, 11), (99, 11, 20), (None, 11, 20), (15, 10, 20)],
)
def test_it_is_after_the_old_one_and_not_from_the_future(asked_ns, version, ctime_ns):
    assert Context(20, SessionId(1), rules=rules_of(version)).changed_ns(asked_ns, before_ns=10) == ctime_ns


@pytest.mark.parametrize("is_on", [False, True])
def test_a_late_truncation_keeps_its_ctime_once_all_nodes_can_read_it(monkeypatch, is_on):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 15 - (not is_on))
    md = Metadata()
    made = md.create(b"f")
    shown_ns = made.ctime_ns + 5
    md.now_ns += SECOND_NS
    cut = md.do(m.SetAttr(ROOT, made.ino, size_bytes=0, mtime_ns=shown_ns, changed_ns=shown_ns)).inode
    assert (cut.mtime_ns, cut.ctime_ns) == (shown_ns, shown_ns if is_on else md.now_ns)
