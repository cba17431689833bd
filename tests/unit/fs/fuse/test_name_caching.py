"""When a process of a mount begins an epoch, which detaches the mounts inside it."""

import os
import struct
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shoalfs.fs.base.root import Root
from shoalfs.fs.fuse import name_caching
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.handover.records import Records, Table
from shoalfs.process.config import MountTable
from shoalfs.process.system import memory_file

LONG = 300_000


@pytest.fixture
def held():
    with open(memory_file("records")) as memory, closing(Records(memory.fileno())) as records:
        yield SimpleNamespace(mounted=None, keeps_names=Table(records, "names", int, bool))


def begins_epoch(held, timeout_ms, minor=44):
    kernel, core = KernelCache(), Mock(**{"session.ttl_ms": 20_000, "metadata.replies.names.timeout_s": 0})
    with open(memory_file("device")) as device:
        kernel.attach(device.fileno(), int)
        init = struct.pack("=II", 7, minor)
        name_caching.begin(MountTable(entry_timeout_ms=timeout_ms), kernel, core, held, Root(), init)
        held.mounted = object()
        assert (kernel.is_recent(), kernel.keeps_names) == (minor >= 44, timeout_ms == LONG)
        return os.fstat(device.fileno()).st_size > 0


def test_successor_invalidates_only_names_with_long_timeouts(held):
    found = [begins_epoch(held, timeout_ms) for timeout_ms in (None, None, LONG, 250, None)]
    assert found == [False, False, True, True, False]


@pytest.mark.parametrize(("flags2", "is_used"), [(None, False), (~8 & 0xFFFF, False), (8, True)])
def test_only_a_kernel_that_announces_it_is_told_to_expire_names(flags2, is_used):
    """Any other would take the notification for an invalidation, and detach mounts."""
    core = Mock(**{"session.ttl_ms": 20_000, "metadata.replies.names.timeout_s": 0})
    init = struct.pack("=IIII", 7, 38, 0, 0) + (b"" if flags2 is None else struct.pack("=I", flags2))
    name_caching.begin(MountTable(), KernelCache(), core, None, Root(), init)
    assert bool(core.metadata.replies.names.start.call_args.kwargs["expire_early"]) == is_used
