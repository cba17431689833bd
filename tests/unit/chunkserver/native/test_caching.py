"""Which reads of the native threads bypass the page cache (chunkserver/native/caching.h)."""

import ctypes
import random

import pytest

from harness.native.pure_c import compiled
from shoalfs.base.limits import KIB, MIB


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
