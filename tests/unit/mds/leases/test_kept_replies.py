"""A page is built once for all mounts, and never outlives a change."""

import os

import pytest

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leader import bulk_reads
from shoalfs.mds.leases.kept_replies import AGE_MS_MAX, Kept, KeptReplies
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.query import reads
from unit.fs.meta.test_metadata_cache import leased


def test_replies_are_bounded_by_memory_and_age():
    replies, reply = KeptReplies(10_000), Kept(None, b"", {0: 0b10}, 3_000, 0)
    for key in "abc":
        replies.put(key, reply)
    replies.changing([2, 257])
    assert [replies.get(key, AGE_MS_MAX) for key in "abc"] == [reply, reply, None]
    assert replies.get("a", AGE_MS_MAX + 1) is None
    replies.put("c", reply)
    assert replies.get("c", 0) == reply


@pytest.mark.parametrize("change", ["write", "uncommitted write", "chmod", "rename", "unlink"])
async def test_a_third_mount_gets_the_kept_page_until_it_changes(tmp_path, monkeypatch, change):
    async with (
        world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster,
        cluster.client() as one,
        cluster.client() as two,
        cluster.client() as three,
    ):
        await leased(one, two, three)
        inos = tuple([await one.write_file(name, b"old") for name in (b"a", b"b")])
        await one.releases.send_all()

        async def load(client):
            session = client.session.session
            _, names = await client.session.read(m.READDIR, m.ReadDir(ROOT, ROOT_INODE, 0, 9, session, True))
            fetched, data = await client.session.read(m.FETCH_FILES, m.FetchFiles(session, inos, is_compact=True))
            return bytes(names), fetched.items, bytes(data)

        before = [await load(client) for client in (one, two)][-1]
        with monkeypatch.context() as patch:
            patch.setattr(reads, "fetch_files", None)
            patch.setattr(reads, "read_names", None)
            assert await load(three) == before
        recalled, recall = [], three.metadata.handle_invalidate
        three.metadata.handle_invalidate = lambda request: recalled.extend(request.inodes) or recall(request)
        if change == "chmod":
            await one.vfs.attributes.setattr(m.SetAttr(ROOT, inos[0], mode=0o600))
        elif change == "rename":
            await one.vfs.rename(ROOT, ROOT_INODE, b"a", ROOT_INODE, b"c", 0)
        elif change == "unlink":
            await one.vfs.unlink(ROOT, ROOT_INODE, b"a")
        else:
            number, _ = await one.open(b"a", os.O_WRONLY)
            await one.vfs.files.write(number, 0, b"new")
            if change == "write":
                await one.close(number)
                await one.releases.send_all()
        names, items, data = await load(three)
        assert inos[0] in recalled
        assert items[0] != before[1][0]
        assert (names != before[0], data[:3] == b"new") == (change in ("rename", "unlink"), change == "write")


async def test_a_reply_has_all_kept_batches_up_to_one_that_has_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(bulk_reads, "FETCH_BATCH_MAX", 2)
    async with (
        world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster,
        cluster.client() as one,
        cluster.client() as two,
    ):
        await leased(one, two)
        inos = tuple([await one.write_file(b"%d" % number, b"%d" % number) for number in range(5)])
        await one.releases.send_all()

        async def fetch(start):
            request = m.FetchFiles(two.session.session, inos[start:], is_compact=True)
            fetched, data = await two.session.read(m.FETCH_FILES, request)
            assert tuple(item.inode.ino for item in fetched.items) == inos[start : start + len(data)]
            return bytes(data)

        assert [await fetch(start) for start in (0, 2, 4, 0)] == [b"01", b"23", b"4", b"01234"]
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, inos[3], mode=0o600))
        assert await fetch(0) == b"01"
