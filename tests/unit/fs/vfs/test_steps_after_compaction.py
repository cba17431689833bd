"""Compaction raises the version of an inode without a recall. A mount still shows its own steps on that file."""

import pytest

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT

HALF = 50_000


@pytest.mark.parametrize("reply", ["before the step", "overtaken by the step"])
@pytest.mark.parametrize("change", [{"mode": 0o100700}, {"uid": 7}, {"mtime_ns": 5}, {"nlink": 2}], ids=str)
async def test_a_step_shows_although_the_extents_came_with_a_later_version(tmp_path, monkeypatch, change, reply):
    async with (
        world(tmp_path, chunkservers=1, replicas=1) as cluster,
        cluster.client() as one,
        cluster.client() as other,
    ):
        await one.own(ROOT_INODE)
        ino, number = await one.make(b"f")
        for at in (0, HALF):
            await one.vfs.files.write(number, at, bytes(HALF))
            await one.vfs.files.fsync(number)
        found = (await one.session.read(m.GET_EXTENTS, m.GetExtents(ino, 0, 2 * HALF))).body
        stored = await other.data_path.writer.store(found.inode, 0, (memoryview(bytes(2 * HALF)),), durable=True)
        merge = m.MergeExtents(ino, found.extents, stored.extent(2 * HALF), stored.receipts)
        await one.vfs.attributes.getattr(ino)
        merged = (await other.session.mutate(m.Op.MERGE_EXTENTS, merge, m.Committed)).inode
        monkeypatch.setattr(queue_sender, "_PAUSE_S", 3600.0)

        if reply == "before the step":
            one.data_path.find(ino).refresh(merged)
        if "nlink" in change:
            returned = await one.vfs.link(ROOT, ino, ROOT_INODE, b"g")
        else:
            returned = await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, **change))
        if reply == "overtaken by the step":
            one.data_path.find(ino).refresh(merged)

        assert ino in one.queue
        for shown in (returned, await one.vfs.attributes.stat(ino), one.vfs.attributes.view(one.cache.inode(ino))):
            assert {name: getattr(shown, name) for name in change} == change
