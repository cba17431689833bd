"""Threads and budgets follow the limits of the cgroup, and of those above it."""

import os

import pytest

from shoalfs.base import machine_processors
from shoalfs.base.limits import MIB
from shoalfs.base.machine_memory import machine_bytes, total_bytes
from shoalfs.fs.fuse import mount
from shoalfs.process.config import ByteSize, MountTable
from shoalfs.transport.rdma import memory

GIB = 1024 * MIB


def tree(top, own, files):
    for name, text in {"proc/self/cgroup": own, **{f"cgroup/{name}": text for name, text in files.items()}}.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(f"{text}\n")
    return f"{top}/proc", f"{top}/cgroup"


@pytest.mark.parametrize(
    ("own", "files", "expected"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000"}, None),
        ("0::/a/b", {"a/b/cpu.max": "800000 100000", "a/cpu.max": "250000 100000", "c/cpu.max": "1 100000"}, 3),
        ("0::/", {"cpu.max": "10000 100000"}, 1),
        ("4:cpu,cpuacct:/pod", {"cpu/cpu.cfs_quota_us": 200_000, "cpu/cpu.cfs_period_us": 100_000}, 2),
        ("4:cpu:/\n3:cpuset:/a", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100_000}, None),
    ],
)
def test_quota_is_the_least_of_all_levels(tmp_path, own, files, expected):
    assert machine_processors.quota(*tree(tmp_path, own, files)) == expected


@pytest.mark.parametrize(
    ("own", "files", "expected"),
    [
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 9 * MIB, "a/memory.current": MIB}, 9 * MIB),
        ("2:memory:/", {"memory/memory.limit_in_bytes": 1 << 62}, machine_bytes()),
    ],
)
def test_total_memory_is_the_least_limit(tmp_path, own, files, expected):
    assert total_bytes(*tree(tmp_path, own, files)) == expected


def test_mount_in_a_small_container_on_a_large_machine_is_small(monkeypatch):
    def sizes(quota, limit_bytes, **table):
        monkeypatch.setattr(machine_processors, "quota", lambda: quota)
        monkeypatch.setattr(mount, "_total_bytes", lambda: limit_bytes)
        options = mount.MountOptions("/mnt", MountTable(**table))
        budget = options.budget
        return options.receivers, options.recorder_bytes // MIB, budget.cache_bytes // MIB, budget.dirty_bytes // MIB

    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(128))
    assert sizes(None, 1024 * GIB)[:3] == (8, 256, 256)
    assert sizes(4, 1024 * GIB)[:3] == (2, 32, 256)
    assert sizes(None, GIB)[1] == 64
    assert sum(sizes(None, 512 * MIB)[1:]) < 200
    assert sizes(None, 100 * MIB, cache_bytes=ByteSize(90 * MIB), dirty_bytes=ByteSize(80 * MIB))[2:] == (90, 80)


def test_rdma_locks_a_quarter_of_the_limit(monkeypatch):
    monkeypatch.setattr(memory, "total_bytes", lambda: GIB)
    assert 250 * MIB < memory.blocks_of_machine() * memory.BLOCK_BYTES <= 256 * MIB
