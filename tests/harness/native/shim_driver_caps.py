"""Checks of fs/native/core/load.c and caps.c, for shim_driver.py. They come last: counting is never turned off."""

import ctypes
import errno
import os
import struct
import time

from harness.native.shim_session import FLUSH, HEADER, IOCTL, READ, Buf, Session, close_body, request

MKDIR, WRITE, CREATE, INTERRUPT = 9, 16, 35, 36
NO_THREAD = 1 << 23  # above the largest number of one
_WAIT_S = 15  # below HELD_S_MAX


def check_load(shim, session: Session) -> None:
    """More threads than the table has places."""
    shim.count_load()
    threads, calls = [os.getpid(), 0, *range(NO_THREAD, NO_THREAD + 2_048 * 50, 2_048)], {}
    for number, thread in enumerate(threads, 2):
        session.kernel.send(request(IOCTL, 2 * number, b"", 7, thread))
        shim.serve(64)
        session.answer()
        until_s = time.monotonic() + _WAIT_S
        while (number == 2 or thread == threads[-1]) and sum(calls.values()) < number - 1:
            assert time.monotonic() < until_s, calls
            time.sleep(0.001)
            for _, uid, cgroup, counts in shim.take_load():
                calls[uid, cgroup] = calls.get((uid, cgroup), 0) + counts[0]
    assert sum(calls.values()) == len(threads)
    assert calls[1000, b""] >= len(threads) - 1


def check_caps(shim, session: Session) -> None:
    buf, uniques = Buf(0, 0, None, -1, 0), iter(range(1_000, 2_000, 2))

    def send(opcode: int, body: bytes, node: int = 7) -> bytes:
        session.kernel.send(sent := request(opcode, next(uniques), body, node, 0))
        return sent

    def hold(opcode: int, body: bytes, node: int = 7) -> bytes:
        sent = send(opcode, body, node)
        assert shim.serve(64) == 0, opcode
        return sent

    def passes(sent: bytes) -> None:
        assert shim.linger(-1, _WAIT_S)
        count = session.receive(buf)
        assert ctypes.string_at(buf.mem, count) == sent

    def transfer(flags: int = 0) -> bytes:
        return struct.pack("=QQII16x", 1, 0, 4_096, flags)

    shim.set_cap(0, 1e-3, 1e-3)
    passes(send(READ, transfer()))
    passes(send(CREATE, bytes(16) + b"name\0"))
    close, read, write = hold(FLUSH, close_body(1)), hold(READ, transfer(), 8), hold(WRITE, transfer() + bytes(4_096))
    passes(send(FLUSH, close_body(2), 9))  # of a file that the thread has neither created nor written
    passes(send(WRITE, transfer(flags=1) + bytes(4_096)))  # of a mapped page
    shim.spare(8, True)
    passes(read)
    shim.spare(8, False)
    read = hold(READ, transfer(), 8)
    send(INTERRUPT, struct.pack("=Q", HEADER.unpack_from(write)[2]))
    passes(write)  # the mount cannot see this thread, so the signal may be fatal
    write = hold(WRITE, transfer() + bytes(4_096))
    mkdir = hold(MKDIR, bytes(8) + b"name\0")
    assert all(shim.set_cap(0, 1e-3, 0))
    passes(close)
    passes(mkdir)
    session.kernel.send(killed := request(READ, next(uniques), transfer(), 8, NO_THREAD))
    send(INTERRUPT, struct.pack("=Q", HEADER.unpack_from(killed)[2]))
    assert shim.serve(64) == 0
    assert set(memoryview(shim.held_threads()).cast("I")) == {0, NO_THREAD}
    shim.release_thread(NO_THREAD)
    passes(killed)
    shim.detach()
    assert session.answer() == (HEADER.unpack_from(read)[2], errno.EIO, b"")
    assert session.answer() == (HEADER.unpack_from(write)[2], errno.EIO, b"")
