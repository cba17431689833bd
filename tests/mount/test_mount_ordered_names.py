"""`names = "ordered"`: changes of names return before they are on disk. What others see, and what a killed mount
leaves."""

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.posix.trees import assert_same
from harness.waits import until_leased

COUNT = 300


def sync(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def commands_for_directories(cluster: Cluster, top: Path) -> int:
    """How many commands the leader applies while COUNT directories are made."""
    top.mkdir()
    before = cluster.counters()["mutations"]
    for number in range(COUNT):
        (top / str(number)).mkdir()
    sync(top)
    return cluster.counters()["mutations"] - before


def test_a_tree_is_unpacked_seen_elsewhere_and_removed(mnt: Path, there: Path, tmp_path: Path):
    source = tmp_path / "source"
    for number in range(60):
        path = source / f"d{number // 20}" / f"e{number // 4}" / f"f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(number * 977 % 60_000))
        path.with_suffix(".link").symlink_to(path.name)
    for number, directory in enumerate(source.glob("*/*")):
        directory.chmod(0o700 + number)
        os.utime(directory, (number, number))
    subprocess.run(["tar", "cf", tmp_path / "tar", "--format=posix", "-C", tmp_path, "source"], check=True)
    subprocess.run(["tar", "xf", tmp_path / "tar", "-C", mnt], check=True)
    for point in (there, mnt):
        assert_same(source, point / "source")
        assert all((point / one.relative_to(tmp_path)).stat().st_mtime < 100 for one in source.glob("*/*"))
    shutil.copytree(source, mnt / "copy", symlinks=True)
    subprocess.run(["rm", "-r", mnt / "copy", mnt / "source"], check=True)
    assert not os.listdir(there)


def test_each_removal_is_seen_here_at_once_and_open_files_stay_readable(mnt: Path, there: Path):
    for number in range(COUNT):
        (mnt / str(number)).write_bytes(b"data")
    sync(mnt)
    with ExitStack() as stack:
        files = [stack.enter_context((point / name).open("rb")) for point, name in ((mnt, "200"), (there, "250"))]
        for number in range(COUNT):
            before = mnt.stat()
            (mnt / str(number)).unlink()
            after = mnt.stat()
            assert after.st_size == COUNT - number - 1
            assert after.st_mtime_ns == after.st_ctime_ns > before.st_ctime_ns
            if number % 60 == 59:
                assert not (mnt / str(number)).exists()
                assert [len(os.listdir(mnt)) for _ in range(3)] == [after.st_size] * 3
        assert (os.listdir(there), there.stat().st_mtime_ns) == ([], after.st_mtime_ns)
        assert [file.read() for file in files] == [b"data"] * 2


@pytest.mark.essential
def test_each_change_is_seen_elsewhere_at_once(mnt: Path, there: Path):
    for turn in range(5):
        here, seen = mnt / str(turn), there / str(turn)
        here.mkdir()
        for number in range(30):
            (here / f"d{number}").mkdir()
        (here / "d1").rename(here / "renamed")
        (here / "d2").rmdir()
        (here / "d3" / "link").symlink_to("target")
        assert (seen / "d3" / "link").readlink() == Path("target")
        assert ((seen / "d1").exists(), (seen / "renamed").exists(), (seen / "d2").exists()) == (False, True, False)
        until_leased(seen)
        assert seen.stat().st_nlink == 31


def test_a_killed_mount_leaves_all_that_was_synced_and_a_beginning_of_the_rest(fresh: Cluster):
    fresh.up()
    top = fresh.point / "top"
    top.mkdir()
    for number in range(COUNT):
        (top / f"new{number}").mkdir()
        (top / f"new{number}" / "f").write_bytes(b"data")
        (top / f"new{number}").rename(top / f"{number}")
        if number == COUNT // 2:
            sync(fresh.point)
    fresh.kill("mount")
    fresh.up()
    done = [name for name in os.listdir(top) if name.isdigit()]
    assert len(done) > COUNT // 2
    assert sorted(map(int, done)) == list(range(len(done)))
    assert set(os.listdir(top)) - set(done) <= {f"new{len(done)}"}
    assert all((top / name / "f").exists() for name in done)
    assert all((top / str(number) / "f").read_bytes() == b"data" for number in range(COUNT // 2 + 1))
    fresh.fsck()
    fresh.down()


@pytest.mark.release
def test_a_cluster_keeps_durable_names_until_its_operator_changes_that(fresh: Cluster):
    fresh.up()
    assert commands_for_directories(fresh, fresh.point / "new") < COUNT
    assert commands_for_directories(fresh, fresh.mount("durable", "names=durable") / "durable") >= COUNT
    fresh.umount("durable")
    fresh.down()
    fresh.run("up", "--no-mount", "--state", fresh.state, "-d", "--names", "durable")
    fresh.up()
    assert commands_for_directories(fresh, fresh.point / "as before") >= COUNT
    fresh.down()
    fresh.run("up", fresh.point, "--state", fresh.state, "--mkdir", "-d", "--names", "ordered")
    changed = fresh.mount("second") / "changed"
    assert commands_for_directories(fresh, changed) < COUNT
    for number in range(COUNT):
        (changed / str(number)).rmdir()
    assert fresh.terminate("second") == 0
    assert not os.listdir(fresh.point / "changed"), "a mount that ends commits its steps"
    fresh.down()
