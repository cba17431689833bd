"""Whom a node takes for a member of its own filesystem, also where releases without incarnations take part."""

import pytest

from shoalfs.mds.messages.membership import Member
from shoalfs.mds.raft.incarnations import described, is_newer, made_of
from shoalfs.mds.raft.member import may_hear
from shoalfs.mds.raft.membership import MemberHistory, founders, promoted, with_learner
from shoalfs.mds.raft.messages import AskVote, PeerMessage

OURS, OTHER, RESTORED = made_of([b"a"]), made_of([b"b"]), made_of([b"a"], restored_ns=1_800_000_000 * 10**9)
KNOWN, LATER_KNOWN = Member(2, "p", "c", log_id=b"log"), Member(2, "p", "c")


def message(incarnation=b"", seed=b"", log_id=b"log"):
    return PeerMessage(2, 1, AskVote(1, 0, 0, True), log_id, "p", incarnation, seed)


@pytest.mark.parametrize(
    ("ours", "known", "sent", "expected"),
    [
        (OURS, KNOWN, message(OURS), True),
        (OURS, KNOWN, message(OTHER), False),
        (OURS, KNOWN, message(RESTORED), False),
        (OURS, KNOWN, message(), True),  # of a release that tells none, or it has applied nothing yet
        (b"", KNOWN, message(OURS), True),  # this one was taken in with such a release
        (b"", KNOWN, message(), True),
        (OURS, KNOWN, message(log_id=b"another"), False),
        (b"", KNOWN, message(OURS, log_id=b"another"), False),
        (b"", LATER_KNOWN, message(), True),
        (b"", LATER_KNOWN, message(seed=OURS), True),
        (b"", LATER_KNOWN, message(seed=RESTORED), False),
        (b"", LATER_KNOWN, message(RESTORED), False),
        (OURS, None, message(), False),
    ],
)
def test_who_is_heard_as_a_member(ours, known, sent, expected):
    assert may_hear(ours, known, sent) is expected


def test_what_was_restored_later_wins_and_nothing_else():
    assert is_newer(RESTORED, OURS)
    assert is_newer(RESTORED, b"")
    assert not is_newer(OURS, OTHER)
    assert not is_newer(OURS, b"")
    assert described(RESTORED) == "restored at 2027-01-15 08:00:00 UTC"
    assert described(OURS) == "never restored"


def test_entry_without_an_incarnation_keeps_the_previous_one():
    alone = founders([Member(1, "p1", "c1")], OURS)
    history = MemberHistory(alone)
    joined = with_learner(alone, "p2", "c2", b"log")[0]
    history.appended(type(joined)(5, joined.members, joined.next_node))
    assert history.latest.incarnation == OURS
    assert promoted(history.latest, 2).incarnation == OURS
