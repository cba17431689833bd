"""The interfaces of the memory carrier, on which the tests with slow links rely."""

import pytest
import trio

from harness.in_process.echo_server import ECHO, Number, Place
from harness.in_process.memory_carrier import Host, Interface, MemoryFabric
from shoalfs.base.limits import MIB
from shoalfs.transport.carriers.addresses import Carriers


@pytest.mark.parametrize(("server_mib", "client_mib", "due_s"), [(2, 100, 3), (100, 1, 2), (3, 1, 2)])
async def test_links_share_the_rate_of_an_interface(nursery, autojump_clock, server_mib, client_mib, due_s):
    fabric, shared = MemoryFabric(), Interface(server_mib * MIB)
    server = await Place(Carriers(Host(fabric, shared)), "memory:server", nursery).start()
    ended = []

    async def echo():
        async with Place(Carriers(Host(fabric, Interface(client_mib * MIB))), "", nursery).network() as network:
            await network.call(server.address, ECHO, Number(0), bytes(MIB))
        ended.append(trio.current_time())

    async with trio.open_nursery() as clients:
        for _ in range(3):
            clients.start_soon(echo)
    assert ended == pytest.approx([due_s] * 3, rel=0.05)
    assert shared.receiving.carried_bytes == pytest.approx(3 * MIB, rel=0.01)
