"""Small chunks that are put at the same time: few requests, and a result of its own for each."""

from collections import Counter
from functools import partial
from unittest.mock import AsyncMock

import pytest
import trio

from chunkserver_support import content, hash_of
from harness.in_process.one_chunkserver import running
from shoalfs.base.errors import BadMessage, ChunkCorrupt, PeerUnreachable, TargetFull
from shoalfs.chunkserver.client.messages import PUT_MANY, ChunksStored, PutChunk, PutChunks
from shoalfs.fs.base.gather import all_of, settle_all
from shoalfs.transport.rpc.client_pool import Network

CHUNKS = {chunk: content(chunk, 1000 * chunk) for chunk in range(1, 41)}


class Requests(Counter):
    """How often each method was called. ``before_many`` is awaited before each PUT_MANY."""

    before_many = staticmethod(trio.lowlevel.checkpoint)


@pytest.fixture
def asked(monkeypatch):
    counted, call = Requests(), Network.call

    async def counting(network, address, method, *arguments, **options):
        counted[method.name] += 1
        if method is PUT_MANY:
            await counted.before_many()
        return await call(network, address, method, *arguments, **options)

    monkeypatch.setattr(Network, "call", counting)
    return counted


def puts(cluster, **options):
    return [partial(cluster.put, 1, chunk, data, **options) for chunk, data in CHUNKS.items()]


@pytest.mark.parametrize("durable", [False, True])
async def test_all_but_the_first_share_a_request(tmp_path, asked, durable):
    async with running(tmp_path) as cluster:
        receipts = await all_of(puts(cluster, durable=durable))
        assert [(one.chunk, one.durable) for one in receipts] == [(chunk, durable) for chunk in CHUNKS]
        assert (asked["chunk.put"], asked["chunk.put_many"]) == (1, 1)
        assert [await cluster.get(1, chunk, data) for chunk, data in CHUNKS.items()] == list(CHUNKS.values())


async def test_only_a_chunk_that_can_leave_at_once_needs_no_task(tmp_path):
    async with running(tmp_path) as cluster:
        sender, results = trio.open_memory_channel(1)

        def begin(chunk, data=b"bytes"):
            put = PutChunk(1, chunk, 1, 0, hash_of(b"bytes"), durable=True)
            return cluster.client.begin_put(cluster.mds.target(1), (put, [data]), sender.send_nowait)

        assert not begin(2), "there is no connection"
        await cluster.put(1, 1, b"first", durable=True)
        assert begin(2)
        assert not begin(3), "it should share a request"
        assert (await results.receive()).durable
        assert await cluster.get(1, 2, b"bytes") == b"bytes"
        assert begin(3, b"others")
        assert isinstance(await results.receive(), ChunkCorrupt)


async def test_a_chunk_that_is_refused_fails_no_other(tmp_path):
    async with running(tmp_path) as cluster:
        wrong = [partial(cluster.put, 1, chunk, b"bytes", chunk_hash=hash_of(b"others")) for chunk in (98, 99)]
        results = await settle_all([*wrong, *puts(cluster)])
        assert [type(one) for one in results[:2]] == [ChunkCorrupt] * 2
        assert [one.chunk for one in results[2:]] == list(CHUNKS)


async def test_more_than_a_request_and_the_disk_hold(tmp_path):
    data = content(1, 500_000)
    async with running(tmp_path) as cluster:
        results = await settle_all([partial(cluster.put, 1, chunk, data) for chunk in range(1, 50)])
        stored = [one.chunk for one in results if not isinstance(one, TargetFull)]
        assert 20 < len(stored) < 49
        assert all([await cluster.get(1, chunk, data) == data for chunk in stored])


async def test_the_error_of_a_request_is_that_of_all_in_it(tmp_path, asked):
    async def fail():
        raise PeerUnreachable("gone")

    asked.before_many = fail
    async with running(tmp_path) as cluster:
        results = await settle_all(puts(cluster))
        assert sum(isinstance(one, PeerUnreachable) for one in results) == len(CHUNKS) - 1


async def test_the_others_go_on_if_the_task_that_sends_is_cancelled(tmp_path, asked):
    scopes, receipts = {}, []

    async def put(call):
        with trio.CancelScope() as scopes[trio.lowlevel.current_task()]:
            receipts.append(await call())

    async def cancel():
        scopes[trio.lowlevel.current_task()].cancel()
        await trio.lowlevel.checkpoint()

    asked.before_many = cancel
    async with running(tmp_path) as cluster:
        await all_of([partial(put, call) for call in puts(cluster)])
        assert len(receipts) == len(CHUNKS) - 1


@pytest.mark.parametrize(("count", "sizes"), [(0, ()), (2, (4,)), (2, (1, 2)), (2, (5, -1)), (300, (0,) * 299 + (4,))])
async def test_sizes_that_do_not_fit_are_refused(tmp_path, count, sizes):
    request = PutChunks((PutChunk(1, 1, 1, 0, bytes(16), False),) * count, sizes)
    async with running(tmp_path) as cluster:
        with pytest.raises(BadMessage):
            await cluster.client.call("memory:cs", PUT_MANY, request, b"four")


async def test_a_batch_of_the_caller_has_a_result_for_each(tmp_path, asked):
    batch = [(PutChunk(1, chunk, 1, 0, hash_of(data), True), [data]) for chunk, data in CHUNKS.items()]
    batch[0] = batch[0][0], [b"changed"]
    async with running(tmp_path) as cluster:
        wrong, *receipts = await cluster.client.put_many(cluster.mds.target(1), batch)
        assert isinstance(wrong, ChunkCorrupt)
        assert [one.chunk for one in receipts if one.durable] == list(CHUNKS)[1:]
        assert (asked["chunk.put"], asked["chunk.put_many"]) == (0, 1)


async def test_a_long_batch_is_split_until_the_server_has_allowed_it(tmp_path, asked, monkeypatch):
    data = content(1, 500_000)
    batch = [(PutChunk(1, chunk, 1, 0, hash_of(data), False), [data]) for chunk in range(1, 7)]

    async def requests():
        asked.clear()
        assert [one.chunk for one in await cluster.client.put_many(cluster.mds.target(1), batch)] == [*range(1, 7)]
        return asked["chunk.put_many"]

    async with running(tmp_path) as cluster:
        assert [await requests(), await requests()] == [2, 1]
        monkeypatch.setattr("shoalfs.chunkserver.service.ChunksStored", lambda results, _: ChunksStored(results))
        asked.before_many = AsyncMock(side_effect=[PeerUnreachable("an older release has closed it"), *[None] * 4])
        with pytest.raises(PeerUnreachable):
            await requests()
        assert [await requests(), await requests()] == [2, 2]
