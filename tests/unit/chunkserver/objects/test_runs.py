"""Which ranges share a request, and how its answer is cut."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from shoalfs.chunkserver.objects.runs import RUN_BYTES_MAX, Part, cut, joined
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.index import Row
from shoalfs.transport.base.limits import MIB


def whole(place: int, *, number: int = 1, size_bytes: int = 4 * MIB) -> Part:
    """The chunk at this place of an object whose chunks are all of one size."""
    return Part(place, Row(number, place * record.record_bytes(size_bytes), size_bytes, 0, b""), 0, size_bytes)


def test_the_first_runs_are_short_and_later_ones_longer():
    parts = [whole(place) for place in range(40)]
    lengths = [len(run) for run in joined(parts, 0)][:-1]
    assert lengths[:8] == [1] * 8
    assert lengths == sorted(lengths)
    assert lengths[-1] == len(joined(parts, 100)[0]) == RUN_BYTES_MAX // (4 * MIB)


def test_only_neighbours_in_one_object_are_joined():
    parts = [whole(1), whole(5, number=2), whole(0), whole(3), whole(4), whole(4)]
    assert joined(parts, 100) == [[2, 0], [3, 4], [5], [1]]


def test_a_chunk_that_is_larger_than_a_run_is_one_by_itself():
    assert joined([whole(place, size_bytes=64 * MIB) for place in range(2)], 100) == [[0], [1]]


@given(st.sets(st.integers(0, 20_000)), st.integers(0, 20_000))
def test_parts_are_cut_from_any_pieces_as_far_as_they_reach(borders: set[int], end: int):
    run = [whole(place, size_bytes=1_000) for place in range(3)]
    stored = bytes(at % 251 for at in range(run[-1].end_bytes))
    came = memoryview(stored)[run[0].position_bytes :][:end]
    ends = sorted({0, len(came), *(border for border in borders if border < len(came))})
    found = [b"".join(views) for views in cut(run, (came[start:stop] for start, stop in pairwise(ends)))]
    reached = [part for part in run if part.end_bytes <= run[0].position_bytes + len(came)]
    assert found == [stored[part.position_bytes : part.end_bytes] for part in reached]
