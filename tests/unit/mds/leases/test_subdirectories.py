"""When the directories beside those in which writers have met are shared from the start."""

from types import SimpleNamespace

import pytest

from shoalfs.mds.leases.subdirectories import Subdirectories

PARENT, A, B = 1, 1, 2


def after(*turns, is_newest=False):
    """Each turn is a subdirectory, its birth, and the session that follows another there, at 10, 20 and so on."""
    known = Subdirectories()
    for number, (ino, made_ns, session) in enumerate(turns, 1):
        subdirectory = SimpleNamespace(ino=ino, parent=PARENT, btime_ns=made_ns)
        known.took_turn(subdirectory, session, 10 * number, is_newest=is_newest)
    return known


@pytest.mark.parametrize(
    ("turns", "are_shared"),
    [
        pytest.param([(5, 0, A), (6, 0, B)], True, id="hashed directories"),
        pytest.param([(5, 0, B), (6, 15, B)], True, id="one for each checkpoint"),
        pytest.param([(5, 0, A), (5, 0, B), (5, 0, A)], False, id="one common directory"),
        pytest.param([(5, 0, B), (6, 0, B), (7, 0, B)], False, id="a finished tree"),
    ],
)
def test_turns_count_only_if_the_writers_work_at_the_same_time(turns, are_shared):
    assert after(*turns).guess(PARENT) == are_shared


@pytest.mark.parametrize("is_newest", [False, True])
def test_the_leader_makes_only_directories_to_which_all_writers_go_next(is_newest):
    assert after((5, 0, A), (6, 15, B), is_newest=is_newest).meet_in_newest(PARENT) == is_newest


def test_guesses_end_unless_a_second_writer_confirms_one():
    known = after((5, 0, A), (6, 0, B))
    assert sum(known.guess(PARENT) for _ in range(100)) == 64
    known.confirm(PARENT)
    assert known.guess(PARENT)
    known.forget(PARENT)
    assert not known.guess(PARENT)
