"""A large file is freed in steps, but never under somebody who can still read it."""

import os
import tempfile
import threading

import pytest

from shoalfs.process import large_files

DATA = bytes(range(250)) * 14


@pytest.fixture(autouse=True)
def small_steps(monkeypatch, tmp_path):
    with tempfile.TemporaryFile(dir=tmp_path) as file:
        if not large_files.is_local(file.fileno()):
            pytest.skip("NOT RUN: the temporary directory is not on a local disk")
    monkeypatch.setattr(large_files, "STEP_BYTES", 1_000)


def remove(path):
    before = set(threading.enumerate())
    large_files.remove(path)
    assert not os.path.lexists(path)
    for thread in set(threading.enumerate()) - before:
        if thread.name == "shrink":
            thread.join()


def test_file_shrinks_step_by_step(tmp_path):
    sizes = []
    with tempfile.TemporaryFile(dir=tmp_path, buffering=0) as file:
        file.write(DATA)
        large_files.shrink(file.fileno(), lambda: sizes.append(os.fstat(file.fileno()).st_size))
    assert sizes == [2_500, 1_500, 500]


def test_file_on_a_shared_filesystem_keeps_its_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(large_files, "_type_of", lambda descriptor: 0x0BD00BD0)  # Lustre
    with tempfile.TemporaryFile(dir=tmp_path, buffering=0) as file:
        file.write(DATA)
        large_files.shrink(file.fileno())
        assert os.fstat(file.fileno()).st_size == len(DATA)


def test_open_file_keeps_its_bytes(tmp_path):
    (path := tmp_path / "backup").write_bytes(DATA)
    with path.open("rb") as copying:
        remove(path)
        assert copying.read() == DATA
    remove(path)


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_other_name_keeps_its_bytes(tmp_path, link):
    (kept := tmp_path / "kept").write_bytes(DATA)
    link(kept, tmp_path / "backup")
    remove(tmp_path / "backup")
    assert kept.read_bytes() == DATA
