"""What the native extension adds to a mount."""

import errno
import fcntl
import os
import stat
import subprocess
import termios
import time
from pathlib import Path

import pytest

from harness.refusals import failing
from harness.users import run_as
from harness.waits import sync

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="NOT TESTED: needs root")


def birth_s(path: Path) -> float:
    return float(subprocess.run(["stat", "-c", "%.9W", path], check=True, capture_output=True, text=True).stdout)


def test_a_file_tells_when_it_was_born(mnt: Path):
    before = time.time()
    (mnt / "f").write_text("x")
    sync(mnt / "f")
    after = time.time()
    time.sleep(0.01)
    (mnt / "f").write_text("later")
    assert before - 0.1 <= birth_s(mnt / "f") <= after + 0.1
    assert birth_s(mnt / "f") < (mnt / "f").stat().st_mtime
    assert birth_s(mnt) <= birth_s(mnt / "f")


def test_a_file_is_no_terminal(mnt: Path):
    with open(mnt / "f", "wb") as file:
        assert not file.isatty()
        assert failing(fcntl.ioctl, file, termios.TCGETS, bytes(64)) == errno.ENOTTY


@needs_root
@pytest.mark.parametrize("size", [3, 300_000, 3_000_000])
def test_writing_takes_set_id_bits_and_capabilities_away_at_once(mnt: Path, size: int):
    path = mnt / "f"
    path.write_bytes(bytes(100))
    os.chmod(path, 0o6777)
    os.setxattr(path, "security.capability", bytes.fromhex("0100000200100000000000000000000000000000"))

    def write() -> None:
        with open(path, "r+b", buffering=0) as file:
            file.write(b"x" * size)
            assert not os.fstat(file.fileno()).st_mode & (stat.S_ISUID | stat.S_ISGID)

    run_as(write)
    assert stat.S_IMODE(path.stat().st_mode) == 0o777
    assert os.listxattr(path) == []
