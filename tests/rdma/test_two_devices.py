"""A chunkserver with an address on each of two devices. The second device stays, so this file is the last by name."""

from array import array
from collections import Counter

import trio

from harness.in_process.gated_server import gated_server, until
from harness.machine.hosts import run
from harness.native.engine_rig import ConnectedRig
from shoalfs.base.limits import KIB
from shoalfs.chunkserver.client.chunk_client import hash_chunk
from shoalfs.chunkserver.client.messages import GET, PUT, GetChunk, PutChunk
from shoalfs.fs.engine import _read_engine
from shoalfs.transport.rpc.server_paths import ServerPaths

HOSTS = ("10.9.0.1", "10.9.1.1")
DATA = bytes(range(256)) * KIB


async def test_both_devices_carry_data_and_one_may_go(tmp_path, monkeypatch):
    monkeypatch.setattr(ServerPaths, "is_here", False)  # soft-RoCE works in only one network namespace
    run("ip", "link", "add", "rdma1", "mtu", "9000", "up", "type", "dummy")
    run("ip", "address", "add", f"{HOSTS[1]}/24", "dev", "rdma1")
    run("rdma", "link", "add", "rxe1", "type", "rxe", "netdev", "rdma1")
    async with gated_server(tmp_path, "verbs", hosts=HOSTS) as server:
        network, digest = server.ordinary, await hash_chunk(DATA)

        async def store(chunk):
            await network.call(server.address, PUT, PutChunk(1, chunk, 9, 0, digest, False), DATA)
            assert (await network.call(server.address, GET, GetChunk(1, chunk, 0, len(DATA)))).payload == DATA

        async def store_all(chunks):
            async with trio.open_nursery() as nursery:
                for chunk in chunks:
                    nursery.start_soon(store, chunk)

        await network.hello(server.address)
        await until(lambda: len(network.router.working(server.address)) == 2)
        await store_all(range(1, 5))
        received = Counter()
        for status in (connection.status for connection in server.service.accepted):
            received[status.device] += status.counters["bulk_received_bytes"]
        assert min(received["rxe0"], received["rxe1"]) >= len(DATA), received

        with ConnectedRig(_read_engine, dict.fromkeys(range(1, 5), DATA)) as rig:
            rig.engine.set_map(0, array("I", [1, 0, 1, 1]).tobytes(), array("I", [0, 1, 1]).tobytes())
            for number, path in enumerate(network.router.working(server.address)):
                async with network.dial_for_reads(server.address, path) as bare:
                    rig.engine.add_link(number, bare.sock.fileno(), bare.session, bare, bare.channel)
            del bare
            assert await trio.to_thread.run_sync(rig.read, (1,), (2,), (3,), (4,)) == [DATA] * 4
            assert all(rig.engine.work_of(number)[0] for number in (0, 1))

        run("ip", "address", "del", f"{HOSTS[1]}/24", "dev", "rdma1")
        await store_all(range(5, 9))
        await until(lambda: len(network.router.working(server.address)) == 1)
        run("ip", "address", "add", f"{HOSTS[1]}/24", "dev", "rdma1")
        await until(lambda: len(network.router.working(server.address)) == 2)
