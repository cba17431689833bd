"""Both kinds of warmup count as a use of every file, so that no part of a data set expires before its job."""

import os

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.fs.data.extent_mover import Control
from shoalfs.host import cache_warmup
from shoalfs.tiers.movement import Movement

SIZES = {"_SUCCESS": 0, "index.json": 200, "0.tar": 300_000}


async def test_warmup_reads_files_of_every_size(tmp_path, monkeypatch):
    async with world(tmp_path) as cluster, connected(cluster) as client:
        for name, size_bytes in SIZES.items():
            await client.write(f"/{name}", bytes(size_bytes))
        read = []
        monkeypatch.setattr(client.shared.vfs.attributes.access_times, "read", read.append)
        await Movement(client, [b"/"], None).move(Control(), 0, print)
        assert {inode.size_bytes for inode in read} == set(SIZES.values())


def test_warmup_of_the_cache_opens_files_of_every_size(tmp_path, monkeypatch):
    for name, size_bytes in SIZES.items():
        (tmp_path / name).write_bytes(bytes(size_bytes))
    warmup, opened = cache_warmup.CacheWarmup(), set()
    warmup._devices = {tmp_path.stat().st_dev}
    monkeypatch.setattr(cache_warmup, "_warm", lambda path, _: (opened.add(os.path.basename(path)) or 0, None))
    warmup.run([str(tmp_path)], print)
    assert opened == set(SIZES)
