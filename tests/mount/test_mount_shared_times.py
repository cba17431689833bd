"""Programs that go by times, in directories that two mounts write to, and on machines whose clocks are wrong."""

import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import SOURCE_SUFFIXES, FileFinder, SourceFileLoader
from itertools import count, pairwise
from pathlib import Path

import pytest

from harness.waits import until_leased
from shoalfs.base.limits import EXACT_STAT_MS

NUMBERS = count()
RUN_S = 0.11  # after this pause a thread's run of changes has ended
SKEWED = """
import glob, os, sys
(library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
faked = dict(LD_PRELOAD=library, FAKETIME=sys.argv[1], FAKETIME_DONT_FAKE_MONOTONIC="1", NO_FAKE_STAT="1")
os.execve(sys.executable, [sys.executable, "-m", "shoalfs", *sys.argv[2:]], os.environ | faked)
"""


@pytest.fixture(scope="module")
def skewed_roots(session_cluster):
    if session_cluster is None:
        pytest.skip("this needs mounts with their own clocks")
    skews = {"behind": "-240", "ahead": "+240"}
    yield [session_cluster.mount(name, program=("-c", SKEWED, skew)) for name, skew in skews.items()]
    for name in skews:
        session_cluster.terminate(name)  # not umount: libfaketime fails the time.sleep() in its end


@pytest.fixture(params=["right clocks", pytest.param("wrong clocks", marks=pytest.mark.long)])
def places(request, mnt):
    """One directory, as two mounts show it."""
    if request.param == "right clocks":
        return [mnt, request.getfixturevalue("there")]
    return [root / mnt.name for root in request.getfixturevalue("skewed_roots")]


def shared(places, name):
    """Make a directory in which the mounts take turns. Returns it as each shows it."""
    (places[0] / name).mkdir()
    for place in places * 4:
        (place / name / f"rank-{next(NUMBERS)}").write_bytes(bytes(5_000))
    return [place / name for place in places]


def times(path):
    found = path.stat()
    return found.st_mtime_ns, found.st_ctime_ns


def run(*words, cwd):
    return subprocess.run(words, cwd=cwd, check=True, capture_output=True, text=True, timeout=60).stdout


@pytest.mark.in_ci("right clocks")
def test_ls_puts_the_last_checkpoint_first(places):
    shared(places, "step-900")
    (places[0] / "final").mkdir()
    (places[0] / "final" / "model").write_bytes(b"weights")
    for place in places:
        (place / "step-900" / "missing").exists()  # may bring a claim
    for place in places:
        assert run("ls", "-t", cwd=place).split() == ["final", "step-900"]


@pytest.mark.release
def test_make_builds_once_for_each_change_of_a_directory(places):
    (places[0] / "Makefile").write_text("index: shards\n\tls shards >index\n")
    shards = shared(places, "shards")
    for builder, other in (places, reversed(places)):
        assert "ls shards" in run("make", cwd=builder)
        assert "is up to date" in run("make", cwd=other)
        (shards[0] / f"late-{next(NUMBERS)}").write_bytes(b"x")
        os.listdir(shards[1])


def test_tar_finds_no_change_while_it_reads(places):
    directories = shared(places, "d")
    with open(directories[1] / "open", "xb"):
        run("tar", "-cf", "-", "--exclude=rank-*", "d", cwd=places[0])


@pytest.mark.in_ci("right clocks")
def test_python_imports_a_module_that_another_mount_has_just_written(places):
    directories = shared(places, "d")
    finder = FileFinder(str(directories[0]), (SourceFileLoader, SOURCE_SUFFIXES))
    for number in range(20):
        (directories[0] / f"own_{number}.py").write_text("")
        assert finder.find_spec(f"other_{number}") is None
        (directories[1] / f"other_{number}.py").write_text("")
        assert finder.find_spec(f"other_{number}") is not None


def in_new_thread(work, *arguments):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work, *arguments).result()


def burst(directory, count):
    for _ in range(count):
        (directory / f"part-{next(NUMBERS)}").write_bytes(b"x")


@pytest.mark.in_ci("importer in a burst")
@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "importer in a burst"])
def test_python_imports_a_module_from_a_burst_of_another_mount(mnt, there, is_busy):
    """It compares the mtime as a float. The close of that module returns before its commit."""
    (mnt / "output").mkdir()
    directories = shared([mnt, there], "d")
    finder = FileFinder(str(directories[1]), (SourceFileLoader, SOURCE_SUFFIXES))

    def add(name):
        burst(mnt / "output", 10)
        (directories[0] / f"{name}.py").write_text("x = 1")

    for number in range(8):
        for directory in directories * 2:
            in_new_thread(burst, directory, 1)
        assert finder.find_spec(f"model_{number}") is None
        burst(directories[1], 10 * is_busy)
        before = directories[1].stat().st_mtime
        in_new_thread(add, f"model_{number}")
        assert directories[1].stat().st_mtime > before
        assert finder.find_spec(f"model_{number}") is not None


@pytest.mark.in_ci("seen-stat(2)", "unseen-statx(2)")
@pytest.mark.parametrize("tool", ["stat(2)", "statx(2)"])
def test_size_and_times_are_final_after_the_last_write(mnt, there, blind_root, tool):
    """Workflow tools hash them. A stat waits only briefly for a commit, so a slow one proves nothing."""
    here = mnt if blind_root is None else blind_root / mnt.name

    def hashed(path):
        if tool == "statx(2)":
            return run("stat", "-c", "%s %y %z %w", path, cwd="/")
        return (found := path.stat()).st_size, found.st_mtime_ns, found.st_ctime_ns

    for number in range(3):
        ours, theirs = shared([here, there], str(number))
        in_new_thread(burst, ours, 2)
        in_new_thread(burst, theirs, 12)
        time.sleep(RUN_S)  # to a mount in another PID namespace all threads are one
        with open(theirs / "log", "xb"):  # its commit is due in a second
            began_s = time.monotonic()
            first = in_new_thread(hashed, ours)
            is_quick = time.monotonic() - began_s < EXACT_STAT_MS / 1000
        until_leased(theirs)
        assert first == hashed(theirs) or not is_quick


def test_a_lock_that_is_a_directory_keeps_its_age(places):
    """Such a lock counts as stale when its mtime is old. Writers have met in its neighbours, so it is born shared."""
    for number in range(4):
        shared(places[:: (-1) ** number], f"step-{number}")
    began_ns = time.time_ns()
    (places[0] / "lock").mkdir()
    made, ended_ns = times(places[0] / "lock"), time.time_ns()
    assert began_ns - 10**9 < made[0] <= ended_ns
    for place in places * 3:
        with pytest.raises(FileExistsError):
            (place / "lock").mkdir()
        assert times(place / "lock") == made


CHANGES = (
    lambda path: path.write_bytes(b"x"),
    Path.mkdir,
    lambda path: path.symlink_to("target"),
    lambda path: next(path.parent.glob("rank-*")).rename(path),
    os.mkfifo,
)


def test_each_change_raises_the_times_and_nothing_else_does(places):
    directories = shared(places, "d")
    before = list(map(times, directories))
    for change in CHANGES:
        for directory in directories:
            began_ns = time.time_ns()
            change(directory / f"new-{next(NUMBERS)}")
            after = list(map(times, directories))
            assert all(new[0] > old[0] and new[1] > old[1] for old, new in zip(before, after, strict=True))
            before = after
    ended_ns = time.time_ns()
    time.sleep(RUN_S)
    (last,) = set(map(times, directories * 3))
    assert began_ns - 10**9 < last[0] <= ended_ns
    assert last >= max(before)
    until_leased(directories[0])
    assert set(map(times, directories)) == {last}


def test_each_write_raises_the_times_of_a_file(places):
    (places[0] / "f").write_bytes(bytes(100))
    seen = []
    for place in places * 2:
        with open(place / "f", "r+b", buffering=0) as file:
            for _ in range(3):
                file.write(b"x")
                seen.append(times(place / "f"))
        assert times(places[0] / "f")[0] == times(places[1] / "f")[0] == seen[-1][0]
    assert all(new[0] > old[0] and new[1] >= old[1] for old, new in pairwise(seen))
    assert time.time_ns() - 100 * 10**9 < seen[0][0] <= seen[-1][0] <= time.time_ns()


def test_a_directory_keeps_its_times_through_the_commit(places):
    for number, (here, other) in enumerate((places, reversed(places))):
        (directory := here / str(number)).mkdir()
        for name in range(20):
            (directory / str(name)).write_bytes(b"x")
        before = times(directory), times(directory / "19")
        os.listdir(other / directory.name)
        assert (times(other / directory.name), times(other / directory.name / "19")) == before


def test_a_frozen_mount_with_claims_delays_no_stat(cluster, mnt, there, other_root):
    directory, other = shared([mnt, there], "d")
    pid = cluster.process_at(other_root).pid
    with open(other / "open", "xb") as file, ThreadPoolExecutor(1) as pool:  # that thread has changed no name
        os.kill(pid, signal.SIGSTOP)
        try:
            assert len(set(pool.map(times, [directory] * 5, timeout=60))) == 1
        finally:
            os.kill(pid, signal.SIGCONT)
        os.fsync(file.fileno())  # fails if a stat has waited for the end of that mount's session
