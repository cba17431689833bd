"""What a late session looks up counts as open, for a time that passes only while it renews."""

import pytest

from shoalfs.mds.leases.late_sessions import KEPT_MAX, KEPT_MS
from shoalfs.mds.leases.session_table import SessionTable

TTL_MS, SESSION, INO = 20_000, 1, 7


@pytest.fixture
def table():
    table = SessionTable(TTL_MS)
    table.opened(SESSION, "test", 0)
    table.keep_if_late(SESSION, [INO + 1])
    table.note_late(SESSION)
    table.keep_if_late(SESSION, [INO])
    assert (table.may_be_open(INO), table.may_be_open(INO + 1)) == (True, False)
    return table


def test_inode_is_kept_through_a_pause_and_not_for_ever(table):
    table.renew(SESSION, None, paused_ms := TTL_MS - 1)
    assert table.may_be_open(INO)
    for now_ms in range(paused_ms, paused_ms + KEPT_MS + 1, 100):
        table.renew(SESSION, None, now_ms)
    assert (table.may_be_open(INO), [*table.late.sessions]) == (False, [])


def test_silent_session_keeps_nothing(table):
    for now_ms in range(0, 2 * TTL_MS, 1_000):
        table.hear(now_ms)
        table.lapse(now_ms)
    assert not table.may_be_open(INO)


def test_own_removal_and_the_bound_end_the_keeping(table):
    table.note_removed(SESSION, INO)
    assert not table.may_be_open(INO)
    table.keep_if_late(SESSION, range(100, 101 + KEPT_MAX))
    assert (table.may_be_open(100), table.may_be_open(101)) == (False, True)
