"""Native code moves the bytes of sockets, against a peer that may be slow, wrong or gone; and trio gets its turns."""

import gc
import os
import random
import socket
import weakref
from collections import Counter
from pathlib import Path

import pytest
import trio
import trio.testing

from harness.frames import encode_head
from harness.in_process.echo_server import ECHO, HOLD, Number, Place
from harness.in_process.gated_server import certified
from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ProtocolViolation
from shoalfs.base.limits import MIB
from shoalfs.transport.carriers import tls_session
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.bare_link import socket_parts
from shoalfs.transport.carriers.socket_link import SocketLink
from shoalfs.transport.carriers.tls_link import TlsLink
from shoalfs.transport.native import payloads
from shoalfs.transport.rpc import reactor
from shoalfs.transport.rpc.drivers import SocketDriver
from shoalfs.transport.rpc.reactor import Trigger
from shoalfs.transport.runner import PASSES_MAX
from shoalfs.transport.wire.frame import Kind, allocate_body

DATA = random.Random(1).randbytes(3 * MIB)
HEAD = encode_head(Kind.NOTIFY, payload_bytes=len(DATA))


class End:
    def __init__(self, link):
        self.link, self.failures = link, []
        self.wire = payloads.extension().Wire(1, ProtocolViolation)
        self.wire.open(1)
        self.driver = SocketDriver(link, self.wire, self.failures.append, lambda: False, socket_parts(link))

    def send(self, *buffers):
        self.driver.send([encode_head(Kind.NOTIFY, payload_bytes=sum(map(len, buffers))), *buffers])

    async def expect(self, *wanted):
        for payload in wanted:
            while (frame := self.wire.next_frame(0, lambda *_: True)) is None:
                if self.wire.large:
                    allocate_body(self.wire)
                if not await self.driver.receive(lambda: False):
                    raise EOFError
            assert bytes(frame[4]) == payload


async def together(*calls):
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(*call)


async def until(condition):
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.005)


@pytest.fixture(params=["plain", "tls"])
async def pair(request, tmp_path, monkeypatch):
    monkeypatch.setattr(tls_session, "KEY_BYTES_MAX", 200_000)  # both sides update their keys in threads
    contexts, made = certified(tmp_path)("disk", "storage")._by_scheme["tcp"]._tls, []

    async def make():
        one, other = (SocketLink(sock, "unix:pair") for sock in socket.socketpair())
        if request.param == "tls":
            one, other = TlsLink(one, contexts.dialler, "127.0.0.1"), TlsLink(other, contexts.acceptor, None)
        await together([one.handshake], [other.handshake])
        made.extend([End(one), End(other)])
        return made[-2:]

    yield make
    for end in made:
        if socket_parts(end.link).sock.fileno() >= 0:
            end.driver.close()
    assert not reactor.current().poller.threads


@pytest.mark.parametrize("threads_max", [0, 32])
async def test_frames_of_all_sizes_go_both_ways_at_once(pair, monkeypatch, threads_max):
    monkeypatch.setattr(payloads, "JOBS_MAX", threads_max)
    ends = await pair()
    for rng in map(random.Random, range(3)):
        sent = [DATA[: rng.choice([1, 100, 16_348, 16_384, 49_153, 98_268, 400_000, MIB])] for _ in range(15)]
        for end in ends:
            for payload in sent:
                size = max(1, len(payload) // rng.choice([1, 5, 600]))
                end.send(*(payload[at : at + size] for at in range(0, len(payload), size)))
        await together(*((end.expect, *sent) for end in ends))


async def test_a_quiet_peer_keeps_no_thread(pair):
    (one, other), poller = await pair(), reactor.current().poller
    one.send(DATA)
    assert poller.threads == 1
    other.driver.send([HEAD, DATA[:150_000]])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.expect, DATA)
        await until(lambda: not poller.threads and len(one.wire.writable()) == len(DATA) - 150_000)
        other.driver.send([DATA[150_000:]])
        await other.expect(DATA)


async def test_cancelling_loses_no_byte(pair):
    one, other = await pair()
    one.send(DATA)
    for attempt in range(1, 10_000):
        with trio.move_on_after(attempt / 10_000):
            return await other.expect(DATA)
    pytest.fail("no progress")


async def test_a_peer_that_closes_within_a_payload_ends_both_directions(pair):
    one, other = await pair()
    other.send(b"whole")
    other.send(DATA)
    other.driver.close()
    await one.expect(b"whole")
    with pytest.raises(EOFError):
        await one.expect(DATA)
    one.send(DATA)
    await until(lambda: one.failures)


async def test_a_peer_that_takes_nothing_is_given_up(pair, monkeypatch):
    monkeypatch.setattr("shoalfs.transport.wire.link.STALL_TIMEOUT_MS", 20)
    one, _ = await pair()
    one.send(DATA)
    await one.driver.run()
    assert "no byte moved" in str(one.failures)


@pytest.mark.parametrize("pair", ["tls"], indirect=True)
@pytest.mark.parametrize("at", [0, 3, 20_000, 140_000])
async def test_a_changed_byte_ends_the_link(pair, at):
    one, other = await pair()
    cipher = bytearray(other.link._encrypted(memoryview(HEAD + DATA[:150_000])))
    cipher[at] ^= 0x80
    other.link._below.send_now([cipher])
    with pytest.raises(PeerUnreachable):
        await one.expect(DATA)


async def test_a_large_machine_shares_a_round_among_threads(pair, monkeypatch):
    monkeypatch.setattr(reactor, "processors", lambda: 16)
    pairs = [await pair() for _ in range(40)]
    for size in (1, 5_000, 300_000):
        for number, (one, _) in enumerate(pairs):
            one.send(DATA[number : number + size])
        await together(*((other.expect, DATA[number : number + size]) for number, (_, other) in enumerate(pairs)))
    await until(lambda: "shoal-sockets\n" in thread_names())


def thread_names():
    try:
        return [path.read_text() for path in Path("/proc/self/task").glob("*/comm")]
    except OSError:  # one has ended
        return []


async def test_a_forked_child_leaves_the_sockets_to_its_parent(pair):
    one, other = await pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(other.expect, DATA)
        await trio.testing.wait_all_tasks_blocked()
        one.send(DATA)
        in_child(one.driver._socket.close, other.driver._socket.close, reactor.current().poller.close)


def in_child(*calls):
    if not (child := os.fork()):
        for call in calls:
            call()
        os.execve("/bin/true", ["true"], {})  # at an exit, ThreadSanitizer would count the parent's threads as leaked
    assert os.waitpid(child, 0)[1] == 0


class Turns(trio.abc.Instrument):
    count = 0

    def before_io_wait(self, timeout):
        self.count += 1


async def test_calls_take_no_turn_of_trio_and_do_not_starve_it(nursery, tmp_path_factory):
    place = Place(Carriers.standard(), f"unix:{tmp_path_factory.mktemp('u')}/s", nursery)
    server, turns, calls, enough = await place.start(), Turns(), Counter(), trio.Event()
    trio.lowlevel.add_instrument(turns)
    reactor.current().linger()

    def again(_=None):
        calls[turns.count] += 1
        if calls.total() == 500:
            enough.set()
        network.begin_call(server.address, HOLD, Number(1000), again)

    async with place.network() as network:
        await network.call(server.address, ECHO, Number(1))
        again()
        await enough.wait()
        assert len(calls) < 10
        await trio.sleep(0.01)
        await trio.to_thread.run_sync(os.getpid)


async def test_a_call_without_a_task_ends_exactly_once(nursery, tmp_path_factory):
    place, results = Place(Carriers.standard(), f"unix:{tmp_path_factory.mktemp('u')}/s", nursery), []
    server = await place.start(credits=2)
    async with place.network() as network:
        await network.hello(server.address)
        begun = [
            network.begin_call(server.address, HOLD, Number(1001), results.append, timeout_ms=ms)
            for ms in (60_000, 1, 1)
        ]
        assert begun == [True, True, False]
        await until(lambda: results)
    assert list(map(type, results)) == [DeadlineExceeded, PeerUnreachable]


async def test_a_trigger_that_keeps_firing_leaves_turns_to_tasks(nursery):
    calls = []
    trigger = Trigger(lambda: calls.append(trigger.fire()))
    trigger.fire()
    nursery.start_soon(trigger.run)
    for _ in range(5):
        await trio.lowlevel.checkpoint()
    assert PASSES_MAX < len(calls) <= 5 * (PASSES_MAX + 2)


async def test_a_trigger_that_fires_again_and_fails_reports_its_own_error():
    def fail():
        trigger.fire()
        raise KeyError

    trigger = Trigger(fail, fd := os.eventfd(1))
    with pytest.raises(KeyError):
        await trigger.run()
    os.close(fd)


async def test_the_error_of_a_trigger_reaches_its_task_also_if_that_is_cancelled():
    def fail():
        scope.cancel()
        raise KeyError

    fd = os.eventfd(1)
    with pytest.raises(KeyError), trio.CancelScope() as scope:
        await Trigger(fail, fd).run()
    os.close(fd)


async def test_a_handler_that_fails_keeps_nothing_until_a_collection(nursery, tmp_path_factory):
    place, kept = Place(Carriers.standard(), f"unix:{tmp_path_factory.mktemp('u')}/s", nursery), weakref.WeakSet()

    async def fail(*_):
        kept.add(_local := Turns())
        raise DeadlineExceeded

    (server := await place.start()).service.replace(ECHO, fail)
    gc.disable()
    try:
        async with place.network() as network:
            with pytest.raises(DeadlineExceeded):
                await network.call(server.address, ECHO, Number(1))
            assert not kept
    finally:
        gc.enable()
