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


def test_a_session_expires_one_ttl_after_its_last_renewal():
    table = table_with(A, B)
    assert table.renew(B, None, 10_000) is False
    assert table.expired(TTL) == []
    assert table.expired(TTL + 1) == [A]
    assert table.expired(10_000 + TTL + 1) == [A, B]


def test_an_inode_is_open_until_every_holder_released_it():
    table = table_with(A, B)
    table.hold(A, FILE)
    table.hold(A, FILE)
    table.hold(B, FILE)
    table.release(A, [FILE, OTHER])
    assert table.may_be_open(FILE, 0)
    table.release(B, [FILE])
    assert not table.may_be_open(FILE, 0)


def test_the_end_of_a_session_closes_what_it_had_open():
    table = table_with(A)
    table.hold(A, FILE)
    table.ended(A)
    assert not table.knows(A)
    assert not table.may_be_open(FILE, 0)
    table.ended(A)
    table.release(A, [FILE])


def test_new_leader_treats_all_as_open_until_sessions_report():
    table = SessionTable(TTL)
    table.lead([(A, "a"), (B, "b")], 1_000)
    assert table.may_be_open(FILE, 1_000)
    assert table.renew(A, None, 1_100) is True
    assert table.renew(A, [OTHER], 1_200) is False
    assert table.may_be_open(FILE, 1_200), "B has not reported yet"
    assert table.renew(B, [], 1_300) is False
    assert not table.may_be_open(FILE, 1_300)
    assert table.may_be_open(OTHER, 1_300)


def test_grace_period_ends_with_the_ttl_without_a_report():
    table = SessionTable(TTL)
    table.lead([(A, "a")], 0)
    assert table.may_be_open(FILE, TTL - 1)
    assert not table.may_be_open(FILE, TTL)


def test_a_leader_without_sessions_has_no_grace_period():
    table = SessionTable(TTL)
    table.lead([], 5)
    assert not table.may_be_open(FILE, 5)


def test_leading_anew_forgets_the_opens_of_the_leadership_before():
    table = table_with(A)
    table.hold(A, FILE)
    table.lead([(A, "a")], 0)
    table.renew(A, [], 0)
    assert not table.may_be_open(FILE, 0)


def test_opens_are_bounded(monkeypatch):
    monkeypatch.setattr("shoalfs.mds.leases.session_table.OPENS_PER_SESSION_MAX", 2)
    table = table_with(A)
    assert table.hold(A, InodeId(2))
    assert table.hold(A, InodeId(3))
    assert not table.hold(A, InodeId(4))
    assert table.hold(A, InodeId(3)), "one that is open already counts once"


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
