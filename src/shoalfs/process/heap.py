"""The heap of a server that moves chunks, or large log entries."""

from typing import Final

from shoalfs.base import huge_pages
from shoalfs.base.libc import libc
from shoalfs.base.limits import MIB

KEPT_BYTES: Final = 64 * MIB

_TRIM_THRESHOLD: Final = -1  # of mallopt(3): so much free memory is kept at the end of the heap
_INT_MAX: Final = 2**31 - 1
_SETTINGS: Final = {
    -3: 16 * MIB,  # M_MMAP_THRESHOLD: smaller buffers are in the heap
    # M_ARENA_MAX: each further heap would keep as much free memory again. Threads hardly wait for this one: native ones
    # reuse their large buffers, and glibc has a cache of small ones for each thread.
    -8: 1,
}


def reuse_large_buffers(kept_bytes: int = KEPT_BYTES) -> None:
    """Have glibc keep freed buffers for the next ones. It would return them to the kernel, and faulting their pages in
    again costs more than copying the bytes. Does nothing with other C libraries."""
    huge_pages.keep_at_most(min(kept_bytes, huge_pages.KEPT_BYTES_MAX))
    mallopt = getattr(libc, "mallopt", None)
    if mallopt is not None:
        for parameter, value in {**_SETTINGS, _TRIM_THRESHOLD: min(kept_bytes, _INT_MAX)}.items():
            mallopt(parameter, value)


def give_back() -> None:
    """Have glibc return the free pages of the heap to the kernel. Does nothing with other C libraries."""
    malloc_trim = getattr(libc, "malloc_trim", None)
    if malloc_trim is not None:
        malloc_trim(0)
