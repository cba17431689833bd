"""Drives the reads of the native extension over lines, and plays the chunkserver; run in a process of its own.

    PYTHONPATH=tests python -m harness.native.shim_driver_lines SHIM.so DIRECTORY SEED SPOILED_REPLIES

Prints "passed" at the end; anything else is a failure.
"""

import _ssl
import errno
import os
import socket
import ssl
import struct
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import msgspec
import xxhash

from harness.native.shim_driver_reads import KIB, MIB, NODE, PIECES_MAX, Rig, until
from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.base.limits import BLOCK_BYTES
from shoalfs.base.permit import PERMIT_BYTES
from shoalfs.chunkserver.client.messages import GET, ChunkRead, GetChunk
from shoalfs.fs.native.read_interface import LineState, Piece
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths
from shoalfs.transport.wire.frame import HEADER_BYTES, Header, Kind, decode_header, encode_head

LINE, TARGET, FIRST_CHUNK = 9, 3, (1 << 64) - 100
NEVER_MS = 3_600_000


def contexts(directory: Path) -> TlsContexts:
    ca_key, key, now_s = signing.new_key(), signing.new_key(), int(time.time())
    ca = signing.new_authority(ca_key, "shoal", "00" * 16, now_s)
    cert = signing.issue(ca, ca_key, signing.Holder("a", "storage", "127.0.0.1", signing.public_of(key)), now_s, 86_400)
    for name, pem in (("ca", ca), ("cert", cert), ("key", key)):
        (directory / name).touch(0o600)
        (directory / name).write_bytes(pem)
    return TlsContexts(TlsPaths(*(str(directory / name) for name in ("ca", "cert", "key"))))


class Server:
    """The other end of a line. ``client`` and ``session`` are this end's."""

    def __init__(self, tls: TlsContexts | None) -> None:
        self.sock, self.client = socket.socketpair()
        self.sock.settimeout(60)
        self.client.setblocking(False)
        self.finished, self._tls, self._in, self._out = b"", None, ssl.MemoryBIO(), ssl.MemoryBIO()
        if tls is not None:
            self.session = tls.dialler.wrap_bio(self._out, self._in, server_hostname="127.0.0.1")
            self._tls = tls.acceptor.wrap_bio(self._in, self._out, server_side=True)
            for side in (self.session, self._tls) * 2:
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
            self.finished = self.session.get_channel_binding()

    def _receive(self, size: int) -> bytes:
        while self._tls is not None:
            try:
                return self._tls.read(size)
            except ssl.SSLWantReadError:
                self._in.write(self.sock.recv(4096))
        return self.sock.recv(size)

    def request(self) -> tuple[Header, GetChunk]:
        header = decode_header(self._receive(HEADER_BYTES))
        assert (header.kind, header.method, header.payload_bytes) == (Kind.REQUEST, GET.number, 0)
        return header, msgspec.msgpack.decode(self._receive(header.control_bytes), type=GetChunk)

    def send(self, data: bytes) -> None:
        if self._tls is not None and data:
            self._tls.write(data)
            data = self._out.read()
        with suppress(ConnectionError):
            self.sock.sendall(data)


class RemoteRig(Rig):
    def __init__(self, path: str, directory: Path) -> None:
        self.chunks: dict[int, bytes] = {}
        self._hashes: dict[int, bytes] = {}
        self.tls = self.server = None
        super().__init__(path, directory)
        self._store(self.rng.randbytes(4 * MIB))  # its hashes take another type of msgpack

    def _store(self, data: bytes) -> None:
        chunk, skipped = FIRST_CHUNK + len(self.chunks), len(data) // 7
        self.chunks[chunk], self._hashes[chunk] = data, block_hashes([data])
        extent = (len(self.content), len(data) - skipped, skipped, len(data), chunk_hash(self._hashes[chunk]))
        self.pieces.append(Piece(*extent, line=LINE, target=TARGET, chunk=chunk, permit=permit_of(chunk)))
        self.content += data[skipped:]

    def connect(self, patience_ms: int = NEVER_MS) -> None:
        self.shim.recall_line(LINE)
        if self.server is not None:
            self.server.sock.close()
        self.server = Server(self.tls)
        with self.server.client as client:
            assert self.shim.add_line(LINE, client.fileno(), self.server.finished, patience_ms)
        self.afresh()

    def afresh(self) -> None:
        """No piece is bad, and no READ goes on from another."""
        self.shim.withdraw_pieces(NODE)
        assert self.offer()

    @property
    def state(self) -> LineState:
        return LineState(self.shim.line_status(LINE)[0])

    def answer(self) -> tuple[int, ChunkRead, bytes]:
        """What a chunkserver has for the next request."""
        header, get = self.server.request()
        assert (get.target, get.permit) == (TARGET, permit_of(get.chunk))
        data, start = self.chunks[get.chunk], get.offset_bytes
        assert start % BLOCK_BYTES == 0
        assert start + get.length_bytes <= len(data)
        blocks = data[start : start + get.length_bytes]
        return header.request_id, ChunkRead(start, len(data), self._hashes[get.chunk]), blocks

    def served(self, offset: int, size: int = 4096) -> bytes | None:
        """None: the READ is not taken."""
        self.begin(offset, size)
        for piece in () if self.passed_on else self.pieces:
            if piece.offset_bytes < offset + size and offset < piece.offset_bytes + piece.length_bytes:
                self.server.send(reply(*self.answer()))
        return self.end()


def permit_of(chunk: int) -> bytes:
    return bytes([chunk % 256]) * PERMIT_BYTES * (chunk % 2)


def reply(request_id: int, body: object, payload: bytes) -> bytes:
    control = body if isinstance(body, bytes) else msgspec.msgpack.encode(body)
    return encode_head(Kind.REPLY, control, request_id=request_id, payload_bytes=len(payload)) + payload


def flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def check_bytes(rig: RemoteRig) -> None:
    rig.connect()
    ends = [piece.offset_bytes + piece.length_bytes for piece in rig.pieces]
    for _ in range(60):
        size = rig.rng.choice((1, 4096, 65_536, 150_000))
        offset = rig.rng.choice((rig.rng.randrange(ends[-1]), rig.rng.choice(ends) - rig.rng.randint(1, size)))
        rig.afresh()
        assert rig.served(offset, size) == rig.content[offset : offset + size], (offset, size)
    assert rig.shim.line_status(LINE)[1] >= 60
    rig.begin(0)
    request_id, body, payload = rig.answer()
    rig.server.send(reply(request_id, [*msgspec.structs.astuple(body), "of a later release"], payload))
    assert rig.end() == rig.content[:4096]
    assert rig.offer([rig.pieces[0]._replace(permit=bytes(65))])
    assert rig.served(0) is None


def _begin_several(rig: RemoteRig) -> dict[int, int]:
    """As many READs as there are threads: their offsets."""
    rig.session.kernel.settimeout(60)
    offsets = {}
    for offset in (600 * KIB, 400 * KIB, 200 * KIB, 0):
        rig.begin(offset)
        offsets[rig.unique] = offset
    return offsets


def check_answers_in_any_order(rig: RemoteRig) -> None:
    rig.connect()
    for _ in range(30):
        rig.afresh()
        offsets = _begin_several(rig)
        replies = [reply(*rig.answer()) for _ in offsets]
        rig.rng.shuffle(replies)
        for one in replies:
            cut = rig.rng.choice((1, HEADER_BYTES, HEADER_BYTES + 5, 30_000))
            rig.server.send(one[:cut])
            rig.server.send(one[cut:])
            unique, error, data = rig.session.answer()
            assert (error, data) == (0, rig.content[offsets[unique] : offsets[unique] + 4096])


def check_refusals_and_damage(rig: RemoteRig) -> None:
    """They cost the piece, and not the line."""
    rig.connect()
    other = bytes(MIB)
    for wrong in (
        lambda number, body, data: encode_head(Kind.ERROR, b"no", status=1001, request_id=number),
        lambda number, body, data: reply(number, body, flipped(data, len(data) - 1)),
        lambda number, body, data: reply(number, ChunkRead(0, MIB, block_hashes([other])), other[: len(data)]),
        lambda number, body, data: reply(number, body, rig.chunks[FIRST_CHUNK][: len(data)]),
        lambda number, body, data: reply(number, b"", data),
    ):
        rig.begin(0)
        rig.server.send(wrong(*rig.answer()))
        assert rig.end() is None
        assert rig.served(0) is None, "a bad piece is not tried again"
        rig.afresh()
        assert rig.served(0) == rig.content[:4096]


def _all_are_returned(rig: RemoteRig, offsets: dict[int, int]) -> None:
    until(lambda: rig.serve_returned() or len(rig.passed_on) >= len(offsets))
    assert sorted(rig.passed_on) == sorted(offsets)
    assert rig.session.silent()
    rig.passed_on.clear()
    rig.afresh()
    assert rig.served(0) is None, "nothing waits for a line that has ended"


def check_ends_of_a_line(rig: RemoteRig) -> None:
    for end, state in (
        (lambda one: rig.server.sock.close(), LineState.CLOSED),
        (lambda one: (rig.server.send(one[:20_000]), rig.server.sock.close()), LineState.CLOSED),
        (lambda one: (rig.server.send(one[:20_000]), rig.shim.recall_line(LINE)), LineState.CLOSED),
        (lambda one: rig.server.send(flipped(one, 28)), LineState.GARBLED),
        (lambda one: rig.server.send(reply(77, b"", bytes(BLOCK_BYTES))), LineState.GARBLED),
        (lambda one: rig.server.send(reply(1, b"", bytes(3 * MIB))), LineState.GARBLED),
        (lambda one: rig.server.send(reply(1, bytes(20_000), bytes(BLOCK_BYTES))), LineState.GARBLED),
        (lambda one: rig.server.send(encode_head(Kind.ERROR, b"revoked", status=1001)), LineState.GARBLED),
        (lambda one: rig.server.send(encode_head(Kind.REQUEST, method=20, request_id=1)), LineState.GARBLED),
        (lambda one: rig.server.sock.send(b"x" * 100), LineState.CLOSED if rig.tls else LineState.GARBLED),
    ):
        rig.connect()
        offsets = _begin_several(rig)
        end([reply(*rig.answer()) for _ in offsets][-1])
        _all_are_returned(rig, offsets)
        assert rig.state == state
    rig.connect(patience_ms=50)
    rig.begin(0)
    assert rig.server.request()[0].deadline_ms > 50
    _all_are_returned(rig, {rig.unique: 0})
    assert rig.state == LineState.LATE


def check_sessions(rig: RemoteRig) -> None:
    """Only the session that is named is taken, once, and only while it exists."""
    first, second, third = (Server(rig.tls) for _ in range(3))
    del third.session
    for key, finished, is_lent in (
        (1, first.finished, True),
        (2, first.finished, False),
        (1, second.finished, False),
        (2, second.finished[:-1], False),
        (2, flipped(second.finished, 0), False),
        (2, third.finished, False),
        (2, second.finished, True),
    ):
        assert rig.shim.add_line(key, first.client.fileno(), finished, NEVER_MS) == is_lent


def check_what_python_keeps(rig: RemoteRig) -> None:
    rig.connect()
    start = rig.pieces[-1].offset_bytes
    for step, taken in ((4096, 1), (300 * KIB, 2), (-4096, 6)):
        rig.afresh()
        rig.shim.seen_reads()
        answers = [rig.served(start + MIB + number * step) for number in range(6)]
        assert [answer is not None for answer in answers] == [True] * taken + [False] * (6 - taken), step
        assert not rig.shim.seen_reads(), "they ask for no offer"
    rig.afresh()
    assert rig.served(start, 256 * KIB) is None
    assert rig.shim.begin_reads(bytes(rig.gate.library), 4, PIECES_MAX, 8, rig.returned, rig.seen)
    assert not any([rig.served(start) for _ in range(150)][100:]), "Python's cache has the block"
    everywhere = range(len(rig.content) - 4096, 0, -BLOCK_BYTES)
    assert all([rig.served(offset) for offset in everywhere][50:])
    assert rig.shim.begin_reads(bytes(rig.gate.library), 4, PIECES_MAX, 0, rig.returned, rig.seen)


def _spoiled(rig: RemoteRig, request_id: int, body: ChunkRead, payload: bytes) -> bytes:
    """Mostly with a right checksum, so that it gets past the header."""
    rng, control = rig.rng, bytearray(msgspec.msgpack.encode(body))
    for _ in range(rng.randrange(3)):
        at = rng.choice((rng.randrange(16), rng.randrange(len(control) + 1)))
        types = rng.choice((b"\x92", b"\x9f", b"\xc4\xff", b"\xc5\xff\xff", b"\xc6", b"\xcf", b"\xd3", b"\xdc"))
        control[at : rng.choice((at, at + 1, len(control)))] = rng.choice((b"", types, rng.randbytes(1), bytes(9_000)))
    frame = bytearray(reply(request_id, bytes(control), payload))
    if rng.random() < 0.3:
        frame[rng.randrange(HEADER_BYTES)] = rng.choice((0, 1, 4, 0x24, 0xFF))
        if rng.random() < 0.8:
            struct.pack_into("<I", frame, 32, xxhash.xxh3_64_intdigest(frame[:32]) & 0xFFFF_FFFF)
    if rng.random() < 0.1:
        frame[rng.randrange(len(frame))] ^= 1 << rng.randrange(8)
    return bytes(frame[: rng.randrange(len(frame))] if rng.random() < 0.1 else frame)


def check_spoiled_replies(rig: RemoteRig, count: int) -> None:
    """Whatever a chunkserver sends, a READ gets the right bytes or goes to Python."""
    outcomes = Counter()
    for _ in range(count):
        rig.connect()
        piece = rig.rng.choice(rig.pieces)
        offset = piece.offset_bytes + rig.rng.randrange(piece.length_bytes)
        rig.begin(offset, 1)
        rig.server.send(_spoiled(rig, *rig.answer()))
        rig.server.sock.close()
        data = rig.end()
        assert data in (None, rig.content[offset : offset + 1])
        outcomes[data is not None, rig.state] += 1
    ways = [(True, LineState.OPEN), *((False, state) for state in LineState if state != LineState.LATE)]
    assert all(outcomes[way] >= count // 50 for way in ways), outcomes


def check_end(rig: RemoteRig) -> None:
    rig.connect()
    offsets = _begin_several(rig)
    for _ in offsets:
        rig.server.request()
    rig.shim.detach()
    assert sorted(rig.session.answer() for _ in offsets) == [(unique, errno.EIO, b"") for unique in offsets]
    assert rig.server.sock.recv(1) == b""
    assert rig.session.silent()


if __name__ == "__main__":
    driven = RemoteRig(sys.argv[1], Path(sys.argv[2]))
    driven.rng.seed(int(sys.argv[3]))
    assert not driven.shim.use_tls(b"libc.so.6")
    assert driven.shim.use_tls(os.fsencode(_ssl.__file__))
    driven.shim.recall_segments()
    descriptors = len(os.listdir("/proc/self/fd"))
    check_what_python_keeps(driven)
    check_spoiled_replies(driven, int(sys.argv[4]))
    for driven.tls in (None, contexts(Path(sys.argv[2]))):
        for check in (check_bytes, check_answers_in_any_order, check_refusals_and_damage, check_ends_of_a_line):
            check(driven)
    check_sessions(driven)
    check_end(driven)
    driven.server.sock.close()
    until(lambda: len(os.listdir("/proc/self/fd")) == descriptors)
    print("passed")
