"""A slip in the mount's bookkeeping costs no data: what the leader refuses as a step arrives by plain commands."""

import os
import stat

import pytest

from shoalfs.base.errors import BadMessage, LayoutConflict, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import INODE_RANGE_MAX
from shoalfs.fs.pending.closing import file_changes
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.ops.namespace import steps
from unit.fs.pending import test_ordered_close
from unit.fs.pending.test_native_creates import granted, make
from unit.fs.pending.test_ordered_close import LARGE, OVERWRITE, write

mounts = test_ordered_close.mounts


async def end_ranges(client):
    """Behind the back of the queue."""
    for _ in range(2):
        client.session.take_inode_numbers(INODE_RANGE_MAX)
        await client.session.reserve_inodes()


def refuse_steps(monkeypatch, error):
    def refuse(*_):
        raise error

    monkeypatch.setattr(steps, "request_of", refuse)


@pytest.mark.parametrize("error", [None, BadMessage("wrong"), PosixError(22)], ids=["numbers", "message", "EINVAL"])
async def test_each_kind_of_step_arrives_although_it_is_refused(mounts, monkeypatch, caplog, error):
    async with mounts() as (one, two):
        top = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)).ino
        small = await one.write_file(b"small", b"first")
        await one.write_file(b"large", LARGE, top)
        for name in (b"removed", b"replaced"):
            await one.write_file(name, b"old", top)
        await write(one, b"small", OVERWRITE, b"second")
        await one.vfs.xattrs.set(ROOT, small, b"user.a", b"1")
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, top, mode=0o700))
        await one.vfs.link(ROOT, small, top, b"linked")
        await one.vfs.symlink(ROOT, top, b"pointer", b"linked")
        await one.vfs.unlink(ROOT, top, b"removed")
        await one.vfs.rename(ROOT, top, b"large", top, b"replaced", 0)
        assert len(one.queue.entries) == 12
        if error is None:
            await end_ranges(one)
        else:
            refuse_steps(monkeypatch, error)
        await one.commits.commit_queue()
        for client in (one, two):
            found = await client.vfs.lookup(ROOT, ROOT_INODE, b"d")
            assert (stat.S_IMODE(found.mode), found.size_bytes) == (0o700, 3)
            assert await client.read_file(b"replaced", found.ino) == LARGE
            assert await client.read_file(b"linked", found.ino) == await client.read_file(b"small") == b"second"
            linked, pointer = [await client.vfs.lookup(ROOT, found.ino, name) for name in (b"linked", b"pointer")]
            assert await client.vfs.xattrs.get(ROOT, linked.ino, b"user.a") == b"1"
            assert await client.vfs.readlink(pointer.ino) == b"linked"
        assert not one.pending.counts.lost
        assert "bug in shoalfs, and plain commands have committed it" in caplog.text


async def test_an_older_file_and_an_open_one_keep_their_numbers(mounts, monkeypatch):
    async with mounts() as (one, two):
        await one.write_file(b"old", LARGE)
        await one.commits.commit_queue()
        refuse_steps(monkeypatch, BadMessage("wrong"))
        await write(one, b"old", os.O_WRONLY, b"LARGE")
        _, number = await one.make(b"open")
        for offset in (0, 1):
            await one.vfs.files.write(number, offset, b"x")
            await one.vfs.files.fsync(number)
        assert (await two.read_file(b"old"), await two.read_file(b"open")) == (b"LARGE" + LARGE[5:], b"xx")


async def test_bytes_that_do_not_fit_into_the_inode_go_into_a_chunk(mounts, caplog):
    async with mounts() as (one, two):
        await one.write_file(b"f", b"small")
        request = m.SetXattr(ROOT, ROOT_INODE, b"trusted.shoal.inline_bytes", b"0")
        await one.session.mutate(m.Op.SETXATTR, request, m.Entry)
        assert await two.read_file(b"f") == await one.read_file(b"f") == b"small"
        assert str(LayoutConflict("the file is too large")) in caplog.text


@pytest.mark.parametrize(("parts", "is_closed"), [(0, True), (0, False), (20, True)])
async def test_no_marker_passes_a_file_whose_name_is_taken(mounts, parts, is_closed):
    """Twenty parts need two commands."""
    async with mounts() as (one, two):
        await granted(one, ROOT_INODE)
        await one.write_file(b"f", b"mine" if parts else LARGE)
        for number in range(parts):
            await one.write_file(b"%d" % number, bytes(20_000))
        make(one, ROOT_INODE, b"_SUCCESS", close=is_closed)
        await one.session.mutate(m.Op.CREATE, m.Create(ROOT, ROOT_INODE, b"f", 0o644, True), m.Created)
        await one.sender.wait_committed(one.queue.last)
        assert await two.read_file(b"f") == b""
        assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"_SUCCESS") is None
        assert one.pending.counts.lost == 2 + parts


async def test_a_file_whose_step_cannot_be_made_becomes_pending(mounts, monkeypatch, caplog):
    async with mounts() as (one, two):
        await granted(one, ROOT_INODE)
        monkeypatch.setattr(file_changes, "new_file", None)
        make(one, ROOT_INODE, b"f")
        assert await two.read_file(b"f") == b"data"
        assert "making a step" in caplog.text
