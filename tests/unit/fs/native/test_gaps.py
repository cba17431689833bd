"""The readahead between the pieces of a file that is read in any order (fs/native/read/gaps.h)."""

import ctypes
import random

import pytest

from harness.native.pure_c import compiled
from shoalfs.base.limits import KIB, MIB

GIB, WINDOW = 1024 * MIB, 48 * MIB


class Reading(ctypes.Structure):
    _fields_ = (("fields", ctypes.c_uint64 * 9),)


class Three(ctypes.Structure):
    """Both struct advice and struct gap."""

    _fields_ = (("fields", ctypes.c_uint64 * 3),)


@pytest.fixture(scope="module")
def gaps_of(tmp_path_factory):
    """The ranges that are advised for these reads, each with the room that it needs."""
    library = compiled(tmp_path_factory.mktemp("gaps"), "fs/native/read/gaps.c", "fs/engine/readahead.c")
    library.readahead_advise.restype = library.gaps_advise.restype = Three

    def gaps_of(reads, size, shared_bytes=WINDOW, room_bytes=4 * GIB):
        streams, gaps, found = ctypes.create_string_buffer(MIB), ctypes.create_string_buffer(MIB), []
        for offset, length in reads:
            read = ctypes.byref(Reading((1, offset, offset + length, size, 256 * MIB, shared_bytes)))
            library.readahead_advise(streams, read)
            start, end, room = library.gaps_advise(gaps, streams, read, ctypes.c_uint64(room_bytes)).fields
            assert start <= end <= size
            found += [(start, end, room)] * (start < end)
        return found

    return gaps_of


def tensors(numbers, mib=8, stride_mib=8):
    return [((number * stride_mib + at) * MIB, MIB) for number in numbers for at in range(mib)]


def total(gaps):
    return sum(end - start for start, end, _ in gaps)


@pytest.mark.parametrize("seed", range(5))
def test_tensors_in_any_order_are_mostly_asked_for_before_their_turn(gaps_of, seed):
    order = random.Random(seed).sample(range(128), 128)
    early = gaps_of(tensors(order[:64]), GIB)
    assert sum(any(start <= (8 * number + 4) * MIB < end for start, end, _ in early) for number in order[64:]) >= 50
    assert total(gaps_of(tensors(order), GIB)) < GIB
    assert max(room for *_, room in early) <= GIB // 2 + 5 * WINDOW


def test_a_second_pass_is_read_ahead_again(gaps_of):
    reads = tensors(random.Random(1).sample(range(48), 48))
    assert total(gaps_of(reads * 2, 384 * MIB)) > 1.8 * total(gaps_of(reads, 384 * MIB)) > 0


def test_other_readers_get_no_gaps(gaps_of):
    rng = random.Random(1)
    pages = [(rng.randrange(GIB // 4096 - 256) * 4096, size) for size in (4 * KIB, 128 * KIB, MIB) for _ in range(300)]
    a_slice_of_each = tensors(range(64), 8, 16)
    a_few_records = tensors(rng.sample(range(1_024), 50))
    assert gaps_of(pages, GIB) == gaps_of(a_slice_of_each, GIB) == gaps_of(tensors(range(128)), GIB) == []
    assert gaps_of(a_few_records, 8 * GIB) == []


def test_pieces_that_never_meet_get_only_the_advance(gaps_of):
    slices = tensors(random.Random(1).sample(range(128), 128), 8, 16)
    assert 0 < total(gaps_of(slices, 2 * GIB)) < 4.2 * WINDOW


def test_gaps_need_room_and_several_servers(gaps_of):
    reads = tensors(random.Random(1).sample(range(128), 64))
    assert gaps_of(reads, GIB, room_bytes=256 * MIB) == gaps_of(reads, GIB, 16 * MIB) == gaps_of(reads, 9 * GIB) == []
