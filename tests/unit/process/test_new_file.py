"""A file is made in a directory that others can write to: what they put there is neither followed nor used."""

import fcntl
import os

import pytest

from shoalfs.process import new_file as module
from shoalfs.process.new_file import new_file


def make(directory, data=b"new"):
    with new_file(directory, "dump") as new:
        new.file.write(data)
        new.finish(directory / "dump")


@pytest.fixture
def foreseen(monkeypatch):
    """Somebody guesses the name."""
    monkeypatch.setattr(module.secrets, "token_hex", lambda count: "0" * 2 * count)
    return "dump.0000000000000000.part"


def test_a_link_in_its_place_is_replaced_and_not_followed(tmp_path):
    victim = tmp_path / "victim"
    victim.write_bytes(b"precious")
    (tmp_path / "dump").symlink_to(victim)
    (tmp_path / "dump.part").symlink_to(victim)
    make(tmp_path)
    assert victim.read_bytes() == b"precious"
    assert not (tmp_path / "dump").is_symlink()
    assert (tmp_path / "dump").read_bytes() == b"new"
    assert (tmp_path / "dump").stat().st_mode & 0o777 == 0o600


def test_even_a_name_that_was_guessed_is_not_written_through(tmp_path, foreseen):
    victim = tmp_path / "victim"
    victim.write_bytes(b"precious")
    (tmp_path / foreseen).symlink_to(victim)
    with pytest.raises(FileExistsError):
        make(tmp_path)
    assert victim.read_bytes() == b"precious"


def test_what_fails_leaves_the_old_file_and_nothing_else(tmp_path):
    make(tmp_path, b"old")
    with pytest.raises(ZeroDivisionError), new_file(tmp_path, "dump") as new:
        new.file.write(b"half")
        1 / 0  # noqa: B018
    assert [path.name for path in tmp_path.iterdir()] == ["dump"]
    assert (tmp_path / "dump").read_bytes() == b"old"


def test_partial_file_is_removed_once_its_writer_is_dead(tmp_path):
    dead, busy, foreign = (tmp_path / f"dump.{n:016x}.part" for n in range(3))
    for path in (dead, busy):
        path.write_bytes(b"half")
    foreign.symlink_to(busy)
    others = tmp_path / "dump.mine.part"
    others.write_bytes(b"a user's own")
    descriptor = os.open(busy, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        make(tmp_path)
    finally:
        os.close(descriptor)
    assert {path.name for path in tmp_path.iterdir()} == {"dump", busy.name, foreign.name, others.name}
