"""A writer without a lease on the attributes gets no recall of them, and still has to update the kernel's size."""

import os
from unittest.mock import AsyncMock

import pytest

from harness.in_process.vfs_world import world
from shoalfs.mds import messages as m
from shoalfs.mds.leases.coherence import Coherence
from unit.fs.meta.test_metadata_cache import leased


@pytest.mark.parametrize("has_write_lease", [False, True])
async def test_a_size_from_its_own_commit_reaches_the_kernel(tmp_path, monkeypatch, has_write_lease):
    monkeypatch.setattr(Coherence, "lease_outcomes", lambda self, change, commands, *_: (False,) * len(commands))
    async with (
        world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster,
        cluster.client() as one,
        cluster.client() as two,
    ):
        await leased(one, two)
        ino, number = await one.make(b"f", flags=os.O_RDWR | os.O_SYNC)
        if has_write_lease:
            await one.metadata.request_write_lease(ino)
            one.parts.core.changing.closed(ino)  # as if it had had that lease at its open
        await two.vfs.attributes.setattr(m.SetAttr(m.ROOT_CREDENTIALS, ino, size_bytes=9_000))
        one.kernel.extend = AsyncMock()
        await one.vfs.files.write(number, 0, b"x")
        await one.vfs.attributes.stat(ino, is_for_read=True)
        one.kernel.extend.assert_awaited_once_with(ino, 9_000)
