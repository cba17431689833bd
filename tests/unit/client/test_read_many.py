"""What reading many files, or a stream of one, asks of the servers; and that what it keeps is never old."""

import errno
import os
import random
from collections import Counter

import pytest

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.base.errors import PeerUnreachable, SessionGone, TargetFull
from shoalfs.base.limits import MIB
from shoalfs.client.shared import Budget
from shoalfs.transport.rpc.client_pool import Network

CONTENT = random.Random(1).randbytes(13 * MIB)


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path) as running:
        yield running


@pytest.fixture
def asked(monkeypatch):
    """How often each method was called."""
    counted, call = Counter(), Network.call

    def counting(network, address, method, *arguments, **options):
        counted[method.name] += 1
        return call(network, address, method, *arguments, **options)

    monkeypatch.setattr(Network, "call", counting)
    return counted


def fetched(client):
    """Bytes of chunks, by the engine and by Python."""
    client.shared.files.engine.count()
    return client.shared.files.counters["fetched_bytes"]


async def store(cluster, files):
    async with connected(cluster) as writer:
        for path, data in files.items():
            await writer.makedirs(os.path.dirname(path))
            await writer.write(path, data)


@pytest.mark.long
async def test_files_of_many_directories_cost_one_request_for_each_level(cluster, asked):
    files = {f"/{n % 3}/{n}/f": CONTENT[n : 2 * n] for n in range(20)}
    await store(cluster, files)
    async with connected(cluster) as client:
        asked.clear()
        assert await client.read_many(list(files)) == list(files.values())
        assert await client.read("/1/7/f") == files["/1/7/f"]
        assert [asked[f"mds.{name}"] for name in ("lookup_many", "lookup", "fetch_files", "open")] == [3, 0, 0, 0]
        await client.chmod("/1", 0o700)
        found = await client.as_user(7, 7).read_many(["/1/1/f", "/2/2/f", "/a" * 2000, "/b" * 2000])
        assert list(map(type, found)) == [PermissionError, bytes, FileNotFoundError, FileNotFoundError]


async def test_names_of_many_new_files_are_looked_up_together(cluster, asked):
    async with connected(cluster) as client:
        assert not any(await client.write_many((f"/{n}", b"x") for n in range(100)))
    assert (asked["mds.lookup_many"], asked["mds.lookup"]) == (1, 0)


@pytest.mark.parametrize("size", [100, 100_000])
async def test_what_was_kept_gives_way_to_every_change(cluster, size):
    data = bytearray(CONTENT[:size])
    await store(cluster, {"/f": bytes(data)})
    async with connected(cluster) as client, connected(cluster) as other:
        assert await client.read_many(["/f"]) == [data]
        first = await client.stat("/f")
        assert client.held(first) == data
        await other.chmod("/f", 0o600)
        assert client.as_user(7, 7).held(await client.stat("/f")) is None
        for number, writer in enumerate((other, client)):
            async with await writer.open("/f", os.O_RDWR) as file:
                for value in range(2):
                    assert await client.read_many(["/f"]) == [data]
                    data[:] = bytes([number, value]) * (len(data) // 2)
                    await file.write_at(0, data)
                    assert await client.read_many(["/f"]) == [data]
            await writer.truncate("/f", len(data) + 10)
            data += bytes(10)
            assert await client.read_many(["/f"]) == [data]
            assert client.held(first) is None


@pytest.mark.parametrize("error", [SessionGone, PeerUnreachable])
async def test_a_failed_lookup_of_many_is_repeated_singly_or_is_an_os_error(cluster, monkeypatch, error):
    await store(cluster, {"/f": b"1"})
    async with connected(cluster) as client:
        read = client.shared.metadata.read

        async def failing(method, request):
            if method.name == "mds.lookup_many":
                raise error("of the test")
            return await read(method, request)

        monkeypatch.setattr(client.shared.metadata, "read", failing)
        if error is not PeerUnreachable:
            assert await client.read_many(["/f"]) == [b"1"]
            return
        for call in (client.read_many, client.stat_many, client.prefetch):
            with pytest.raises(OSError, match="of the test"):
                await call(["/f"])


@pytest.mark.long
async def test_a_stream_fetches_each_chunk_of_its_range_once_and_sees_changes(cluster):
    await store(cluster, {"/f": CONTENT})
    async with connected(cluster) as client, await client.open("/f", os.O_RDWR) as file:

        async def streamed(start, end):
            return b"".join([piece async for piece in file.stream(start, end)])

        assert await streamed(5, 9 * MIB) == CONTENT[5 : 9 * MIB]
        assert fetched(client) == 9 * MIB
        assert await streamed(8 * MIB, 1 << 50) == CONTENT[8 * MIB :]
        await file.write_at(14 * MIB, b"end")
        for _ in range(2):
            assert await streamed(12 * MIB, 15 * MIB) == CONTENT[12 * MIB :] + bytes(MIB) + b"end"
            await file.sync()
        pieces = file.stream(0, 13 * MIB)
        await anext(pieces)
        async with connected(cluster) as other:
            await other.truncate("/f", 5 * MIB)
        assert [bytes(piece) async for piece in pieces] == [CONTENT[4 * MIB : 5 * MIB]]


@pytest.mark.long
@pytest.mark.parametrize("size", [100, 30_000])
async def test_writing_many_costs_no_request_for_each_file_new_or_not(cluster, asked, monkeypatch, size):
    monkeypatch.setattr("shoalfs.chunkserver.client.put_batcher.GATHER_MS", 60_000)  # whatever the load is
    for start in (0, 1):
        files = {f"/{n}": CONTENT[start + n :][: size - start] for n in range(200)}
        async with connected(cluster) as client:
            asked.clear()
            assert await client.write_many(files.items()) == [None] * len(files)
            del asked["mds.heartbeat"]
            assert max(asked.values()) < len(files) / 2, asked
        async with connected(cluster) as other:
            assert await other.read_many(list(files)) == list(files.values())


async def test_a_path_that_is_cached_is_checked_as_any_other(cluster):
    await store(cluster, {"/d/f": b"1"})
    async with connected(cluster) as client, connected(cluster) as other:
        anna = client.as_user(1000, 1000)
        await other.symlink("f", "/d/link")
        for _ in range(2):
            assert (await anna.stat("/d/link")).is_file
            assert (await anna.stat("/d/link", follow_symlinks=False)).is_symlink
            with pytest.raises(NotADirectoryError):
                await anna.stat("/d/f/")
        await other.chmod("/d", 0o700)
        await client.stat("/d/f")
        with pytest.raises(PermissionError):
            await anna.stat("/d/f")


@pytest.mark.long
async def test_writing_many_tells_of_each_file_that_found_no_room(cluster, monkeypatch):
    def full(store, size_bytes, *, is_promised=False):
        raise TargetFull("full")

    monkeypatch.setattr("shoalfs.chunkserver.store.chunk_store.ChunkStore._require_room", full)
    async with connected(cluster) as client:
        await client.mkdir("/d")
        await client.write_many((f"/d/first{n}", b"") for n in range(50))  # the client has the directory's lease now
        results = await client.write_many((f"/d/{n}", CONTENT[: 100 if n % 2 else 30_000]) for n in range(20))
        assert [error and error.errno for error in results] == [errno.ENOSPC, None] * 10


@pytest.mark.long
async def test_the_last_uploads_are_read_from_memory(cluster):
    async with connected(cluster, syncs_early=True, budget=Budget(cache_bytes=80 * MIB)) as client:
        for name in ("/old", "/new"):
            await client.write(name, CONTENT)
        assert await client.read("/new", 5 * MIB + 7, 5 * MIB + 100_000) == CONTENT[5 * MIB + 7 : 5 * MIB + 100_000]
        assert await client.read("/new") == CONTENT
        assert not fetched(client)
        assert await client.read("/old") == CONTENT
        assert fetched(client)


@pytest.mark.long
async def test_a_stream_of_the_last_upload_has_its_bytes_as_they_are_now(cluster):
    async def streamed(file, start, end):
        return b"".join([bytes(piece) async for piece in file.stream(start, end)])

    async with connected(cluster, syncs_early=True) as client, connected(cluster) as other:
        await client.write("/f", CONTENT)
        async with await client.open("/f") as file:
            for start, end in ((0, len(CONTENT) + 1), (7, 5 * MIB + 3), (4 * MIB - 1, 4 * MIB + 1)):
                assert await streamed(file, start, end) == CONTENT[start:end]
        assert not fetched(client)
        async with await other.open("/f", os.O_WRONLY) as file:
            await file.write_at(MIB, b"new")
        async with await client.open("/f") as file:
            assert await streamed(file, 0, len(CONTENT)) == CONTENT[:MIB] + b"new" + CONTENT[MIB + 3 :]
