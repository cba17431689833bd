"""Arranges a record's bytes for a write with O_DIRECT, past the page cache.

The kernel then takes the bytes from the caller's memory. Each buffer must begin at a page boundary, in memory and in
the file, and be whole pages long. A received chunk lies so (base/buffers.py). The head of its record and the
end of its last page do not, and are copied. So are the chunks of a batch, which arrive without gaps.
"""

from collections.abc import Sequence
from typing import Final

from shoalfs.base.buffers import Buffer, aligned, is_aligned
from shoalfs.base.huge_pages import SIZE_BYTES_MAX
from shoalfs.base.limits import KIB, PAGE_BYTES
from shoalfs.transport.carriers.payloads import gather

_COPIED_BYTES_MAX: Final = 64 * KIB  # of one record; beyond, a write through the page cache is cheaper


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


def in_one_buffer(buffers: Sequence[Buffer]) -> memoryview:
    """A copy in huge pages. The page cache would copy them too, and into memory that it has to allocate first."""
    size_bytes = sum(map(len, buffers))
    return gather(buffers, aligned(max(size_bytes, SIZE_BYTES_MAX))[:size_bytes])  # one size, so that it is reused


def _joined(loose: Sequence[memoryview], size_bytes: int) -> list[memoryview]:
    return [gather(loose, aligned(size_bytes))] if size_bytes else []
