"""Handles of name_to_handle_at(2), by which NFS servers find files again: after a failover, on another machine."""

import errno
import os
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.posix.libc import handle_of, open_by_handle
from harness.refusals import failing

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="open_by_handle_at(2) takes root")


def leads_to(mount: Path, handle: bytes) -> str:
    """The path below ``mount`` of what the handle opens."""
    descriptor = open_by_handle(mount, handle, os.O_RDONLY)
    try:
        return os.path.relpath(os.readlink(f"/proc/self/fd/{descriptor}"), mount)
    finally:
        os.close(descriptor)


@pytest.fixture
def tree(mnt: Path) -> Path:
    (mnt / "a" / "b").mkdir(parents=True)
    (mnt / "a" / "b" / "file").write_text("weights")
    return mnt


def test_file_handle_works_on_a_mount_that_has_never_seen_it(tree: Path, there: Path):
    handles = {path: handle_of(tree / path) for path in ("a/b", "a", "a/b/file", ".")}
    assert {path: leads_to(there, handle) for path, handle in handles.items() if path != "a/b/file"} == {
        "a/b": "a/b",
        "a": "a",
        ".": ".",
    }
    descriptor = open_by_handle(there, handles["a/b/file"], os.O_RDWR)
    with open(descriptor, "r+b", buffering=0) as file:
        assert file.read() == b"weights"
        file.write(b" and more")
    assert (tree / "a/b/file").read_text() == "weights and more"


@pytest.mark.parametrize("options", ["", "subdir=/{}"])
def test_a_handle_is_good_after_a_remount(cluster: Cluster, tree: Path, options: str):
    options = options.format(tree.name)
    below = Path() if options.startswith("subdir") else Path(tree.name)
    handles = []
    for _ in range(2):
        point = cluster.mount("gateway", options)
        try:
            if not handles:
                handles = [handle_of(point / below / "a" / "b" / "file"), handle_of(point / below / "a" / "b")]
            descriptor = open_by_handle(point, handles[0], os.O_RDONLY)
            assert os.read(descriptor, 99) == b"weights"
            os.close(descriptor)
            assert leads_to(point / below, handles[1]) == "a/b"
        finally:
            cluster.umount("gateway")


def test_a_handle_of_what_is_removed_is_stale(tree: Path, there: Path):
    handles = [handle_of(tree / "a" / "b" / "file"), handle_of(tree / "a" / "b")]
    (tree / "a" / "b" / "file").unlink()
    (tree / "a" / "b").rmdir()
    for mount in (tree, there):
        assert [failing(open_by_handle, mount, handle, os.O_RDONLY) for handle in handles] == [errno.ESTALE] * 2
