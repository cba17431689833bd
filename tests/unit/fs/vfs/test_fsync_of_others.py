"""fsync of a file that another client has written."""

import errno
import os

import pytest

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.chunkserver.target.target import Target
from shoalfs.mds import messages as m

DATA = bytes(range(256)) * 400


@pytest.fixture
def synced(monkeypatch):
    """Each chunk, as often as a target was asked to sync it."""
    chunks, sync = [], Target.sync

    async def recording(self, asked, **options):
        chunks.extend(asked)
        return await sync(self, asked, **options)

    monkeypatch.setattr(Target, "sync", recording)
    return chunks


@pytest.fixture
def _with_old_clients(monkeypatch):
    monkeypatch.setattr("shoalfs.mds.query.reads.takes_promises", lambda _: False)


async def test_fsync_commits_the_writes_of_a_recent_client_and_syncs_nothing_again(tmp_path, synced):
    async with world(tmp_path) as cluster, cluster.client() as one, cluster.client() as other:
        await other.write_file(b"file", DATA)
        mine, _ = await one.open(b"file", os.O_RDWR)
        theirs, _ = await other.open(b"file", os.O_RDWR)
        await other.vfs.files.write(theirs, len(DATA), DATA)
        await one.vfs.files.fsync(mine)
        assert (synced, other.data_path.dirty_bytes) == ([], 0)


@pytest.mark.usefixtures("_with_old_clients")
@pytest.mark.parametrize("history", ["closed before", "closed meanwhile", "still open", "written by both", "truncated"])
async def test_fsync_syncs_what_another_client_wrote_once(tmp_path, synced, history):
    async with world(tmp_path) as cluster, cluster.client() as one, cluster.client() as other:
        ino = await other.write_file(b"file", DATA if history == "closed before" else b"")
        mine, _ = await one.open(b"file", os.O_RDWR)
        if history != "closed before":
            await one.vfs.files.fsync(mine)
            theirs, _ = await other.open(b"file", os.O_RDWR)
            await other.vfs.files.write(theirs, 0, DATA)
            if history != "still open":
                await other.close(theirs)
        if history == "written by both":
            await one.vfs.files.write(mine, len(DATA), b"end")
        if history == "truncated":
            await one.vfs.attributes.setattr(m.SetAttr(m.ROOT_CREDENTIALS, ino, size_bytes=50_000))
        synced.clear()
        await one.vfs.files.fsync(mine)
        assert synced
        synced.clear()
        await one.vfs.files.fsync(mine)
        assert not synced


@pytest.mark.usefixtures("_with_old_clients")
async def test_fsync_fails_as_long_as_no_target_has_what_another_client_wrote(tmp_path, monkeypatch):
    async def has_none(self, asked, **options):
        return ()

    async with world(tmp_path) as cluster, cluster.client() as one, cluster.client() as other:
        await other.write_file(b"file", DATA)
        mine, _ = await one.open(b"file", os.O_RDONLY)
        monkeypatch.setattr(Target, "sync", has_none)
        for _ in range(2):
            with pytest.raises(PosixError, check=lambda error: error.errno == errno.EIO):
                await one.vfs.files.fsync(mine)
