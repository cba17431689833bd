"""Turns with lock files that are removed and made again: who had more than others holds back."""

import itertools

from shoalfs.mds.locks.turns import LOCK_TURN_PAUSE_MS, LOCK_TURN_PAUSE_MS_MAX, LOCK_TURNS_MS, Turns

A, B, C, D = 1, 2, 3, 4
both = frozenset


def test_who_had_more_turns_than_others_who_wait_holds_back():
    turns = Turns()
    assert not turns
    turns.had(A, 1, 100, both({B}), 0)
    assert turns.pause_ms(A, 101, 1) == LOCK_TURN_PAUSE_MS
    assert turns.pause_ms(B, 101, 1) == 0
    turns.had(A, 2, 101, both({B}), 1)
    assert turns.pause_ms(A, 102, 2) == 2 * LOCK_TURN_PAUSE_MS
    turns.had(B, 3, 102, both({A}), 2)
    turns.had(B, 4, 103, both({A}), 3)
    assert turns.pause_ms(A, 104, 4) == turns.pause_ms(B, 104, 4) == 0


def test_those_who_find_out_that_the_file_is_gone_had_no_turn():
    turns = Turns()
    turns.had(A, 1, 100, both({B, C}), 0)
    turns.had(B, 1, 100, both({C}), 1)
    assert turns.pause_ms(B, 101, 2) == 0
    assert turns.pause_ms(A, 101, 2) == LOCK_TURN_PAUSE_MS


def test_files_that_were_there_before_are_not_concerned():
    turns = Turns()
    turns.had(A, 1, 100, both({B}), 0)
    assert turns.pause_ms(A, 99, 1) == turns.pause_ms(A, 100, 1) == 0


def test_a_file_that_is_not_committed_yet_is_new():
    turns = Turns()
    turns.had(A, 1, 100, both({B}), 0)
    assert turns.pause_ms(A, None, 1) == LOCK_TURN_PAUSE_MS


def test_turns_are_forgotten_and_a_pause_is_short():
    turns = Turns()
    for n in range(1000):
        turns.had(A, n, n, both({B}), 0)
    assert turns.pause_ms(A, 1000, LOCK_TURNS_MS - 1) == LOCK_TURN_PAUSE_MS_MAX
    assert turns.pause_ms(A, 1000, LOCK_TURNS_MS) == 0
    assert not turns


def test_others_who_race_for_another_file_do_not_count():
    turns = Turns()
    turns.had(A, 1, 1, both({B}), 0)
    turns.had(B, 2, 2, both({A}), 0)
    turns.had(C, 3, 3, both({D}), 0)
    assert turns.pause_ms(A, 4, 1) == turns.pause_ms(B, 4, 1) == 0


def test_three_of_whom_one_always_comes_last_all_get_turns():
    """The one who is there first, its pause counted, takes the lock."""
    turns, had, late_ms = Turns(), {A: 0, B: 0, C: 0}, {A: 0, B: 2, C: 15}
    for n in itertools.count(1):
        now_ms = 50 * n
        if now_ms > 10_000:
            break
        winner = min(had, key=lambda session: late_ms[session] + turns.pause_ms(session, n, now_ms))
        had[winner] += 1
        turns.had(winner, n, n, both(had.keys() - {winner}), now_ms)
    assert min(had.values()) > 0.8 * max(had.values()), had
