"""A commit gives a file the ctime that programs have seen, within bounds."""

import pytest

from shoalfs.base.ids import SessionId
from shoalfs.mds.store.context import Context


@pytest.mark.parametrize(
    ("asked_ns", "version", "ctime_ns"),
    [(15, 11, 15), (10, 11, 11), (-1, 11, 11), (99, 11, 20), (None, 11, 20), (15, 10, 20)],
)
def test_it_is_after_the_old_one_and_not_from_the_future(asked_ns, version, ctime_ns):
    assert Context(20, SessionId(1), cluster_version=version).changed_ns(asked_ns, before_ns=10) == ctime_ns
