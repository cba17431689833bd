"""Names that the kernel caches although the mount does not invalidate them, which is the default.

Each change meets a directory of its own, because the first recall pauses the caching there.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.faults.held import Held, needs_resend
from harness.waits import wait_until
from harness.workloads import races
from mount.test_mount_uncached_names import looked_up_natively

EXPIRING = "receivers=8"
CHANGES = {
    "unlink": lambda top: (top / "f").unlink(),
    "rename": lambda top: (top / "f").rename(top / "g"),
    "replace": lambda top: (top / "e").rename(top / "f"),
    "rename directory": lambda top: (top / "d").rename(top / "g"),
    "rmdir": lambda top: (top / "d").rmdir(),
}


@pytest.fixture
def expiring(cluster: Cluster, mnt: Path) -> Iterator[Path]:
    yield cluster.mount("expiring", EXPIRING) / mnt.name
    cluster.umount("expiring")


def fill(top: Path) -> None:
    (top / "d").mkdir(parents=True)
    (top / "e").touch()
    (top / "f").touch()


def inodes(top: Path) -> dict[str, int]:
    """By lookups alone."""
    return {name: (top / name).lstat().st_ino for name in "defg" if os.path.lexists(top / name)}


def lease(cluster: Cluster, top: Path) -> None:
    def is_leased() -> bool:
        before = cluster.counters()["questions"]
        inodes(top)
        return cluster.counters()["questions"] == before

    wait_until(is_leased, "all names are leased")


def test_kernel_caches_names(cluster: Cluster, mnt: Path):
    fill(mnt)
    there = cluster.mount("expiring", EXPIRING) / mnt.name
    lease(cluster, there)
    for _ in range(1000):
        (there / "f").stat()
    cluster.umount("expiring")
    assert looked_up_natively(cluster, "expiring") < 300


@pytest.mark.release
@pytest.mark.parametrize("by_listing", [False, True])
def test_change_is_seen_when_it_returns(cluster: Cluster, mnt: Path, expiring: Path, by_listing: bool):
    for name, change in CHANGES.items():
        fill(mnt / name)
        lease(cluster, expiring / name)
        assert os.listdir(expiring / name) if by_listing else inodes(expiring / name)
        change(mnt / name)
        assert inodes(expiring / name) == inodes(mnt / name), name


@pytest.mark.release
@pytest.mark.parametrize("target", ["from/g", "to/g"])
def test_name_keeps_no_timeout_from_before_its_rename(cluster: Cluster, mnt: Path, expiring: Path, target: str):
    for name in ("from", "to"):
        fill(mnt / name)
        lease(cluster, expiring / name)
    (expiring / "from/f").rename(expiring / target)
    (mnt / target).unlink()
    assert not (expiring / target).exists()


def test_inner_mount_outlasts_recalls(cluster: Cluster, mnt: Path, expiring: Path):
    fill(mnt)
    subprocess.run(["mount", "-t", "tmpfs", "inner", expiring / "d"], check=True)
    try:
        (expiring / "d/kept").touch()
        for number in range(40):  # so many that the whole directory is recalled
            os.listdir(expiring)
            (mnt / f"{number}").touch()
        (mnt / "f").unlink()
        assert os.listdir(expiring / "d") == ["kept"]
    finally:
        subprocess.run(["umount", expiring / "d"], check=True)


def test_inner_mount_outlasts_the_recall_of_its_own_name(cluster: Cluster, mnt: Path, expiring: Path):
    """The leader recalls the name before it finds that the directory is not empty."""
    fill(mnt / "d")
    subprocess.run(["mount", "-t", "tmpfs", "inner", expiring / "d"], check=True)
    try:
        (expiring / "d/kept").touch()
        with pytest.raises(OSError, match="not empty"):
            (mnt / "d").rmdir()
        assert os.listdir(expiring / "d") == ["kept"]
    finally:
        subprocess.run(["umount", expiring / "d"], check=True)


@needs_resend
def test_container_keeps_its_volume_through_recalls_and_a_takeover(cluster: Cluster, mnt: Path):
    fill(mnt / "image")
    fill(mnt / "data")
    script = 'mount --bind "$0/data" "$0/image/d" && ls -m "$0/image/d" && read -r _ && echo 1 >"$0/image/d/result"'
    with Held(cluster) as held:
        command = ["unshare", "--mount", "sh", "-c", script, held.point / mnt.name]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
            assert job.stdout.readline() == b"d, e, f\n"
            (mnt / "data/f").rename(mnt / "data/g")
            held.kill()
            job.communicate(b"\n")
    assert (os.listdir(mnt / "image/d"), (mnt / "data/result").read_text()) == ([], "1\n")


@pytest.mark.release
@pytest.mark.parametrize("words", [[], ["starved"]])
def test_mounts_that_change_each_others_names_go_on(cluster: Cluster, mnt: Path, expiring: Path, words: list[str]):
    """Each holds the directory's lock while it waits for the other, so an invalidation of a name would deadlock."""
    other = cluster.mount("expiring2", EXPIRING) / mnt.name
    try:
        commands = [
            [sys.executable, "-I", races.__file__, here, there, "1", *words, "SharedNames"]
            for here, there in ((expiring, other), (other, expiring))
        ]
        running = [subprocess.Popen(one, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) for one in commands]
        said = [one.communicate()[0] for one in running]
    finally:
        cluster.umount("expiring2")
    assert [one.returncode for one in running] == [0, 0], said
