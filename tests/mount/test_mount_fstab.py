"""Lines of fstab(5) that are carried out more than once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster import COMMAND_S, Cluster
from shoalfs.host import mountinfo

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mount(8) takes root")


def mount_line(cluster: Cluster, point: Path) -> subprocess.CompletedProcess[str]:
    """What mount(8) runs for a line of fstab."""
    (source,) = [mount.mds for mount in mountinfo.mounts() if mount.point == str(cluster.point)]
    helper = Path(sys.executable).with_name("mount.shoal")
    return subprocess.run(
        [helper, ",".join(source), point, "-o", "rw,_netdev"],
        env={**os.environ, "SHOAL_STATE": str(cluster.state)},
        capture_output=True,
        text=True,
        timeout=COMMAND_S,
        check=False,
    )


def mounts_at(point: Path) -> list[str]:
    return [mount.fstype for mount in mountinfo.mounts() if mount.point == str(point)]


def test_what_is_mounted_already_is_mounted_once(cluster: Cluster, mnt: Path):
    """`mount -a` a second time."""
    point = cluster.root / "line"
    point.mkdir()
    try:
        for _ in range(2):
            done = mount_line(cluster, point)
            assert done.returncode == 0, done.stderr
        assert mounts_at(point) == ["fuse.shoalfs"]
    finally:
        cluster.run("umount", point)
        point.rmdir()
