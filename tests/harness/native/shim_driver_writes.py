"""Writes that the native extension gathers: the part of shim_driver.py for fs/native/write/gathering.h.

Against receivers: PYTHONPATH=tests python -m harness.native.shim_driver_writes SHIM.so ROUNDS
"""

import ctypes
import errno
import itertools
import os
import random
import select
import struct
import sys
from itertools import batched

from harness.native.engine_checks import until
from harness.native.shim_driver_creates import FORGET, FSYNC, WRITE, write_body
from harness.native.shim_session import FOREVER_S, GETATTR, LOOKUP, Buf, attributes, begun, load
from shoalfs.fs.handover.records import Records
from shoalfs.fs.handover.write_recorder import WriteRecorder
from shoalfs.process import system

_MADV_PAGEOUT = 21
WINDOW = 4_096
EVERYTHING = (0, 1 << 62)


class Writer:
    """The kernel, and Python. A handle is of the node with half its number, so two share each file."""

    def __init__(self, shim, session) -> None:
        self.shim, self.session = shim, session
        self.ranges: dict[int, tuple[int, int]] = {}
        self.bytes_max, self.recorded_bytes = 1 << 20, 1 << 60
        self.asked: list[tuple] = []
        self.runs: list[tuple] = []
        self._uniques = itertools.count(100, 2)
        self.due = os.eventfd(0, os.EFD_NONBLOCK)
        self.recorder: WriteRecorder | None = None
        shim.on_writes(self._ask, self.take, self.due)

    def _ask(self, handle, offset, size, is_full, thread):
        self.asked.append((handle, offset, size, is_full))
        if is_full:
            self.take(False)
        if handle in self.ranges:
            self.permit(handle)

    def permit(self, handle):
        limits = WINDOW, self.bytes_max, self.bytes_max // 2, self.recorded_bytes
        self.shim.permit_writes(handle, handle // 2, *self.ranges[handle], *limits)

    def take(self, ends):
        runs, position = self.shim.take_writes(ends)
        self.runs += [(handle, offset, bytes(data), writes) for handle, offset, data, writes, _ in runs]
        if self.recorder is not None:
            self.recorder.gathered(position)

    def end(self):
        self.take(True)

    def is_woken(self):
        return bool(select.select([self.due], [], [], 0)[0] and os.eventfd_read(self.due))

    def taken(self):
        runs, self.runs, self.asked = self.runs, [], []
        return runs

    def write(self, handle, offset, data, *flags):
        """Whether it was accepted. libfuse has no handler here."""
        self.session.ask(WRITE, next(self._uniques), write_body(handle, offset, data, *flags), handle // 2)
        _, error, answer = self.session.answer()
        assert (error, answer) in ((errno.ENOSYS, b""), (0, struct.pack("=II", len(data), 0)))
        return not error


def check_writes(shim, session) -> None:
    writer = Writer(shim, session)
    _check_permits(writer)
    _check_ends(writer)
    _check_other_requests(writer)
    _check_order(writer)
    _check_slabs(writer)
    assert writer.write(2, 0, b"is freed at the end")


def _check_permits(writer: Writer) -> None:
    assert not writer.write(2, 0, b"no permit")
    writer.ranges[2] = 10, 20
    assert [writer.write(2, offset, b"12345") for offset in (10, 15)] == [True, True]
    assert (len(writer.asked), writer.runs) == (2, [])
    of_calls = [(10, b"call", 0, flag) for flag in (os.O_DSYNC, os.O_SYNC, os.O_APPEND)]
    for declined in ((9, b"ab"), (19, b"ab"), ((1 << 64) - 1, b"ab"), (10, b"page", 1), *of_calls):
        assert not writer.write(2, *declined)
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


def _check_slabs(writer: Writer) -> None:
    """Long streams share slabs between runs. Bytes that Python holds must stay while other slabs are used again."""
    rng, shim, held = random.Random(1), writer.shim, []
    source, offsets = memoryview(rng.randbytes(1 << 20) * 6), {2: 0, 4: 0}

    def take(ends):
        for _, offset, data, *_ in shim.take_writes(ends)[0]:
            held.append((offset, data))
        while len(held) > (0 if ends else 6):
            offset, data = held.pop(rng.randrange(len(held)))
            assert bytes(data) == bytes(source[offset % (1 << 20) :][: len(data)])

    writer.end()
    for kept_bytes in (8 << 20, 0):
        shim.keep_slabs(kept_bytes, False)
        for _ in range(400):
            handle, size = rng.choice((2, 4)), rng.choice((100, 100_000, 128 << 10, 128 << 10, 128 << 10))
            shim.permit_writes(handle, handle // 2, *EVERYTHING, 4 << 20, 1 << 30, 1 << 30, 0)
            assert writer.write(handle, offsets[handle], bytes(source[offsets[handle] % (1 << 20) :][:size]))
            offsets[handle] += size
            if rng.random() < 0.1:
                take(False)
                shim.keep_slabs(kept_bytes, True)
                _reclaim_lent_memory()
        assert _has_huge_mapping() == (kept_bytes > 0 and os.path.isdir("/sys/kernel/mm/transparent_hugepage"))
        take(True)
        shim.keep_slabs(0, False)
        assert not _has_huge_mapping()


def _reclaim_lent_memory() -> None:
    """As Linux would when memory is short: lent pages lose their bytes, and others keep them."""
    madvise, start, end = ctypes.CDLL(None).madvise, 0, 0
    with open("/proc/self/smaps") as mappings:
        for first, *rest in map(str.split, mappings.readlines()):
            if not first.endswith(":"):
                start, end = (int(address, 16) for address in first.split("-"))
            elif first == "VmFlags:" and "hg" in rest:
                madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_PAGEOUT)


def _has_huge_mapping() -> bool:
    """One of a huge page or more: Python 3.15 has small ones with that advice."""
    with open("/proc/self/smaps") as mappings:
        rows = [line.split() for line in mappings if line.startswith(("Size:", "VmFlags:"))]
    return any(int(size[1]) >= 2048 and "hg" in flags for size, flags in batched(rows, 2, strict=True))


def _check_other_requests(writer: Writer) -> None:
    """Whether Python gets the writes before each request, and whether the permit outlasts it."""
    writer.bytes_max = 1 << 20
    for opcode, node, sees, ends in ((GETATTR, 99, 0, 0), (LOOKUP, 99, 1, 0), (GETATTR, 1, 1, 1), (FSYNC, 99, 1, 1)):
        assert writer.write(2, 0, b"first")
        writer.taken()
        writer.session.ask(opcode, 6, b"n" + bytes(15), node)
        writer.session.answer()
        assert len(writer.runs) == sees
        assert writer.write(2, 5, b"second")
        assert len(writer.asked) == ends
        writer.end()
    writer.is_woken()
    for number in range(8):
        assert writer.write(2, number << 16, bytes([number]) * (1 << 16))
        assert writer.is_woken() == (number == 7)
    writer.taken()
    writer.end()
    assert b"".join(run[2] for run in writer.taken()) == b"".join(bytes([n]) * (1 << 16) for n in range(8))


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


def check_against_receivers(shim, session, rounds: int) -> None:
    """Python takes each acknowledged write whole and in order, and a successor finds those that it has not taken."""
    rng, writer, handles = random.Random(7), Writer(shim, session), (2, 4, 6, 8)
    writer.ranges, writer.bytes_max = dict.fromkeys(handles, EVERYTHING), 1 << 30
    records, memory, natively = Records(system.memory_file("records")), system.memory_file("recorder"), 0
    shim.use_threads(4)
    for _ in range(rounds):
        writer.recorder = WriteRecorder(records, memory, 4 << 20)
        shim.record_writes(*writer.recorder.share(writer.end))
        written = {handle: bytearray(1 << 18) for handle in handles}
        for handle in handles:
            writer.permit(handle)
        for step in range(10):
            for handle in handles:
                offset, data = rng.randrange(1 << 17), rng.randbytes(rng.choice((1, 5_000, 70_000)))
                written[handle][offset : offset + len(data)] = data
                session.send(WRITE, 2 * handle, write_body(handle, offset, data, 0), handle // 2)
                if natively < 70:  # from then on the threads receive
                    natively += 1
                    shim.serve(1)
            if step % 3 == 0:
                writer.take(False)  # while they copy
            assert sorted(session.answer()[:2] for _ in handles) == [(2 * handle, 0) for handle in handles]
            if step == 7:
                writer.take(False)
                assert sum(run[3] for run in writer.runs) == 8 * len(handles)
        successor = WriteRecorder(records, memory, 4 << 20)
        writer.recorder = None
        writer.end()
        taken, found = ({handle: bytearray(1 << 18) for handle in handles} for _ in range(2))
        for handle, offset, data, _ in writer.taken():
            taken[handle][offset : offset + len(data)] = data
        for handle in handles:
            for entry, data in successor.read(handle // 2):
                found[handle][entry.offset_bytes : entry.offset_bytes + len(data)] = data
            successor.remove(handle // 2)
        assert taken == written
        assert found == written
    _check_refused_writes(shim, session)
    shim.pause_threads()
    shim.record_writes(*WriteRecorder(records, memory, 4 << 20).share(writer.end)[:3], (4 << 20) - WINDOW)
    assert [writer.write(2, 0, b"room for one") for _ in range(2)] == [True, False]
    writer.recorded_bytes = 0
    assert writer.write(2, 0, b"a stream needs no room")
    writer.end()
    records, memory = Records(system.memory_file("records")), system.memory_file("recorder")  # the other one is full
    shim.record_writes(*WriteRecorder(records, memory, 4 << 20).share(writer.end))
    writer.recorded_bytes = 10
    writer.taken()
    assert all(writer.write(2, 4 * number, b"four") for number in range(3))
    assert writer.asked == [(2, 0, 4, False), (2, 8, 4, True)], "Python decides again whether writes are recorded"


def _check_refused_writes(shim, session) -> None:
    """The threads of an epoch go on while the writes of a checkpoint wait for Python."""
    shim.offer_attributes(99, attributes(99))
    for number in range(200):
        session.send(WRITE, 10 + 2 * number, write_body(20, 0, bytes(1 << 17), 0), 10)
        session.send(GETATTR, 4, bytes(16), 99)
        assert session.answer()[:2] == (4, 0)
    buf = Buf()
    for number in range(200):
        until(lambda: shim.serve(1) == 1)
        assert session.receive(buf) > 0
        session.process_received(buf)
        assert session.answer()[:2] == (10 + 2 * number, errno.ENOSYS)


def main(path: str, rounds: int) -> None:
    shim, library = load(path)
    session = begun(shim, library, lambda *request: True)
    session.kernel.settimeout(60)
    check_against_receivers(shim, session, rounds)
    shim.detach()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
    print("passed")
