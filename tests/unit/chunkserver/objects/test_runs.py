"""Which ranges share a request, and how its answer is cut."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.base.limits import MIB
from shoalfs.chunkserver.objects.runs import LEARNT_S, BlockRange, Connections, cut, joined
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.index import Row


def whole(place: int, *, number: int = 1, size_bytes: int = 4 * MIB) -> BlockRange:
    """The chunk at this place of an object whose chunks are all of one size."""
    return BlockRange(place, Row(number, place * record.record_bytes(size_bytes), size_bytes, 0, b""), 0, size_bytes)


@pytest.mark.parametrize(("connections", "lengths"), [(-3, [8, 4]), (1, [8, 4]), (3, [4] * 3), (100, [1] * 12)])
def test_runs_are_as_long_as_the_connections_allow(connections, lengths):
    assert [len(run) for run in joined([whole(place) for place in range(12)], connections)] == lengths


def connections_of(store: Connections, each_bytes_per_s: float, all_bytes_per_s: float, now_s: float = 0) -> list[int]:
    """How many are used for one readahead after the other, of a store that is 30 ms away and has these limits."""
    parts, counts = [whole(place) for place in range(24)], []
    for _ in range(12):
        found = joined(parts[: 8 * store.wanted(now_s)], store.wanted(now_s))
        run_bytes = len(found[0]) * 4 * MIB
        took_s = 0.03 + run_bytes / min(each_bytes_per_s, all_bytes_per_s / len(found))
        now_s += took_s
        store.ended(now_s, took_s, run_bytes, sum(map(len, found)) * 4 * MIB)
        counts.append(len(found))
    return counts


def test_a_store_that_limits_each_connection_soon_gets_many():
    assert min(connections_of(Connections(), 80 * MIB, 10_000 * MIB)[5:]) >= 8


def test_a_store_whose_connections_share_a_limit_gets_few_and_long_requests():
    assert max(connections_of(Connections(), 10_000 * MIB, 200 * MIB)) == 2


def test_a_store_is_measured_anew_after_a_while():
    store = Connections()
    connections_of(store, 80 * MIB, 10_000 * MIB)
    assert max(connections_of(store, 10_000 * MIB, 200 * MIB, 2 * LEARNT_S)) == 2


def test_only_neighbours_in_one_object_are_joined():
    parts = [whole(1), whole(5, number=2), whole(0), whole(3), whole(4), whole(4)]
    assert joined(parts, 1) == [[2, 0], [3, 4], [5], [1]]


def test_a_chunk_that_is_larger_than_a_run_is_one_by_itself():
    assert joined([whole(place, size_bytes=64 * MIB) for place in range(2)], 1) == [[0], [1]]


@pytest.mark.long
@given(st.sets(st.integers(0, 20_000)), st.integers(0, 20_000))
def test_parts_are_cut_from_any_pieces_as_far_as_they_reach(borders: set[int], end: int):
    run = [whole(place, size_bytes=1_000) for place in range(3)]
    stored = bytes(at % 251 for at in range(run[-1].end_bytes))
    came = memoryview(stored)[run[0].position_bytes :][:end]
    ends = sorted({0, len(came), *(border for border in borders if border < len(came))})
    found = [b"".join(views) for views in cut(run, (came[start:stop] for start, stop in pairwise(ends)))]
    reached = [part for part in run if part.end_bytes <= run[0].position_bytes + len(came)]
    assert found == [stored[part.position_bytes : part.end_bytes] for part in reached]
