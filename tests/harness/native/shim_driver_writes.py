"""Writes that the native extension gathers: the part of shim_driver.py for fs/native/write/gathering.h."""

import errno
import itertools
import random
import struct

from harness.native.shim_driver_makes import FORGET, FSYNC, WRITE, write_body
from harness.native.shim_session import FOREVER_S

WINDOW = 4_096
EVERYTHING = (0, 1 << 62)


class Writer:
    """The kernel, and Python. A handle is of the node with half its number, so two share each file."""

    def __init__(self, shim, session) -> None:
        self.shim, self.session = shim, session
        self.ranges: dict[int, tuple[int, int]] = {}
        self.bytes_max = 1 << 20
        self.asked: list[tuple] = []
        self.runs: list[tuple] = []
        self._uniques = itertools.count(100, 2)
        shim.on_writes(self._ask, self.end)

    def _ask(self, handle, offset, size, is_full):
        self.asked.append((handle, offset, size, is_full))
        if is_full:
            self.end()
        if handle in self.ranges:
            self.shim.permit_writes(handle, *self.ranges[handle], WINDOW, self.bytes_max)

    def end(self):
        self.runs += [run[:4] for run in self.shim.take_writes()]

    def taken(self):
        runs, self.runs, self.asked = self.runs, [], []
        return runs

    def write(self, handle, offset, data, flags=0):
        """Whether it was accepted. libfuse has no handler here."""
        self.session.ask(WRITE, next(self._uniques), write_body(handle, offset, data, flags), handle // 2)
        _, error, answer = self.session.answer()
        assert (error, answer) in ((errno.ENOSYS, b""), (0, struct.pack("=II", len(data), 0)))
        return not error


def check_writes(shim, session) -> None:
    writer = Writer(shim, session)
    _check_permits(writer)
    _check_ends(writer)
    _check_order(writer)
    assert writer.write(2, 0, b"is freed at the end")


def _check_permits(writer: Writer) -> None:
    assert not writer.write(2, 0, b"no permit")
    writer.ranges[2] = 10, 20
    assert [writer.write(2, offset, b"12345") for offset in (10, 15)] == [True, True]
    assert (len(writer.asked), writer.runs) == (2, [])
    for offset, data, flags in ((9, b"ab", 0), (19, b"ab", 0), ((1 << 64) - 1, b"ab", 0), (10, b"page", 1)):
        assert not writer.write(2, offset, data, flags)
        assert writer.taken() == [(2, 10, b"1234512345", 2)], "before Python's handler"
        assert writer.write(2, 10, b"12345")
        assert writer.write(2, 15, b"12345")
    writer.shim.believe_until(0.0)
    assert not writer.write(2, 10, b"late"), "the leases have expired"
    writer.shim.believe_until(FOREVER_S)
    assert len(writer.taken()) == 1


def _check_ends(writer: Writer) -> None:
    writer.ranges[2], writer.bytes_max = EVERYTHING, 2 * WINDOW
    for number in range(8):
        assert writer.write(2, number * 1_024, bytes([number]) * 1_024)
    writer.session.ask(FORGET, 4, bytes(8))
    assert (writer.asked, writer.runs) == ([(2, 0, 1_024, False)], [])
    assert writer.write(2, 2 * WINDOW, b"next")
    assert [(offset, len(data), writes) for _, offset, data, writes in writer.taken()] == [
        (0, WINDOW, 4),
        (WINDOW, WINDOW, 4),
    ]
    writer.session.ask(FSYNC, 6, bytes(16), 99)
    writer.session.answer()
    assert writer.taken() == [(2, 2 * WINDOW, b"next", 1)]


def _check_order(writer: Writer) -> None:
    """With more handles and runs than there is room for."""
    rng, handles = random.Random(1), range(2, 40)
    writer.ranges, writer.bytes_max = dict.fromkeys(handles, EVERYTHING), 1 << 20
    written, found = ({handle // 2: bytearray(1 << 16) for handle in handles} for _ in range(2))
    ends = dict.fromkeys(handles, 0)
    for number in range(3_000):
        handle = rng.choice(handles if number % 1_000 > 700 else handles[:4])
        offset = ends[handle] if rng.random() < 0.7 and ends[handle] < 50_000 else rng.randrange(9_000)
        data = rng.randbytes(rng.choice((1, 100, 5_000)))
        if not writer.write(handle, offset, data):
            writer.runs.append((handle, offset, data, 1))
        ends[handle] = offset + len(data)
        written[handle // 2][offset : ends[handle]] = data
    writer.end()
    assert sum(writes for *_, writes in writer.runs) == 3_000
    for handle, offset, data, _ in writer.taken():
        found[handle // 2][offset : offset + len(data)] = data
    assert found == written
