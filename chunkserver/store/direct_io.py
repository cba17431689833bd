"""Arranges a record's bytes for a write with O_DIRECT, past the page cache.

The kernel then takes the bytes from the caller's memory. Each buffer must begin at a page boundary, in memory and in
the file, and be whole pages long. A received chunk lies so (base/buffers.py). The head of its record and the
end of its last page do not, and are copied. So are the small chunks of a batch, which arrive without gaps.
"""

from collections.abc import Sequence
from typing import Final

from shoalfs.base.buffers import Buffer, aligned, is_aligned
from shoalfs.base.limits import DIRECT_BYTES_MIN, KIB, MIB, PAGE_BYTES, PUT_MANY_BYTES_MAX
from shoalfs.transport.native.payloads import gather

_COPIED_BYTES_MAX: Final = 128 * KIB  # of one write; beyond, one through the page cache is cheaper
_BATCH_BYTES: Final = PUT_MANY_BYTES_MAX + MIB  # with the heads of its records


def in_pages(buffers: Sequence[Buffer]) -> list[memoryview] | None:
    """The bytes of ``buffers``, which are whole pages together, as buffers for a direct write. None if that would take
    much copying."""
    pieces: list[memoryview] = []
    loose: list[memoryview] = []  # not in ``pieces`` yet, and to be copied
    loose_bytes = copied_bytes = 0
    for buffer in buffers:
        view = memoryview(buffer).cast("B")
        whole = len(view) // PAGE_BYTES * PAGE_BYTES
        if whole and loose_bytes % PAGE_BYTES == 0 and is_aligned(view):
            pieces += [*_joined(loose, loose_bytes), view[:whole]]
            loose, loose_bytes, view = [], 0, view[whole:]
        loose.append(view)
        loose_bytes += len(view)
        copied_bytes += len(view)
        if copied_bytes > _COPIED_BYTES_MAX:
            return None
    assert loose_bytes % PAGE_BYTES == 0, loose_bytes
    return [*pieces, *_joined(loose, loose_bytes)]


def lie_in_pages(sizes_bytes: Sequence[int]) -> bool:
    """Whether chunks that have arrived without gaps can be written from where they are."""
    return min(sizes_bytes) >= DIRECT_BYTES_MIN and not any(size % PAGE_BYTES for size in sizes_bytes)


def in_one_buffer(buffers: Sequence[Buffer]) -> memoryview:
    """A copy in huge pages. The page cache would copy them too, and into memory that it has to allocate first."""
    size_bytes = sum(map(len, buffers))
    return gather(buffers, aligned(max(size_bytes, _BATCH_BYTES))[:size_bytes])  # one size, so that it is reused


def _joined(loose: Sequence[memoryview], size_bytes: int) -> list[memoryview]:
    return [gather(loose, aligned(size_bytes))] if size_bytes else []
