"""Connections that this side closes."""

import trio
import trio.testing

from harness.in_process.echo_server import ECHO, NOTE, Number, Place
from harness.in_process.memory_carrier import MemoryFabric
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.connection import Connection


async def test_frame_that_has_woken_the_reader_of_a_closed_connection_is_no_violation(nursery, caplog):
    place = Place(Carriers(MemoryFabric()), "memory:server", nursery)
    server = await place.start()
    async with place.network() as network:
        await network.call(server.address, ECHO, Number(1))
        await trio.testing.wait_all_tasks_blocked()
        (connection,) = server.service.accepted
        network.notify_now(server.address, NOTE, Number(2))
        connection.close()
        await trio.testing.wait_all_tasks_blocked()
    assert not server.service.counters["frames_bad"]
    assert not caplog.messages


async def test_peer_that_was_being_greeted_while_the_version_was_raised_is_closed(nursery, monkeypatch):
    place, greet, closed = Place(Carriers(MemoryFabric()), "memory:server", nursery), Connection.greet, trio.Event()
    server = await place.start()

    async def overtaken(self, step_ms):
        await greet(self, step_ms)
        server.service.require(self.peer.version + 1)

    monkeypatch.setattr(Connection, "greet", overtaken)
    monkeypatch.setattr(Connection, "close", lambda self, reason="": "upgraded" in reason and closed.set())
    async with place.network() as network:
        await network.hello(server.address)
        await trio.testing.wait_all_tasks_blocked()
        assert closed.is_set()
