"""What a new file costs the leader under each condition, so that no cliff appears unseen."""

import hashlib
import os
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.cluster import Cluster, wait_until
from harness.users import run_as
from shoalfs.fs.pending.step_list import STEPS_MS

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")

FILES = 200
TEAM = 77
BATCHED = 0.4  # log entries for each file


def create(directories: list[Path], numbers: range, *, renames: bool = False, name=str) -> None:
    """As a member of the team, on these mounts in turn."""

    def work() -> None:
        for number in numbers:
            path = directories[number % len(directories)] / name(number)
            first = path.with_suffix(".new") if renames else path
            first.write_bytes(b"%d" % number * 500)
            if renames:
                first.rename(path)

    run_as(work, uid=1000, gid=1000, groups=[TEAM])


def hashed(number: int) -> str:
    return hashlib.sha256(b"%d" % number).hexdigest()


class Cost(NamedTuple):
    """For each file: requests that read, and log entries. ``timed``: so many of either may be sent because their time
    is over, however few files they have. So a slow machine has more."""

    reads: float
    entries: float
    timed: float


def cost(cluster: Cluster, directories: list[Path], **how) -> Cost:
    before, began_s = cluster.counters(), time.monotonic()
    create(directories, range(2 * FILES), **how)
    after, took_s = cluster.counters(), time.monotonic() - began_s
    assert (directories[0] / how.get("name", str)(FILES)).read_bytes() == b"%d" % FILES * 500
    reads, entries = (after[what] - before[what] for what in ("reads", "entries"))
    return Cost(*(count / (2 * FILES) for count in (reads, entries, len(directories) * took_s * 1000 / STEPS_MS)))


def for_the_team(mnt: Path) -> Path:
    mnt.chmod(0o755)
    (directory := mnt / "team").mkdir()
    os.chown(directory, 0, TEAM)
    directory.chmod(0o775)
    return directory


@pytest.mark.parametrize("condition", ["plain", "set-group-id", "default ACL", "quota", "scratch", "cache"])
def test_one_mount_creates_in_batches(cluster: Cluster, mnt: Path, condition: str):
    directory = for_the_team(mnt)
    with ExitStack() as stack:
        if condition == "set-group-id":
            directory.chmod(0o2775)
        elif condition == "default ACL":
            subprocess.run(["setfacl", "-m", "u:5:r-x", "-m", f"d:g:{TEAM}:rwx", directory], check=True)
        elif condition == "quota":
            cluster.run("quota", "set", directory, "--size", "1TiB", "--state", cluster.state)
            stack.callback(cluster.run, "quota", "remove", directory, "--state", cluster.state)
        elif condition != "plain":
            cluster.run("scratch", "set", directory, *["--evict-above", "1TiB"] * (condition == "cache"))
        reads, entries, timed = cost(cluster, [directory])
    assert max(reads, entries) < BATCHED + timed


@pytest.mark.parametrize(("options", "entries_max"), [("close=durable", 1), ("holder", 2), ("holder,close=ordered", 0)])
def test_mounts_that_promise_more(cluster: Cluster, mnt: Path, options: str, entries_max: int):
    for_the_team(mnt)
    try:
        reads, entries, timed = cost(cluster, [cluster.mount("counted", options) / mnt.name / "team"])
    finally:
        cluster.umount("counted")
    assert reads < (3 if entries_max else BATCHED) + timed, "as many as a create needs with nothing cached"
    assert min(entries_max, 1) <= entries < entries_max + BATCHED + timed


@pytest.mark.parametrize(("renames", "claims"), [(False, 1), (True, 2)])
def test_two_mounts_send_one_claim_for_each_name(cluster: Cluster, mnt: Path, there: Path, renames: bool, claims: int):
    """Before it, Linux sends three requests for a create, and up to six for a rename."""
    for_the_team(mnt).chmod(0o2775)
    reads, entries, timed = cost(cluster, [mnt / "team", there / "team"], renames=renames, name=hashed)
    assert reads < (11.5 if renames else 4.5) + timed
    assert entries < 2 * BATCHED * claims + timed
    assert (there / "team").stat().st_size == len(os.listdir(mnt / "team")) == 2 * FILES
    assert {path.stat().st_gid for path in (there / "team").iterdir()} == {TEAM}


def test_an_open_that_creates_nothing_leaves_the_size_of_a_shared_directory(mnt: Path, there: Path):
    directory = for_the_team(mnt)
    create([directory, there / "team"], range(100))
    with pytest.raises(FileNotFoundError):
        (directory / "missing" / "file").touch()
    with pytest.raises(PermissionError):
        run_as((directory / "denied").touch)
    assert (there / "team").stat().st_size == 100


def test_claimed_files_are_committed_although_nobody_asks_for_them():
    with Cluster() as cluster:
        cluster.up()
        there = cluster.mount("there")
        directory, before = for_the_team(cluster.point), cluster.status()["inodes"]
        create([directory, there / "team"], range(FILES))
        wait_until(lambda: cluster.status()["inodes"] == before + FILES, "the leader has all files", 10)
