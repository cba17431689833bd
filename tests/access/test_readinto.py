"""`readinto` of the Python client fills the caller's buffer. engine_load_checks.py has the faults of servers."""

import os
import random
import signal
import threading
import tracemalloc
from contextlib import nullcontext

import pytest
import trio

import shoalfs
from harness.users import run_as
from shoalfs.base.limits import MIB
from shoalfs.client.loop_thread import LoopThread

RANGES = [(3, 40 * MIB), (0, 8 * MIB), (MIB + 7, 3 * MIB), (34 * MIB, 4 * MIB), (36 * MIB, 3 * MIB), (5, 8), (5, 0)]


@pytest.mark.parametrize("through_mount", [False, True])
def test_any_range_is_read_without_a_second_buffer(mnt, through_mount):
    """The file has a hole and an overwritten part."""
    if through_mount and os.geteuid():
        pytest.skip("only root can become another user")
    with open(mnt / "f", "wb", buffering=0) as file:
        for offset, size in ((0, 9 * MIB + 5), (30 * MIB + 1, 5 * MIB), (70_000, 100)):
            os.pwrite(file.fileno(), random.Random(size).randbytes(size), offset)
            os.fsync(file)
    data, connect = (mnt / "f").read_bytes(), shoalfs.connect

    def check():
        with connect(mnt) as client, client.open("/f", "rb", buffering=0) as file:
            for offset, size in RANGES:
                buffer, right = bytearray(b"x" * size), data[offset : offset + size]
                file.seek(offset)
                tracemalloc.start()
                try:
                    count = file.readinto(memoryview(buffer).cast("f"))
                    assert tracemalloc.get_traced_memory()[1] < 24 * MIB
                finally:
                    tracemalloc.stop()
                assert (count, file.tell(), buffer == right.ljust(size, b"x")) == (len(right), offset + count, True)
                buffer.clear()  # no view of it is left
            with pytest.raises(TypeError, match="pass a writable, contiguous buffer"):
                file.readinto(bytes(4 * MIB))
        return True

    assert run_as(check) if through_mount else check()


def test_interrupt_waits_until_the_buffer_is_no_longer_used():
    loop, events = LoopThread(nullcontext), []

    async def fill():
        try:
            while not events:  # a signal that comes just before the caller sleeps does not wake it
                signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
                await trio.sleep(0.05)
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.05)
            events.append("ended")

    def interrupt(*_):
        if not events:
            events.append("signal")
            raise InterruptedError

    usual = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(InterruptedError):
            loop.call_or_cancel(fill)
        assert events == ["signal", "ended"]
    finally:
        loop.end()
        signal.signal(signal.SIGUSR1, usual)
