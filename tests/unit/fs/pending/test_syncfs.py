"""syncfs(2), which few kernels pass on yet (tests/mount/test_mount_bursts.py)."""

import os

import pytest

from shoalfs.base.errors import PosixError, SessionGone
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_ordered_close import LARGE, mounts  # noqa: F401 - a fixture


async def test_it_commits_closed_files_open_files_and_names(mounts):  # noqa: F811 - that fixture
    async with mounts() as (one, _):
        await one.write_file(b"closed", LARGE)
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"directory", 0o755)
        for name, data in ((b"open", LARGE), (b"empty", b"")):
            _, number, _ = await one.vfs.create(ROOT, ROOT_INODE, name, 0o644, os.O_WRONLY)
            await one.vfs.files.write(number, 0, data)
        assert one.pending.counts.entries
        assert one.pending.counts.files == 3
        await one.vfs.syncfs()
        assert (one.pending.counts.entries, one.pending.counts.files, one.data_path.dirty_bytes) == (0, 0, 0)


async def test_it_reports_a_loss_once(mounts):  # noqa: F811 - that fixture
    async with mounts() as (one, _):
        await one.write_file(b"closed", LARGE)
        one.pending._sender.lose_all(SessionGone())
        with pytest.raises(PosixError, match="lost"):
            await one.vfs.syncfs()
        await one.vfs.syncfs()
