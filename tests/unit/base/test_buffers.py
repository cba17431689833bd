"""Where buffers begin, and that one is used again only when nothing refers to it."""

import ctypes

import pytest

from shoalfs.base import huge_pages
from shoalfs.base.buffers import aligned, is_aligned
from shoalfs.base.limits import MIB


def address(view):
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


@pytest.mark.parametrize("size", [1, 2 * MIB - 1, 2 * MIB, 4 * MIB - 1, 4 * MIB + 4096, 8 * MIB + 4096, 9 * MIB])
@pytest.mark.parametrize("at", [0, 77, MIB])
def test_a_buffer_has_its_size_and_its_page(size, at):
    view = aligned(at + size, at)
    view[:] = bytes(at + size)
    assert is_aligned(view[at:])


def test_memory_is_used_again_only_after_its_last_view():
    first = aligned(4 * MIB)
    place, part = address(first), first[5:10].toreadonly()
    del first
    other = aligned(4 * MIB)
    assert address(other) != place
    del part
    assert address(aligned(4 * MIB)) == place


def test_unused_memory_is_bounded():
    views = [aligned(4 * MIB) for _ in range(100)]
    del views
    assert len(huge_pages._unused[2]) * 4 * MIB == huge_pages.KEPT_BYTES_MAX


def test_unused_memory_of_many_sizes_is_bounded():
    views = [aligned(mib * MIB) for mib in range(4, 33, 4) for _ in range(10)]
    del views
    kept_bytes = sum(pages * len(kept) for pages, kept in huge_pages._unused.items()) * huge_pages.HUGE_PAGE_BYTES
    assert huge_pages.KEPT_BYTES_MAX <= kept_bytes <= 2 * huge_pages.KEPT_BYTES_MAX


def test_only_buffers_that_stayed_unused_are_freed(monkeypatch):
    monkeypatch.setattr(huge_pages, "_kept_bytes_max", [256 * MIB])
    for count, kept in ((40, 40), (10, 10), (0, 0)):
        views = [aligned(6 * MIB) for _ in range(count)]
        del views
        huge_pages.free_idle()
        assert len(huge_pages._unused[3]) == kept
