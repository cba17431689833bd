"""A file that stays uncommitted costs other writers of a held mount nothing, and keeps its bytes."""

import errno
import os

import pytest
import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.data.committer import Committer
from shoalfs.fs.handover import recorder_room
from shoalfs.fs.handover.write_recorder import WriteRecorder
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.handover.test_succession import ORDERED, Program, process

__all__ = ["process"]

PAGE = 4_096
ENTRIES = 64  # of the recorder


@pytest.mark.long
@pytest.mark.parametrize(
    ("fate", "stuck_writes", "flags"),
    [("refused", 8, 0), ("refused", ENTRIES // 2 - 1, os.O_APPEND), ("silent", ENTRIES // 2 - 1, 0)],
)
async def test_others_keep_their_writes_in_memory(process, monkeypatch, fate, stuck_writes, flags):
    init, commit, stuck_inos = WriteRecorder.__init__, Committer.commit, set()

    async def commit_unless_stuck(self, **how):
        if self._contents.inode.ino not in stuck_inos:
            return await commit(self, **how)
        if fate == "silent":
            await trio.sleep_forever()
        raise PosixError(errno.EDQUOT)

    monkeypatch.setattr(WriteRecorder, "__init__", lambda self, records, fd, _: init(self, records, fd, ENTRIES * PAGE))
    monkeypatch.setattr(Committer, "commit", commit_unless_stuck)
    monkeypatch.setattr(recorder_room, "COMMIT_TIMEOUT_S", 0.001)
    async with process(ORDERED) as started:
        program = Program(started)
        vfs, call, files = program.vfs, program.call, started[2]
        stuck, stuck_handle, _ = await call(vfs.create, ROOT, ROOT_INODE, b"stuck", 0o644, os.O_RDWR)
        other, other_handle, _ = await call(vfs.create, ROOT, ROOT_INODE, b"other", 0o644, os.O_WRONLY | flags)
        await vfs.files.fsync(stuck_handle)
        await vfs.files.fsync(other_handle)
        stuck_inos.add(stuck.ino)
        committed = 0
        for number in range(4 * ENTRIES):
            if number < stuck_writes:
                await call(vfs.files.write, stuck_handle, number * PAGE, bytes([number]) * PAGE)
            await call(vfs.files.write, other_handle, number * PAGE, b"x" * PAGE)
            committed += not files.find(other.ino).is_dirty
            await trio.lowlevel.checkpoint()
        assert committed < ENTRIES // 2
    stuck_inos.clear()
    async with process(ORDERED) as (_, vfs, files):
        await vfs.files.fsync(stuck_handle)
        expected = b"".join(bytes([number]) * PAGE for number in range(stuck_writes))
        assert bytes(await vfs.files.read(stuck_handle, 0, ENTRIES * PAGE)) == expected
        assert (await vfs.attributes.getattr(other.ino)).size_bytes == 4 * ENTRIES * PAGE
