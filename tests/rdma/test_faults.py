"""What breaks a verbs connection, and that it breaks like any other: PeerUnreachable, soon, and the next dial works."""

import errno
import os
import struct
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from harness.in_process.echo_server import ANYBODY, ECHO, KEEP, Number, Place
from shoalfs.base.errors import PeerUnreachable, ProtocolViolation
from shoalfs.base.limits import KIB, MIB, RDMA_BULK_SLOT_BYTES, RDMA_CREDITS
from shoalfs.base.method import Method
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rdma.link import VerbsLink
from shoalfs.transport.rdma.memory import IN_AT, OUT_AT, Pool
from shoalfs.transport.rdma.negotiation import Accepted, Dialled
from shoalfs.transport.rdma.port_table import ANY_FABRIC, Fabric

PLACE = "tcp:127.0.0.1:0"


@pytest.fixture
def place(nursery):
    return Place(Carriers.standard(None, "rdma"), PLACE, nursery)


async def linked(fabric=ANY_FABRIC):
    """Both ends of one verbs connection."""
    carriers = Carriers.standard(None, "rdma", fabric)
    listener = await carriers.listen(PLACE)
    ends = []

    async def accept():
        link = await listener.accept()
        await link.handshake()
        assert await link.receive_into(memoryview(bytearray(100))) == 5
        ends.append(link)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        ours = await carriers.dial(listener.address)
        await ours.handshake()
        assert ours.send_now([b"hello"])
    listener.close()
    (theirs,) = ends
    assert isinstance(ours, Dialled)
    assert isinstance(theirs, Accepted)
    assert isinstance(ours._path, VerbsLink)
    assert isinstance(theirs._path, VerbsLink)
    return ours, theirs


async def receive_all(link, count):
    view = memoryview(bytearray(64 * KIB))
    while count:
        got = await link.receive_into(view[: min(count, len(view))])
        if not got:
            raise PeerUnreachable("the stream ended")
        count -= got


async def send(link, *buffers):
    if not link.send_now(buffers):
        await link.drain()


async def fails_within(seconds, what):
    with trio.fail_after(seconds), pytest.raises(PeerUnreachable) as met:
        await what()
    return str(met.value)


GIVE = Method(60, "test.give", Number, Number, 0, 64 * MIB, ANYBODY)

PEER = """
import os, signal, sys, trio
from functools import partial
from harness.in_process.echo_server import Place, Server
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.base.limits import MIB
from shoalfs.base.method import Method
from harness.in_process.echo_server import ANYBODY, Number

transport, dies_when = sys.argv[1:]

def mortal(link):
    '''The process dies in the middle of what is received, or of what is sent.'''
    received = 0
    receive_into, send_now = link.receive_into, link.send_now

    async def receive(view):
        nonlocal received
        count = await receive_into(view)
        received += count
        if dies_when == "receiving" and received > 5 * MIB:
            os.kill(os.getpid(), signal.SIGKILL)
        return count

    def send(buffers):
        if dies_when == "sending" and len(buffers[-1]) > 5 * MIB:  # a socket takes all at once if its reader keeps up
            send_now([*buffers[:-1], memoryview(buffers[-1])[:-1]])
            os.kill(os.getpid(), signal.SIGKILL)
        return send_now(buffers)

    link.receive_into, link.send_now = receive, send
    return link

class Mortal(Carriers):
    async def listen(self, address):
        listener = await super().listen(address)
        accept = listener.accept
        async def accept_mortal():
            return mortal(await accept())
        listener.accept = accept_mortal
        return listener

async def relay(port, client):
    '''For sockets, whose bytes do not pass a link's methods.'''
    async def copy(source, sink):
        copied = 0
        async for data in source:
            if (copied := copied + len(data)) > 5 * MIB:
                os.kill(os.getpid(), signal.SIGKILL)
            await sink.send_all(data)

    server = await trio.open_tcp_stream("127.0.0.1", port)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy, client, server)
        nursery.start_soon(copy, server, client)

async def give(call, request, payload):
    return request, bytes(64 * MIB)

async def main():
    async with trio.open_nursery() as nursery:
        server = Server()
        server.service.add(Method(60, "test.give", Number, Number, 0, 64 * MIB, ANYBODY), give)
        await Place(Mortal.standard(None, transport), "tcp:127.0.0.1:0", nursery).start(server)
        port = int(server.address.rpartition(":")[2])
        if transport == "tcp":
            (listener,) = await nursery.start(partial(trio.serve_tcp, partial(relay, port), 0, host="127.0.0.1"))
            port = listener.socket.getsockname()[1]
        print(f"tcp:127.0.0.1:{port}", flush=True)

trio.run(main)
"""


@pytest.mark.parametrize("transport", ["rdma", "tcp"])  # which is to make no difference
@pytest.mark.parametrize("dies_when", ["receiving", "sending"])
async def test_the_peer_dies_in_the_middle_of_a_bulk_transfer(nursery, transport, dies_when):
    place = Place(Carriers.standard(None, transport), PLACE, nursery)
    environment = os.environ | {"PYTHONPATH": f"{os.environ.get('PYTHONPATH', '')}:tests"}
    command = [sys.executable, "-c", PEER, transport, dies_when]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as peer:  # noqa: ASYNC220 - starts first
        try:
            address = (await trio.to_thread.run_sync(peer.stdout.readline)).decode().strip()
            async with place.network() as network:
                await network.call(address, ECHO, Number(1))
                if dies_when == "receiving":
                    call = partial(network.call, address, ECHO, Number(2), bytes(64 * MIB), timeout_ms=60_000)
                else:
                    call = partial(network.call, address, GIVE, Number(2), timeout_ms=60_000)
                await fails_within(60, call)
                with pytest.raises(PeerUnreachable):  # nobody is there any more
                    await network.call(address, ECHO, Number(3))
        finally:
            peer.kill()
    server = await place.start()
    async with place.network() as network:  # and the memory serves the next one
        reply = await network.call(server.address, ECHO, Number(3), bytes(3 * MIB))
        assert reply.payload == bytes(3 * MIB)


async def test_a_key_that_is_revoked_during_a_write_path(place):
    ours, theirs = await linked()
    await send(ours, b"head", bytes(MIB))
    ours._path._pair.outgoing.close()
    text = await fails_within(60, partial(receive_all, theirs, MIB))
    assert "remote access" in text, text
    theirs.close()
    ours.close()


async def test_a_key_that_is_revoked_during_a_read_path():
    ours, theirs = await linked()
    ours._path._pair.landing.close()

    async def answer():
        await send(theirs, b"head", bytes(MIB))
        await receive_all(theirs, 1)

    text = await fails_within(60, answer)
    assert "remote access" in text, text
    theirs.close()
    ours.close()


def break_pair(link):
    """As if the device had found a fault."""
    from pyverbs.qp import QPAttr

    from shoalfs.transport.rdma.ports import verbs

    link._path._pair._pair.modify(QPAttr(qp_state=verbs.IBV_QPS_ERR), verbs.IBV_QP_STATE)


def post(pair, at, data, remote=None):
    """Go past the extension, with the memory ``at`` this place of the block. ``remote``: key and address of a WRITE."""
    from pyverbs.wr import SGE, SendWR

    from shoalfs.transport.rdma.ports import verbs

    pair._block.view[at : at + len(data)] = data
    part = SGE(pair._block.address + at, len(data), pair._key)
    request = SendWR(1 << 56, verbs.IBV_WR_RDMA_WRITE if remote else verbs.IBV_WR_SEND, num_sge=1, sg=[part])
    if remote:
        request.set_wr_rdma(*remote)
    pair._pair.post_send(request)


def rogue_message(link):
    """Send a message of one byte without a credit for it."""
    post(link._path._pair, IN_AT - 64, struct.pack("<IHHHHx", 0, 1, 0, 0, 0))


async def test_a_peer_without_receives_is_not_waited_for():
    """The acceptor sends more than there are receives; the dialler, which is not read, posts none again."""
    ours, theirs = await linked()

    async def flood():
        for _ in range(RDMA_CREDITS + 8):
            rogue_message(theirs)
        await receive_all(theirs, 1)

    text = await fails_within(60, flood)
    assert "RNR retry counter exceeded" in text, text
    theirs.close()
    ours.close()


async def test_a_peer_that_ignores_its_credits_is_cut_off():
    """Its surplus came out of the shared receives; they are given back."""
    (ours, theirs), (other, others) = await linked(), await linked()
    for _ in range(RDMA_CREDITS + 4):
        rogue_message(ours)
    with pytest.raises(ProtocolViolation, match="credits do not add up"), trio.fail_after(60):
        while True:
            theirs.send_now([])  # polls, and takes no message
            await trio.sleep(0.01)
    await send(other, b"served")
    await receive_all(others, 6)
    for link in ours, theirs, other, others:
        link.close()


async def test_retries_that_are_exceeded():
    """The other queue pair is gone, its TCP connection is not: as if the fabric had lost the path."""
    ours, theirs = await linked(Fabric(timeout=14))
    break_pair(theirs)

    async def ask():
        await send(ours, b"are you there")
        for _ in range(20):  # a send that is not signalled is only seen to fail with one that is
            rogue_message(ours)
        await receive_all(ours, 1)

    text = await fails_within(60, ask)
    assert "transport retry counter exceeded" in text, text
    ours.close()
    theirs.close()


async def test_a_completion_queue_that_overflows(monkeypatch):
    """Sized for the credits it cannot. One that is too small ends the connection, and no message of it is skipped."""
    monkeypatch.setattr("shoalfs.transport.rdma.queue_pair._COMPLETIONS_MAX", 8)
    ours, theirs = await linked()

    sent = b"".join(n.to_bytes(4, "little") for n in range(2000))

    async def flood():
        for start in range(0, len(sent), 4):
            await send(ours, sent[start : start + 4])
        await receive_all(ours, 1)

    await fails_within(60, flood)
    got, view = bytearray(), memoryview(bytearray(64 * KIB))
    with suppress(PeerUnreachable), trio.move_on_after(2):
        while count := await theirs.receive_into(view):
            got += view[:count]
    assert sent.startswith(got)
    assert len(got) < len(sent)
    ours.close()
    theirs.close()


async def test_a_partial_write_is_never_seen():
    """The acceptor writes into the dialler's memory, whole slots and a part of one, and dies before it says so."""
    ours, theirs = await linked()
    pair = theirs._path._pair
    landing, (address, key, *_) = ours._path._pair._block.view[IN_AT:], pair._peer_slots
    size = RDMA_BULK_SLOT_BYTES + 100 * KIB
    post(pair, OUT_AT, b"\7" * size, (key, address))
    with trio.fail_after(60):
        while bytes(landing[:size]) != b"\7" * size:
            await trio.sleep(0.01)
    die(theirs)
    await fails_or_ends(ours)
    ours.close()


def die(link):
    link._path._release()
    link._path._pair.close()
    link._below.close()


async def fails_or_ends(link):
    """The stream ends, as that of TCP does when the peer has died, with not one byte."""
    with trio.fail_after(60), suppress(PeerUnreachable):
        assert await link.receive_into(memoryview(bytearray(MIB))) == 0


async def test_a_connection_that_broke_is_dialled_again(place):
    server = await place.start()
    async with place.network() as network:
        await network.call(server.address, ECHO, Number(1))
        connection = network._peers[server.address].connection
        break_pair(connection._link)
        with pytest.raises(PeerUnreachable):
            await network.call(server.address, KEEP, Number(2))
        with trio.fail_after(60):
            while True:
                try:
                    assert (await network.call(server.address, ECHO, Number(3), bytes(MIB))).payload == bytes(MIB)
                    break
                except PeerUnreachable:
                    await trio.sleep(0.05)


async def test_with_certificates_over_the_devices_own_address(nursery, tmp_path):
    import trustme

    from shoalfs.transport.carriers.tls import TlsPaths

    address = os.environ["SHOAL_TEST_RDMA"]
    authority = trustme.CA()
    certificate = authority.issue_cert(address)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate.private_key_pem.write_to_path(tmp_path / "key.pem")
    for blob in certificate.cert_chain_pems:
        blob.write_to_path(tmp_path / "cert.pem", append=True)
    paths = TlsPaths(*(str(tmp_path / f"{name}.pem") for name in ("ca", "cert", "key")))
    for transport in ("auto", "rdma"):
        place = Place(Carriers.standard(paths, transport), f"tcp:{address}:0", nursery)
        server = await place.start()
        async with place.network() as network:
            payload = os.urandom(3 * MIB)
            assert (await network.call(server.address, ECHO, Number(1), payload)).payload == payload
            assert "verbs rxe0" in repr(network._peers[server.address].connection)


async def test_auto_takes_tcp_where_the_peer_declines(nursery):
    server = await Place(Carriers.standard(None, "tcp"), PLACE, nursery).start()
    refusing = Place(Carriers.standard(None, "rdma"), PLACE, nursery)
    async with refusing.network() as network:
        with pytest.raises(PeerUnreachable, match='transport is "tcp"'):
            await network.call(server.address, ECHO, Number(1))
    async with Place(Carriers.standard(None, "auto"), PLACE, nursery).network() as network:
        assert (await network.call(server.address, ECHO, Number(1))).body == Number(1)


def test_memory_in_huge_pages():
    """Where the administrator set some aside. Registered and used like any other."""
    amount = Path("/proc/sys/vm/nr_hugepages")
    if not amount.exists():
        pytest.skip("NOT RUN: this kernel has no huge pages")
    from shoalfs.transport.rdma.device import Device

    before = amount.read_text()
    amount.write_text("12")
    try:
        pool = Pool(4)
        assert pool.huge
        block = pool.take()
        device = Device("rxe0")
        region = device.register(block)
        assert region.lkey
        device.close()
        pool.give_back(block)
    finally:
        amount.write_text(before)


async def test_more_connections_than_one_slab_and_one_receive_queue_hold(monkeypatch):
    from shoalfs.transport.rdma import device, memory, queue_pair

    monkeypatch.setattr(memory, "SLAB_BLOCKS", 4)
    monkeypatch.setattr(device, "_CONNECTIONS_PER_QUEUE", 2)
    verbs = queue_pair.Verbs()
    monkeypatch.setattr(queue_pair, "process_verbs", lambda: verbs)
    for _ in range(2):  # the second time with what the first has left
        both = [await linked() for _ in range(5)]
        for number, (ours, theirs) in enumerate(both):
            for sender, receiver in (ours, theirs), (theirs, ours):
                data, got = bytes([number]) * (20 * KIB), bytearray()
                await send(sender, data)
                view = memoryview(bytearray(len(data)))
                while len(got) < len(data):
                    got += view[: await receiver.receive_into(view)]
                assert got == data
        assert [len(opened._receives) for opened in verbs._devices.values()] == [3]
        for ours, theirs in both:
            ours.close()
            theirs.close()
        with trio.fail_after(60):
            while len(verbs.pool._free) < 16 - 3:  # each receive queue keeps a block
                await trio.sleep(0.1)
    verbs.close()


async def test_memory_comes_back_after_many_connections(place):
    from shoalfs.transport.rdma.queue_pair import process_verbs

    server = await place.start()
    free = process_verbs().pool._free
    async with place.network() as network:
        await network.call(server.address, ECHO, Number(0))  # the shared receives keep a block
    await trio.sleep(2.5)  # longer than a closed connection lingers
    settled = len(free)
    for n in range(20):
        async with place.network() as network:
            await network.call(server.address, ECHO, Number(n), bytes(20 * KIB))
    with trio.fail_after(60):
        while len(free) < settled:
            await trio.sleep(0.05)


@pytest.mark.parametrize("inline_bytes_max", [101, 96, 64, 0])
async def test_device_that_takes_less_inline_is_used(nursery, monkeypatch, inline_bytes_max):
    """As those of Intel, Broadcom and Chelsio: they refuse a queue pair that asks for more."""
    from pyverbs.pyverbs_error import PyverbsRDMAError
    from pyverbs.qp import QP

    from shoalfs.transport.rdma import device as rdma_device
    from shoalfs.transport.rdma import queue_pair

    asked = []

    def take(domain, attributes, initial):
        asked.append(attributes.max_inline_data)
        if attributes.max_inline_data > inline_bytes_max:
            raise PyverbsRDMAError("Failed to create QP", errno.EINVAL)
        attributes.max_inline_data = inline_bytes_max  # the pair must really take all that it is said to
        pair = QP(domain, attributes, initial)
        attributes.max_inline_data = inline_bytes_max  # soft-RoCE may grant more than was asked for
        return pair

    monkeypatch.setattr(rdma_device, "QP", take)
    for device in queue_pair.process_verbs()._devices.values():  # as if it was just opened
        monkeypatch.setattr(device, "_inline_bytes", rdma_device._INLINE_BYTES)
    place = Place(Carriers.standard(None, "rdma"), PLACE, nursery)
    server = await place.start()
    async with place.network() as network:
        for size in (1, 60, 90, 200, 3000):
            assert (await network.call(server.address, ECHO, Number(size), b"x" * size)).payload == b"x" * size
    expected = [size for size in (220, 96, 64, 0) if size > inline_bytes_max]
    assert [size for size in asked if size > inline_bytes_max] == expected, "refused once, and not asked for again"


async def test_receive_that_completes_during_the_close_is_posted_again(monkeypatch):
    """As on mlx5: it shows only with the device's event, and vanishes with the pair."""
    ours, theirs = await linked()
    pair, posted, late = theirs._path._pair, [], []
    rogue_message(ours)
    with trio.fail_after(60):
        while not late:
            late += pair._queue.poll(1)[1]
            await trio.sleep(0.01)
    visible, wait, post = [], pair._device.last_receives.wait, pair._receives.post

    def report(*arguments):
        visible.extend(late)
        return wait(*arguments)

    monkeypatch.setattr(pair._device.last_receives, "wait", report)
    monkeypatch.setattr(pair._receives, "post", lambda number: (posted.append(number), post(number)))
    pair._queue = SimpleNamespace(poll=lambda _: (1, [visible.pop()]) if visible else (0, []))
    pair._closing.insert(0, SimpleNamespace(close=visible.clear))
    die(theirs)
    ours.close()
    assert posted == [late[0].wr_id]


async def test_device_without_reliable_connections_is_named(place, monkeypatch):
    from pyverbs.pyverbs_error import PyverbsRDMAError

    def refuse(*_):
        raise PyverbsRDMAError("Failed to create QP", errno.EOPNOTSUPP)

    monkeypatch.setattr("shoalfs.transport.rdma.device.QP", refuse)
    server = await place.start()
    async with place.network() as network:
        with pytest.raises(PeerUnreachable, match="rxe0 has no reliable connections"):
            await network.call(server.address, ECHO, Number(1))


async def test_device_without_shared_receive_queues_accepts(place, monkeypatch):
    from shoalfs.transport.rdma.device import Device

    monkeypatch.setattr(Device, "join_receives", lambda *_: None)
    server = await place.start()
    async with place.network() as network:
        for size in (*[100] * 3 * RDMA_CREDITS, 3 * MIB):
            assert (await network.call(server.address, ECHO, Number(size), b"x" * size)).payload == b"x" * size
