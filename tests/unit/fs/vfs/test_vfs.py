"""POSIX without a kernel: the Vfs over real services in this process, alone and with a second mount."""

import errno
import os
import random

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT

ALICE = m.Credentials(1000, 1000)
LARGE = random.Random(1).randbytes(9_000_000)


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, is_ordered=False) as running:
        yield running


@pytest.mark.parametrize("data", [b"", b"small", LARGE[:20_456], LARGE[:20_457], LARGE], ids=len)
async def test_what_one_mount_closed_another_reads(cluster, data):
    async with cluster.client() as one, cluster.client() as two:
        await one.write_file(b"f", data)
        assert await two.read_file(b"f") == data
        assert await one.read_file(b"f") == data


async def test_uncommitted_bytes_show_in_stat_and_read_of_every_mount(cluster):
    async with cluster.client() as one, cluster.client() as two:
        inode, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_RDWR)
        await one.vfs.files.write(number, 100, b"tail")
        assert (await one.vfs.attributes.getattr(inode.ino)).size_bytes == 104
        assert bytes(await one.vfs.files.read(number, 0, 1000)) == bytes(100) + b"tail"
        assert (await two.vfs.attributes.getattr(inode.ino)).size_bytes == 104
        await one.close(number)
        assert (await two.vfs.attributes.getattr(inode.ino)).size_bytes == 104


async def test_pages_are_kept_across_opens_until_another_mount_writes(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await one.write_file(b"f", b"first")
        number, keep = await one.open(b"f", os.O_RDWR)
        assert keep, "this mount's own close left the pages as they are in the file"
        await one.vfs.files.write(number, 0, b"FIRST")
        await one.close(number)
        number, keep = await one.open(b"f", os.O_RDONLY)
        assert keep
        await one.close(number)
        await two.write_file(b"f", b"other")
        number, keep = await one.open(b"f", os.O_RDONLY)
        assert not keep
        assert bytes(await one.vfs.files.read(number, 0, 10)) == b"other"
        await one.close(number)
        _, keep = await one.open(b"f", os.O_RDONLY)
        assert keep


async def test_pages_are_not_kept_after_both_mounts_wrote_an_open_file(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await one.write_file(b"f", b"a" * 100)
        mine, _ = await one.open(b"f", os.O_RDWR)
        theirs, _ = await two.open(b"f", os.O_RDWR)
        await two.vfs.files.write(theirs, 50, b"T" * 50)
        await two.close(theirs)
        await one.vfs.files.write(mine, 0, b"M" * 50)
        await one.close(mine)
        number, keep = await one.open(b"f", os.O_RDONLY)
        assert not keep
        assert bytes(await one.vfs.files.read(number, 0, 200)) == b"M" * 50 + b"T" * 50


async def test_a_change_elsewhere_makes_the_kernel_ask_for_the_size(cluster):
    async with cluster.client() as one, cluster.client() as two:
        ino = await one.write_file(b"f", b"")
        await two.write_file(b"f", LARGE)
        assert ino in one.kernel.attributes
        one.kernel.attributes.clear()
        number, _ = await one.vfs.files.open(ROOT, ino, os.O_RDONLY)
        await one.close(number)
        assert one.kernel.attributes == [], "once is enough"


async def test_own_writes_do_not_invalidate_what_the_kernel_caches(cluster):
    async with cluster.client() as one:
        ino = await one.write_file(b"f", LARGE)
        number, caching = await one.vfs.files.open(ROOT, ino, os.O_RDONLY)
        assert one.kernel.attributes == []
        assert (caching.keep, caching.direct) == (True, False)
        await one.close(number)


async def test_appends_of_two_mounts_land_once_and_whole(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await one.write_file(b"log", b"")

        async def append(client, mark):
            number, _ = await client.open(b"log", os.O_WRONLY | os.O_APPEND)
            for index in range(30):
                await client.vfs.files.write(number, 0, b"%s%05d\n" % (mark, index))
            await client.close(number)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(append, one, b"A")
            nursery.start_soon(append, two, b"B")
        lines = (await one.read_file(b"log")).splitlines()
        assert sorted(lines) == sorted(b"%s%05d" % (mark, index) for mark in (b"A", b"B") for index in range(30))
        for mark in (b"A", b"B"):
            assert [line for line in lines if line.startswith(mark)] == sorted(x for x in lines if x.startswith(mark))
        assert one.kernel.pages
        assert two.kernel.pages


@pytest.mark.long
async def test_file_unlinked_elsewhere_is_readable_until_its_close(cluster):
    async with cluster.client() as one, cluster.client() as two:
        ino = await one.write_file(b"f", LARGE)
        number, _ = await one.open(b"f", os.O_RDONLY)
        await two.vfs.unlink(ROOT, ROOT_INODE, b"f")
        await trio.sleep(0.5)
        assert bytes(await one.vfs.files.read(number, 0, len(LARGE))) == LARGE
        await one.close(number)
        with trio.fail_after(10):
            while True:
                try:
                    await two.vfs.attributes.getattr(ino)
                except PosixError as error:
                    assert error.errno == errno.ESTALE
                    break
                await trio.sleep(0.05)


async def test_lost_session_takes_uncommitted_writes_and_nothing_else(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await one.write_file(b"kept", b"committed")
        _, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"lost", 0o644, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"never committed")
        await one.session.mutate(m.Op.END_SESSION, m.EndSession(one.session.session), Nothing)
        with pytest.raises(ShoalError):  # SessionGone, or EIO if the renewal was first to notice
            await one.vfs.files.flush(number)
        with pytest.raises(PosixError) as caught:
            await one.vfs.files.write(number, 0, b"more")
        assert caught.value.errno == errno.EIO
        await one.vfs.files.release(number)
        assert await one.read_file(b"kept") == b"committed"
        assert await two.read_file(b"lost") == b""
        await one.write_file(b"lost", b"again")
        assert await two.read_file(b"lost") == b"again"


async def test_open_that_meets_a_lost_session_is_repeated(cluster):
    async with cluster.client() as one:
        await one.write_file(b"f", LARGE)
        await one.session.mutate(m.Op.END_SESSION, m.EndSession(one.session.session), Nothing)
        assert await one.read_file(b"f") == LARGE


async def test_touch_by_somebody_who_may_write_but_does_not_own(cluster):
    async with cluster.client() as one:
        ino = await one.write_file(b"f", b"")
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o666, mtime_ns=5, atime_ns=5))
        touched = await one.vfs.attributes.setattr(m.SetAttr(ALICE, ino, mtime_ns=m.NOW, atime_ns=m.NOW))
        assert touched.mtime_ns > 5
        for his_own in (m.SetAttr(ALICE, ino, mtime_ns=7, atime_ns=7), m.SetAttr(ALICE, ino, mode=0o600)):
            with pytest.raises(PosixError) as caught:
                await one.vfs.attributes.setattr(his_own)
            assert caught.value.errno == errno.EPERM


async def test_set_id_bits_set_after_a_write_survive_the_commit(cluster):
    async with cluster.client() as one:
        inode, number, _ = await one.vfs.create(ROOT, ROOT_INODE, b"tool", 0o755, os.O_RDWR)
        await one.vfs.files.write(number, 0, b"#!/bin/true")
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, inode.ino, mode=0o4755))
        await one.close(number)
        assert (await one.vfs.attributes.getattr(inode.ino)).mode & 0o7777 == 0o4755


async def test_listing_continues_in_place_while_entries_come_and_go(cluster):
    async with cluster.client() as one:
        for index in range(0, 2_500, 250):
            await one.vfs.mkdir(ROOT, ROOT_INODE, b"d%04d" % index, 0o755)
        number = one.vfs.opendir(ROOT, ROOT_INODE)
        first = await one.vfs.readdir(number, 0)
        names = [entry.name for entry in first]
        assert names == [b"d%04d" % index for index in range(0, 2_500, 250)]
        await one.vfs.rmdir(ROOT, ROOT_INODE, names[3])
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"late", 0o755)
        assert [e.name for e in await one.vfs.readdir(number, first[4].cookie)] == names[5:]
        again = one.vfs.opendir(ROOT, ROOT_INODE)
        after = await one.vfs.readdir(again, first[3].cookie)
        assert [e.name for e in after] == [*names[4:], b"late"]
        assert await one.vfs.readdir(again, after[-1].cookie) == ()


async def test_a_rename_makes_what_was_written_durable_first(cluster):
    async with cluster.client() as one:
        await one.write_file(b"tmp", LARGE)
        file = one.data_path.find((await one.vfs.lookup(ROOT, ROOT_INODE, b"tmp")).ino)
        await file.write(len(LARGE), b"dirty")
        await one.vfs.rename(ROOT, ROOT_INODE, b"tmp", ROOT_INODE, b"checkpoint", 0)
        assert not file.is_dirty
        assert await one.read_file(b"checkpoint") == LARGE + b"dirty"


async def test_extended_attributes_and_layouts(cluster):
    async with cluster.client() as one:
        ino = await one.write_file(b"f", b"")
        with pytest.raises(PosixError) as caught:
            await one.vfs.xattrs.get(ROOT, ino, b"user.a")
        assert caught.value.errno == errno.ENODATA
        await one.vfs.xattrs.set(ROOT, ino, b"user.a", b"1")
        assert await one.vfs.xattrs.get(ROOT, ino, b"user.a") == b"1"
        assert await one.vfs.xattrs.list(ROOT, ino) == (b"user.a",)
        await one.vfs.xattrs.remove(ROOT, ino, b"user.a")
        assert await one.vfs.xattrs.list(ROOT, ino) == ()
        assert await one.vfs.xattrs.get(ROOT, ROOT_INODE, b"trusted.shoal.inline_bytes") == b"20456"


async def test_kernel_gets_new_attributes_once_old_pages_are_gone(cluster):
    """It reads from them if the attributes are as it knows them. But a write that waits for others keeps them
    locked."""
    async with cluster.client() as one:
        ino = await one.write_file(b"f", b"data")
        one.kernel.forgetting.add(ino)
        assert one.vfs.attributes.attributes_left_s(ino) == 0
        with one.handles.waiting_write(ino):
            await one.vfs.attributes.stat(ino)
        assert one.kernel.is_forgetting(ino)
        await one.vfs.attributes.stat(ino)
        assert not one.kernel.is_forgetting(ino)
        assert one.vfs.attributes.attributes_left_s(ino) > 0
