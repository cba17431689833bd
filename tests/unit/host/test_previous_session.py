"""What a killed mount leaves to the next one at its point, and that nobody takes it from one that lives."""

import fcntl
import os
import signal
import subprocess
import sys

import pytest

from shoalfs.host.previous_session import session_file

NONCE = bytes(range(16))
HOLD = """
import sys, time
from shoalfs.host.previous_session import session_file
with session_file(sys.argv[1]) as previous:
    previous.remember(bytes(range(16)))
    print("held", flush=True)
    time.sleep(60)
"""


@pytest.fixture
def path(tmp_path) -> str:
    return str(tmp_path / "run" / "mount-mnt-01234567.session")


def test_at_first_nothing_is_left(path):
    with session_file(path) as previous:
        assert previous.nonce == b""


def test_who_ends_without_a_word_leaves_its_nonce(path):
    with session_file(path) as previous:
        previous.remember(b"o" * 16)
        previous.remember(NONCE)  # of the session that took the place of the first
    assert os.stat(path).st_mode & 0o777 == 0o600
    for _ in range(2):  # the first heir is killed before it has a session of its own
        with session_file(path) as previous:
            assert previous.nonce == NONCE


def test_who_ends_in_order_leaves_nothing(path):
    with session_file(path) as previous:
        previous.remember(NONCE)
        previous.remember(b"")
        assert os.listdir(os.path.dirname(path)) == []
    with session_file(path) as previous:
        assert previous.nonce == b""


def test_from_one_that_lives_nothing_is_taken_until_it_is_killed(path):
    holder = subprocess.Popen([sys.executable, "-c", HOLD, path], stdout=subprocess.PIPE)
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with session_file(path) as previous:
            assert previous is None
        holder.send_signal(signal.SIGKILL)
        holder.wait(10)
        with session_file(path) as previous:
            assert previous.nonce == NONCE
    finally:
        holder.kill()
        holder.wait(10)
        holder.stdout.close()


@pytest.mark.parametrize(
    "left", [b"", b"x" * 32 + b"\n", b"0" * 31 + b"\n", b"0" * 33 + b"\n", b"0" * 32, b"0" * 32 + b"\n0", b"\0" * 33]
)
def test_what_is_no_nonce_is_nothing(path, left):
    os.makedirs(os.path.dirname(path))
    with open(path, "wb") as file:
        file.write(left)
    with session_file(path) as previous:
        assert previous.nonce == b""
        previous.remember(NONCE)
    with session_file(path) as previous:
        assert previous.nonce == NONCE


def test_unwritable_session_file_does_not_prevent_a_mount(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to(tmp_path / "file")
    for path in (tmp_path / "file" / "x.session", tmp_path / "link"):
        with session_file(str(path)) as previous:
            assert previous is None
    assert (tmp_path / "file").read_bytes() == b""


def test_session_file_removed_before_its_lock_is_opened_again(path, monkeypatch):
    """The last mount ends in order between our open and our lock: then the next mount would lock another file."""
    lock, removed = fcntl.flock, []

    def remove_first(fd, how):
        if not removed:
            removed.append(os.unlink(path))
        lock(fd, how)

    monkeypatch.setattr(fcntl, "flock", remove_first)
    with session_file(path) as previous:
        previous.remember(NONCE)
        with session_file(path) as other:
            assert other is None
    with session_file(path) as previous:
        assert previous.nonce == NONCE
