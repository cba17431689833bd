"""Which bytes a writer is expected to change next."""

import pytest

from shoalfs.base.limits import RANGE_AHEAD_BYTES_MAX, RANGE_REPEATS_MAX
from shoalfs.fs.pending.ownership.predictions import Expected, WritePattern


def after(*writes):
    pattern = WritePattern()
    for start, length in writes:
        pattern.note(start, start + length)
    return pattern.expected()


@pytest.mark.parametrize(
    ("writes", "expected"),
    [
        ([(0, 10)], Expected()),
        ([(5, 3), (8, 90)], Expected()),
        ([(0, 10), (10, 10), (20, 10)], Expected(60)),
        ([(0, 1 << 30), (1 << 30, 1), ((1 << 30) + 1, 1)], Expected(RANGE_AHEAD_BYTES_MAX)),
        ([(0, 1 << 20), (1 << 30, 10)], Expected()),
        ([(0, 10), (40, 10), (80, 3)], Expected(7, 40, 2)),
        ([(0, 10), (40, 10), (90, 3)], Expected(7, 50, 0)),
        ([(80, 10), (40, 10), (0, 3)], Expected(7)),
        ([(40 * row, 10) for row in range(1_000)], Expected(0, 40, RANGE_REPEATS_MAX)),
        ([(row << 30, RANGE_AHEAD_BYTES_MAX // 2) for row in range(9)], Expected(0, 1 << 30, 2)),
        ([(0, 0), (9, 0), (18, 0)], Expected()),
    ],
    ids=[
        "the first write",
        "one that the kernel has split",
        "sequential",
        "far",
        "a jump",
        "a stride",
        "another stride",
        "backwards",
        "many rows",
        "long rows",
        "no bytes",
    ],
)
def test_the_guess_reaches_as_far_as_the_pattern_has_held(writes, expected):
    assert after(*writes) == expected
