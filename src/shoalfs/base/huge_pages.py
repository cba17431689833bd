"""Large buffers in huge pages, which are used again when nothing refers to them any more.

A disk needs an entry of its scatter list for each contiguous piece of a direct read or write. With ordinary memory
that is one for each page, and a virtual disk is five times as slow by it. Where Linux gives no huge pages, these
buffers are ordinary memory. Pure.
"""

import ctypes
import mmap
import weakref
from contextlib import suppress
from typing import Final

from shoalfs.base.limits import MIB, PUT_LARGE_BYTES_MAX

HUGE_PAGE_BYTES: Final = 2 * MIB
KEPT_BYTES_MAX: Final = 64 * MIB  # by default, of buffers of one size that are not in use; twice that of all sizes
SIZE_BYTES_MAX: Final = PUT_LARGE_BYTES_MAX  # so there are few sizes

_kept_bytes_max: Final = [KEPT_BYTES_MAX]
_unused: Final[dict[int, list[mmap.mmap]]] = {}  # by their number of huge pages; any thread appends and pops
_fewest: Final[dict[int, int]] = {}  # the least length of each of those lists since free_idle()


def buffer(size_bytes: int, at_bytes: int) -> memoryview:
    """Return a buffer that is not cleared, and whose byte at ``at_bytes`` begins a huge page.

    What comes before that byte, and the rest behind the last whole huge page, are small pages, so no memory is wasted.
    Raises OSError.
    """
    assert at_bytes < HUGE_PAGE_BYTES, at_bytes
    pages = (size_bytes - at_bytes) // HUGE_PAGE_BYTES
    unused = _unused.setdefault(pages, [])
    try:
        mapping = unused.pop()
    except IndexError:
        mapping = _mapped(pages)
    _fewest[pages] = min(_fewest.get(pages, 0), len(unused))
    owner = (ctypes.c_ubyte * len(mapping)).from_buffer(mapping)  # all views refer to it
    weakref.finalize(owner, _keep, pages, mapping).atexit = False
    start = _first_huge(mapping) - at_bytes
    return memoryview(owner).cast("B")[start : start + size_bytes]


def keep_at_most(size_bytes: int) -> None:
    """Set the limit on the unused buffers that are kept. Above KEPT_BYTES_MAX, call :func:`free_idle` regularly."""
    _kept_bytes_max[0] = size_bytes


def free_idle() -> None:
    """Free the buffers that were not needed since the last call."""
    for pages, unused in _unused.copy().items():
        del unused[: _fewest.get(pages, 0)]
        _fewest[pages] = len(unused)


def _mapped(pages: int) -> mmap.mmap:
    mapping = mmap.mmap(-1, (pages + 3) * HUGE_PAGE_BYTES, flags=mmap.MAP_PRIVATE)
    with suppress(OSError):  # a kernel without transparent huge pages
        mapping.madvise(mmap.MADV_NOHUGEPAGE)
        mapping.madvise(mmap.MADV_HUGEPAGE, _first_huge(mapping), pages * HUGE_PAGE_BYTES)
    return mapping


def _first_huge(mapping: mmap.mmap) -> int:
    """The offset of the first boundary of a huge page that has room for one before it."""
    return HUGE_PAGE_BYTES + -ctypes.addressof(ctypes.c_char.from_buffer(mapping)) % HUGE_PAGE_BYTES


def _keep(pages: int, mapping: mmap.mmap) -> None:
    if (len(_unused[pages]) + 1) * pages * HUGE_PAGE_BYTES <= _kept_bytes_max[0]:
        _unused[pages].append(mapping)
    sizes = _unused.copy()
    if sum([size * len(kept) for size, kept in sizes.items()]) * HUGE_PAGE_BYTES > 2 * _kept_bytes_max[0]:
        sizes[max(sizes, key=lambda size: (size != pages) * size * len(sizes[size]))].clear()
