"""Real mounts in a small pool. tests/long_runs/full_pool.py writes twenty times its size."""

import errno
import mmap
import os
from contextlib import suppress

import pytest

from harness.cluster import require_fuse
from harness.waits import wait_until
from harness.workloads.churn import small_cluster
from shoalfs.base.limits import MIB

pytestmark = pytest.mark.long


def refused(call, *arguments) -> None:
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        call(*arguments)


def fill(path) -> None:
    for size_bytes in (MIB, MIB // 16):
        with open(path, "ab", buffering=0) as file, suppress(OSError):
            for _ in range(100):
                file.write(bytes(size_bytes))


def test_pool_full_of_files_reports_each_refusal_and_takes_writes_after_a_removal():
    require_fuse()
    with small_cluster(48 * MIB, "--nodes", "1") as cluster, cluster.unhung(300):
        (path := cluster.point / "file").write_bytes(old := b"o" * MIB)
        fill(cluster.point / "ballast")
        with open(path, "r+b", buffering=0) as file, mmap.mmap(file.fileno(), MIB) as mapped:
            mapped[:] = b"n" * MIB
            refused(mapped.flush)
        descriptor = os.open(path, os.O_RDWR | os.O_DIRECT)
        refused(os.write, descriptor, mmap.mmap(-1, MIB))
        os.close(descriptor)
        assert path.read_bytes() == old

        def adds_up() -> bool:
            (pool,) = cluster.status()["pools"]
            return pool["space"] and pool["space"]["files_bytes"] == pytest.approx(pool["used_bytes"], rel=0.05)

        wait_until(adds_up, "files have all the space")
        refused(path.write_bytes, b"n" * 20 * MIB)  # the mount and the leader now expect that no room comes free
        (cluster.point / "ballast").unlink()
        (path := cluster.point / "new").write_bytes(new := b"n" * 20 * MIB)
        assert path.read_bytes() == new
