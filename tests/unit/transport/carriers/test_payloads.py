"""Native threads hash, send and receive large payloads, against a peer that may be slow, wrong or gone."""

import errno
import itertools
import os
import random
import socket
from collections import Counter

import pytest
import trio

from harness.in_process.gated_server import certified
from shoalfs.base.checksum import block_hashes
from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.transport.carriers import socket_link, tls_session
from shoalfs.transport.carriers.socket_link import SocketLink
from shoalfs.transport.carriers.tls import TlsLink
from shoalfs.transport.native import payloads
from shoalfs.transport.native.payloads import Kind

DATA = random.Random(1).randbytes(3 * MIB)


async def send(link, *buffers):
    if not link.send_now(buffers):
        await link.drain()


async def expect(link, *parts):
    for part in parts:
        rest = memoryview(got := bytearray(len(part)))
        while rest:
            if not (count := await link.receive_into(rest)):
                raise EOFError
            rest = rest[count:]
        assert got == part


async def together(*calls):
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(*call)


@pytest.fixture(params=["plain", "tls"])
async def links(request, tmp_path, monkeypatch):
    monkeypatch.setattr(tls_session, "KEY_BYTES_MAX", 200_000)  # both sides update their keys during jobs
    one, other = (SocketLink(sock, "unix:pair") for sock in socket.socketpair())
    if request.param == "tls":
        contexts = certified(tmp_path)("disk", "storage")._by_scheme["tcp"]._tls
        one, other = TlsLink(one, contexts.dialler, "127.0.0.1"), TlsLink(other, contexts.acceptor, None)
    await together([one.handshake], [other.handshake])
    await together(*((step, link, b"hello") for step in (send, expect) for link in (one, other)))
    yield one, other
    assert not payloads._running
    one.close()
    other.close()


@pytest.fixture
def jobs(monkeypatch):
    """How many jobs of each kind have ended."""
    ended = Counter()

    async def counted(kind, *arguments):
        result = await payloads.run_job(kind, *arguments)
        ended[kind] += 1
        return result

    monkeypatch.setattr(socket_link, "run_job", counted)
    return ended


def cut(data, rng):
    edges = sorted({0, len(data), *rng.sample(range(len(data)), rng.choice([1, 5, 1500]))})
    return [data[start:end] for start, end in itertools.pairwise(edges)]


async def test_hashes_are_those_of_python_however_chunks_are_cut():
    sizes = [0, 1, 700, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 3 * BLOCK_BYTES]
    for rng in map(random.Random, range(100)):
        chunks = [
            [memoryview(DATA)[rng.randrange(MIB) :][: rng.choice(sizes)] for _ in range(rng.randrange(6))]
            for _ in range(rng.randrange(6))
        ]
        wanted = [block_hashes([b"".join(chunk)]) for chunk in chunks]
        assert payloads.hash_blocks(chunks) == await payloads.hash_blocks_in_job(chunks) == wanted


@pytest.mark.parametrize("size", [2000, MIB])
def test_gathering_joins_the_buffers(size):
    for rng in map(random.Random, range(5)):
        assert payloads.gather([b"", *cut(DATA[:size], rng)], memoryview(bytearray(size))).obj == DATA[:size]


def test_gathering_writes_only_where_it_may():
    memory = bytearray(MIB + 1)
    payloads.gather([DATA[:MIB], b"x"], memoryview(memory)[:MIB])
    assert memory == DATA[:MIB] + b"\0"
    with pytest.raises(BufferError):
        payloads.gather([DATA[:MIB]], memoryview(bytes(MIB)))


async def test_bytes_go_both_ways_at_once(links, jobs):
    for rng in map(random.Random, range(4)):
        await together(*((step, link, *cut(DATA, rng)) for step in (send, expect) for link in links))
    assert jobs.keys() == {Kind.SEND, Kind.RECEIVE}


async def test_a_quiet_peer_keeps_no_thread(links, jobs):
    one, other = links
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send, one, DATA)
        nursery.start_soon(expect, one, DATA)
        while len(jobs) < 2 or payloads._running:
            await trio.sleep(0.01)
        await together((send, other, DATA), (expect, other, DATA))


async def test_cancelling_loses_no_byte(links):
    rng = random.Random(2)

    def impatient(call):
        async def repeated(*arguments):
            for attempt in range(1, 10_000):
                with trio.move_on_after(attempt * rng.random() / 5000):
                    return await call(*arguments)
            pytest.fail("no progress")

        return repeated

    one, other = links
    one.drain, other.receive_into = impatient(one.drain), impatient(other.receive_into)
    await together((send, one, DATA, DATA), (expect, other, DATA, DATA))


async def test_without_threads_the_event_loop_does_it(links, monkeypatch):
    start = payloads.extension().start

    def refuse(*arguments):
        if arguments[-1] < 0:  # it needs no thread
            return start(*arguments)
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(payloads.extension(), "start", refuse)
    await together((send, links[0], DATA), (expect, links[1], DATA))
    assert await payloads.hash_blocks_in_job([[DATA]]) == [block_hashes([DATA])]


async def test_a_peer_that_has_closed_ends_both_directions(links):
    one, other = links
    await send(other, DATA[:50_000])
    other.close()
    with pytest.raises(EOFError):
        await expect(one, DATA)
    with pytest.raises(PeerUnreachable):
        await send(one, DATA)


@pytest.mark.parametrize("links", ["tls"], indirect=True)
@pytest.mark.parametrize("at", [0, 3, 20_000])
async def test_a_changed_byte_ends_the_link(links, at):
    one, other = links
    cipher = bytearray(other._encrypted(memoryview(DATA)[:50_000]))
    cipher[at] ^= 0x80
    await send(other._below, cipher)
    with pytest.raises(PeerUnreachable):
        await expect(one, DATA)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_leaves_the_job_to_its_parent():
    native, wake = payloads.extension(), os.eventfd(0)
    job = native.start(Kind.HASH, (DATA,), -1, None, wake)
    if not (child := os.fork()):
        # At an exit, ThreadSanitizer would count the parent's thread as leaked if it had ended before the fork.
        status = int("parent" not in str(native.finish(job)[2]))
        os.execve("/bin/sh", ["sh", "-c", f"exit {status}"], {})
    assert os.waitpid(child, 0)[1] == 0
    assert native.finish(job) == (0, block_hashes([DATA]), None)
    os.close(wake)
