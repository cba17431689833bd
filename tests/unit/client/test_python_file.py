"""What the buffer of a file of the Python client fetches."""

import io
import os
import random
from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.limits import KIB, MIB
from shoalfs.client.python_file import PythonFile, buffered

DATA = random.Random(1).randbytes(8 * MIB)


@pytest.fixture
def opened():
    """A buffered file with DATA, and the size of each read that reaches the client."""
    sizes = []

    async def read_at(offset, size):
        sizes.append(size)
        return DATA[offset : offset + size]

    async def read_into(offset, view):
        view[: len(data)] = (data := await read_at(offset, len(view)))
        return len(data)

    async def status():
        return SimpleNamespace(size_bytes=len(DATA))

    async def offer(offset, *, may_ask):
        pass

    file = SimpleNamespace(path="file", read_at=read_at, read_into=read_into, status=status, offer=offer, aclose=status)
    loop = SimpleNamespace(call=trio.run, begin=trio.run, call_or_cancel=trio.run)
    loop.is_inherited = loop.is_current = loop.can_wait = False
    with buffered(PythonFile(file, os.O_RDONLY, lambda: loop), "rb", -1, None, None, None) as layer:
        yield layer, sizes


@pytest.mark.parametrize("size", [100, 30_000, 900_000])
def test_a_read_after_a_seek_fetches_its_own_bytes_at_once(opened, size):
    file, sizes = opened
    file.seek(5 * MIB)
    assert file.read(size) == DATA[5 * MIB :][:size]
    file.seek(MIB)
    assert (file.readinto(into := bytearray(size)), into) == (size, DATA[MIB:][:size])
    assert sizes == [max(size, 4 * KIB)] * 2


def test_a_stream_of_lines_soon_fills_the_whole_buffer(opened):
    file, sizes = opened
    assert b"".join(file) == DATA
    assert len(sizes) <= len(DATA) // MIB + 4


def test_any_calls_give_what_a_file_in_memory_gives(opened):
    chance, files = random.Random(2), (opened[0], io.BytesIO(DATA))
    for _ in range(300):
        size = chance.choice((0, 1, 5_000, 200_000, 3 * MIB))
        name, *arguments = chance.choice(
            (("read", size), ("read", size), ("readline",), ("seek", chance.randrange(9 * MIB)), ("tell",), ("read",))
        )
        ours, expected = (getattr(file, name)(*arguments) for file in files)
        assert ours == expected
