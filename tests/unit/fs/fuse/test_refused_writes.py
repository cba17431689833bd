"""Truncations through a handle with O_DIRECT, by a thread whose system call the mount cannot see."""

import errno
import os

import pytest

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.client.no_kernel import NoKernel
from shoalfs.fs.base.thread_state import Call
from shoalfs.fs.fuse.refused_writes import RefusedWrites

FLAGS = os.O_WRONLY | os.O_DIRECT
HIDDEN = 0  # a thread in another PID namespace


@pytest.mark.parametrize("grows_elsewhere", [False, True])
async def test_a_truncation_is_in_doubt_only_after_a_change_elsewhere(tmp_path, grows_elsewhere):
    """Programs pad their last direct write, cut the padding off, and do not expect EINTR."""
    async with (
        world(tmp_path, chunkservers=1, replicas=1) as cluster,
        cluster.client() as here,
        cluster.client(durable_close=True, ordered_close=False) as there,
    ):
        ino, number = await here.make(b"f", flags=FLAGS)
        refused = RefusedWrites(here.parts.core, NoKernel(), here.vfs.attributes)
        here.handles.file(number).is_direct = True  # as if the extension had created the file
        await here.open(b"f", FLAGS)
        await here.vfs.files.write(number, 0, b"x" * 8192)
        if not grows_elsewhere:
            assert await refused.ignore_rollback(ino, number, 5000, HIDDEN) is None
            return
        other, _ = await there.open(b"f", os.O_WRONLY)
        await there.vfs.files.write(other, 8192, b"y")
        await there.close(other)
        assert (await here.vfs.attributes.getattr(ino)).size_bytes == 8193
        with pytest.raises(PosixError) as raised:
            await refused.ignore_rollback(ino, number, 8192, HIDDEN)
        assert raised.value.errno == errno.EINTR


async def test_an_abandoned_rollback_does_not_pass_for_the_next_call_of_its_thread(tmp_path, monkeypatch):
    async def next_call(thread):
        refused.truncation_abandoned()
        return Call.TRUNCATES

    monkeypatch.setattr("shoalfs.fs.fuse.refused_writes.call_of", next_call)
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as here:
        ino, number = await here.make(b"f", flags=FLAGS)
        refused = RefusedWrites(here.parts.core, NoKernel(), here.vfs.attributes)
        await here.vfs.files.write(number, 0, b"x" * 8192)
        refused.expect_rollback(number)
        with pytest.raises(PosixError) as raised:
            await refused.ignore_rollback(ino, number, 4096, 1)
        assert raised.value.errno == errno.EINTR
