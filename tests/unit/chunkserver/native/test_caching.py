"""Which reads of the native threads bypass the page cache (chunkserver/native/caching.h)."""

import ctypes
import mmap
import os
import random

import pytest

from harness.in_process.gated_server import gated_server
from harness.native.pure_c import compiled
from shoalfs.base.limits import KIB, MIB
from shoalfs.chunkserver.client.messages import GET, GET_MANY, GetChunk, GetChunks


class Disk:
    def __init__(self, library):
        self._library, self._state = library, ctypes.create_string_buffer(MIB)

    def is_direct(self, chunk, at_s, is_large=False):
        hashed = ctypes.c_uint64(random.Random(chunk).getrandbits(64))
        return self._library.caching_bypasses(self._state, hashed, is_large, ctypes.c_int64(at_s))

    def takes(self, ms, size=110 * KIB, times=40):
        for _ in range(times):
            self._library.caching_note(self._state, ctypes.c_uint64(size), ctypes.c_int64(int(ms * 1e6)))


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    library = compiled(tmp_path_factory.mktemp("caching"), "chunkserver/native/caching.c")
    library.caching_bypasses.restype = ctypes.c_bool
    return library


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("start_s", [0, 16_380, 10**8])
def test_quick_disk_caches_only_what_is_read_again_soon(library, is_large, start_s):
    disk = Disk(library)
    disk.takes(0.2)
    disk.takes(5, 4 * MIB)
    disk.takes(50, times=5)
    assert [disk.is_direct(7, start_s + at_s, is_large) for at_s in (0, 5, 600, 600)] == [True, False, True, False]


def test_slow_disk_caches_small_chunks_and_second_reads_until_it_is_quick_again(library):
    disk = Disk(library)
    disk.takes(8)
    assert sum(disk.is_direct(chunk, 0) for chunk in range(640)) == 10
    assert [disk.is_direct(1_000, at_s, is_large=True) for at_s in (0, 600)] == [True, False]
    disk.takes(0.2, times=20)
    assert all(disk.is_direct(chunk, 0) for chunk in range(2_000, 2_100))


def cached_bytes(segments):
    total = 0
    for path in segments.iterdir():
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as pages:
            flags = ctypes.create_string_buffer(len(pages) // mmap.PAGESIZE + 1)
            address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(pages)))
            assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(len(pages)), flags) == 0
            total += mmap.PAGESIZE * sum(flag & 1 for flag in flags.raw)
    return total


def make_cold(segments):
    for path in segments.iterdir():
        with open(path, "rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if cached_bytes(segments):
        pytest.skip("this filesystem keeps its files in memory")


async def test_cold_chunks_are_read_directly_alone_and_together(tmp_path):
    """They are fewer reads than it takes to find a disk slow."""
    rng, segments = random.Random(1), tmp_path / "1/segments"
    async with gated_server(tmp_path, segment_bytes_max=MIB) as server:
        chunks = {chunk: server.put(chunk, rng.randint(1, 30_000)) for chunk in range(1, 100)}
        chunks[100] = server.put(100, 110 * KIB)
        make_cold(segments)
        assert (await server.ask(GET, GetChunk(1, 100, 0, 110 * KIB)))[1] == chunks[100]
        assert cached_bytes(segments) == 0
        many = rng.sample(range(1, 100), 99)
        assert (await server.ask(GET_MANY, GetChunks(1, (*many, 200))))[1] == b"".join(map(chunks.get, many))
        assert cached_bytes(segments) == 0
        assert server.count("native_gets") == 100


async def test_damage_fails_one_of_the_chunks_that_are_read_directly(tmp_path):
    async with gated_server(tmp_path) as server:
        chunks = [server.put(chunk, 20_000) for chunk in (1, 2, 3, 4)]
        segment = tmp_path / "1/segments/00000001.open"
        os.pwrite(fd := os.open(segment, os.O_WRONLY), b"damage", 24 * KIB + 10_000)
        os.close(fd)
        os.truncate(segment, 72 * KIB + 10_000)
        make_cold(tmp_path / "1/segments")
        assert (await server.both(GET_MANY, GetChunks(1, (1, 2, 3, 4))))[1] == chunks[0] + chunks[2]
