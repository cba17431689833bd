"""The memory that a process uses for verbs: slabs, in huge pages if there are any, divided into equal blocks.

A block serves one connection; the constants of this module are its layout. Pages take memory only when they are first
touched or registered, so blocks that were never used cost only address space. A slab is added when all
blocks are taken, and stays.
"""

import ctypes
import logging
import mmap
from contextlib import suppress
from typing import Final, NamedTuple

from shoalfs.base.limits import (
    KIB,
    MIB,
    RDMA_BULK_SLOT_BYTES,
    RDMA_BULK_SLOTS,
    RDMA_CREDITS,
    RDMA_MESSAGE_BYTES,
)
from shoalfs.base.machine_memory import machine_bytes, total_bytes

log = logging.getLogger("shoal.transport.rdma")

SEND_SLOTS: Final = 2 * RDMA_CREDITS  # more than credits: a slot is free only after a completion, and few are signalled
RECEIVE_AT: Final = 0
SEND_AT: Final = RECEIVE_AT + RDMA_CREDITS * RDMA_MESSAGE_BYTES
IN_AT: Final = SEND_AT + SEND_SLOTS * RDMA_MESSAGE_BYTES
OUT_AT: Final = IN_AT + RDMA_BULK_SLOTS * RDMA_BULK_SLOT_BYTES
BULK_BYTES: Final = RDMA_BULK_SLOTS * RDMA_BULK_SLOT_BYTES
BLOCK_BYTES: Final = -(-(OUT_AT + BULK_BYTES) // (64 * KIB)) * 64 * KIB
SLAB_BLOCKS: Final = 128
_BLOCKS_MIN: Final = 16
_HUGE_PAGE_BYTES: Final = 2 * MIB
_MAP_HUGETLB: Final = 0x40000
_MAP_HUGE_2MB: Final = 21 << 26  # otherwise the default size, which may be larger than a slab
_MEMORY_SHARE: Final = 4  # one process takes at most one of this many bytes


class Block(NamedTuple):
    """One block of a slab. ``view`` is its memory, which begins at ``address``."""

    number: int
    view: memoryview
    address: int


def blocks_of_machine() -> int:
    """How many blocks a process may have. Registered memory is locked, so it gets only a share of the machine's, or of
    its cgroup's limit."""
    total = total_bytes()
    return max(SLAB_BLOCKS if total == machine_bytes() else _BLOCKS_MIN, total // _MEMORY_SHARE // BLOCK_BYTES)


class Pool:
    """A pool of at most ``blocks_max`` blocks; by default as many as suit the machine.

    ``huge``: whether the last slab has huge pages.

    Invariant: a block is either taken or in ``_free``, once.
    """

    def __init__(self, blocks_max: int | None = None) -> None:
        self.blocks_max: Final = blocks_max or blocks_of_machine()
        self.huge = False
        self._places: list[tuple[memoryview, int]] = []  # by number: view and address; the view keeps its slab mapped
        self._free: list[int] = []
        self._add_slab()

    def _add_slab(self) -> None:
        first = len(self._places)
        count = min(SLAB_BLOCKS, self.blocks_max - first)
        self.huge, slab = _map(-(-count * BLOCK_BYTES // _HUGE_PAGE_BYTES) * _HUGE_PAGE_BYTES)
        address, view = ctypes.addressof(ctypes.c_char.from_buffer(slab)), memoryview(slab)
        self._places += [
            (view[at : at + BLOCK_BYTES], address + at) for at in range(0, count * BLOCK_BYTES, BLOCK_BYTES)
        ]
        self._free += reversed(range(first, first + count))

    @property
    def is_half_taken(self) -> bool:
        return 2 * (len(self._places) - len(self._free)) > self.blocks_max

    def take(self) -> Block | None:
        """A block, or None if all are taken and there can be no more."""
        if not self._free and len(self._places) < self.blocks_max:
            try:
                self._add_slab()
            except OSError as error:
                log.warning("no more memory for RDMA: %s", error)
        if not self._free:
            return None
        number = self._free.pop()
        return Block(number, *self._places[number])

    def give_back(self, block: Block) -> None:
        """Return a block. Its queue pair is destroyed, so nothing writes to it any more."""
        assert block.number not in self._free, block.number
        self._free.append(block.number)


def _map(size_bytes: int) -> tuple[bool, mmap.mmap]:
    """Map memory, and return whether it has huge pages, with the mapping.

    It has if the administrator has reserved enough. Otherwise the kernel joins ordinary pages if it can.
    """
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    huge = True
    try:
        mapping = mmap.mmap(-1, size_bytes, flags=flags | _MAP_HUGETLB | _MAP_HUGE_2MB)
    except OSError as error:
        log.debug("no huge pages for RDMA: %s", error)
        huge = False
        mapping = mmap.mmap(-1, size_bytes, flags=flags)
        with suppress(OSError):  # a kernel that cannot join pages
            mapping.madvise(mmap.MADV_HUGEPAGE)
    mapping.madvise(mmap.MADV_DONTFORK)  # a child's copy-on-write would take pages from under the device
    return huge, mapping
