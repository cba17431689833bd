"""GETs for neighbours in an object, from a real client to a real chunkserver, with a store that fails."""

import threading
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from chunkserver_support import content
from harness.in_process.memory_bucket import MemoryBucket
from harness.in_process.object_targets import World, put
from harness.in_process.one_chunkserver import running
from shoalfs.base.errors import BadMessage, ChunkCorrupt, ChunkMissing, TargetDown
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.client import chunk_client
from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.objects.location import ObjectLocation
from shoalfs.chunkserver.target import joined_reads, object_targets
from shoalfs.chunkserver.target.target_options import TargetOptions
from shoalfs.fs.base.gather import settle_all
from shoalfs.mds.messages import OBJECT_STORE
from shoalfs.transport.rpc import reactor

DATA = {chunk: content(chunk, MIB) for chunk in (1, 2, 3, 4)}


@pytest.fixture
def bucket(monkeypatch) -> MemoryBucket:
    bucket = MemoryBucket()
    monkeypatch.setattr(object_targets, "ObstoreBucket", lambda location: bucket)
    monkeypatch.setattr(joined_reads, "_GATHER_S", 0.2)  # the clock counts the processor time of sending the GETs
    return bucket


@asynccontextmanager
async def stored(tmp_path, bucket: MemoryBucket, data=DATA, compression: str = ""):
    """A server that has ``data`` in one object."""
    where = ObjectLocation(bucket.url, compression=compression)
    async with running(tmp_path, targets=(TargetOptions(str(tmp_path / "index"), None, where),)) as cluster:
        while not cluster.mds.targets:
            await cluster.mds.wait_beats(1)
        cluster.mds.targets = {uuid: replace(one, media=OBJECT_STORE) for uuid, one in cluster.mds.targets.items()}
        for chunk, one in data.items():
            await cluster.put(1, chunk, one, offset_bytes=chunk * MIB)
        await cluster.client.sync(cluster.mds.target(1), list(data))
        bucket.calls.clear()
        yield cluster


async def get_all(cluster, data=DATA) -> dict:
    """The bytes of each chunk, or the type of its error."""
    found = await settle_all([partial(cluster.get, 1, chunk, one) for chunk, one in data.items()])
    return {chunk: one if isinstance(one, bytes) else type(one) for chunk, one in zip(data, found, strict=True)}


def requests(bucket: MemoryBucket) -> list[str]:
    return [call for call, name in bucket.calls if name.startswith("data/") and call != "piece"]


def at_piece(bucket: MemoryBucket, number: int, happen) -> None:
    """Pieces 1 to 4 have the first chunk."""

    def before(call: str, name: str) -> None:
        if call == "piece" and bucket.calls.count((call, name)) == number:
            happen()

    bucket.before = before


def flipped(name: str, data: bytes) -> bytes:
    """In the second chunk."""
    at = 3 * MIB // 2
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] if name.startswith("data/") else data


async def test_neighbours_are_one_request_and_each_is_answered_when_it_has_come(tmp_path, bucket):
    goes_on, found = threading.Event(), {}

    async def get(chunk: int) -> None:
        found[chunk] = await cluster.get(1, chunk, DATA[chunk])
        goes_on.set()

    async with stored(tmp_path, bucket) as cluster, trio.open_nursery() as nursery:
        at_piece(bucket, 5, lambda: goes_on.wait(20) or pytest.fail("the first chunk was held back"))
        for chunk in (3, 1, 4, 2):
            nursery.start_soon(get, chunk)
    assert found == DATA
    assert requests(bucket) == ["stream"]


async def test_a_range_inside_a_chunk_is_streamed_and_a_small_one_is_not(tmp_path, bucket):
    async with stored(tmp_path, bucket) as cluster:
        assert await cluster.get(1, 2, DATA[2], 100_000, 700_000) == DATA[2][100_000:800_000]
        assert await cluster.get(1, 2, DATA[2], 100_000, 10) == DATA[2][100_000:100_010]
        with pytest.raises(BadMessage):
            await cluster.get(1, 2, DATA[2], 100_000, MIB)
    assert requests(bucket) == ["stream", "read_ranges"]


async def test_bytes_that_came_wrong_once_are_read_again(tmp_path, bucket):
    async with stored(tmp_path, bucket) as cluster:
        bucket.altered = lambda name, data: flipped(name, data) if requests(bucket) == ["stream"] else data
        assert await get_all(cluster) == DATA
    assert requests(bucket) == ["stream", "read_ranges"]


async def test_bytes_that_stay_wrong_fail_their_chunk_alone(tmp_path, bucket, caplog):
    async with stored(tmp_path, bucket) as cluster:
        bucket.altered = flipped
        assert await get_all(cluster) == DATA | {2: ChunkCorrupt}
    assert "does not match its hash" in caplog.text, "the chunkserver has seen it, too"


async def test_a_client_that_does_not_ask_for_it_gets_nothing_unverified(tmp_path, bucket, monkeypatch):
    monkeypatch.setattr(chunk_client, "UNVERIFIED_BYTES_MIN", 1 << 40)
    async with stored(tmp_path, bucket) as cluster:
        assert await get_all(cluster) == DATA
    assert requests(bucket) == ["read_ranges"] * 4


async def test_an_object_that_is_short_or_gone_damages_what_it_lacks(tmp_path, bucket):
    async with stored(tmp_path, bucket) as cluster:
        (name,) = bucket.names("data")
        bucket.objects[name] = bucket.objects[name][: 5 * MIB // 2]
        assert await get_all(cluster) == DATA | {3: ChunkCorrupt, 4: ChunkCorrupt}
        del bucket.objects[name]
        assert await get_all(cluster) == dict.fromkeys(DATA, ChunkCorrupt)


async def test_a_store_that_goes_away_halfway_fails_the_rest_without_another_request(tmp_path, bucket):
    def fail() -> None:
        raise StoreAway("the connection broke")

    async with stored(tmp_path, bucket) as cluster:
        at_piece(bucket, 5, fail)
        assert await get_all(cluster) == dict.fromkeys(DATA, TargetDown) | {1: DATA[1]}
        assert requests(bucket) == ["stream"]
        assert await get_all(cluster) == DATA


async def test_chunks_that_are_staged_or_missing_do_not_disturb_the_others(tmp_path, bucket):
    more = {5: content(5, MIB), 6: content(6, MIB)}
    async with stored(tmp_path, bucket) as cluster:
        await cluster.put(1, 5, more[5])
        assert await get_all(cluster, DATA | more) == DATA | more | {6: ChunkMissing}


async def test_compressed_objects_are_read_chunk_by_chunk(tmp_path, bucket):
    data = {chunk: bytes([chunk]) * MIB for chunk in DATA}
    async with stored(tmp_path, bucket, data, "zstd") as cluster:
        assert await get_all(cluster, data) == data
    assert requests(bucket) == ["read_ranges"] * 4


async def test_a_run_for_which_nobody_waits_is_broken_off(world_with_data):
    world, store = world_with_data
    reached, goes_on, threads = threading.Event(), threading.Event(), []
    at_piece(world.bucket, 1, lambda: (reached.set(), goes_on.wait()))

    async def in_thread(work, *arguments):
        threads.append(ended := trio.Event())
        try:
            return await trio.to_thread.run_sync(work, *arguments)
        finally:
            ended.set()

    joined = joined_reads.JoinedReads(store, in_thread)
    async with trio.open_nursery() as serving:
        serving.start_soon(joined.run)
        async with trio.open_nursery() as clients:
            for chunk in DATA:
                clients.start_soon(joined.get, chunk, 0, MIB)
            await trio.to_thread.run_sync(reached.wait)
            clients.cancel_scope.cancel()
        goes_on.set()
        await threads[-1].wait()
        serving.cancel_scope.cancel()
    assert [call for call, _ in world.bucket.calls].count("piece") == 4, "those of the first chunk"


async def test_the_end_of_a_run_does_not_overtake_its_bytes(world_with_data):
    async def in_thread(work, *arguments):
        """It ends as those of a target do: in a round, which may come before trio's next turn."""
        result = work(*arguments)
        reactor.current().run_round()
        return result

    joined = joined_reads.JoinedReads(world_with_data[1], in_thread)
    async with trio.open_nursery() as serving:
        serving.start_soon(joined.run)
        assert None not in await settle_all([partial(joined.get, chunk, 0, MIB) for chunk in DATA])
        serving.cancel_scope.cancel()


async def test_no_get_waits_for_a_target_that_has_ended(world_with_data, autojump_clock):
    async def no_free_thread(*_) -> None:
        await trio.sleep_forever()

    joined = joined_reads.JoinedReads(world_with_data[1], no_free_thread)

    async def serve_for_a_second() -> None:
        with trio.move_on_after(1):
            await joined.run()

    with trio.fail_after(2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_for_a_second)
            assert await joined.get(1, 0, MIB) is None
        assert await joined.get(1, 0, MIB) is None


@pytest.fixture
def world_with_data(tmp_path, bucket):
    world = World(tmp_path)
    store = world.open()
    for chunk, one in DATA.items():
        put(store, chunk, one, durable=False)
    store.sync(0)
    yield world, store
    world.close()
