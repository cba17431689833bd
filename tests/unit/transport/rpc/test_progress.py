"""A call fails only after its timeout without progress. Links are slow, and the clock is simulated."""

import socket

import pytest
import trio

from harness.in_process.echo_server import ANYBODY, ECHO, HOLD, KEEP, WAIT, Number, Place, Server, Text
from harness.in_process.memory_carrier import Host, Interface, MemoryFabric
from shoalfs.base.errors import DeadlineExceeded
from shoalfs.base.limits import KIB, MIB
from shoalfs.base.method import Method
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import TcpCarrier
from shoalfs.transport.rpc import server as server_module
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.wire import session

READ = Method(50, "test.read", Number, Number, 0, 64 * MIB, roles=ANYBODY)
SAY = Method(51, "test.say", Text, Number, roles=ANYBODY)
WORK = Method(52, "test.work", Number, Number, 64 * MIB, roles=ANYBODY)  # for 60 s; it moves for so many


async def read(call, request, payload):
    return request, bytes(request.value)


async def say(call, request, payload):
    return Number(len(request.text))


async def work(call, request, payload):
    began = trio.current_time()
    call.wait_while(lambda: trio.current_time() < began + request.value)
    await trio.sleep(60)
    return request


class Slow:
    """A server behind an interface of 20 KiB/s."""

    def __init__(self, nursery):
        self.fabric, self.interface, self.server = MemoryFabric(), Interface(20 * KIB, 4 * KIB), Server()
        self.place = Place(Carriers(Host(self.fabric, self.interface)), "memory:server", nursery)
        for method, handler in ((READ, read), (SAY, say), (WORK, work)):
            self.server.service.add(method, handler)

    def network(self):
        return Place(Carriers(self.fabric), "", self.place.nursery).network()


@pytest.fixture
async def slow(nursery):
    made = Slow(nursery)
    await made.place.start(made.server)
    return made


async def seconds_until_timeout(network, method, request, payload=b"") -> float:
    began = trio.current_time()
    with pytest.raises(DeadlineExceeded):
        await network.call("memory:server", method, request, payload)
    return trio.current_time() - began


async def test_a_crowd_sends_each_byte_once_and_is_named(slow, autojump_clock):
    slow.server.released.set()

    async def client(number):
        place = Place(Carriers(slow.fabric), "", slow.place.nursery)
        async with place.network(name=f"c{number}") as network, trio.open_nursery() as calls:
            for _ in range(2):
                calls.start_soon(network.call, "memory:server", KEEP, Number(0), bytes(128 * KIB))
            calls.start_soon(network.call, "memory:server", ECHO, Number(0))

    async with trio.open_nursery() as clients:
        for number in range(4):
            clients.start_soon(client, number)
        await trio.sleep(20)
        assert slow.server.service.waiting_peers() == 4
    assert trio.current_time() == pytest.approx(1024 / 20, rel=0.02)
    assert slow.interface.receiving.carried_bytes == pytest.approx(MIB, rel=0.01)


@pytest.mark.parametrize(
    ("method", "request_", "count"),
    [(READ, Number(300 * KIB), 2), (SAY, Text("x" * 4_050), 200)],
    ids=["large", "many"],
)
async def test_calls_wait_in_a_queue_that_moves(slow, autojump_clock, method, request_, count):
    async with slow.network() as network, trio.open_nursery() as calls:
        for _ in range(count):
            calls.start_soon(network.call, "memory:server", method, request_)
        await trio.sleep(1)
        await network.call("memory:server", ECHO, Number(0))
        assert trio.current_time() > 25


async def test_a_handler_has_time_while_its_work_moves(slow, autojump_clock):
    async with slow.network() as network:
        await network.call("memory:server", WORK, Number(60))
        assert await seconds_until_timeout(network, WORK, Number(20)) == pytest.approx(30, abs=0.5)


async def test_progress_of_others_hides_no_handler_that_hangs(slow, autojump_clock):
    async with slow.network() as network, trio.open_nursery() as calls:
        calls.start_soon(network.call, "memory:server", WORK, Number(60))
        assert await seconds_until_timeout(network, WAIT, Number(0)) == pytest.approx(10, abs=0.1)


async def test_quick_answers_hide_no_handler_that_hangs(slow, autojump_clock):
    async def ask(network):
        while True:
            await network.call("memory:server", ECHO, Number(0))
            await trio.sleep(1)

    async with slow.network() as network, trio.open_nursery() as calls:
        calls.start_soon(ask, network)
        assert await seconds_until_timeout(network, HOLD, Number(1001)) == pytest.approx(10, abs=0.1)
        calls.cancel_scope.cancel()


async def test_a_call_ends_one_timeout_after_its_link_has_stopped(slow, autojump_clock, nursery):
    async def stop():
        await trio.sleep(15)
        slow.interface.bytes_per_s = 0.001

    nursery.start_soon(stop)
    async with slow.network() as network:
        assert await seconds_until_timeout(network, ECHO, Number(0), bytes(MIB)) == pytest.approx(25, abs=0.5)


async def test_a_server_without_memory_makes_senders_wait(nursery, autojump_clock, monkeypatch):
    monkeypatch.setattr(server_module, "PAYLOAD_IN_FLIGHT_BYTES_MAX", MIB)
    slow, ended = Slow(nursery), []
    slow.interface.bytes_per_s = float("inf")
    await slow.place.start(slow.server)

    async def client(number):
        async with slow.network() as network:
            await network.call("memory:server", WORK, Number(60), bytes(MIB))
        ended.append(number)

    async with trio.open_nursery() as clients:
        for number in range(3):
            clients.start_soon(client, number)
            await trio.sleep(1)
        assert slow.interface.receiving.carried_bytes < 1.2 * MIB
    assert ended == [0, 1, 2]
    assert slow.interface.receiving.carried_bytes == pytest.approx(3 * MIB, rel=0.01)


async def test_a_payload_that_is_cancelled_in_the_queue_is_not_sent(slow, autojump_clock):
    slow.interface.bytes_per_s, slow.interface.queued_bytes = MIB, 256 * KIB
    async with slow.network() as network, trio.open_nursery() as calls:
        calls.start_soon(network.call, "memory:server", ECHO, Number(0), bytes(9 * MIB))
        await trio.sleep(1)
        with trio.move_on_after(1):
            await network.call("memory:server", ECHO, Number(0), bytes(MIB))
        await network.call("memory:server", ECHO, Number(0))
    assert slow.interface.receiving.carried_bytes == pytest.approx(9 * MIB, rel=0.01)


async def test_small_payloads_do_not_overtake_a_large_one(autojump_clock):
    budget = PayloadBudget(10)
    budget.take(5)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(budget.wait_for, 8)
        await trio.sleep(1)
        assert (budget.has_room(1), budget.has_room(0)) == (False, True)
        budget.give_back(5)
    assert budget.has_room(1)


async def test_tcp_keeps_a_connection_whose_peer_says_wait(nursery):
    server = Server()
    server.service.add(WORK, work)
    place = Place(Carriers(TcpCarrier(None)), "tcp:127.0.0.1:0", nursery)
    await place.start(server)
    async with place.network() as network, trio.open_nursery() as calls:
        await network.hello(server.address)
        sock = network._peers[server.address].connection._link._sock
        calls.start_soon(network.call, server.address, WORK, Number(60))
        with trio.fail_after(30):
            while sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
                await trio.sleep(0.05)
        calls.cancel_scope.cancel()


async def test_a_payload_that_has_its_memory_goes_on_beyond_the_budget(nursery, autojump_clock, monkeypatch):
    """The small request may be waiting for a server that waits for this memory."""
    monkeypatch.setattr(server_module, "PAYLOAD_IN_FLIGHT_BYTES_MAX", 512 * KIB)
    slow = Slow(nursery)
    slow.server.released.set()
    await slow.place.start(slow.server)

    async def small():
        await trio.sleep(2)
        async with slow.network() as network:
            await network.call("memory:server", WORK, Number(60), bytes(100))

    nursery.start_soon(small)
    async with slow.network() as network:
        await network.call("memory:server", KEEP, Number(0), bytes(512 * KIB))
    assert trio.current_time() < 30


async def test_a_connection_for_reads_carries_no_wait(slow, autojump_clock, monkeypatch):
    monkeypatch.setattr(session, "Waiting", lambda: pytest.fail("a WAIT came"))
    async with slow.network() as network:
        reply = await network.for_reads.call("memory:server", READ, Number(100 * KIB))
    assert len(reply.payload) == 100 * KIB
