"""Which names are predicted."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.base.limits import NAME_BYTES_MAX, PREDICTED_NAMES_MAX
from shoalfs.fs.pending.name_pattern import NamePattern


def after(names, pause_s=0.001):
    pattern = NamePattern()
    return [pattern.after(name, 1 + at * pause_s) for at, name in enumerate(names)][-1]


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("1 2", ""),
        ("7 8 9", "10 11"),
        ("f-0083.jpg f-0091.jpg f-0099.jpg", "f-0107.jpg f-0115.jpg"),
        ("r3-1-of-9 r3-2-of-9 r3-3-of-9", "r3-4-of-9 r3-5-of-9"),
        ("1 2 4 7", ""),
        ("3 2 1", ""),
        ("1 1 1", ""),
        ("1-1 2-2 3-3", ""),
        ("a1 b2 c3", ""),
        ("1 2 3 50", ""),
        ("1 2 3 50 51 52", "53 54"),
    ],
)
def test_one_number_grows_at_a_constant_stride(names, expected):
    assert after(names.encode().split()) == expected.encode().split()


def test_the_reach_doubles_while_the_predictions_are_used():
    pattern, number, counts = NamePattern(), 0, []
    for at in range(10):
        counts.append(len(pattern.after(b"%d" % number, 1 + at / 1000)))
        number += counts[-1] + 1
    assert counts == [0, 0, 2, 5, 11, 23, 47, *[PREDICTED_NAMES_MAX] * 3]


@pytest.mark.parametrize(("pause_s", "count"), [(0.12, 4), (0.6, 0)])
def test_a_slow_writer_gets_only_what_it_uses_soon(pause_s, count):
    assert len(after([b"%d" % number for number in range(20)], pause_s)) == count


def test_no_name_is_too_long():
    head = b"n" * (NAME_BYTES_MAX - 1)
    assert after([head + b"%d" % number for number in (6, 7, 8)]) == [head + b"9"]


@given(st.lists(st.text("019-", min_size=1, max_size=3).map(str.encode), min_size=1, max_size=8))
def test_predicted_names_are_new_and_distinct(names):
    predicted = after(names)
    assert len({names[-1], *predicted}) == len(predicted) + 1
