"""`shoal profile`, and the attribute by which it reads a mount."""

import errno
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from harness.cluster import Cluster, shoal
from harness.users import run_as
from shoalfs.fs.base.profile import ATTRIBUTE, END, LAST, Profile


@pytest.fixture
def mount(cluster: Cluster, mnt: Path) -> Iterator[Callable[..., Path]]:
    """Makes a mount of the test's directory, on which a profile lasts for so long without being read."""
    made = []

    def make(lease_s: float = 1_000.0) -> Path:
        change = f"import sys, shoalfs.fs.base.profile as profile; profile.LEASE_S = {lease_s}"
        program = ("-c", f"{change}; from shoalfs.__main__ import main; sys.exit(main())")
        made.append(cluster.mount("profiled", f"subdir=/{mnt.name}", program))
        return made[-1]

    yield make
    if made:
        assert cluster.terminate("profiled") == 0


def read(point: Path, name: bytes) -> Profile:
    return msgspec.json.decode(os.getxattr(point, ATTRIBUTE + name), type=Profile)


def write(path: Path, syncs: int = 1) -> None:
    with open(path, "wb", buffering=0) as file:
        for _ in range(syncs):
            file.write(bytes(100_000))
            os.fsync(file.fileno())


def profiled(point: Path, work, *options: str) -> str:
    """What the command prints about ``work``. Ctrl-C ends it."""
    command = [sys.executable, "-m", "shoalfs", "profile", point, "--seconds", "90", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr.readline().startswith("profiling")
            work()
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=60)
        finally:
            process.kill()
    assert (process.returncode, err) == (0, "")
    return out


@pytest.mark.release
def test_profile_has_each_part_and_names_the_files(mount):
    mnt = mount()
    path = mnt / "inner" / "checkpoint"
    path.parent.mkdir()
    write(mnt / "before")

    def work():
        write(mnt / "new\n", syncs=20)
        (mnt / "new\n").rename(path)

    told = json.loads(profiled(mnt, work, "-o", "json"))
    parts = {row["name"]: row for row in told["parts"]}
    assert list(parts) == ["kernel", "mount", "metadata", "data", "disk"]
    assert all(parts[name]["requests"] >= 20 and parts[name]["total_ms"] > 0 for name in ("metadata", "data", "disk"))
    assert {row["name"]: row["requests"] for row in told["requests"]}["fsync"] == 20
    assert {row["name"] for row in told["disks"]} == {"the metadata leader", "chunkserver-1", "chunkserver-2"}
    threads = {row["name"]: row["busy_percent"] for row in told["main_threads"]}
    assert threads.keys() == {f"the mount {mnt}", *(row["name"] for row in told["disks"])}
    assert threads[f"the mount {mnt}"] > 0
    (file,) = (row for row in told["files"] if row["ino"] == path.stat().st_ino)
    assert (file["path"], told["trouble"]) == (str(path), "")
    assert file["requests"] >= 40
    assert [row["total_ms"] for row in told["files"]] == sorted((r["total_ms"] for r in told["files"]), reverse=True)


@pytest.mark.release
def test_file_is_named_although_another_mount_has_changed_its_directory(mount, mnt):
    point = mount()
    (point / "first").mkdir()

    def work():
        write(point / "first" / "file")
        (mnt / "first").rename(mnt / "second")

    told = json.loads(profiled(point, work, "-o", "json"))
    (file,) = (row for row in told["files"] if row["ino"] == (point / "second" / "file").stat().st_ino)
    assert file["path"] == str(point / "second" / "file")


def test_table_has_paths_without_control_characters(mount):
    point = mount()
    shown = profiled(point, lambda: (write(point / "red\x1b[31m"), os.listdir(point), os.statvfs(point)))
    assert f"{point}/red" in shown
    assert "\x1b" not in shown


def test_profiles_are_apart_bounded_and_for_the_owner_only(mount):
    point, names = mount(), [b"0", b"1", b"2", b"3"]
    for name in names:
        read(point, name)
        write(point / "file")
    assert [read(point, name + LAST).requests["fsync"].requests for name in names] == [4, 3, 2, 1]
    refused = shoal("profile", point)
    assert refused.returncode == 2
    assert "too many profiles" in refused.stderr
    with pytest.raises(PermissionError, match="not permitted"):
        run_as(lambda: os.getxattr(point, ATTRIBUTE + b"0"))
    os.getxattr(point, ATTRIBUTE + b"0" + END)
    assert read(point, b"4").requests == {}
    with pytest.raises(OSError, match=os.strerror(errno.ENODATA)):
        os.getxattr(point, "user.other")


def test_abandoned_profiles_end(mount):
    point = mount(lease_s=0.0)
    for number in range(10):
        read(point, b"%d" % number)
    write(point / "file")
    assert read(point, b"9").requests == {}


@pytest.mark.parametrize(
    ("arguments", "why"), [(["/"], "not in a mount of shoalfs"), (["/", "--seconds", "nan"], "--seconds")]
)
def test_wrong_use_is_one_line(arguments, why):
    done = shoal("profile", *arguments)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert why in done.stderr
