"""The files that warmup finds through symlinks."""

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.tiers.tree import LinkedFiles


async def test_each_file_comes_once_whatever_leads_to_it(tmp_path):
    async with world(tmp_path) as cluster, connected(cluster) as client:
        for directory in ("/job", "/blobs", "/shards/deep"):
            await client.makedirs(directory)
        files = ["/job/own", "/blobs/a", "/blobs/b", "/shards/deep/c"]
        await client.write_many((path, b"") for path in [*files, "/blobs/unused"])
        links = {
            "/job/a": "../blobs/a",
            "/job/a-again": "/blobs/a",
            "/job/own-again": "own",
            "/job/c": "/shards/deep/c",
            "/job/shards": "../shards",
            "/shards/b": "../blobs/b",
            "/shards/circle": "../job",
            "/job/none": "missing",
            "/job/loop": "loop",
        }
        for path, target in links.items():
            await client.symlink(target, path)
        linked = LinkedFiles(client)
        found = sorted([(inode.ino, directory.ino) async for _, inode, directory in linked.below([b"/job"])])
        assert found == sorted(
            [((await client.stat(p)).ino, (await client.stat(p.rsplit("/", 1)[0])).ino) for p in files]
        )
        assert sorted(linked.broken) == [b"/job/loop", b"/job/none"]
