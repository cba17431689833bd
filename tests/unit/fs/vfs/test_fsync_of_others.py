"""fsync of a file that another client has written."""

import os

import pytest

from harness.in_process.vfs_world import world
from shoalfs.chunkserver.target.target import Target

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


async def test_fsync_commits_the_writes_of_a_recent_client_and_syncs_nothing_again(tmp_path, synced):
    async with world(tmp_path) as cluster, cluster.client() as one, cluster.client() as other:
        await other.write_file(b"file", DATA)
        mine, _ = await one.open(b"file", os.O_RDWR)
        theirs, _ = await other.open(b"file", os.O_RDWR)
        await other.vfs.files.write(theirs, len(DATA), DATA)
        await one.vfs.files.fsync(mine)
        assert (synced, other.data_path.dirty_bytes) == ([], 0)
