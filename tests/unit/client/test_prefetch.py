"""What was prefetched is read without a request, and is never old."""

import random

import pytest
import trio

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world

CONTENT = random.Random(1).randbytes(2_000_000)


@pytest.mark.long
async def test_prefetched_files_are_read_from_memory(tmp_path):
    sizes = {f"/{size}-{n}": size for size in (0, 100, 30_000, 400_000, 2_000_000) for n in range(8)}
    async with world(tmp_path) as cluster:
        async with connected(cluster) as writer:
            await writer.write_many((path, CONTENT[:size]) for path, size in sizes.items())
        async with connected(cluster) as client:
            assert await client.prefetch([*sizes, "/none", "/"]) == sum(sizes.values())
            asked = []
            session, chunks = client.shared.metadata._session, client.shared.files._services.reader._chunks
            read, get, get_many = session.read, chunks.get, chunks.get_many

            async def counted(method, request):
                if method.name != "mds.tell_locks":
                    asked.append(method.name)
                return await read(method, request)

            session.read = counted
            chunks.get = chunks.get_many = None
            assert await client.read_many(list(sizes)) == [CONTENT[:size] for size in sizes.values()]
            assert not asked
            chunks.get, chunks.get_many = get, get_many
            async with connected(cluster) as other:
                await client.prefetch(list(sizes))
                await other.write("/30000-3", b"new")
                await other.unlink("/100-1")
            found = dict(zip(sizes, await client.read_many(list(sizes)), strict=True))
            assert found["/30000-3"] == b"new"
            assert isinstance(found["/100-1"], FileNotFoundError)


@pytest.mark.long
async def test_a_tree_of_small_directories_is_fetched_ahead_of_its_reader(tmp_path):
    files = {f"/set/{n:03}/f": CONTENT[n : n + 100] for n in range(100)}
    async with world(tmp_path) as cluster:
        async with connected(cluster) as writer:
            for path, data in files.items():
                await writer.makedirs(path[:-2])
                await writer.write(path, data)
        async with connected(cluster) as client:
            for path, data in files.items():
                assert await client.read(path) == data
                await trio.sleep(0.01)
            assert client.shared.files.counters["scanned_used"] > len(files) / 3
