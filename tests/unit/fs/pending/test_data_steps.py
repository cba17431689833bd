"""Writes, appends and truncations of small files are steps, in one order with the changes of names."""

import errno
import os
import random

import pytest
from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_ordered_close import APPEND, LARGE, OVERWRITE, changes, mounts, write
from unit.fs.pending.test_write_leases import counted

__all__ = ["mounts"]


@pytest.mark.long
async def test_the_leader_arrives_at_the_bytes_and_attributes_that_the_mount_has_shown(mounts):
    async with mounts() as (one, two):
        chance, content = random.Random(1), bytearray(b"old")
        ino, sent = await two.write_file(b"f", content), counted(one)
        for _ in range(30):
            for flags in chance.choices((OVERWRITE, APPEND, os.O_RDWR), k=4):
                number, _ = await one.open(b"f", flags)
                del content[0 if flags == OVERWRITE else len(content) :]
                for data in [chance.randbytes(20) for _ in range(chance.randrange(3))]:
                    at = len(content) if flags == APPEND else chance.randrange(200)
                    await one.vfs.files.write(number, at, data)
                    content = content.ljust(at, b"\0")
                    content[at : at + len(data)] = data
                await one.close(number)
                assert await one.read_file(b"f") == content
            shown = await one.vfs.attributes.getattr(ino)
            await one.pending.commit_closed()
            stored = (await one.session.read(m.GETATTR, m.GetAttr(ino, one.session.session))).body.inode
            assert replace(stored, version=shown.version) == shown
        assert changes(sent).count(m.Op.STEPS) >= 25
        assert await two.read_file(b"f") == content


async def test_an_fsync_commits_earlier_names_and_its_bytes_with_one_command(mounts):
    async with mounts() as (one, two):
        await two.write_file(b"f", b"old")
        number, _ = await one.open(b"f", APPEND)
        sent = counted(one)
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)
        await one.vfs.files.write(number, 3, b"new")
        await one.vfs.files.fsync(number)
        assert changes(sent) == [m.Op.STEPS]
        await one.session.mutate(m.Op.END_SESSION, m.EndSession(one.session.session), Nothing)
        assert await two.read_file(b"f") == b"oldnew"


async def test_a_redirection_of_the_shell_never_commits_the_empty_file(mounts):
    async with mounts() as (one, two):
        ino = await two.write_file(b"f", b"old")
        number, _ = await one.open(b"f", OVERWRITE)
        before = one.data_path.find(ino).committed_inode.data_version
        await one.vfs.files.flush(number)  # of the duplicate
        await one.vfs.files.write(number, 0, b"new")
        await one.close(number)
        assert await two.read_file(b"f") == b"new"
        assert (await two.vfs.attributes.getattr(ino)).data_version == before + 1


async def test_an_unlock_waits_for_the_step(mounts):
    async with mounts() as (one, two):
        await two.write_file(b"f", b"old")
        await one.session.locks.set(m.Lock(ROOT_INODE, True, 1, 0, 1, m.LockKind.WRITE, 0))
        await write(one, b"f", OVERWRITE, b"new")
        assert one.queue.steps == 1
        await FileLocks(one.session.locks, one.vfs.files).released(ROOT_INODE, 0, 1)
        assert not one.queue.steps


async def test_a_reply_from_before_the_step_does_not_bring_the_old_bytes_back(mounts):
    async with mounts() as (one, two):
        old = await two.vfs.attributes.getattr(await two.write_file(b"f", b"old"))
        reader, _ = await one.open(b"f", os.O_RDONLY)
        await write(one, b"f", APPEND, b"new")
        one.data_path.find(old.ino).refresh(old, b"old")
        assert await one.vfs.files.read(reader, 0, 9) == b"oldnew"


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("theirs", [b"", b"two"])
async def test_the_bytes_of_a_lost_step_are_never_read_again(mounts, is_open, theirs):
    """Another mount's commit gets the very data version that the step had."""
    async with mounts() as (one, two):
        await two.write_file(b"f", b"old")
        number, _ = await one.open(b"f", os.O_RDWR)
        await one.vfs.files.write(number, 0, b"one")
        await (one.vfs.files.flush if is_open else one.close)(number)
        assert one.queue.steps == 1
        await one.session.mutate(m.Op.END_SESSION, m.EndSession(one.session.session), Nothing)
        if theirs:
            await write(two, b"f", os.O_WRONLY, theirs)
        await one.commits.commit_queue()
        if is_open:
            with pytest.raises(PosixError, check=lambda error: error.errno == errno.EIO):
                await one.vfs.files.read(number, 0, 9)
            await one.vfs.files.release(number)
        number, keeps_pages = await one.open(b"f", os.O_RDONLY)
        assert not keeps_pages
        assert await one.vfs.files.read(number, 0, 9) == (theirs or b"old")


@pytest.mark.parametrize("why", ["full store", "command without a reply", "chunks"])
async def test_what_may_be_refused_or_overtaken_is_no_step(mounts, why):
    async with mounts() as (one, two):
        await two.write_file(b"f", old := LARGE if why == "chunks" else b"old")
        number, _ = await one.open(b"f", APPEND)
        await one.vfs.files.write(number, len(old), b"new")
        if "full" in why:
            one.session.room = m.Room(is_store_full=True)
        if "reply" in why:
            slot, seq = await one.session._slots.take()
            one.session._slots.doubtful[slot] = seq
        await one.close(number)
        assert not one.queue.steps
        assert await two.read_file(b"f") == old + b"new"


async def test_a_bug_in_sending_fails_the_fsync_and_keeps_the_mount_and_its_steps(mounts, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.pending.queue.queue_sender.AGAIN_S", 0.01)
    async with mounts() as (one, two):
        await two.write_file(b"f", b"old")
        number, _ = await one.open(b"f", APPEND)
        await one.vfs.files.write(number, 3, b"new")
        with monkeypatch.context() as patch:
            patch.setattr(one.session, "take_steps", lambda *_: 1 / 0)
            with pytest.raises(PosixError, check=lambda error: error.errno == errno.EIO):
                await one.vfs.files.fsync(number)
        assert await two.read_file(b"f") == b"oldnew"


async def test_a_close_keeps_its_own_bytes_and_a_later_append_does_not_pass_what_came_between(mounts):
    async with mounts() as (one, two):
        ino = await two.write_file(b"log", LARGE)
        await one.write_file(b"first", b"")
        await one.commits.commit_queue()
        take_steps, seen = one.session.take_steps, []

        async def noted(number, commands):
            reply = await take_steps(number, commands)
            size_bytes = (await one.session.read(m.GETATTR, m.GetAttr(ino, one.session.session))).body.inode.size_bytes
            seen.append(([step.op for step in commands[0]], size_bytes - len(LARGE)))
            return reply

        one.session.take_steps = noted
        for line in (b"1", b"2"):
            await write(one, b"log", APPEND, line)
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"between", 0o755)
        await write(one, b"log", APPEND, b"3")
        assert not seen
        await one.commits.commit_queue()
        assert await two.read_file(b"log") == LARGE + b"123"
        assert [size_bytes for ops, size_bytes in seen if m.Op.COMMIT_EXTENTS in ops] == [2, 3]
        assert [op for ops, _ in seen for op in ops] == [m.Op.COMMIT_EXTENTS, m.Op.MKDIR, m.Op.COMMIT_EXTENTS]
