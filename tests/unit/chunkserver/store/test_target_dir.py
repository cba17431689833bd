"""Whose a target directory is."""

import os
import random
import stat

import pytest

from chunkserver_support import CLUSTER, TARGET, UUID, Rig, hash_of
from harness.in_process.memory_disk import MemoryDisk
from shoalfs.base.errors import UserError
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.target_dir import ScrubFile, TargetDirectory, cluster_of


def one_line(error: pytest.ExceptionInfo) -> str:
    text = str(error.value)
    assert "\n" not in text
    assert text.startswith(TARGET)
    return text


def test_a_directory_keeps_its_identity(rig):
    rig.store.close()
    assert rig.open(fresh_uuid=b"x" * 16).uuid == UUID
    assert cluster_of(rig.disk, TARGET) == CLUSTER


def test_a_directory_that_is_none_has_no_cluster():
    disk = MemoryDisk()
    assert cluster_of(disk, "/nowhere") is None
    disk.make_dirs("/empty")
    assert cluster_of(disk, "/empty") is None


def test_a_directory_of_another_cluster_is_refused(rig):
    rig.store.close()
    with pytest.raises(UserError) as error:
        rig.open(cluster_id=b"x" * 16)
    assert CLUSTER.hex() in one_line(error)
    rig.open()


def test_directory_with_other_files_is_refused_and_left_alone(tmp_path):
    disk = MemoryDisk()
    disk.make_dirs(TARGET)
    disk.open(f"{TARGET}/thesis.tex", create=True)
    with pytest.raises(UserError) as error:
        Rig(tmp_path / "index", disk=disk)
    assert "thesis.tex" in one_line(error)
    assert disk.list_dir(TARGET) == ["thesis.tex"]


def test_a_fresh_filesystem_is_empty(make_rig):
    disk = MemoryDisk()
    disk.make_dirs(f"{TARGET}/lost+found")
    make_rig(disk=disk)


def test_two_servers_never_share_a_directory(rig, tmp_path):
    with pytest.raises(UserError, match="in use"):
        Rig(tmp_path / "other", disk=rig.disk)
    rig.store.close()
    rig.open()


@pytest.mark.parametrize("at", [3, 30, 140])
def test_a_damaged_identity_is_refused(rig, at):
    rig.store.close()
    rig.flip(f"{TARGET}/target.json", at, 1)
    with pytest.raises(UserError, match="is damaged"):
        rig.open()


def test_a_newer_format_is_refused(rig, monkeypatch):
    rig.store.close()
    monkeypatch.setattr("shoalfs.chunkserver.store.target_dir.FORMAT", 0)
    with pytest.raises(UserError, match="has format 1"):
        rig.open()


def test_crash_while_initialising_leaves_the_directory_usable():
    for seed in range(30):
        disk = MemoryDisk()
        for operation in ("pwritev", "fdatasync", "rename", "sync_dir"):
            disk.fail(operation, 5)
            with pytest.raises(OSError, match="Input/output"):
                TargetDirectory(disk, TARGET, cluster_id=CLUSTER, fresh_uuid=UUID)
            disk.power_cut(random.Random(seed))
        TargetDirectory(disk, TARGET, cluster_id=CLUSTER, fresh_uuid=UUID)


def test_the_state_survives_or_is_unknown(rig):
    directory = rig.store._directory
    directory.write_state(clean=True)
    assert directory.read_state().clean
    rig.flip(f"{TARGET}/state.json", 5, 1)
    assert directory.read_state() is None


# --- other users ----------------------------------------------------------------------------------------------------

NOBODY = 65534


@pytest.fixture
def theirs(tmp_path):
    """A directory in which another user has prepared links to ``precious``."""
    precious, path = tmp_path / "precious", tmp_path / "theirs"
    precious.write_text("precious")
    path.mkdir()
    for name in ("target.json.new", "state.json.new", "scrub.json.new"):
        (path / name).symlink_to(precious)
    return path, precious


def open_it(path) -> TargetDirectory:
    return TargetDirectory(RealDisk(), str(path), cluster_id=CLUSTER, fresh_uuid=UUID)


def test_no_link_is_followed_to_write_somewhere_else(theirs):
    path, precious = theirs
    for name in ("state.json.new", "scrub.json.new"):
        (path / name).rename(path.parent / name)  # a target may not have been one with them in it
    directory = open_it(path)
    for name in ("state.json.new", "scrub.json.new"):
        (path.parent / name).rename(path / name)
    directory.write_state(clean=True)
    directory.write_scrub(ScrubFile())
    directory.close()
    assert precious.read_text() == "precious"
    (path / "lock").unlink()
    (path / "lock").symlink_to(path.parent / "new")
    with pytest.raises(OSError, match="symbolic links"):
        open_it(path)
    assert not (path.parent / "new").exists()


def only_root():
    if os.geteuid() != 0:
        pytest.skip("NOT RUN: root is needed to give files away")


@pytest.mark.parametrize(
    ("owner", "group", "mode", "why"),
    [
        (NOBODY, 0, 0o755, "owns it"),
        (0, 0, 0o777, "everybody may write to it"),
        (0, NOBODY, 0o775, "may write to it"),
    ],
)
def test_a_directory_that_others_can_change_is_made_no_target(tmp_path, owner, group, mode, why):
    only_root()
    path = tmp_path / "theirs"
    path.mkdir()
    os.chown(path, owner, group)
    path.chmod(mode)
    with pytest.raises(UserError, match=why) as caught:
        open_it(path)
    assert "\n" not in str(caught.value)
    assert not any(path.iterdir())
    os.chown(path, 0, 0)
    path.chmod(0o775)
    open_it(path).close()
    os.chown(path, owner, group)
    path.chmod(mode)
    open_it(path).close()  # what was one before goes on


def test_only_its_owner_can_read_what_lies_in_a_target(tmp_path):
    old = os.umask(0)
    try:
        store = ChunkStore(
            RealDisk(),
            str(tmp_path / "t"),
            cluster_id=CLUSTER,
            fresh_uuid=UUID,
            clock_ns=lambda: 1,
            segment_bytes_max=1,
        )
        data = b"abc"
        store.put(chunk=ChunkId(1), ino=InodeId(1), offset_bytes=0, data=[data], expected_hash=hash_of(data))
        store.close()
    finally:
        os.umask(old)
    found = [tmp_path / "t", *(tmp_path / "t").rglob("*")]
    assert len(found) > 6
    for path in found:
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path


def test_target_that_was_emptied_keeps_the_other_filesystems_and_their_disk(tmp_path):
    (inner := tmp_path / "filesystems/kv.1").mkdir(parents=True, mode=0o700)
    (inner / "notes").touch()
    with pytest.raises(UserError, match="is not empty"):
        open_it(tmp_path)
    (inner / "notes").unlink()
    TargetDirectory(RealDisk(), str(inner), cluster_id=b"k" * 16, fresh_uuid=b"the disk" + b"k" * 8).close()
    (directory := open_it(tmp_path)).close()
    assert directory.uuid == b"the disk" + UUID[8:]
