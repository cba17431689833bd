"""Locks on a new file, its removal while it is open, and extended attributes need no request; no client can notice."""

import errno
import os

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.pending.closing import closed_files
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_ordered_close import changes, fill, mounts  # noqa: F401
from unit.fs.pending.test_write_leases import counted


def lock(ino, owner=1, kind=m.LockKind.WRITE):
    return m.Lock(ino, True, owner, 0, m.LOCK_END, kind, 0)


async def test_a_lock_file_takes_no_request(mounts):  # noqa: F811
    async with mounts() as (one, two):
        await one.write_file(b"first", b"")
        sent = counted(one)
        ino, number = await one.make(b"lock")
        await one.session.locks.wait(lock(ino))
        assert await one.session.locks.set(lock(ino, owner=2)) == lock(ino)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"lock")
        await one.session.locks.set(lock(ino, kind=m.LockKind.UNLOCK))
        await one.close(number)
        assert set(sent) <= {"mds.renew"}
        assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"lock") is None
        await one.pending.commit_closed()
        assert not one.queue.files


@pytest.mark.parametrize("event", ["lookup", "fsync", "steps", "local wait", "new leader"])
async def test_another_mount_meets_the_lock_of_a_new_file(tmp_path, monkeypatch, event):
    for module in (closed_files, queue_sender):
        monkeypatch.setattr(module, "_PAUSE_S", 3600.0)
    async with (
        world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster,
        cluster.client(ordered_close=True) as one,
        cluster.client() as two,
    ):
        await leased(one, two)
        (ino, number), sent = await one.make(b"lock"), counted(one)
        assert await one.session.locks.set(lock(ino)) is None
        assert "mds.set_lock" not in sent
        if event == "fsync":
            await one.vfs.files.fsync(number)
        elif event == "steps":
            await one.vfs.mkdir(ROOT, ROOT_INODE, b"directory", 0o755)
        elif event == "local wait":
            with trio.move_on_after(0.1):
                await one.session.locks.wait(lock(ino, owner=2))
                raise AssertionError("two owners have the lock")
        elif event == "new leader":
            await cluster.stop_mds()
            await cluster.start_mds()
        await two.open(b"lock", os.O_RDWR)
        assert await two.session.locks.set(lock(ino)) is not None
        await one.session.locks.set(lock(ino, kind=m.LockKind.UNLOCK))
        assert await two.session.locks.set(lock(ino)) is None


@pytest.mark.parametrize("size", [100, 100_000])
async def test_a_new_file_that_is_removed_stays_open(mounts, size):  # noqa: F811
    async with mounts() as (one, two):
        ino, number = await one.make(b"temporary")
        await one.vfs.files.write(number, 0, b"a" * size)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"temporary")
        assert one.queue.steps == 1
        assert (await one.vfs.attributes.getattr(ino)).nlink == 0
        assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"temporary") is None
        await one.vfs.files.write(number, size, b"b")
        await one.vfs.files.fsync(number)
        assert await one.vfs.files.read(number, 0, size + 9) == b"a" * size + b"b"
        await one.close(number)


async def test_an_attribute_is_a_step_and_its_repetition_changes_no_time(mounts):  # noqa: F811
    async with mounts() as (one, two):
        await one.write_file(b"f", b"new")
        ino, sent = (await one.vfs.lookup(ROOT, ROOT_INODE, b"f")).ino, counted(one)
        for name, value in (b"user.tag", b"longer at first"), (b"user.other", b""), (b"user.tag", b"same"):
            await one.vfs.xattrs.set(ROOT, ino, name, value)
        shown = await one.vfs.attributes.getattr(ino)
        assert changes(sent) == []
        await one.vfs.xattrs.set(ROOT, ino, b"user.tag", b"same")
        await two.vfs.lookup(ROOT, ROOT_INODE, b"f")
        assert await two.vfs.xattrs.get(ROOT, ino, b"user.tag") == b"same"
        stored = await two.vfs.attributes.getattr(ino)
        assert (stored.ctime_ns, stored.xattr_bytes) == (shown.ctime_ns, shown.xattr_bytes)
        await two.vfs.xattrs.set(ROOT, ino, b"user.tag", b"else")
        changed = await two.vfs.attributes.getattr(ino)
        await one.vfs.xattrs.set(ROOT, ino, b"user.tag", b"else")
        assert (await one.vfs.attributes.getattr(ino)).ctime_ns == changed.ctime_ns


@pytest.mark.parametrize(
    ("name", "size", "flags", "error"),
    [(b"user.tag", 1, 1, errno.EEXIST), (b"user.", 1, 0, errno.EINVAL), (b"user.large", 70_000, 0, errno.E2BIG)],
)
async def test_an_attribute_that_the_leader_refuses_fails_its_own_call(mounts, name, size, flags, error):  # noqa: F811
    async with mounts() as (one, _):
        ino = await one.write_file(b"f", b"new")
        await one.vfs.xattrs.set(ROOT, ino, b"user.tag", b"old")
        with pytest.raises(PosixError) as refused:
            await one.vfs.xattrs.set(ROOT, ino, name, b"x" * size, flags)
        assert refused.value.errno == error
        assert await one.vfs.xattrs.get(ROOT, ino, b"user.tag") == b"old"


@pytest.mark.parametrize("dirty", [0, 2], ids=["the first is dirty", "another is dirty"])
async def test_write_leases_are_recalled_together_and_none_with_its_bytes(mounts, dirty):  # noqa: F811
    async with mounts() as (one, two):
        files = [await one.make(b"%d" % number) for number in range(4)]
        for _, number in files:
            await one.vfs.files.fsync(number)
        await one.vfs.files.write(files[dirty][1], 0, b"kept")
        inos, handle, asked = tuple(ino for ino, _ in files), one.pending.handle_write_back, []

        async def noted(request):
            asked.append(request)
            return await handle(request)

        one.pending.handle_write_back = noted
        reply = await two.session.read(m.LEASE_FREE, m.LeaseFree(two.session.session, inos, recalls=True))
        assert set(reply.body.granted) == set(inos)
        assert len(asked) == (1 if asked[0].ino == inos[dirty] else 2)
        assert (await two.vfs.attributes.getattr(inos[dirty])).size_bytes == 4


async def test_the_extension_does_not_deny_an_attribute_that_a_step_has_set(mounts):  # noqa: F811
    async with mounts() as (one, _):
        ino, offered = await one.write_file(b"f", b"new"), []
        await one.pending.commit_closed()
        await one.vfs.xattrs.set(ROOT, ino, b"user.tag", b"value")
        one.handles.offer_bare = offered.extend
        with pytest.raises(PosixError):
            await one.vfs.xattrs.get(ROOT, ino, m.ACL_ACCESS)
        await one.metadata.readdir(m.ReadDir(ROOT, ROOT_INODE, 0, 10))
        assert one.queue.steps
        assert offered == []
