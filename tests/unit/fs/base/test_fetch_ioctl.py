"""Paths come out of the ioctl's arguments as they went in."""

import random

from shoalfs.fs.base.fetch_ioctl import ARGUMENT_BYTES_MAX, calls, paths_of


def test_paths_of_any_number_and_length_are_shared_out_to_calls_whose_numbers_hold_their_length():
    chance = random.Random(1)
    lengths = [ARGUMENT_BYTES_MAX - 1, *(chance.choice([1, 30, 4095]) for _ in range(500))]
    paths = [bytes(chance.choices(range(1, 256), k=length)) for length in lengths]
    made = list(calls([b"x" * ARGUMENT_BYTES_MAX, *paths]))
    assert [path for _, argument in made for path in paths_of(bytes(argument))] == paths
    assert all((number >> 30, number >> 16 & 0x3FFF) == (1, len(argument)) for number, argument in made)
    assert list(calls([])) == []
