"""Drives the reads of the native extension through a socket, with a segment of its own; run in a process of its own.

    PYTHONPATH=tests python -m harness.native.shim_driver_reads SHIM.so DIRECTORY

Prints "passed" at the end; anything else is a failure.
"""

import errno
import os
import random
import select
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path

from harness.faults.gated_hashes import Gate
from harness.native.shim_driver import FOREVER_S, READ, Buf, begun, load
from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.fs.native.read_interface import Piece, Seen

NODE, SEGMENT = 7, 5
KIB, MIB = 1 << 10, 1 << 20
PIECES_MAX = 50
_CHUNKS_BYTES = (MIB, 200_001, 64 * KIB, 300 * KIB, 1, MIB)
_EDGES = (0, 1, 4095, 65_536, 65_537, 64 * MIB, 64 * MIB + 1, 1 << 62, 1 << 63, (1 << 64) - 1)


def until(condition) -> None:
    give_up = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < give_up
        time.sleep(0.001)


class Rig:
    """One file, whose pieces are the chunks without their first bytes."""

    def __init__(self, path: str, directory: Path) -> None:
        self.rng, self.gate, self.passed_on, self.unique = random.Random(1), Gate(directory), [], 10
        self.shim, library = load(path)
        self.session = begun(self.shim, library, lambda *request: True)
        self.session.kernel.settimeout(60)
        self.shim.install(lambda *request: self.passed_on.append(request[1]) or True, bytes([READ]), 0, 0)
        self.fd = os.open(directory / "segment", os.O_RDWR | os.O_CREAT)
        self.content, self.pieces = b"", []
        for chunk_bytes in _CHUNKS_BYTES:
            self._store(self.rng.randbytes(chunk_bytes))
        self.returned, self.seen = (os.eventfd(0, os.EFD_NONBLOCK) for _ in range(2))
        assert not self.shim.begin_reads(b"libc.so.6", 4, PIECES_MAX, 0, self.returned, self.seen)
        assert not self.offer(), "nothing could be verified"
        assert self.shim.begin_reads(bytes(self.gate.library), 4, PIECES_MAX, 0, self.returned, self.seen)
        self.shim.add_segment(SEGMENT, self.fd)

    def _store(self, data: bytes) -> None:
        hashes, position, skipped = block_hashes([data]), os.lseek(self.fd, 0, os.SEEK_END), len(data) // 7
        os.write(self.fd, (bytes(96) + hashes).ljust(4096, b"\0") + data + bytes(-len(data) % 4096))
        extent = (len(self.content), len(data) - skipped, skipped, len(data), chunk_hash(hashes))
        self.pieces.append(Piece(*extent, SEGMENT, position, 96, 4096))
        self.content += data[skipped:]

    def offer(self, pieces: list[Piece] | None = None) -> bool:
        return self.shim.offer_pieces(NODE, len(self.content), 0, 1 << 40, self.pieces if pieces is None else pieces)

    def begin(self, offset: int, size: int = 4096) -> None:
        self.unique += 2
        self.session.ask(READ, self.unique, struct.pack("=QQI20x", 1, offset, size), NODE)

    def serve_returned(self) -> None:
        with suppress(BlockingIOError):
            os.eventfd_read(self.returned)
        buf = Buf()
        while self.shim.serve(8) == 1:
            assert self.session.receive(buf) > 0
            self.session.process_received(buf)

    def end(self) -> bytes | None:
        """The answer to the last READ; None: Python has got it, once."""
        while not self.passed_on:
            ready, _, _ = select.select([self.session.kernel, self.returned], [], [], 60)
            if self.returned in ready:
                self.serve_returned()
                continue
            unique, error, data = self.session.answer()
            assert (unique, error) == (self.unique, 0)
            return data
        assert self.passed_on == [self.unique]
        self.passed_on.clear()
        assert self.session.silent()
        return None

    def read(self, offset: int, size: int = 4096) -> bytes | None:
        self.begin(offset, size)
        return self.end()

    def flip(self, position: int) -> None:
        os.pwrite(self.fd, bytes([os.pread(self.fd, 1, position)[0] ^ 1]), position)


def check_bytes(rig: Rig) -> None:
    assert rig.read(0) is None
    assert rig.offer()
    ends = [piece.offset_bytes + piece.length_bytes for piece in rig.pieces]
    for _ in range(300):
        size = rig.rng.choice((1, 4096, 65_536, 150_000))
        offset = rig.rng.choice((rig.rng.randrange(ends[-1]), rig.rng.choice(ends) - rig.rng.randint(1, size)))
        assert rig.read(offset, size) == rig.content[offset : offset + size], (offset, size)
    for offset, size in ((ends[-1], 1), (0, 0), (0, MIB + 1), ((1 << 64) - 1, 4096), (ends[0] - 1, MIB)):
        assert rig.read(offset, size) is None, (offset, size)
    assert rig.shim.read_counts()[::2] == (300, 0)


def check_conditions(rig: Rig) -> None:
    shim, (first, second, third, *_) = rig.shim, rig.pieces
    for end, again in (
        (lambda: shim.believe_until(0.0), lambda: shim.believe_until(FOREVER_S)),
        (lambda: shim.withdraw_pieces(NODE), rig.offer),
        (shim.withdraw_all_pieces, rig.offer),
        (shim.recall_segments, lambda: shim.add_segment(SEGMENT, rig.fd)),
    ):
        end()
        assert rig.read(0) is None
        again()
        assert rig.read(0) == rig.content[:4096]
    assert shim.offer_pieces(NODE, len(rig.content), second.offset_bytes, third.offset_bytes, [])  # a hole
    shim.seen_reads()
    assert rig.read(MIB - 1) is None
    assert rig.read(third.offset_bytes - 1) is None
    assert [Seen(*one) for one in shim.seen_reads()] == [Seen(NODE, third.offset_bytes - 1, 4096, 42, is_taken=False)]
    assert rig.read(first.length_bytes - 1) is None
    assert rig.read(third.offset_bytes) is not None
    assert rig.read(0) is not None
    assert not rig.offer([first] * (PIECES_MAX + 1))


def check_damage(rig: Rig) -> None:
    """Bytes that the READ does not ask for count, too, and so do hashes that fit other bytes."""
    for position in (4096 + 3 * 65_536 - 1, 96 + 8 * 15):
        rig.shim.withdraw_pieces(NODE)
        rig.offer()
        rig.flip(position)
        before = rig.shim.read_counts()[2]
        assert rig.read(0) is None
        assert rig.read(0) is None
        assert rig.shim.read_counts()[2] == before + 1, "a bad piece is not tried again"
        rig.flip(position)
        rig.offer()
        assert rig.read(0) == rig.content[:4096]
    rig.offer([rig.pieces[0]._replace(position_bytes=rig.pieces[-1].position_bytes)])
    assert rig.read(0) is None


def check_wrong_places(rig: Rig) -> None:
    """Whatever a chunkserver says, a READ gets the right bytes or goes to Python."""
    fields = ("length_bytes", "chunk_bytes", "segment", "position_bytes", "hashes_offset_bytes", "data_offset_bytes")
    for _ in range(1_000):
        pieces, at = list(rig.pieces), rig.rng.randrange(len(rig.pieces))
        pieces[at] = pieces[at]._replace(**{rig.rng.choice(fields): rig.rng.choice(_EDGES)})
        assert rig.offer(pieces)
        offset = max(0, pieces[at].offset_bytes + rig.rng.choice((-1, 0)))
        assert rig.read(offset, 70_000) in (None, rig.content[offset : offset + 70_000])


def check_in_flight(rig: Rig) -> None:
    shim = rig.shim
    rig.offer()
    until(lambda: not shim.is_reading(NODE))
    with rig.gate.closed():
        rig.begin(0)
        until(rig.gate.is_reached)
        shim.withdraw_pieces(NODE)
        shim.recall_segments()
        shim.give_up_reads(3_600.0)
        assert shim.is_reading(NODE)
        assert not shim.is_reading(NODE + 1)
    assert rig.end() == rig.content[:4096]
    until(lambda: not shim.is_reading(NODE))
    shim.add_segment(SEGMENT, rig.fd)
    rig.offer()
    with rig.gate.closed():
        rig.begin(0)
        until(rig.gate.is_reached)
        shim.give_up_reads(0.0)
        assert rig.end() is None
        assert rig.read(0) is None, "a disk hangs"
    until(lambda: rig.read(0) is not None)  # and the READ that was given up is not answered again


def check_end(rig: Rig) -> None:
    with rig.gate.closed():
        for _ in range(20):  # more than there are threads
            rig.begin(0)
        until(rig.gate.is_reached)
        rig.shim.detach()
        answers = sorted(rig.session.answer() for _ in range(20))
    assert answers == [(unique, errno.EIO, b"") for unique in range(rig.unique - 38, rig.unique + 1, 2)]
    segment = os.readlink(f"/proc/self/fd/{rig.fd}")
    until(lambda: sum(os.path.realpath(link) == segment for link in Path("/proc/self/fd").iterdir()) == 1)
    assert rig.session.silent()


if __name__ == "__main__":
    driven = Rig(sys.argv[1], Path(sys.argv[2]))
    for check in (check_bytes, check_conditions, check_damage, check_wrong_places, check_in_flight, check_end):
        check(driven)
    print("passed")
