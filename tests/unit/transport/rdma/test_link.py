"""The stream over a queue pair: order, credits, slots, and its end."""

import functools
import random
import socket

import pytest
import trio

from harness.in_process.verbs import SimulatedDevices
from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import KIB, MIB, RDMA_BULK_SLOT_BYTES
from shoalfs.transport.carriers.socket_link import SocketLink
from shoalfs.transport.rdma.link import VerbsLink
from shoalfs.transport.rdma.port_table import DevicePort, Gid, gid_of
from shoalfs.transport.wire import link as link_module


async def send(link, *buffers):
    if not link.send_now(buffers):
        await link.drain()


async def receive(link, count, at_once=100_000):
    data = bytearray()
    while len(data) < count:
        view = memoryview(bytearray(min(count - len(data), at_once)))
        got = await link.receive_into(view)
        assert got, "ended early"
        data += view[:got]
    return bytes(data)


@pytest.fixture
async def links():
    """The dialler's and the acceptor's."""
    devices = SimulatedDevices([DevicePort("rxe0", 1, "active", False, 5, 0, (Gid(0, gid_of("127.0.0.1"), True),))])
    dialler, acceptor = pairs = [devices.pair("127.0.0.1", "test", pulls=pulls) for pulls in (False, True)]
    dialler.connect(acceptor.endpoint)
    acceptor.connect(dialler.endpoint, dialler.offer)
    ends = zip(pairs, socket.socketpair(), strict=True)
    links = [VerbsLink(pair, SocketLink(sock, "unix:"), sock.fileno()) for pair, sock in ends]
    for link in links:
        link.close = functools.cache(link.close)  # some tests call it
    yield links
    for link in links:
        link.close()


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4083, 4084, 4085, 8191, 8192, 8193, 256 * KIB, 256 * KIB + 1, 3 * MIB + 5])
async def test_a_stream_arrives_whole_both_ways(links, size):
    for here, there in (links, links[::-1]):
        data = random.Random(size).randbytes(size)
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send, here, data)
                assert await receive(there, size) == data


@pytest.mark.parametrize("turn", [1, -1])
async def test_heads_and_payloads_of_all_sizes(links, turn):
    with trio.fail_after(60):
        await check_a_mixture(*links[::turn], random.Random(1))


async def check_a_mixture(here, there, chance):
    sent = bytearray()

    async def sender():
        for _ in range(100):
            sizes = [chance.choice([1, 60, 3000, 5000, 9000, 70_000, 700_000]) for _ in range(chance.randint(1, 5))]
            buffers = [chance.randbytes(size) for size in sizes]
            for buffer in buffers:
                sent.extend(buffer)
            await send(here, *buffers)
        here.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender)
        got = bytearray()
        view = memoryview(bytearray(MIB))
        while count := await there.receive_into(view[: chance.choice([100, 64 * KIB, MIB])]):
            got += view[:count]
    assert got == sent


@pytest.mark.parametrize("at_once", [100_000, 3 * MIB])
async def test_both_directions_full_at_once(links, at_once):
    data = random.Random(3).randbytes(20 * MIB)

    async def check(link):
        assert await receive(link, len(data), at_once) == data

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for link in links:
                nursery.start_soon(send, link, data)
                nursery.start_soon(check, link)


async def test_many_small_messages_one_way_need_no_answer(links):
    one, other = links
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:

            async def sender():
                for n in range(2000):
                    await send(one, n.to_bytes(4, "little"))

            nursery.start_soon(sender)
            data = await receive(other, 8000)
    assert data == b"".join(n.to_bytes(4, "little") for n in range(2000))


async def test_who_is_not_read_cannot_send_on(links, monkeypatch):
    monkeypatch.setattr(link_module, "STALL_TIMEOUT_MS", 50)
    for here in links:
        assert not here.send_now([bytes(30 * MIB)])
        with pytest.raises(PeerUnreachable, match="no byte moved"):
            await here.drain()


@pytest.mark.parametrize("turn", [1, -1])
async def test_native_threads_move_a_large_payload_while_the_event_loop_answers(links, monkeypatch, turn):
    (here, there), data, in_loop = links[::turn], random.Random(4).randbytes(16 * MIB), []
    move = here._native.move
    monkeypatch.setattr(here._native, "move", lambda *arguments: in_loop.append(move(*arguments)) or in_loop[-1])

    async def talk_back():
        for _ in range(100):
            await send(there, b"reply")
            assert await receive(here, 5) == b"reply"

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, here, b"head", data)
            nursery.start_soon(talk_back)
            assert await receive(there, 4 + len(data), 32 * MIB) == b"head" + data
    assert sum(in_loop) < MIB  # a job that ends early may leave too little for another


async def test_jobs_that_are_cancelled_lose_nothing(links):
    (here, there), data = links, random.Random(5).randbytes(20 * MIB)
    got, count = memoryview(bytearray(len(data))), 0
    assert not here.send_now([data])
    with trio.fail_after(60):
        while count < len(data):
            with trio.move_on_after(0.001):
                await here.drain()
            with trio.move_on_after(0.001):
                count += await there.receive_into(got[count:])
    assert got.obj == data


async def test_what_was_handed_over_arrives_after_close(links):
    here, there = links
    data = bytes(RDMA_BULK_SLOT_BYTES) + b"last words"
    await send(here, data)
    here.close()
    assert await receive(there, len(data)) == data
    assert await there.receive_into(memoryview(bytearray(10))) == 0


async def test_pairs_are_destroyed_when_both_have_closed(links):
    await send(links[0], b"x" * 100_000)
    for link in links:
        link.close()
    with trio.fail_after(5):
        while not all(link._pair.closed for link in links):
            await trio.sleep(0.001)


async def test_a_failed_operation_is_an_unreachable_peer(links):
    here, dialler = links[0], links[0]._pair
    async with trio.open_nursery() as inner:

        async def waits():
            with pytest.raises(PeerUnreachable):
                await here.receive_into(memoryview(bytearray(10)))

        inner.start_soon(waits)
        await trio.testing.wait_all_tasks_blocked()
        dialler.fail()
    with pytest.raises(PeerUnreachable):
        here.send_now([b"x"])
    here.close()
    await trio.testing.wait_all_tasks_blocked()
    assert dialler.closed


async def test_a_dead_peer_ends_the_stream_inside_bulk(links):
    there, here = links
    here._pair._device.pair_connect(here._pair._pair, None)  # its READ never completes
    await send(there, bytes(100 * KIB))
    with trio.fail_after(20):
        while not here.info.counters["bulk_received_bytes"]:
            with trio.move_on_after(0.01):
                await receive(here, 1)
    there._beside._sock.shutdown(socket.SHUT_RDWR)
    with pytest.raises(PeerUnreachable):
        await receive(here, 100 * KIB)


async def test_a_receive_that_is_cancelled_loses_nothing(links):
    one, other = links
    view = memoryview(bytearray(100))
    with trio.move_on_after(0.01):
        await other.receive_into(view)
    await send(one, b"later")
    assert await other.receive_into(view) == 5
