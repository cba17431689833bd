"""A TLS link whose records the extension encrypts and decrypts, with a peer that uses Python's ssl module."""

import random

import pytest
import trio

from harness.in_process.gated_server import certified
from harness.python_tls import PythonContext
from shoalfs.base.errors import PeerUnreachable
from shoalfs.transport.carriers import tls, tls_session
from shoalfs.transport.carriers.tls_link import TlsLink


class Wire:
    """The link below. It delivers its ``inbox`` in pieces of random sizes."""

    name = "wire"

    def __init__(self, inbox, outbox, rng):
        self.inbox, self.outbox, self.rng, self.has_ended = inbox, outbox, rng, False

    async def handshake(self):
        pass

    def send_now(self, buffers):
        self.outbox += b"".join(buffers)
        return True

    async def receive_into(self, view):
        while not self.inbox and not self.has_ended:
            await trio.lowlevel.checkpoint()
        count = min(len(view), len(self.inbox), self.rng.choice([1, 5, 700, 16_406, 1 << 20]))
        view[:count], self.inbox[:count] = self.inbox[:count], b""
        return count


async def receive(link, size, rng):
    view, at = memoryview(bytearray(size)), 0
    while at < size and (count := await link.receive_into(view[at:][: rng.choice([1, 36, 20_000, size])])):
        at += count
    return bytes(view[:at])


@pytest.fixture(params=["dialler", "acceptor"])
def connect(request, tmp_path, monkeypatch):
    """Makes a link that uses the extension, on that side, and its peer."""
    contexts = certified(tmp_path)("disk", "storage")._by_scheme["tcp"]._tls
    monkeypatch.setattr(tls, "Context", PythonContext)
    others = tls.TlsContexts(contexts._paths)
    dialling, accepting = (contexts, others) if request.param == "dialler" else (others, contexts)

    async def connect(rng):
        there, back = bytearray(), bytearray()
        links = {
            "dialler": TlsLink(Wire(back, there, rng), dialling.dialler, "127.0.0.1"),
            "acceptor": TlsLink(Wire(there, back, rng), accepting.acceptor, None),
        }
        native, (python,) = links.pop(request.param), links.values()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(native.handshake)
            nursery.start_soon(python.handshake)
        python.send_now([first := rng.randbytes(40_000)])
        assert await receive(native, len(first), rng) == first
        assert native._session.native is not None
        assert python._session.native is None
        return native, python

    return connect


async def test_bytes_arrive_however_they_are_cut(connect):
    for rng in map(random.Random, range(12)):
        links = await connect(rng)
        for sender, receiver in (links, links[::-1]) * 2:
            buffers = [rng.randbytes(rng.choice([1, 36, 16_384, 16_385, 300_000])) for _ in range(3)]
            assert sender.send_now(buffers)
            assert await receive(receiver, sum(map(len, buffers)), rng) == b"".join(buffers)


@pytest.mark.long
async def test_a_changed_byte_ends_the_link(connect):
    for rng in map(random.Random, range(30)):
        native, python = await connect(rng)
        python.send_now([b"request", bytes(70_000)])
        native._below.inbox[rng.randrange(40)] ^= rng.randrange(1, 256)
        with pytest.raises(PeerUnreachable):
            await receive(native, 70_007, rng)
        with pytest.raises(PeerUnreachable):
            native.send_now([b"answer"])


@pytest.mark.parametrize("is_announced", [False, True])
async def test_the_end_comes_after_all_whole_records(connect, is_announced):
    native, python = await connect(rng := random.Random(1))
    python.send_now([b"whole"])
    with pytest.raises(OSError, match="did not complete"):
        python._session._tls.unwrap()
    python._below.send_now([python._session._out.read()[: None if is_announced else -1]])
    native._below.has_ended = not is_announced
    assert [await receive(native, 100, rng) for _ in range(2)] == [b"whole", b""]


@pytest.mark.parametrize(("size", "updates"), [(1, 3), (16_384, 3), (32_768, 6), (65_536, 12)])
async def test_key_is_updated_at_its_limit(connect, monkeypatch, size, updates):
    monkeypatch.setattr(tls_session, "KEY_BYTES_MAX", 65_536)
    native, python = await connect(rng := random.Random(size))
    python.send_now([answer := rng.randbytes(13_000)])
    sent = [rng.randbytes(size) for _ in range(13)]
    for number, part in enumerate(sent):  # while a record of the peer is half read
        assert await receive(native, 1000, rng) == answer[number * 1000 :][:1000]
        native.send_now([part])
    wire, lengths = bytes(python._below.inbox), []
    while wire:
        lengths.append(int.from_bytes(wire[3:5]))
        wire = wire[5 + lengths[-1] :]
    assert lengths.count(5 + 1 + 16) == updates  # a KeyUpdate, the record's type, and its tag
    assert await receive(python, 13 * size, rng) == b"".join(sent)
