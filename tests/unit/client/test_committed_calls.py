"""A call of the Python client that has returned leaves nothing in the process, which may be killed at any time."""

import errno
import os
import shutil

import pytest

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.base.errors import TargetFull
from shoalfs.client.mount_paths import MountPaths
from shoalfs.host.mountinfo import Mount

NEW = os.O_WRONLY | os.O_CREAT


@pytest.fixture
async def client(tmp_path):
    """It has the write lease of /d, so it creates files there without a request."""
    async with world(tmp_path) as cluster, connected(cluster) as client:
        await client.mkdir("/d")
        directory = (await client.stat("/d")).ino
        for round_ in range(100):
            await client.write_many((f"/d/first{round_}-{n}", b"") for n in range(20))
            if client.shared.metadata.has_write_lease(directory):
                break
        assert client.shared.metadata.has_write_lease(directory)
        yield client


def uncommitted(client):
    return list(client.shared.pending._queue.files), client.shared.pending.counts.steps, client.shared.files.dirty_bytes


@pytest.mark.parametrize("size", [0, 100, 30_000])
async def test_returned_calls_leave_nothing_uncommitted(client, size):
    async def write_open_files():
        for flags in (NEW, NEW | os.O_APPEND):
            async with await client.open("/d/open", flags) as file:
                assert uncommitted(client) == ([], 0, 0)
                await file.write_at(0, bytes(size))
                assert uncommitted(client) == ([], 0, 0)

    async def link_unnamed():
        async with await client.open_unnamed("/d") as file:
            await file.write_at(0, bytes(size))
            await file.link("/d/linked")
            assert uncommitted(client) == ([], 0, 0)

    for number, call in enumerate(
        (
            lambda: client.write("/d/a", bytes(size)),
            lambda: client.write_many([("/d/b", bytes(size)), ("/d/a", bytes(size))]),
            write_open_files,
            link_unnamed,
            lambda: client.copy_file("/d/a", "/d/copy"),
            lambda: client.rename("/d/a", "/d/renamed"),
            lambda: client.mkdir("/d/sub"),
            lambda: client.symlink("b", "/d/link"),
            lambda: client.chmod("/d/b", 0o600),
            lambda: client.unlink("/d/b"),
        )
    ):
        await call()
        assert uncommitted(client) == ([], 0, 0), number


@pytest.mark.long
async def test_write_without_room_raises(client, monkeypatch):
    def full(store, size_bytes, *, is_promised=False):
        raise TargetFull("full")

    monkeypatch.setattr("shoalfs.chunkserver.store.chunk_store.ChunkStore._require_room", full)
    with pytest.raises(OSError, match="/d/large") as raised:
        await client.write("/d/large", bytes(30_000))
    assert raised.value.errno == errno.ENOSPC
    assert not client.shared.files.dirty_bytes, "the refused bytes must not arrive later"


async def test_copy_onto_the_same_file_is_refused(client):
    await client.write("/d/a", b"bytes")
    await client.symlink("a", "/d/symlink")
    await client.link("/d/a", "/d/link")
    for pair in (("a", "a"), ("a", "../d/a"), ("symlink", "a"), ("a", "symlink"), ("link", "a")):
        with pytest.raises(shutil.SameFileError):
            await client.copy_file(*(f"/d/{name}" for name in pair))
        assert await client.read("/d/a") == b"bytes"
    await client.write("/d/longer", b"more than five bytes")
    await client.copy_file("/d/a", "/d/longer")
    assert await client.read("/d/longer") == b"bytes"


async def test_remove_tree_of_a_symlink_leaves_its_target(client):
    await client.write("/d/a", b"1")
    await client.symlink("d", "/link")
    for path in ("/link", "/link/"):
        with pytest.raises(NotADirectoryError):
            await client.remove_tree(path)
    assert await client.exists("/d/a")


@pytest.mark.parametrize(
    ("root", "path", "expected"),
    [
        ("", "/mnt/shoal/a/../b", b"/a/../b"),
        ("", "/mnt/shoal", b"/"),
        ("", "/mnt/shoal/scratch/x", b"/team/tmp/x"),
        ("/team/", "/mnt/shoal/team/x", b"/x"),
        ("/team/", "/mnt/shoal/scratch/x", b"/tmp/x"),
        ("/team/", "/mnt/shoal/teams/x", None),
        ("", "/mnt/shoal2/x", None),
        ("", "/mnt/other/x", None),
    ],
)
def test_path_in_a_mount_is_translated(root, path, expected):
    mounts = [
        Mount("0:1", "/", "/mnt/shoal", "fuse.shoal", "shoalfs:tcp:a:1,tcp:b:1"),
        Mount("0:2", "/tmp", "/mnt/shoal/scratch", "fuse.shoal", "shoalfs:tcp:b:1,subdir=/team"),
        Mount("0:3", "/", "/mnt/other", "fuse.shoal", "shoalfs:tcp:c:1"),
    ]
    assert MountPaths(mounts, ["tcp:b:1"], root).to_client(path.encode()) == expected
