"""Writers in a small pool, over real services."""

import errno
import os
from random import Random

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.base.limits import MIB
from shoalfs.fs.chunks import room_waits
from unit.fs.vfs.test_page_stores import Mapper, columns, opened, upkeep

pytestmark = pytest.mark.long


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(room_waits, "SETTLE_S", 60.0)  # a busy machine must not end a wait
    async with world(tmp_path, chunkservers=1, replicas=1, target_bytes=32 * MIB) as made:
        yield made


async def save(client, data, flags=os.O_TRUNC):
    number, _ = await client.open(b"last.pt", os.O_WRONLY | flags)
    for at in range(0, len(data), MIB):
        await client.vfs.files.write(number, at, data[at : at + MIB])
    await client.close(number)


async def test_file_is_saved_over_itself_until_only_files_fill_the_pool(cluster, monkeypatch):
    async with cluster.client() as writer, cluster.client() as reader:
        await writer.write_file(b"last.pt", b"")
        for round_ in range(3):
            await save(writer, data := Random(round_).randbytes(20 * MIB), os.O_TRUNC * (round_ % 2))
        assert await reader.read_file(b"last.pt") == data
        monkeypatch.setattr(room_waits, "SETTLE_S", 0.2)
        with trio.fail_after(room_waits.STARVED_S / 2), pytest.raises(PosixError) as caught:
            await save(writer, bytes(40 * MIB))
        assert caught.value.errno == errno.ENOSPC


async def test_stores_to_mapped_pages_survive_early_deletion(cluster, monkeypatch):
    async with cluster.client() as first, cluster.client() as second:
        two, one = await opened((Mapper(second), Mapper(first)))
        pages = columns(await one.fault(), 0, 1)
        before = await one.fault()
        await two.pwrite(0, new := Random(1).randbytes(len(pages)))
        await second.write_file(b"last.pt", b"")
        for _ in range(2):
            await save(second, bytes(20 * MIB))
        assert one.given.holds_garbage
        first.data_path.drop_cached()
        await one.msync(pages)
        expected = bytes(other if old == own else own for old, own, other in zip(before, pages, new, strict=True))
        assert await second.read_file(b"f") == expected
        async with upkeep(one, monkeypatch):
            with trio.fail_after(30):
                while one.given.holds_garbage:
                    await trio.sleep(0.01)
