"""What a mount has accepted arrives whole, also at the ends of its ranges and without a name."""

import os

import pytest
import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import CREATE_EXTENTS_MAX, INODE_RANGE_MAX
from shoalfs.fs.pending.calls import native_creates
from shoalfs.fs.pending.closing import closed_files
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages import SEAL_XATTR
from unit.fs.pending import test_ordered_close
from unit.fs.pending.test_native_creates import granted, make
from unit.fs.pending.test_ordered_close import APPEND, LARGE, write

mounts = test_ordered_close.mounts


@pytest.mark.parametrize("is_closed", [False, True])
async def test_the_extension_keeps_nothing_of_an_ended_range(mounts, monkeypatch, is_closed):
    async with mounts() as (one, two):
        await granted(one, ROOT_INODE)
        monkeypatch.setattr(native_creates, "_TICK_S", 3600.0)
        await trio.sleep(0.3)
        make(one, ROOT_INODE, b"f", close=is_closed)
        for _ in range(2):
            one.session.take_inode_numbers(INODE_RANGE_MAX)
            await one.commits.prepare()
        assert not one.compiled.inodes
        assert await two.read_file(b"f") == b"data"


async def test_a_renamed_file_has_the_bytes_that_follow_its_create(mounts):
    slots = CREATE_EXTENTS_MAX + 1
    async with mounts() as (one, two):
        await one.write_file(b"table", b"old")
        ino, number = await one.make(b"new")
        assert one.pending.sizes.truncate(one.handles.file(number), 0)
        await one.vfs.files.flush(number)
        assert one.pending.sizes.truncate(one.handles.file(number), 512 * slots)
        for slot in range(slots):
            await one.vfs.files.write(number, 512 * slot, b"x")
        await one.close(number)
        await one.vfs.rename(ROOT, ROOT_INODE, b"new", ROOT_INODE, b"table", 0)
        assert (await one.vfs.attributes.getattr(ino)).size_bytes == 512 * slots
        for client in (one, two):
            assert await client.read_file(b"table") == b"x".ljust(512, b"\0") * slots


async def test_steps_hide_no_content_that_was_committed_before_them(mounts):
    """A takeover, or the removal of a pool, can make a file's bytes follow its create when steps are behind it."""
    async with mounts() as (one, _):
        ino = await one.write_file(b"f", b"")
        linked = await one.vfs.link(ROOT, ino, ROOT_INODE, b"g")
        filled = replace(linked, nlink=1, size_bytes=5, data_version=linked.data_version + 1)
        assert one.queue.shown(filled) == replace(filled, nlink=2)


@pytest.mark.long
@pytest.mark.parametrize("data", [b"small", LARGE], ids=["inline", "chunk"])
@pytest.mark.parametrize("is_flushed", [False, True])
async def test_a_removed_file_gets_its_last_writes(mounts, data, is_flushed):
    async with mounts() as (one, two):
        _, writer = await one.make(b"log")
        await one.vfs.files.write(writer, 0, b"first")
        reader, _ = await two.open(b"log", os.O_RDONLY)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"log")
        await trio.sleep(1.1)  # until it gets the write lease again
        await one.vfs.files.write(writer, 5, data)
        await (one.close if is_flushed else one.vfs.files.release)(writer)
        assert await two.vfs.files.read(reader, 0, 1 << 20) == b"first" + data


@pytest.mark.long
async def test_a_log_that_is_closed_all_the_time_is_committed(mounts, monkeypatch):
    async with mounts() as (one, _):
        monkeypatch.setattr(closed_files, "_PAUSE_S", 0.2)
        ino = await one.write_file(b"log", LARGE)
        await one.commits.commit_queue()
        for _ in range(80):
            await write(one, b"log", APPEND, b"line")
            await trio.sleep(0.01)
        assert one.data_path.find(ino).committed_inode.size_bytes > len(LARGE)


@pytest.mark.parametrize("data", [b"small", LARGE], ids=["inline", "chunk"])
async def test_earlier_writes_do_not_remove_a_capability(mounts, data):
    name, value = b"security.capability", b"\1\0\0\2" + bytes(16)
    async with mounts() as (one, two):
        ino, number = await one.make(b"ping")
        await one.vfs.files.write(number, 0, data)
        await one.vfs.xattrs.set(ROOT, ino, name, value)
        await one.close(number)
        assert await two.read_file(b"ping") == data
        assert await two.vfs.xattrs.get(ROOT, ino, name) == value


async def test_a_seal_follows_earlier_writes_and_refuses_later_ones(mounts):
    async with mounts() as (one, two):
        inode, number, _ = await one.vfs.tmpfile(ROOT, ROOT_INODE, 0o644, os.O_RDWR, 0)
        await one.vfs.files.write(number, 0, LARGE)
        await one.vfs.xattrs.set(ROOT, inode.ino, SEAL_XATTR, b"")
        await one.vfs.link(ROOT, inode.ino, ROOT_INODE, b"f")
        with pytest.raises(PosixError, match="sealed"):
            await one.vfs.files.write(number, 0, b"late")
        await one.close(number)
        assert await two.read_file(b"f") == LARGE


async def test_a_commit_keeps_the_shown_ctime_of_a_file_whose_attributes_are_not_leased(mounts):
    async with mounts() as (one, two):
        ino = await one.write_file(b"f", LARGE)
        await one.commits.commit_queue()
        number, _ = await one.open(b"f", os.O_RDWR)
        await one.vfs.files.write(number, 0, b"new")
        one.cache.drop(inodes=(ino,))
        shown = one.data_path.find(ino).shown()
        await trio.sleep(0.02)
        await one.vfs.files.fsync(number)
        assert (await two.vfs.attributes.getattr(ino)).ctime_ns == shown.ctime_ns
