"""What programs cannot see of a takeover (fs/handover/succession.py); tests/mount/test_mount_holder.py has the rest."""

import os
import socket
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import AsyncMock

import pytest
import trio

from harness.in_process.vfs_world import MDS, Kernel, world
from harness.native.compiled_part import CompiledPart
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.fuse.takeover import can_resend
from shoalfs.fs.handover.succession import Inheritance, Memory, Succession
from shoalfs.fs.vfs.connection import Cluster, connect
from shoalfs.fs.vfs.parts import PartOptions, Parts
from shoalfs.mds.client.session import MdsClient, NoPreviousSession, SessionStart
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT


@pytest.fixture
async def process(tmp_path, monkeypatch):
    """Starts the next process of one mount. At its end it does nothing, as if it were killed."""
    memory, (ours, theirs), started = Memory.make(), socket.socketpair(), []
    monkeypatch.setattr(MdsClient, "close", AsyncMock())

    @asynccontextmanager
    async def start():
        held = Succession(Inheritance(memory, None, theirs, 0, NoPreviousSession(), len(started)), CompiledPart())
        started.append(held)

        def make_parts(session, chunks):
            return Parts(session, chunks, held.handles, Kernel(), PartOptions(creates_locally=False), handover=held)

        where = Cluster((MDS,), b"", cluster.carriers)
        async with (
            connect(where, "test", "test", held.handles, make_parts, SessionStart(ledger=held.requests)) as to,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(to.parts.run)
            held.restore(to.parts, nursery)
            yield held, to.parts.vfs, to.parts.core.files
            nursery.cancel_scope.cancel()
        held._records.close()

    with ours, theirs:
        async with world(tmp_path, chunkservers=1, replicas=1) as cluster:
            yield start
    for fd in memory:
        os.close(fd)


async def test_what_was_committed_and_not_synced_is_synced_by_the_successors_fsync(process):
    async with process() as (_, vfs, _):
        inode, number, _ = await vfs.create(ROOT, ROOT_INODE, b"f", 0o644, os.O_WRONLY)
        await vfs.files.write(number, 0, bytes(100_000))
        await vfs.files.flush(number)
    for is_unsynced in (True, False):
        async with process() as (held, vfs, files):
            assert files.find(inode.ino).needs_fsync is is_unsynced
            await vfs.files.fsync(number)
            held.files.unsynced.commit()


async def test_an_outcome_outlasts_its_slot_and_several_successors(process):
    async with process() as (held, vfs, _):
        with held.requests.answering(10):
            made = await vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)
            with held.requests.answering(12):  # takes the same slot; the first has no reply yet
                await vfs.mkdir(ROOT, ROOT_INODE, b"e", 0o755)
    async with process() as (_, vfs, _):
        await vfs.mkdir(ROOT, ROOT_INODE, b"f", 0o755)
    async with process() as (held, vfs, _):
        for unique, outcome in ((10 | 1 << 63, nullcontext()), (14, pytest.raises(PosixError))):
            with held.requests.answering(unique), outcome:
                assert (await vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)).ino == made.ino


@pytest.mark.parametrize(
    ("init", "can"),
    [(bytes(16), False), (bytes(16) + b"\x7f" + bytes(47), False), (bytes(16) + b"\x80" + bytes(47), True)],
    ids=["Linux 5.16", "6.8", "6.9"],
)
def test_a_kernel_tells_whether_it_can_send_requests_again(init, can):
    assert can_resend(init) is can
