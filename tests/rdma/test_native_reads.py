"""The read engine and a chunkserver's native threads over verbs: with each other, and each with Python."""

from contextlib import asynccontextmanager

import pytest
import trio

from harness.in_process.gated_server import gated_server, until
from harness.native.engine_rig import ConnectedRig
from shoalfs.base.errors import Overloaded
from shoalfs.base.limits import KIB, MIB, RDMA_CREDITS
from shoalfs.chunkserver.client.messages import GET, GetChunk
from shoalfs.fs.engine import _read_engine

SIZE = 110 * KIB


def pool():
    from shoalfs.transport.rdma.queue_pair import process_verbs

    return process_verbs().pool


@asynccontextmanager
async def engine_of(server, sizes):
    with ConnectedRig(
        _read_engine, {chunk: server.put(chunk, size) for chunk, size in enumerate(sizes, 1)}, threads=1
    ) as rig:
        async with server.ordinary.dial_for_reads(server.address) as bare:
            rig.engine.add_link(0, bare.sock.fileno(), bare.session, bare, bare.channel)
        del bare
        yield rig


async def test_no_python_runs_and_each_byte_moves_once(tmp_path):
    count = 2 * RDMA_CREDITS + 6  # so that credits, slots and send buffers are all used again
    async with gated_server(tmp_path, "verbs") as server:
        async with engine_of(server, [SIZE] * count + [3 * MIB]) as rig:
            (connection,) = server.service.accepted
            before, free = connection.status.counters, len(pool()._free)
            for chunk in range(1, count + 1):  # this blocks the event loop, which is that of the server too
                assert rig.read((chunk,)) == [rig.chunks[chunk]]
            moved = {name: after - before[name] for name, after in connection.status.counters.items()}
            assert moved["messages_sent"] == server.count("requests") == server.count("native_gets") == count
            assert moved["messages_received"] == count  # each request returns the credit and the slot
            assert count * SIZE < moved["bulk_sent_bytes"] < count * (SIZE + 100)
            assert rig.read((count + 1,)) == [rig.chunks[count + 1]]
        await until(lambda: not server.service.accepted and len(pool()._free) >= free + 2)


async def test_engine_reads_from_python(tmp_path):
    async with gated_server(tmp_path, "verbs") as server:
        server.service.adopter.adopt = lambda connection: False
        async with engine_of(server, [3 * MIB, 6_000, SIZE, *[100] * 150]) as rig:
            found = await trio.to_thread.run_sync(rig.read, *((chunk,) for chunk in rig.chunks))
            assert found == [*rig.chunks.values()]
        assert server.count("native_gets") == 0


async def test_python_reads_from_native_threads(tmp_path):
    async with gated_server(tmp_path, "verbs") as server:
        chunks = {size: server.put(size, size) for size in (1, 6_000, 3 * MIB)}

        async def read(size):
            assert (await server.ask(GET, GetChunk(1, size, 0, size)))[1] == chunks[size]

        async with trio.open_nursery() as nursery:
            for size in [1, 6_000] * 25 + [3 * MIB]:
                nursery.start_soon(read, size)
        assert server.count("native_gets") == 51
        await until(lambda: not server.service.collect())  # returned slots keep no thread waiting


@pytest.mark.parametrize("fault", ["revoked", "broken"])
async def test_engine_leaves_reads_to_python_when_the_connection_ends(tmp_path, fault):
    from pyverbs.qp import QPAttr

    from shoalfs.transport.rdma.ports import verbs

    async with gated_server(tmp_path, "verbs") as server, engine_of(server, [SIZE] * 2) as rig:
        assert rig.read((1,)) == [rig.chunks[1]]
        (connection,) = server.service.accepted
        if fault == "revoked":
            server.service.revoke(frozenset({connection.proved}))
        else:
            connection._link._path._pair._pair.modify(QPAttr(qp_state=verbs.IBV_QPS_ERR), verbs.IBV_QP_STATE)
        assert rig.read((2,)) == [b""]
        await until(lambda: rig.supply() or not server.service.accepted)


async def test_half_of_the_memory_stays_for_ordinary_connections(tmp_path, monkeypatch):
    async with gated_server(tmp_path, "verbs") as server:
        monkeypatch.setattr(pool(), "blocks_max", 2)
        with pytest.raises(Overloaded):
            await server.socket()
        assert server.count("connections_refused") == 1
        assert server.put(7, 1) == (await server.ask(GET, GetChunk(1, 7, 0, 1), server.ordinary))[1]
