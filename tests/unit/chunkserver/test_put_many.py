"""Chunks that come in one PUT_MANY are stored together, and each still has a result of its own."""

import errno
import os
from unittest.mock import Mock

import pytest

from chunkserver_support import content, hash_of
from harness.in_process.gated_server import gated_server
from harness.in_process.verbs import be_patient
from shoalfs.base.errors import BadMessage, ChunkConflict, ChunkCorrupt, TargetDown, TargetFull
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.client.messages import GET, GET_MANY, PUT_MANY, GetChunk, GetChunks, PutChunk, PutChunks
from shoalfs.chunkserver.store import appender

SIZE = 100_000


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    be_patient(monkeypatch)
    monkeypatch.setattr("shoalfs.chunkserver.target.target.SYNC_PERIOD_MS", 600_000)


def put(chunk, *, seed=None, target=1, chunk_hash=None):
    data = content(seed or chunk, SIZE)
    return PutChunk(target, chunk, 9, 0, chunk_hash or hash_of(data), True), data


async def codes(server, *puts):
    requests, data = zip(*puts, strict=True)
    reply = await server.ordinary.call(server.address, PUT_MANY, PutChunks(requests, (SIZE,) * len(puts)), data)
    for request, result in zip(requests, reply.body.results, strict=True):
        assert result.code or (result.receipt.chunk, result.receipt.durable) == (request.chunk, True)
    return [result.code for result in reply.body.results]


async def test_one_write_and_one_sync_for_a_batch(tmp_path, monkeypatch):
    async with gated_server(tmp_path, segment_bytes_max=7 * SIZE) as server:
        monkeypatch.setattr(os, "pwritev", write := Mock(wraps=os.pwritev))
        assert await codes(server, *map(put, range(10))) == [0] * 10
        assert (write.call_count, server.count("syncs"), server.count("puts")) == (1, 1, 10)
        _, data = await server.both(GET_MANY, GetChunks(1, tuple(range(10))))
        assert data == b"".join(content(chunk, SIZE) for chunk in range(10))


@pytest.mark.parametrize(("size", "is_copied"), [(MIB, False), (MIB + 1, True)])
async def test_large_chunks_are_written_from_where_they_arrived(tmp_path, monkeypatch, size, is_copied):
    chunks = {chunk: content(chunk, 4_096).ljust(size, bytes([chunk])) for chunk in range(1, 4)}
    requests = tuple(PutChunk(1, chunk, 9, 0, hash_of(data), False) for chunk, data in chunks.items())
    async with gated_server(tmp_path) as server:
        monkeypatch.setattr(appender, "in_one_buffer", copy := Mock(wraps=appender.in_one_buffer))
        monkeypatch.setattr(os, "pwritev", write := Mock(wraps=os.pwritev))
        await server.ordinary.call(server.address, PUT_MANY, PutChunks(requests, (size,) * 3), [*chunks.values()])
        assert (write.call_count, copy.called) == (1, is_copied)
        for chunk, data in chunks.items():
            assert (await server.both(GET, GetChunk(1, chunk, 0, size)))[1] == data


@pytest.mark.parametrize(
    ("odd", "code"),
    [
        (put(7), 0),
        (put(1), 0),
        (put(7, seed=8), ChunkConflict.code),
        (put(1, seed=8), ChunkConflict.code),
        (put(3, chunk_hash=bytes(16)), ChunkCorrupt.code),
        (put(3, target=3), TargetDown.code),
        (put(-1), BadMessage.code),
    ],
)
async def test_an_odd_chunk_leaves_the_others_stored(tmp_path, odd, code):
    async with gated_server(tmp_path) as server:
        server.put(7, SIZE)
        assert await codes(server, put(1), odd, put(2)) == [0, code, 0]
        _, data = await server.both(GET_MANY, GetChunks(1, (1, 2, 3, 7)))
        assert data == b"".join(content(chunk, SIZE) for chunk in (1, 2, 7))


async def test_those_that_fit_are_stored(tmp_path):
    async with gated_server(tmp_path, size_limit_bytes=3 * SIZE) as server:
        assert sorted(await codes(server, *map(put, range(3)))) == [0, 0, TargetFull.code]


async def test_no_receipt_after_a_failed_sync(tmp_path, monkeypatch):
    async with gated_server(tmp_path) as server:
        monkeypatch.setattr(os, "fdatasync", Mock(side_effect=[OSError(errno.EIO, "failed"), *[None] * 100]))
        assert await codes(server, *map(put, range(3))) == [TargetDown.code] * 3
