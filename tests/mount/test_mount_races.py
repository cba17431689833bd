"""No reader sees an older state than a call has left behind, however threads are scheduled."""

import os
import subprocess
import sys
import tempfile

import pytest

from harness.workloads import races

SURROUNDINGS = {
    "starved threads": ("", False, ["starved"]),
    "eight receivers": ("receivers=8,close=ordered", False, []),
    "PID namespace": ("receivers=8", True, ["starved"]),
    "no cached names": ("receivers=8,entry_timeout_ms=0", False, []),
    "long timeouts": ("receivers=8,entry_timeout_ms=300000", False, ["starved"]),
    "no cached attributes": ("receivers=8,close=ordered,attr_timeout_ms=0", False, ["exact", "Log", "Directory"]),
}


def race(cluster, mnt, seconds, options, own_pids, words):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHOAL_CHECK_CACHES", "1")
        here = cluster.mount("writer", options, own_pids=own_pids)
        there = cluster.mount("readers", options, own_pids=own_pids)
    try:
        command = [sys.executable, "-I", races.__file__, here / mnt.name, there / mnt.name, str(seconds), *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    finally:
        cluster.umount("readers")
        cluster.umount("writer")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.essential
def test_short_races(cluster, mnt):
    race(cluster, mnt, 1, *SURROUNDINGS["eight receivers"])


@pytest.mark.in_ci("starved threads")
@pytest.mark.parametrize("surroundings", [name for name in SURROUNDINGS if name != "eight receivers"])
def test_short_races_in_other_surroundings(cluster, mnt, surroundings):
    race(cluster, mnt, 1, *SURROUNDINGS[surroundings])


@pytest.mark.release
@pytest.mark.parametrize("surroundings", SURROUNDINGS)
def test_long_races(cluster, mnt, surroundings):
    race(cluster, mnt, 3.5, *SURROUNDINGS[surroundings])


@pytest.mark.in_ci("eight receivers")
@pytest.mark.parametrize("surroundings", ["eight receivers", "PID namespace", "long timeouts"])
def test_races_of_writers_on_both_mounts(cluster, mnt, surroundings):
    options, own_pids, words = SURROUNDINGS[surroundings]
    race(cluster, mnt, 2.5, options, own_pids, [*words, "Ranks", "Stripes"])


def test_tar_finds_no_change_right_after_ranks_have_saved(mnt, there, tmp_path):
    for folder in ("run", "run/step"):
        (mnt / folder).mkdir()
        for number in range(8):
            ((mnt, there)[number % 2] / folder / str(number)).write_bytes(bytes(20_000 * number))
    done = subprocess.run(["tar", "cf", tmp_path / "run.tar", "-C", mnt, "run"], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize("options", ["receivers=4", "entry_timeout_ms=300000"])
def test_paths_through_a_shared_subdir_mount_show_each_change(cluster, mnt, options):
    top = cluster.mount("shared-root", f"subdir=/{mnt.name},{options}")
    try:
        for number in range(8):
            ((mnt, top)[number % 2] / str(number)).mkdir()
        for number in range(8):
            changer, old, new = (mnt, top)[number % 2], str(number), f"new{number}"
            assert all((top / old).is_dir() for _ in range(3))
            before = top.stat()
            (changer / old).rename(changer / new)
            assert top.stat().st_mtime_ns > before.st_mtime_ns
            assert ((top / old).exists(), (top / new).exists()) == (False, True)
            changer.chmod(mode := 0o750 + number)
            assert (top.stat().st_mode & 0o777, before.st_ino) == (mode, mnt.stat().st_ino)
            (changer / f"file{number}").write_bytes(b"x")
    finally:
        cluster.umount("shared-root")


@pytest.mark.parametrize("size", [100, 3000, 300_000])
def test_sendfile_from_an_open_file_follows_its_size(mnt, there, size):
    """It requests no attributes."""
    (mnt / "f").write_bytes(bytes(size))
    with (there / "f").open("rb") as file:
        assert file.read() == bytes(size)
        for number, length in enumerate((2 * size, size, 3 * size), start=1):
            (mnt / "f").write_bytes(data := bytes([number]) * length)
            with tempfile.TemporaryFile(buffering=0) as sent:
                while os.sendfile(sent.fileno(), file.fileno(), sent.tell(), 1 << 20):
                    pass
                assert os.pread(sent.fileno(), 4 * size, 0) == data


@pytest.mark.parametrize("size", [100, 50_000])
def test_a_seek_to_the_end_of_a_contended_file_follows_a_truncation(mnt, there, size):
    (mnt / "f").write_bytes(bytes(size))
    with (mnt / "f").open("r+b", buffering=0) as one, (there / "f").open("r+b", buffering=0) as two:
        for file in (one, two) * 4:
            os.pwrite(file.fileno(), b"x", 0)
        one.truncate(size // 2)
        assert two.seek(0, os.SEEK_END) == size // 2


def test_new_permissions_of_a_grown_open_file_apply_at_once(mnt, there):
    (mnt / "f").write_bytes(b"x")
    with (there / "f").open("rb", buffering=0) as file:
        for number in range(2, 8):
            assert file.read() == b"x"
            (mnt / "f").write_bytes(b"x" * number)
            (mnt / "f").chmod(0o700 if number % 2 else 0o600)
            assert os.access(there / "f", os.X_OK) == bool(number % 2)
