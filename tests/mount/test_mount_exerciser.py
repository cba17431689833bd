"""Random operations on one file against a buffer in memory: on one mount, each on one of two, and by several processes
on files of their own."""

import subprocess
import sys
from pathlib import Path

import pytest

from harness.posix import exerciser
from harness.posix.exerciser import SIZE_BYTES_MAX, Exerciser
from harness.routes import choice

route, session_cluster = choice.route, choice.session_cluster


@pytest.mark.in_ci("fast-1", "plain-2")
@choice.divided("seed", [1, 2, 3])
def test_one_file_is_what_a_buffer_would_be(mnt: Path, seed: int):
    Exerciser(str(mnt / "file"), seed).run(700)


@choice.divided("size_bytes", [SIZE_BYTES_MAX, 60_000])
def test_one_file_on_two_mounts_is_what_a_buffer_would_be(mnt: Path, there: Path, size_bytes: int):
    Exerciser(str(mnt / "file"), 4, [str(there / "file")], size_bytes).run(300)


@pytest.mark.release
def test_files_of_several_processes_are_not_mixed_up(mnt: Path):
    children = [
        subprocess.Popen([sys.executable, exerciser.__file__, str(mnt / f"file{seed}"), "400", str(seed)])
        for seed in range(10, 14)
    ]
    assert [child.wait() for child in children] == [0] * len(children)
