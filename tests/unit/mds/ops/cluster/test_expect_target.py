"""The announcement that a target will be back."""

import errno

import msgspec
import pytest

from harness.in_process.metadata import Metadata
from shoalfs.base.errors import NotAllowed, PosixError
from shoalfs.base.limits import BACK_IN_MS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.model import store_format
from shoalfs.mds.store import keys


def with_targets():
    md = Metadata()
    md.add_targets()
    return md


def times(md):
    return [target.back_by_ns for target in md.map().targets]


def test_announcement_outlasts_the_stop_and_ends_with_the_return():
    md = with_targets()
    epoch = md.map().epoch
    assert md.do(m.ExpectTarget(1, 5_000), session=0).map_epoch == epoch + 1
    by_ns = md.now_ns + 5 * 10**9
    md.do(m.SetTargetState(1, m.TargetState.DOWN), session=0)
    assert times(md) == [by_ns, 0, 0]
    md.add_targets(1)
    assert times(md) == [0, 0, 0]


def test_announcement_is_replaced_and_withdrawn():
    md = with_targets()
    for within_ms in (BACK_IN_MS_MAX, 1):
        md.do(m.ExpectTarget(2, within_ms), session=0)
        assert times(md) == [0, md.now_ns + within_ms * 10**6, 0]
    md.do(m.ExpectTarget(2, 0), session=0)
    assert times(md) == [0, 0, 0]


@pytest.mark.parametrize(
    ("target", "within_ms", "code"),
    [(9, 1, errno.ENOENT), (-1, 1, errno.ENOENT), (1, -1, errno.EINVAL), (1, BACK_IN_MS_MAX + 1, errno.EINVAL)],
)
def test_bad_announcement_is_refused(target, within_ms, code):
    with pytest.raises(PosixError) as raised:
        with_targets().do(m.ExpectTarget(target, within_ms), session=0)
    assert raised.value.errno == code


def test_entries_of_version_15_store_targets_as_before(monkeypatch):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 15)
    md = with_targets()
    with pytest.raises(NotAllowed):
        md.do(m.ExpectTarget(1, 5_000), session=0)
    with md.store.read() as txn:
        assert len(msgspec.msgpack.decode(txn.get(keys.target(1)))) == m.Target.__struct_fields__.index("back_by_ns")
