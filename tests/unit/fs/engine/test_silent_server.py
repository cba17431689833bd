"""A chunkserver that accepts requests and never answers delays only the reads that need it."""

import ctypes
import os
import queue
import signal
import threading
import time
from array import array
from contextlib import suppress
from pathlib import Path

import pytest

from harness.native.engine_checks import CHUNKS, KIB, MIB, until
from harness.native.engine_rig import Rig, frame
from shoalfs.fs.engine import _read_engine
from shoalfs.fs.engine.interface import EXTENT, RANGE

HEALTHY = 1 << 48 | 1  # a chunk of group 1
# engine_answer, and the first member of struct engine_api
ANSWER = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.POINTER(ctypes.c_size_t * 2), ctypes.c_size_t)
READ = ctypes.CFUNCTYPE(
    ctypes.c_bool,
    ctypes.c_void_p,
    ctypes.c_char_p,
    ctypes.c_size_t,
    ctypes.c_char_p,
    ctypes.c_bool,
    ANSWER,
    ctypes.c_void_p,
)
pointer_in = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


def stalled(threads: int, server_of_group_1: int, links: int) -> Rig:
    """Forty reads of group 0 wait for server 0, which has got requests on so many ``links``."""
    rig = Rig(_read_engine, {1: CHUNKS[1], HEALTHY: CHUNKS[2]}, timeout_ms=600_000, threads=threads)
    rig.engine.set_map(0, array("I", [1, 0, 2, server_of_group_1]).tobytes(), array("I", [0, 1, 1, 1, 1, 2]).tobytes())
    rig.answer = lambda target, *parts: b"" if target == 1 else frame(*parts)
    for ticket in range(1, 41):
        rig.submit(ticket, (1, ticket * 64 * KIB, 1))
    until(lambda: rig.supply() or len(rig.used_links) >= links)
    return rig


@pytest.mark.parametrize("threads", [1, 8])
def test_cached_read_is_answered_while_every_fetch_waits(threads):
    answers = queue.Queue()
    answer = ANSWER(lambda _, parts, count: answers.put(b"".join(ctypes.string_at(*part) for part in parts[:count])))
    with stalled(threads, 0, links=threads) as rig:
        rig.engine.put(HEALTHY, 0, 0, memoryview(CHUNKS[2]), False)
        api = pointer_in(rig.engine.capsule(), b"shoalfs.fs.engine")
        assert READ.from_address(api)(api, RANGE.pack(*rig.range(HEALTHY, 0, MIB)), 1, None, False, answer, None)
        assert answers.get(timeout=20) == CHUNKS[2]
        assert len(rig.used_links) == threads


def test_signal_ends_a_program_s_wait_and_leaves_its_buffer_alone():
    def interrupt(*_):
        raise InterruptedError

    usual, buffer = signal.signal(signal.SIGUSR1, interrupt), bytearray(100)
    timer = threading.Timer(0.2, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    with stalled(1, 0, links=1) as rig:
        extent = EXTENT.pack(0, len(CHUNKS[1]), *rig.range(1))
        try:
            with pytest.raises(InterruptedError):
                timer.start()
                rig.engine.read_here(_read_engine.new_streams(), 7, len(CHUNKS[1]), extent, 5 * MIB - 100, buffer)
        finally:
            timer.join()
            signal.signal(signal.SIGUSR1, usual)
        buffer.clear()  # no view of it is left; the engine's end answers the read


def workers() -> set[str]:
    found = set()
    for thread in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # it has ended
            found |= {thread.name} if (thread / "comm").read_text() == "shoal-read\n" else set()
    return found


@pytest.mark.parametrize("sent_bytes", [0, 20, 30_000])
def test_no_thread_waits_for_a_reply_or_its_rest(sent_bytes):
    before, cores = workers(), os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(cores)])
    try:
        rig = Rig(_read_engine, {1: CHUNKS[1]}, timeout_ms=600_000, threads=32)
    finally:
        os.sched_setaffinity(0, cores)
    with rig:
        rig.answer = lambda _, *parts: frame(*parts)[:sent_bytes]
        for ticket in range(8):
            rig.submit(ticket, (1, ticket * 64 * KIB, 1))
        until(lambda: rig.supply() or len(rig.used_links) == 8)
        assert 1 <= len(workers() - before) <= 4


def test_other_server_is_read_meanwhile():
    with stalled(4, 1, links=3) as rig:
        for at in range(0, MIB, 64 * KIB):
            assert rig.read((HEALTHY, at, 9)) == [CHUNKS[2][at : at + 9]]


@pytest.mark.long
def test_a_reply_that_trickles_is_not_late():
    def trickle(_, *parts):
        whole = frame(*parts)
        for at in range(0, len(whole), 4 * KIB):
            time.sleep(0.025)
            yield whole[at : at + 4 * KIB]

    with Rig(_read_engine, {1: CHUNKS[1]}, timeout_ms=1_000) as rig:
        rig.answer = trickle
        assert rig.read((1, 0, 256 * KIB)) == [CHUNKS[1][: 256 * KIB]]
        assert (len(rig.requests), rig.failures) == (1, [])


def test_reads_on_a_path_that_is_cut_go_over_the_other():
    with stalled(8, 1, links=4) as rig:
        rig.answer = lambda target, *parts: frame(*parts)
        rig.engine.set_map(0, array("I", [1, 1]).tobytes(), array("I", [0, 1, 1]).tobytes())
        rig.engine.set_cut(0, True)
        for ticket in range(1, 41):
            assert rig.result(ticket) == [CHUNKS[1][ticket * 64 * KIB :][:1]]
        assert rig.engine.work_of(1)[0]
