"""The readahead policy, which mounts and the Python client share."""

import random
from collections import Counter
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.base.limits import KIB, MIB, READAHEAD_BYTES_MAX
from shoalfs.fs.data.readahead import Readahead
from shoalfs.fs.engine import _read_engine

SIZE = 1 << 40


class Reader:
    def __init__(self, shared_bytes: int = 0, cache_bytes: int = 256 * MIB, wide_bytes: int = 0) -> None:
        self._wide = wide_bytes
        self._streams, self._bounds = _read_engine.new_streams(), (cache_bytes, shared_bytes)

    def read(self, offset, size, *, node=1, limit=SIZE, is_certain=False) -> tuple[int, int] | None:
        start, end, _ = self._streams.advise(
            node, offset, offset + size, limit, *self._bounds, 0, is_certain, self._wide
        )
        return (start, end) if start < end else None

    def windows(self, nodes, mib: int) -> dict[int, int]:
        """How far ahead each file is, after so many MiB in turns."""
        at, asked = dict.fromkeys(nodes, 0), {}
        for node in nodes * mib:
            asked[node] = (self.read(at[node], MIB, node=node) or (0, asked.get(node, 0)))[1]
            at[node] += MIB
        return {node: (asked[node] - at[node]) // MIB for node in at}


def test_window_grows_for_a_scan_and_is_none_for_jumps():
    reader, asked, step, requests = Reader(), 0, 128 * KIB, 0
    for at in range(0, 256 * MIB, step):
        if (ahead := reader.read(at, step)) is not None:
            assert ahead[0] == max(asked, at + step), "nothing is asked for twice or left out"
            asked, requests = ahead[1], requests + 1
        assert asked <= at + step + min(2 * at, READAHEAD_BYTES_MAX)
    assert asked == 256 * MIB + READAHEAD_BYTES_MAX
    assert requests < 150, "of 2 MiB, after the first"
    assert [reader.read(at << 30, step) for at in (9, 3, 7, 5)] == [None] * 4


def test_streams_divide_the_window_of_the_servers_by_their_speeds():
    assert Reader(96 * MIB).windows([1], 100) == {1: 96}
    quick, slow = Reader(96 * MIB).windows([1, 1, 1, 2], 100).values()
    assert 60 <= quick <= 80
    assert 20 <= slow <= 30
    assert set(Reader(96 * MIB).windows([*range(1, 13)], 100).values()) == {16}
    assert Reader(cache_bytes=32 * MIB).windows([1], 100) == {1: 4}


def test_a_file_that_is_read_from_its_start_gets_the_whole_window_at_once():
    assert Reader(96 * MIB).windows([1], 2) == {1: 96}
    header, middle = Reader(96 * MIB), Reader(96 * MIB)
    assert max(header.read(at, 128 * KIB) or () for at in range(0, 512 * KIB, 128 * KIB))[1] < 2 * MIB
    assert [middle.read(at * MIB, MIB) for at in (8, 9)] == [None, (10 * MIB, 12 * MIB)]


def test_files_that_are_given_up_waste_one_window_until_the_cache_has_turned_over():
    reader = Reader(96 * MIB)
    assert [reader.windows([node], 2)[node] for node in range(1, 5)] == [96, 2, 2, 2]
    reader.windows([5], 256)
    for at in range(256 * MIB, 352 * MIB, MIB):
        reader.read(at, MIB, node=5, limit=352 * MIB)
    assert reader.windows([6], 2) == {6: 96}


def first_windows(reader: Reader, nodes: range, size: int, read_bytes: int, step: int = 128 * KIB) -> list[int]:
    """Reads the beginning of each file. Returns how far the first read of each has fetched ahead."""
    asked = [[reader.read(at, step, node=node, limit=size) for at in range(0, read_bytes, step)] for node in nodes]
    return [first[1] - first[0] if first else 0 for first, *_ in asked]


def test_a_new_file_starts_with_the_window_that_the_last_files_earned():
    reader = Reader(48 * MIB)
    assert first_windows(reader, range(1, 5), 5 * MIB, 5 * MIB) == [0, 0, *[5 * MIB - 128 * KIB] * 2]
    assert first_windows(reader, range(5, 6), SIZE, 1) == [10 * MIB - 128 * KIB]


def test_files_of_one_read_neither_earn_nor_spend_a_window():
    reader = Reader(48 * MIB)
    for node, expected in ((1, [0, 0]), (3, [MIB - 128 * KIB] * 2)):
        first_windows(reader, range(100, 150), 128 * KIB, 1)
        assert first_windows(reader, range(node, node + 2), MIB, MIB) == expected


def test_headers_after_whole_files_waste_one_window_at_most():
    for size in (MIB, 200 * MIB):
        reader = Reader(48 * MIB)
        first_windows(reader, range(1, 20), size, size, min(size // 2, MIB))
        wasted = first_windows(reader, range(20, 200), size, 1)
        assert 0 < sum(wasted[:7]) == sum(wasted) <= 48 * MIB


def test_every_other_file_read_whole_earns_no_window():
    reader = Reader(48 * MIB)
    assert not any(first_windows(reader, range(node, node + 1), MIB, node % 2 * MIB or 1)[0] for node in range(1, 99))


@pytest.mark.long
@given(st.permutations(range(8)))
def test_reordered_reads_of_the_kernel_are_a_scan(order):
    reader = Reader()
    reader.read(0, 128 * KIB)
    assert any(reader.read((1 + index) * 128 * KIB, 128 * KIB) for index in order)


def test_a_jump_fetches_as_much_as_the_last_jumps_led_to():
    reader = Reader()
    for piece in (9, 3, 7, 5, 20):
        first = piece << 25
        asked = [reader.read(first + at * MIB, MIB) for at in range(4)]
    assert asked == [(first + MIB, first + 4 * MIB), None, None, None]
    assert reader.read(first + 4 * MIB, MIB) is not None, "a longer one is a scan as any other"
    for piece in (30, 31):
        asked = reader.read(piece << 25, MIB)
    assert asked is None, "one read that nothing followed ends it"


def test_a_known_range_is_fetched_at_once_and_nothing_beyond():
    reader, end = Reader(8 * MIB), 150 * MIB + 5
    asked = [reader.read(at, 4 * MIB, limit=end, is_certain=True) for at in range(20 * MIB, end, 4 * MIB)]
    assert asked[:2] == [(24 * MIB, 32 * MIB), (32 * MIB, 36 * MIB)]
    assert Reader(96 * MIB).read(20 * MIB, 4 * MIB, is_certain=True) == (24 * MIB, 120 * MIB)
    assert [one for one in asked if one][-1][1] == end
    assert sum(stop - start for start, stop in filter(None, asked)) == end - 24 * MIB


def of_large_chunks() -> Reader:
    return Reader(48 * MIB, wide_bytes=208 * MIB)


def test_scans_of_large_chunks_earn_and_share_the_wide_window():
    assert of_large_chunks().windows([1], 4) == {1: 48}
    assert of_large_chunks().windows([1], 20) == {1: 208}
    assert set(of_large_chunks().windows([1, 2, 3, 4], 200).values()) == {52}
    reader = of_large_chunks()
    asked = [*filter(None, (reader.read(at * MIB, MIB, limit=900 * MIB) for at in range(900)))]
    assert [start for start, _ in asked[1:]] + [900 * MIB] == [end for _, end in asked]


def test_threads_that_take_tensors_in_turn_get_the_wide_window():
    reader = of_large_chunks()
    offsets = [first + 8 * thread + at for first in (0, 64) for at in range(8) for thread in range(8)]
    assert max((reader.read(at * MIB, MIB) or (0, 0))[1] for at in offsets) == (128 + 208) * MIB


def test_threads_that_copy_mapped_tensors_in_order_get_the_shared_window():
    """The loader has touched each tensor before, so the kernel has the pages around their beginnings."""
    reader = Reader(48 * MIB)
    offsets = [first + at for first in range(0, 256, 8) for at in (3, 4, 1, 2, 5, 6)]
    assert max((reader.read(at * MIB, MIB) or (0, 0))[1] for at in offsets) == (254 + 48) * MIB


def test_reads_that_leave_out_half_earn_no_sweep():
    reader = Reader(48 * MIB)
    for at in (at for at in range(4, 2_000) if at % 8 >= 4):
        assert (reader.read(at * MIB, MIB) or (0, 0))[1] <= (at + 8) * MIB


def test_scattered_reads_of_large_chunks_fetch_no_more_ahead():
    starts = random.Random(1).sample(range(1, 8_000), 300)
    every_other_tensor = [at for at in range(4, 2_000) if at % 8 >= 4]
    for offsets in (starts, [first * 500 + at for first in starts[:20] for at in range(40)], every_other_tensor):
        small, large = Reader(48 * MIB), of_large_chunks()
        assert [large.read(at * MIB, MIB) for at in offsets] == [small.read(at * MIB, MIB) for at in offsets]


async def test_python_fetches_in_the_order_of_the_file(nursery):
    starts = []

    async def prefetch(start, _end):
        starts.append(start // MIB)
        await trio.sleep_forever()

    inode, committed = SimpleNamespace(size_bytes=SIZE), SimpleNamespace(prefetch=prefetch, wide_bytes=lambda _: 0)
    engine = SimpleNamespace(native=SimpleNamespace(ahead_bytes=lambda: 96 * MIB), read_ahead_end=lambda _, at: 0)
    readahead = Readahead(Counter(), 256 * MIB, engine)
    nursery.start_soon(readahead.run)
    await trio.testing.wait_all_tasks_blocked()
    for at in (0, MIB):
        readahead.note(SimpleNamespace(ino=1, committed_inode=inode, committed=committed), at, at + MIB, 0, 0)
    await trio.testing.wait_all_tasks_blocked()
    assert starts == [*range(2, 98, 2)]


async def test_python_goes_once_through_the_window_of_a_stream_whose_reads_it_gets(nursery):
    fetched, ends = [], {9 * MIB: 14 * MIB, 12 * MIB: 18 * MIB, 40 * MIB: 0, 5 * MIB: 8 * MIB}

    async def prefetch(start, end):
        fetched.append((start // MIB, end // MIB))

    inode, committed = SimpleNamespace(size_bytes=SIZE), SimpleNamespace(prefetch=prefetch, wide_bytes=lambda _: 0)
    engine = SimpleNamespace(native=SimpleNamespace(ahead_bytes=lambda: 0), read_ahead_end=lambda _, at: ends[at])
    readahead = Readahead(Counter(), 256 * MIB, engine)
    nursery.start_soon(readahead.run)
    for at in ends:
        readahead.note(SimpleNamespace(ino=1, committed_inode=inode, committed=committed), at, at + MIB, 0, 0)
    await trio.testing.wait_all_tasks_blocked()
    assert fetched == [(10, 12), (12, 14), (14, 16), (16, 18), (6, 8)]
