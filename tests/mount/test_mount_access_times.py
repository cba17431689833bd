"""Access times as cleaners use them: what somebody has read lately is spared, on whichever mount that was."""

import os
import subprocess
import time
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.waits import wait_until
from shoalfs.fs.vfs.access_times import ASK_S, SEND_S

DAY_S = 86_400
OLD_S = 90 * DAY_S


def make_old(*paths: Path) -> None:
    for path in paths:
        path.write_text("shard")
        os.utime(path, (time.time() - OLD_S, time.time() - OLD_S - DAY_S))


def unused(directory: Path) -> list[str]:
    """What a cleaner would remove."""
    command = ["find", directory, "-type", "f", "-atime", "+30", "-printf", "%f\n"]
    return sorted(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())


def test_a_cleaner_spares_what_is_read(mnt: Path):
    make_old(mnt / "used", mnt / "forgotten")
    assert unused(mnt) == ["forgotten", "used"]
    before = (mnt / "used").stat()
    assert (mnt / "used").read_text() == "shard"
    # The mount hears within a second of opens that the native extension has answered, long before it tells.
    wait_until(lambda: unused(mnt) == ["forgotten"], "the read is seen", SEND_S / 2)
    after = (mnt / "used").stat()
    assert time.time() - after.st_atime < DAY_S
    assert (after.st_mtime_ns, after.st_ctime_ns) == (before.st_mtime_ns, before.st_ctime_ns)


def test_a_time_that_is_set_after_a_read_stays(mnt: Path):
    make_old(mnt / "f")
    set_to = (mnt / "f").stat()
    for _ in range(5):  # the native extension answers the later opens
        (mnt / "f").read_bytes()
        time.sleep(0.1)
    os.utime(mnt / "f", ns=(set_to.st_atime_ns, set_to.st_mtime_ns))
    assert (mnt / "f").stat().st_atime_ns == set_to.st_atime_ns
    time.sleep(1.5 * ASK_S)
    assert (mnt / "f").stat().st_atime_ns == set_to.st_atime_ns


def test_open_for_writing_or_with_noatime_is_not_a_read(mnt: Path):
    make_old(mnt / "f")
    for flags in (os.O_WRONLY, os.O_RDONLY | os.O_NOATIME):
        os.close(os.open(mnt / "f", flags))
    assert unused(mnt) == ["f"]


@pytest.mark.parametrize(
    ("options", "left"), [("", ["forgotten"]), ("noatime", ["forgotten", "used"]), ("ro", ["forgotten", "used"])]
)
def test_all_mounts_see_what_one_has_read_once_it_is_unmounted(
    cluster: Cluster, mnt: Path, options: str, left: list[str]
):
    make_old(mnt / "used", mnt / "forgotten")
    reader = cluster.mount("reader", options)
    try:
        assert (reader / mnt.name / "used").read_text() == "shard"
    finally:
        cluster.umount("reader")
    os.utime(mnt, None)
    assert unused(mnt) == left
