"""Mounts of which the kernel caches no names: each path is looked up part by part at each use.

The native extension repeats answers (fs/native/cache/names.h), so it must know of every change, here and on other
mounts.
"""

import os
import re
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from harness.cluster import Cluster
from harness.waits import until_leased, wait_until

LINUX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
UNCACHED = "entry_timeout_ms=0,receivers=8"


@pytest.fixture
def two(cluster: Cluster, mnt: Path) -> Iterator[list[Path]]:
    """The directory ``mnt`` on two such mounts."""
    yield [cluster.mount(name, UNCACHED) / mnt.name for name in ("uncached1", "uncached2")]
    for name in ("uncached1", "uncached2"):
        cluster.umount(name)


def looked_up_natively(cluster: Cluster, name: str) -> int:
    """Says the log of a mount that has ended."""
    log = (cluster.state / "log" / f"{name}.log").read_text()
    return int(re.findall(r"the native extension answered (\d+) lookups", log)[-1])


def seen(path: Path) -> tuple[object, ...] | None:
    """What a program can tell of a name without opening it, but for times that the mount may set later."""
    try:
        found = path.lstat()
    except FileNotFoundError:
        return None
    size = found.st_size if stat.S_ISREG(found.st_mode) else len(os.listdir(path))
    return found.st_ino, oct(found.st_mode), found.st_nlink, size, found.st_mtime_ns if size else 0


@pytest.mark.skipif(LINUX < (6, 16), reason="NOT TESTED: this kernel cannot invalidate names")
def test_long_timeout_caches_missing_names_too(cluster: Cluster, mnt: Path):
    (mnt / "f").touch()
    there = cluster.mount("cached", "entry_timeout_ms=300000") / mnt.name / "f"
    for _ in range(500):
        there.stat()
        assert not there.with_name("missing").exists()
    cluster.umount("cached")
    assert looked_up_natively(cluster, "cached") < 100


def test_records_of_a_subdirectory_as_root_end_with_its_recall(cluster: Cluster, mnt: Path, monkeypatch):
    """The kernel has another number for that directory than the leader."""
    monkeypatch.setenv("SHOAL_CHECK_CACHES", "1")
    there = cluster.mount("below", f"{UNCACHED},subdir={mnt.name}")
    try:
        for _ in range(3):
            assert (os.listxattr(there), seen(there / "f")) == ([], None)
        os.setxattr(mnt, "user.a", b"1")
        (mnt / "f").touch()
        assert (os.listxattr(there), seen(there / "f")) == (["user.a"], seen(mnt / "f"))
    finally:
        cluster.umount("below")


def test_repeated_lookups_are_native(cluster: Cluster, mnt: Path):
    (mnt / "d").mkdir()
    for number in range(20):
        (mnt / "d" / f"{number}").write_text("x" * number)
    there = cluster.mount("uncached1", UNCACHED) / mnt.name / "d"

    def look() -> None:
        assert [(there / f"{number}").stat().st_size for number in range(20)] == list(range(20))
        assert not (there / "absent").exists()

    def is_leased() -> bool:
        before = cluster.counters()["questions"]
        look()
        return cluster.counters()["questions"] == before

    wait_until(is_leased, "all of it is leased")
    for _ in range(50):
        look()
    cluster.umount("uncached1")
    assert looked_up_natively(cluster, "uncached1") >= 50 * 21 * 3  # the directory of the test, "d", and the name


@pytest.mark.in_ci("2")
@pytest.mark.parametrize("seed", range(4))
def test_no_mount_sees_an_old_state(two: list[Path], seed: int):
    """Both change the same names in turn. After each change both have to see it, whatever they were told before."""
    chance = Random(seed)
    (two[0] / "sub").mkdir()
    names = ["a", "b", "c", "sub/a", "sub/b"]
    for step in range(250):
        here = chance.choice(two)
        path, other = here / chance.choice(names), here / chance.choice(names)
        what = chance.choice(("write", "replace", "append", "rename", "chmod", "link", "remove", "remove"))
        before = {name: seen(here / name) for name in names}
        if what == "write":
            path.write_text("w" * step)
            assert path.stat().st_size == step
        elif what == "replace":
            (here / "new").write_text("r" * step)
            os.rename(here / "new", path)
            assert path.stat().st_size == step
        elif before[str(path.relative_to(here))] is None:
            continue
        elif what == "append":
            with open(path, "a") as file:
                file.write("more")
        elif what == "rename":
            os.rename(path, other)
            assert seen(other) is not None
        elif what == "chmod":
            path.chmod(0o600 + step % 0o100)
            assert stat.S_IMODE(path.stat().st_mode) == 0o600 + step % 0o100
        elif what == "link" and before[str(other.relative_to(here))] is None:
            os.link(path, other)
            assert other.samefile(path)
        elif what == "remove":
            path.unlink()
            assert not path.exists()
        is_leased = step % 10 == 0  # otherwise the directories are soon shared, and a commit may move their times
        for directory in (here, here / "sub") if is_leased else ():
            until_leased(directory)
        views = [{name: seen(root / name) for name in [*names, "sub", "new"]} for root in two]
        for view in () if is_leased else views:
            ino, mode, _, entries, _ = view["sub"]
            view["sub"] = ino, mode, entries
        assert views[0] == views[1], (step, what, path, other)
        for name, told in views[0].items():
            if told is not None and name not in ("sub", "new"):
                assert (two[0] / name).read_bytes() == (two[1] / name).read_bytes()


REPLACER = """
import os, sys
directory, rounds = sys.argv[1], int(sys.argv[2])
for number in range(1, rounds + 1):
    with open(f"{directory}/new", "w") as file:
        file.write("x" * number)
    os.rename(f"{directory}/new", f"{directory}/current")
    print(number, flush=True)
"""


@pytest.mark.release
def test_replaced_name_never_goes_back(two: list[Path]):
    """Whoever has heard that a change is done sees it, or a later one."""
    here, there = two
    (here / "current").touch()
    rounds, looks = 400, 0
    with subprocess.Popen(
        [sys.executable, "-c", REPLACER, here, str(rounds)], stdout=subprocess.PIPE, text=True
    ) as one:
        assert one.stdout is not None
        for line in one.stdout:
            for root in two:
                sizes = [(root / "current").stat().st_size for _ in range(5)]
                assert sizes == sorted(sizes)
                assert sizes[0] >= int(line)
                looks += 5
    assert one.returncode == 0
    assert (there / "current").stat().st_size == rounds
    assert looks == 10 * rounds


def test_every_file_of_a_tree_is_found_as_soon_as_it_is_made(two: list[Path]):
    """The lease of each directory comes in the middle of its first create."""
    paths = [two[0] / f"d{number // 3}" / f"f{number}" for number in range(240)]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_text(path.name)
        assert path.exists()
    assert all((two[1] / path.relative_to(two[0])).read_text() == path.name for path in paths)
