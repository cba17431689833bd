"""A small file that is opened with O_TRUNC and written again takes one command, and no client can notice."""

import os
from contextlib import asynccontextmanager

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_directory_leases import changes
from unit.fs.pending.test_write_leases import counted

LARGE = b"large" * 10_000


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running:
        yield running


@asynccontextmanager
async def truncated(cluster):
    """The first mount has opened a file of ten bytes with O_TRUNC, which the second had read."""
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        ino = await one.write_file(b"f", b"0123456789")
        assert await two.read_file(b"f") == b"0123456789"
        sent = counted(one)
        number, _ = await one.open(b"f", os.O_RDWR | os.O_TRUNC)
        assert not changes(sent)
        assert (await one.vfs.attributes.getattr(ino)).size_bytes == 0
        yield one, two, ino, number, sent


@pytest.mark.parametrize(
    ("offset", "data", "commands"),
    [
        (0, b"new", [m.Op.COMMIT_INLINE]),
        (4, b"new", [m.Op.COMMIT_INLINE]),
        (0, b"", [m.Op.SETATTR]),
        (4, LARGE, [m.Op.SETATTR, m.Op.COMMIT_EXTENTS]),
    ],
    ids=["small", "behind a hole", "nothing", "large"],
)
async def test_close_commits_the_truncation(cluster, offset, data, commands):
    async with truncated(cluster) as (one, two, ino, number, sent):
        if data:
            await one.vfs.files.write(number, offset, data)
        shown = one.vfs.attributes.view(await one.vfs.attributes.getattr(ino))
        await one.close(number)
        assert changes(sent) == commands
        assert await one.read_file(b"f") == await two.read_file(b"f") == bytes(offset) + data
        stored = await two.vfs.attributes.getattr(ino)
        assert (stored.size_bytes, stored.mtime_ns) == (shown.size_bytes, shown.mtime_ns)


async def test_others_see_it_at_once_also_after_a_restart_of_the_leader(cluster):
    async with truncated(cluster) as (_, two, *_):
        await cluster.stop_mds()
        await cluster.start_mds()
        await trio.sleep(0.2)
        assert await two.read_file(b"f") == b""


async def test_no_call_brings_the_old_bytes_back(cluster):
    async with truncated(cluster) as (one, two, ino, number, _):
        await one.vfs.files.write(number, 2, b"x")
        assert await one.vfs.files.read(number, 0, 100) == b"\0\0x"
        await one.close(number)
        number, _ = await one.open(b"f", os.O_RDWR | os.O_TRUNC)
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=5))
        assert await two.read_file(b"f") == bytes(5)
        await one.close(number)
        number, _ = await one.open(b"f", os.O_RDWR | os.O_TRUNC)
        appender, _ = await one.open(b"f", os.O_WRONLY | os.O_APPEND)
        await one.vfs.files.write(appender, 0, b"end")
        await one.vfs.rename(ROOT, ROOT_INODE, b"f", ROOT_INODE, b"g", 0)
        assert await two.read_file(b"g") == b"end"
