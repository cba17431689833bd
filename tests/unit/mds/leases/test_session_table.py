"""The leader's memory of sessions: TTL, opens, and the grace period of a new leader."""

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.leases.session_table import SessionTable

A, B = SessionId(7), SessionId(8)
FILE, OTHER = InodeId(100), InodeId(101)
TTL = 20_000


def table_with(*sessions: SessionId) -> SessionTable:
    table = SessionTable(TTL)
    table.lead([], 0)
    for session in sessions:
        table.opened(session, "host:1", 0)
    return table


def renew_through(table, session, start_ms, end_ms):
    for now_ms in range(start_ms, end_ms + 1, 1_000):
        table.renew(session, None, now_ms)


def test_a_session_is_silent_one_ttl_after_its_last_renewal_and_until_its_next():
    table = table_with(A, B)
    renew_through(table, B, 0, TTL)
    assert table.lapse(TTL) == []
    assert table.lapse(TTL + 1) == [A]
    assert (table.lapse(TTL + 2), table.expire(TTL + 2), table.silent) == ([], [], {A})
    table.renew(A, None, TTL + 3)
    assert not table.silent


def test_time_in_which_no_peer_is_heard_does_not_count():
    table = table_with(A, B)
    assert table.lapse(1_000 * TTL) == []
    renew_through(table, B, 1_000 * TTL, 1_000 * TTL + TTL // 2)
    assert table.lapse(1_000 * TTL + TTL // 2) == []
    assert table.lapse(1_000 * TTL + TTL // 2 + 1) == [A]


def test_session_that_has_to_end_is_renewed_no_more():
    table = table_with(A, B)
    renew_through(table, B, 0, 2 * TTL)
    table.lapse(2 * TTL)
    with table.needs.waiting(B, lambda: [A]):
        assert table.expire(2 * TTL) == [A]
    assert not table.accepts(A)


def test_waiter_that_is_cut_off_itself_ends_no_session():
    table = table_with(A, B)
    renew_through(table, B, 0, 2_000)
    for now_ms in range(2_000, TTL + 1, 1_000):
        table.hear(now_ms)
    assert table.lapse(TTL + 1) == [A]
    with table.needs.waiting(B, lambda: [A]):
        assert table.expire(TTL + 1) == []


def test_an_inode_is_open_until_every_holder_released_it():
    table = table_with(A, B)
    table.hold(A, FILE)
    table.hold(A, FILE)
    table.hold(B, FILE)
    table.release(A, [FILE, OTHER])
    assert table.may_be_open(FILE)
    table.release(B, [FILE])
    assert not table.may_be_open(FILE)


def test_inodes_that_are_opened_together_count_once_for_each_session():
    table = table_with(A, B)
    table.hold(A, FILE)
    for session in (A, B):
        assert table.hold_all(session, [FILE, OTHER, OTHER]) == [FILE, OTHER, OTHER]
    table.release(A, [FILE, OTHER, FILE])
    assert [table.may_be_open(ino) for ino in (FILE, OTHER)] == [True, True]
    table.release(B, [FILE, OTHER])
    assert [table.may_be_open(ino) for ino in (FILE, OTHER)] == [False, False]


def test_the_end_of_a_session_closes_what_it_had_open():
    table = table_with(A)
    table.hold(A, FILE)
    table.ended(A)
    assert not table.knows(A)
    assert not table.may_be_open(FILE)
    table.ended(A)
    table.release(A, [FILE])


def test_new_leader_treats_all_as_open_until_sessions_report():
    table = SessionTable(TTL)
    table.lead([(A, "a"), (B, "b")], 1_000)
    assert table.may_be_open(FILE)
    assert table.renew(A, None, 1_100) is True
    assert table.renew(A, [OTHER], 1_200) is False
    assert table.may_be_open(FILE), "B has not reported yet"
    assert table.renew(B, [], 1_300) is False
    assert not table.may_be_open(FILE)
    assert table.may_be_open(OTHER)


def test_grace_period_ends_with_the_session_without_a_report():
    table = SessionTable(TTL)
    table.lead([(A, "a")], 0)
    assert table.may_be_open(FILE)
    table.ended(A)
    assert not table.may_be_open(FILE)


def test_a_leader_without_sessions_has_no_grace_period():
    table = SessionTable(TTL)
    table.lead([], 5)
    assert not table.may_be_open(FILE)


def test_leading_anew_forgets_the_opens_of_the_leadership_before():
    table = table_with(A)
    table.hold(A, FILE)
    table.lead([(A, "a")], 0)
    table.renew(A, [], 0)
    assert not table.may_be_open(FILE)


def test_opens_are_bounded(monkeypatch):
    monkeypatch.setattr("shoalfs.mds.leases.session_table.OPENS_PER_SESSION_MAX", 2)
    table = table_with(A)
    assert table.hold(A, InodeId(2))
    assert table.hold(A, InodeId(3))
    assert not table.hold(A, InodeId(4))
    assert table.hold(A, InodeId(3)), "one that is open already counts once"
    assert table.hold_all(A, [InodeId(4), InodeId(3)]) == [3]


def test_a_session_is_for_who_opened_it():
    one, two = "certificate gpu-1 1", "certificate gpu-2 2"
    table = SessionTable(TTL)
    table.opened(A, "a", 0, one)
    table.opened(B, "b", 0)
    assert table.belongs(A, one)
    assert not table.belongs(A, two)
    assert not table.belongs(A, "")
    assert table.belongs(B, "uid 7"), "whoever opened it names it first"
    assert not table.belongs(B, "uid 8")
    table.lead([(A, "a"), (B, "b")], 0, {A: one})
    assert not table.belongs(A, two)
    assert table.belongs(B, "uid 8"), "the users of another node's machine mean nothing here"
    assert table.belongs(A, "uid 7"), "nor can they be compared with a certificate"
