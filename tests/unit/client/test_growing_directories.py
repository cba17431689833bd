"""A walk ends although its directory grows faster than it is listed."""

from contextlib import aclosing

import pytest

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.tiers import tree
from shoalfs.transfer import cluster as cluster_tree


async def copied(client):
    async with aclosing(cluster_tree.ClusterTree(client, "/d").scan(lambda _: True)) as pages:
        async for page in pages:
            for entry in page:
                yield entry.path


async def moved(client):
    async with aclosing(tree.files_below(client, b"/d", print)) as files:
        async for path, _, _ in files:
            yield path.removeprefix(b"/d/")


@pytest.mark.parametrize("walk", [copied, moved])
async def test_walk_leaves_out_names_that_are_newer_than_its_start(tmp_path, monkeypatch, walk):
    monkeypatch.setattr(cluster_tree, "PAGE_ENTRIES", 2)
    monkeypatch.setattr(tree, "READDIR_ENTRIES_MAX", 2)
    async with world(tmp_path) as cluster, connected(cluster) as client:
        await client.mkdir("/d")
        await client.write_many((f"/d/{name}", b"") for name in "abcde")
        found = []
        async with aclosing(walk(client)) as names:
            async for name in names:
                found.append(name)
                assert len(found) <= 5
                await client.write_many([(f"/d/new-{len(found)}", b"")])
        assert sorted(found) == [b"a", b"b", b"c", b"d", b"e"]
