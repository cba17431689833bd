"""How much a mount remembers of closed files, and that it never forgets an open one (fs/data/file_table.py)."""

import gc
import os
import weakref

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        yield running


async def forgotten(client, ino):
    with trio.fail_after(10):
        while client.data_path.find(ino) is not None:
            await trio.sleep(0.01)


async def test_small_files_are_forgotten_by_their_bytes(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.data.file_table.INLINE_KEPT_BYTES_MAX", 25_000)
    async with cluster.client() as one:
        first = await one.write_file(b"first", b"x" * 10_000)
        second = await one.write_file(b"second", b"x" * 10_000)
        assert one.data_path.find(first) is not None
        await one.write_file(b"third", b"x" * 10_000)
        await forgotten(one, first)
        assert one.data_path.find(second) is not None
        assert await one.read_file(b"first") == b"x" * 10_000


@pytest.mark.parametrize("limit", ["INLINE_KEPT_BYTES_MAX", "FILES_KEPT_MAX"])
async def test_an_open_file_is_not_forgotten(cluster, monkeypatch, limit):
    monkeypatch.setattr(f"shoalfs.fs.data.file_table.{limit}", 0)
    async with cluster.client() as one:
        ino, number = await one.make(b"open")
        await one.vfs.files.write(number, 0, b"x" * 100)
        await one.vfs.files.fsync(number)
        for name in (b"a", b"b", b"c"):
            await forgotten(one, await one.write_file(name, b"y" * 100))
        again, _ = await one.vfs.files.open(ROOT, ino, os.O_RDONLY)
        await one.vfs.files.write(number, 0, b"z")
        assert bytes(await one.vfs.files.read(again, 0, 2)) == b"zx", "both handles have the same bytes"
        await one.close(number)
        await one.close(again)
        await one.write_file(b"d", b"y" * 100)
        await forgotten(one, ino)


async def test_removed_file_is_freed_without_the_garbage_collector(cluster, request):
    """That visits old objects about once an hour."""
    gc.disable()
    request.addfinalizer(gc.enable)
    async with cluster.client() as one:
        file = weakref.ref(one.data_path.find(await one.write_file(b"file", b"x" * 30_000)))
        await one.vfs.unlink(ROOT, ROOT_INODE, b"file")
        await one.write_file(b"next", b"x" * 30_000)  # loops keep the last file in a variable
        with trio.fail_after(10):
            while file() is not None:
                await trio.sleep(0.01)


@pytest.mark.parametrize(("limit", "value"), [("FILES_KEPT_MAX", 4), ("INLINE_KEPT_BYTES_MAX", 400)])
async def test_open_files_beyond_the_limit_are_checked_once_and_leave_room_for_closed_ones(
    cluster, monkeypatch, limit, value
):
    monkeypatch.setattr(f"shoalfs.fs.data.file_table.{limit}", value)
    async with cluster.client() as one:
        table, checked, opened = one.data_path, [], []
        is_open = table._is_open
        table._is_open = lambda ino: checked.append(ino) or is_open(ino)
        for count in range(40):
            ino, number = await one.make(b"%d" % count)
            await one.vfs.files.write(number, 0, b"x" * 100)
            await one.vfs.files.fsync(number)
            opened.append((ino, number))
        closed = await one.write_file(b"closed", b"y" * 100)
        await trio.testing.wait_all_tasks_blocked()
        assert len(checked) < 8 * len(opened)
        assert table.find(closed) is not None
        for _, number in opened:
            await one.close(number)
        await forgotten(one, opened[0][0])
