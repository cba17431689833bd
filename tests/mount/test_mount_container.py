"""A mount whose process is in a container with process numbers of its own, as storage drivers of clusters are."""

import os
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.users import run_as

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a process namespace and other users take root")


@pytest.fixture
def outside(cluster: Cluster, mnt: Path):
    """The directory of the test, on a mount that cannot see the processes that use it."""
    yield cluster.mount("contained", own_pids=True) / mnt.name
    cluster.umount("contained")


def test_supplementary_groups_count_and_others_are_refused(mnt: Path, outside: Path):
    (mnt / "f").write_text("for the group")
    (mnt / "d").mkdir()
    for name, mode in (("f", 0o640), ("d", 0o770)):
        os.chown(mnt / name, 0, 3000)
        (mnt / name).chmod(mode)
    assert run_as(lambda: (outside / "f").read_text(), uid=1000, gid=1000, groups=[3000]) == "for the group"
    run_as(lambda: (outside / "d" / "made").touch(), uid=1000, gid=1000, groups=[3000])
    assert (os.stat(mnt / "d" / "made").st_uid, os.stat(mnt / "d" / "made").st_gid) == (1000, 1000)
    for refused in (lambda: (outside / "f").read_text(), lambda: (outside / "d" / "other").touch()):
        with pytest.raises(PermissionError):
            run_as(refused, uid=1000, gid=1000, groups=[3001])
    with pytest.raises(PermissionError):
        run_as(lambda: (outside / "f").write_text("x"), uid=1000, gid=1000, groups=[3000])
