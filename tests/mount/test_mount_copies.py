"""A copy has what read(2) shows at the source: with stores through a mapping, and with other mounts in the tree."""

import errno
import mmap
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

import shoalfs
from harness.cluster import shoal
from harness.users import NOBODY, run_as
from shoalfs.__main__ import main
from shoalfs.base.limits import MIB

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount, or become another user")

SIZE = 5 * MIB
STORED = (bytes(MIB) + b"stored").ljust(SIZE, b"\0")
# In a process of its own: a fork of the test would write the pages back when it unmaps them.
STORE = """
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT, 0o644)
if not os.fstat(file).st_size:
    os.ftruncate(file, 5 << 20)
array = mmap.mmap(file, 0)
array.seek(1 << 20)
array.write(b"stored")
print(flush=True)
sys.stdin.read()
"""


@contextmanager
def still_mapped(path):
    with subprocess.Popen([sys.executable, "-Sc", STORE, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        assert job.stdout.readline()
        yield


@contextmanager
def tmpfs_on(path):
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", path], capture_output=True)


@pytest.fixture
def source(mnt):
    (mnt / "source").mkdir()
    return mnt / "source"


@pytest.fixture
def detaching(cluster, source):
    """The source on a mount that invalidates names, if the kernel can."""
    yield cluster.mount("detaching", "entry_timeout_ms=300000") / source.relative_to(cluster.point)
    cluster.umount("detaching")


def copy(cluster, way, source, target):
    if way == "dataset":
        version = f"/{target.parent.name}/set:{target.name}"
        cluster.run("dataset", "create", version, source, "--state", cluster.state)
        cluster.run("dataset", "export", version, target, "--state", cluster.state)
    elif way == "tar":
        subprocess.run(
            ["bash", "-o", "pipefail", "-c", 'mkdir "$1" && tar -ScC "$0" . | tar -xC "$1"', source, target], check=True
        )
    elif way == "cp":
        subprocess.run(["cp", "-r", source, target], check=True)
    else:
        cluster.run(way, source, target)


@pytest.mark.parametrize("way", [pytest.param("cp", marks=pytest.mark.essential), "tar", "sync", "clone", "dataset"])
def test_copy_of_a_mapped_file_has_its_stores(cluster, mnt, source, way):
    with still_mapped(source / "array"):
        copy(cluster, way, source, mnt / "copy")
    assert (mnt / "copy/array").read_bytes() == STORED


def test_store_into_a_cached_hole_counts_as_data(mnt):
    with open(mnt / "f", "wb") as file:
        file.truncate(MIB)
    assert (mnt / "f").read_bytes() == bytes(MIB)
    assert not (mnt / "f").stat().st_blocks
    with open(mnt / "f", "r+b") as file, mmap.mmap(file.fileno(), 0) as array:
        array[MIB // 2] = 1
        assert (mnt / "f").stat().st_blocks
        assert os.lseek(file.fileno(), 0, os.SEEK_DATA) <= MIB // 2
        array[0] = 1
        assert os.lseek(file.fileno(), 0, os.SEEK_HOLE) > 0


@as_root
def test_second_sync_by_a_user_notices_stores(cluster, mnt, source):
    def sync():
        os.environ["HOME"] = str(cluster.root)
        return main(["sync", str(source), str(mnt / "copy")])

    os.chown(mnt, NOBODY, NOBODY)
    (source / "array").write_bytes(bytes(SIZE))
    os.utime(source / "array", (1, 1))
    assert run_as(sync) == 0
    with still_mapped(source / "array"):
        assert run_as(sync) == 0
    assert (mnt / "copy/array").read_bytes() == STORED


def test_mapped_file_is_not_published(cluster, mnt, source):
    with still_mapped(source / "array"), pytest.raises(OSError, match="open for writing") as refused:
        shoalfs.publish(source, mnt / "step-1", wait_s=0)
    assert refused.value.errno == errno.EBUSY


@as_root
def test_mount_below_the_source_is_copied_or_refused(cluster, mnt, source):
    (source / "part").mkdir()
    (source / "part/hidden").write_bytes(b"1")
    with tmpfs_on(source / "part"):
        (source / "part/shown").write_bytes(b"2")
        for way in ("sync", "dataset"):
            copy(cluster, way, source, mnt / way)
            assert os.listdir(mnt / way / "part") == ["shown"]
        assert "another filesystem is mounted" in shoal("clone", source, mnt / "clone").stderr
        assert "leads out of the mount" in shoal("publish", source, mnt / "step-1").stderr
        assert f"left out {source}/part" in shoal("warmup", source).stderr


@as_root
@pytest.mark.parametrize("way", ["sync", "dataset"])
def test_copy_fails_if_the_kernel_detaches_a_mount_in_it(cluster, detaching, way):
    source, mnt = detaching, detaching.parent
    (source / "part").mkdir()
    (source / "part/hidden").write_bytes(b"1")
    os.listdir(mnt)
    words = ["sync", source, mnt / "copy"] if way == "sync" else [way, "create", f"/{mnt.name}/set:v1", source]
    with tmpfs_on(source / "part"):
        (source / "part/shown").write_bytes(b"2")
        done = shoal(*words)
    if done.returncode:
        assert "unmounted during the copy" in done.stderr
    elif way == "sync":
        assert os.listdir(mnt / "copy/part") == ["shown"]
    else:
        assert "part/shown" in cluster.run(way, "show", words[2], "--files", "--state", cluster.state)


def test_mount_of_a_replaced_directory_copies_no_other(cluster, mnt, source):
    (source / "shown").write_bytes(b"1")
    point = cluster.mount("part", f"subdir=/{mnt.name}/source")
    try:
        copy(cluster, "sync", point, mnt / "before")
        source.rename(mnt / "renamed")
        source.mkdir()
        (source / "other").write_bytes(b"2")
        assert "was replaced since it was mounted" in shoal("sync", point, mnt / "after").stderr
        copy(cluster, "dataset", point, mnt / "frozen")
        assert os.listdir(mnt / "frozen") == os.listdir(mnt / "before") == ["shown"]
    finally:
        cluster.umount("part")
