"""Lock files that are made, locked and removed again: programs on several mounts take turns, and nobody is left out."""

import subprocess
import sys
from pathlib import Path

import pytest

TURNS = 160  # of all programs together

# Each prints how many turns it had, and how often somebody else was inside at the same time. A turn leaves no file.
BY_FLOCK = """
def take():
    while True:
        fd = os.open(lock, os.O_CREAT | os.O_RDWR, 0o600)
        fcntl.flock(fd, fcntl.LOCK_EX)
        try:
            if os.stat(lock).st_ino == os.fstat(fd).st_ino:
                return fd
        except FileNotFoundError:
            pass
        os.close(fd)
        time.sleep(0.03)
"""
BY_NAME = """
def take():
    while True:
        try:
            return os.open(lock, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
        except FileExistsError:
            time.sleep(0.01)
"""
JOB = """
import fcntl, os, sys, time
lock, inside, end = sys.argv[1] + "/lock", sys.argv[1] + "/inside", int(sys.argv[2])
counter = os.open(sys.argv[3], os.O_CREAT | os.O_WRONLY | os.O_APPEND)  # a byte for each turn, on a local disk
{take}
turns = both = 0
print(flush=True)
sys.stdin.readline()
while os.fstat(counter).st_size < end:
    fd = take()
    try:
        os.mkdir(inside)
        time.sleep(0.01)
        os.rmdir(inside)
    except OSError:
        both += 1
    turns += os.write(counter, b".")
    os.unlink(lock)
    os.close(fd)
    time.sleep(0.03)
print(turns, both)
"""


@pytest.mark.release
@pytest.mark.parametrize("take", [BY_FLOCK, BY_NAME], ids=["flock", "name"])
def test_all_mounts_get_their_turn(mnt: Path, there: Path, take: str, tmp_path: Path):
    jobs = [
        subprocess.Popen(
            [sys.executable, "-c", JOB.format(take=take), directory, str(TURNS), tmp_path / "counter"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for directory in (mnt, there, mnt, there)
    ]
    for job in jobs:
        job.stdout.readline()
    for job in jobs:  # all have started: they begin together
        print(file=job.stdin, flush=True)
    told = [[int(number) for number in job.communicate()[0].split()] for job in jobs]
    assert [both for _, both in told] == [0] * len(jobs)
    turns = [turns for turns, _ in told]
    here, elsewhere = turns[0] + turns[2], turns[1] + turns[3]
    assert min(here, elsewhere) > max(here, elsewhere) / 4, turns
    assert min(turns) > 0, turns
    assert list(there.iterdir()) == []


def test_a_directory_is_locked_among_the_programs_of_one_machine(mnt: Path):
    """Linux does not ask a FUSE filesystem about it, so other mounts do not hear of it (docs/reference/posix.md)."""
    with subprocess.Popen(["flock", mnt, "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdin.write(b"locked\n")
        holder.stdin.flush()
        assert holder.stdout.readline() == b"locked\n"
        assert subprocess.run(["flock", "-n", mnt, "true"], check=False).returncode == 1
        holder.stdin.close()
    assert subprocess.run(["flock", "-n", mnt, "true"], check=False).returncode == 0
