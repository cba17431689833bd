"""The memory for verbs grows with the connections, up to a share of the machine's."""

import ctypes
import errno
import mmap
import os
from itertools import pairwise

import pytest

from shoalfs.base.limits import MIB
from shoalfs.transport.rdma import memory
from shoalfs.transport.rdma.memory import BLOCK_BYTES, SLAB_BLOCKS, Pool


@pytest.mark.parametrize(("machine_gib", "blocks"), [(1, SLAB_BLOCKS), (4, 234), (20, 1_170)])
def test_blocks_are_bounded_by_the_memory_of_the_machine(monkeypatch, machine_gib, blocks):
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": machine_gib * 1024, "SC_PAGE_SIZE": MIB}.get)
    pool = Pool()
    taken = list(iter(pool.take, None))
    assert len(taken) == blocks
    assert all(later - earlier >= BLOCK_BYTES for earlier, later in pairwise(sorted(b.address for b in taken)))
    taken[-1].view[:4] = b"last"
    assert ctypes.string_at(taken[-1].address, 4) == b"last"
    pool.give_back(taken[5])
    assert pool.take().address == taken[5].address


def test_slab_that_cannot_be_mapped_refuses_one_connection(monkeypatch):
    def no_memory(size_bytes):
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    pool = Pool(SLAB_BLOCKS + 1)
    assert all(pool.take() for _ in range(SLAB_BLOCKS))
    with monkeypatch.context() as short:
        short.setattr(memory, "_map", no_memory)
        assert pool.take() is None
    assert pool.take() is not None


def test_huge_pages_are_of_2_mib_whatever_the_default_size_is(monkeypatch):
    asked = []

    def record(descriptor, size_bytes, flags):
        asked.append(flags)
        return real(descriptor, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)

    real = mmap.mmap
    monkeypatch.setattr(mmap, "mmap", record)
    assert Pool().huge
    assert [1 << (flags >> 26 & 0x3F) for flags in asked] == [2 * MIB]  # MAP_HUGE_SHIFT and MAP_HUGE_MASK of mmap(2)
