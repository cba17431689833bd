"""A client that ends leaves no session behind, for which a new leader would wait."""

import pytest
import trio

from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.node_options import node_options
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import caches_nothing, open_session
from shoalfs.mds.server import run
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello


@pytest.mark.parametrize("meanwhile", ["a renewal", "its expiry"])
async def test_closing_opens_no_new_session(tmp_path, nursery, monkeypatch, meanwhile):
    monkeypatch.setattr("shoalfs.mds.client.session.SESSION_RENEWALS_PER_TTL", 200)
    carriers = Carriers(MemoryFabric())
    await nursery.start(run, node_options(str(tmp_path), "memory:mds"), carriers)
    async with (
        open_network(carriers, Hello(role=m.CLIENT, name="test"), caches_nothing()) as network,
        open_session(network, ["memory:mds"], "test") as client,
    ):
        first, mutate = client.session, client.mutate

        async def end(*arguments):
            await mutate(m.Op.END_SESSION, m.EndSession(first), Nothing)
            if meanwhile == "a renewal":
                await trio.sleep(0.3)
            else:
                await mutate(*arguments)

        client.mutate = end
    assert client.session == first
