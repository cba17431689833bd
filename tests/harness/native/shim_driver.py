"""Drives the native extension as the kernel would, through a socket instead of /dev/fuse; run in a process of its own.

    PYTHONPATH=tests python -m harness.native.shim_driver SHIM.so

The parent runs it plainly and under AddressSanitizer. Prints "passed" at the end; anything else is a failure.
"""

import ctypes
import errno
import os
import select
import struct
import sys
import threading
import time

from harness.native.shim_driver_caps import check_caps, check_load
from harness.native.shim_driver_creates import check_creates
from harness.native.shim_driver_names import (
    Asker,
    check_bare,
    check_bursts,
    check_names,
)
from harness.native.shim_driver_opens import (
    check_kept_opens,
    check_opens,
    check_reads,
    check_table,
)
from harness.native.shim_driver_shared import check_shared
from harness.native.shim_driver_writes import check_writes
from harness.native.shim_session import (
    ALLOW_MMAP,
    FOREVER_S,
    FORGET,
    GETATTR,
    GETXATTR,
    HEADER,
    INIT,
    IOCTL,
    KILLPRIV_V2,
    LOOKUP,
    LSEEK,
    NOTIFY_REPLY,
    OPEN,
    READ,
    RELEASE,
    STATX,
    UPPER_HALF,
    Buf,
    Session,
    attributes,
    begun,
    load,
    open_body,
    take_opens,
)


def check_askers(shim, session: Session) -> None:
    """A thread is heard by what it waits for, from the moment on from which it is listened to."""
    shim.install(lambda *request: True, bytes([LOOKUP, READ, RELEASE, GETXATTR]), 0, 0)
    for node, length in ((7, 5), (9, 0)):
        session.ask(LOOKUP, 4000, b"x" * length, node)  # of thread 42, as all
    since = shim.listen_to(42)
    assert not shim.has_asked(42, since), "before"
    for opcode in (READ, RELEASE):
        session.ask(opcode, 4000, bytes(40))
    assert not shim.has_asked(42, since), "not waited for"
    other = shim.listen_to(43)
    session.ask(LOOKUP, 4000, b"name\0")
    assert shim.has_asked(42, since)
    assert not shim.has_asked(43, other)
    later = shim.listen_to(42)
    assert not shim.has_asked(42, later)
    assert shim.has_asked(42, since), "still"
    session.ask(GETXATTR, 4000, bytes(8) + b"user.a\0")
    assert shim.has_asked(42, later)
    later = shim.listen_to(42)
    for thread in range(100, 20_000):
        shim.listen_to(thread)
    session.ask(LOOKUP, 4000, b"name\0")
    assert not shim.has_asked(42, later), "too many: it is forgotten, which is taken for silence"
    assert not shim.has_asked(0, shim.listen_to(0)), "a thread that the mount cannot see"
    later = shim.listen_to(42)
    session.ask(LOOKUP, 4000, b"name\0")
    assert shim.has_asked(42, later)


def check_replies_in_flight(shim, session: Session) -> None:
    """None is forgotten, and the kernel must not cache one that is not tracked."""
    asker = Asker(shim, session)
    shim.keep_names(0.0, 0.5)
    shim.offer_name(1, b"nine", attributes(9))

    def cached_s(thread: int) -> float:
        session.thread = thread
        return asker.lookup(1, b"nine")[1]

    rivals = range(5, 5 + 9 * 16_384, 16_384)  # they compete for eight records
    assert [cached_s(thread) for thread in (0, *rivals)] == [0.0, *[0.5] * 8, 0.0]
    assert sorted(thread for thread, _, _ in struct.iter_unpack("=QdQ", shim.entries_sent(60.0))) == [*rivals[:8]]
    session.thread = rivals[0]
    asker.stat(9)
    assert cached_s(rivals[8]) == 0.5, "a reply was installed, which frees its record"


def check_serving(shim, session: Session) -> None:
    """Receiving: what is answered here never comes out."""
    buf = Buf(0, 0, None, -1, 0)
    assert shim.serve(64) == 0
    assert session.receive(buf) == -errno.EINTR
    shim.offer(7, True)
    for n in range(3):
        session.send(OPEN, 10 + 2 * n, open_body())
    assert shim.serve(2) == 2
    assert shim.serve(64) == 0
    assert [session.answer()[:2] for _ in range(3)] == [(10, 0), (12, 0), (14, 0)]
    session.send(OPEN, 16, open_body())
    session.send(READ, 18, b"for Python" + bytes(30))
    session.send(OPEN, 20, open_body())
    assert shim.serve(64) == 1
    assert shim.serve(64) == 1, "it waits to be received"
    assert session.answer()[0] == 16
    assert session.silent()
    for expected in (READ, LSEEK):
        count = session.receive(buf)
        raw = ctypes.string_at(buf.mem, count)
        assert (buf.size, buf.flags, HEADER.unpack_from(raw)[:2]) == (count, 0, (count, expected))
        assert session.receive(buf) == -errno.EINTR
        session.send(LSEEK, 22, bytes(range(200)) * 300)
        assert shim.serve(64) == 1
    assert ctypes.string_at(buf.mem, count)[HEADER.size :] == bytes(range(200)) * 300
    session.receive(buf)
    assert session.answer()[0] == 20
    assert take_opens(shim, 7) == 5
    session.send(FORGET, 23, bytes(8))
    assert shim.serve(64) == 0, "this mount counts no references"
    session.send(NOTIFY_REPLY, 24, bytes(8))
    assert shim.serve(64) == 1
    session.receive(buf)
    session.process_received(buf)
    assert buf.mem is None, "no worker keeps a buffer"


def _check_lingering(shim, session: Session, buf: Buf, events: int, other: int) -> None:
    """Inside of a task. ``other``: an eventfd among the events."""
    assert [shim.linger(events, timeout_s) for timeout_s in (-1.0, 0.0, 0.01)] == [False] * 3
    shim.offer(7, True)
    session.send(OPEN, 300, open_body())
    session.send(READ, 302, bytes(40))
    os.eventfd_write(other, 1)
    assert shim.linger(events, 60.0) is False, "the event loop comes first"
    os.eventfd_read(other)
    assert [shim.linger(events, 60.0) for _ in range(2)] == [True, True]
    assert (session.answer()[0], session.receive(buf), take_opens(shim, 7)) == (300, HEADER.size + 40, 1)


def check_trace(shim, session: Session) -> None:
    def answer(count: int) -> None:
        for unique in range(2, 2 * count + 2, 2):
            session.ask(IOCTL, unique)
            assert session.answer() == (unique, errno.ENOTTY, b"")

    answer(1)
    assert shim.take_trace(FOREVER_S) == (b"", 1), "nothing is traced before a profile"
    answer(1)
    records, weight = shim.take_trace(FOREVER_S)
    assert (weight, *struct.unpack("=QQQ8xIIII", records)) == (1, 2, 7, 0, IOCTL, 1000, 42, 0)
    for body, offset in ((struct.pack("=QQ24x", 1, 8192), 8192), (b"", 0)):
        session.ask(READ if body else STATX + 50, 4, body, node=999)
        session.answer()  # by libfuse
        assert (shim.claim_traced(4), shim.claim_traced(4)) == ((1000, 42, offset), None)
    answer(9_000)
    records, weight = shim.take_trace(1e-9)
    assert weight == 4
    assert 8_000 < weight * len(records) // 48 < 10_000
    answer(1)
    assert shim.take_trace(0) == (b"", 1), "an abandoned trace ends"


def check_idling(shim, session: Session) -> None:
    """In the place of an event loop that sleeps."""
    buf = Buf(0, 0, None, -1, 0)
    other = os.eventfd(0, os.EFD_NONBLOCK)
    events = select.epoll()
    events.register(other, select.EPOLLIN)

    shim.offer(7, True)
    began = time.monotonic()
    assert not shim.linger(events.fileno(), 0.05)
    assert time.monotonic() - began >= 0.05

    def soon(*steps) -> threading.Thread:
        def run() -> None:
            for step in steps:
                time.sleep(0.02)
                step()

        thread = threading.Thread(target=run)
        thread.start()
        return thread

    thread = soon(
        lambda: session.send(OPEN, 30, open_body()),
        lambda: session.send(OPEN, 32, open_body()),
        lambda: os.eventfd_write(other, 1),
    )
    assert not shim.linger(events.fileno(), 60.0)
    thread.join()
    assert [session.answer()[:2] for _ in range(2)] == [(30, 0), (32, 0)], "answered while the loop slept"
    os.eventfd_read(other)
    thread = soon(lambda: session.send(OPEN, 34, open_body()), lambda: session.send(READ, 36, bytes(40)))
    assert shim.linger(events.fileno(), 60.0)
    thread.join()
    assert session.answer()[0] == 34
    assert shim.serve(64) == 1
    assert shim.linger(events.fileno(), 60.0)  # returns: one waits to be received
    assert shim.serve(64) == 1
    assert session.receive(buf) == HEADER.size + 40
    for n in range(70):
        session.send(OPEN, 100 + 2 * n, open_body())
    assert shim.serve(64) == 2, "there may be more"
    assert shim.serve(64) == 0
    assert [session.answer()[0] for _ in range(70)] == [100 + 2 * n for n in range(70)]
    assert take_opens(shim, 7) == 73
    _check_lingering(shim, session, buf, events.fileno(), other)
    session.kernel.close()
    assert shim.linger(events.fileno(), 60.0)
    assert shim.serve(64) == 1
    assert session.receive(buf) <= 0
    ctypes.CDLL(None).free(ctypes.c_void_p(buf.mem))


def main(path: str) -> None:
    shim, library = load(path)
    session = Session(library)
    taken = []

    def take(*request):
        taken.append(request)
        if request[-1] == b"raise":
            raise ValueError("a handler that fails")
        return request[-1] != b"not mine"

    assert shim.granted() is None
    assert shim.current() is None
    try:
        shim.install(take, bytes([200]), 0, 0)
        raise SystemExit("200 is no operation")
    except ValueError:
        pass
    timeout = 1 << 42  # FUSE_REQUEST_TIMEOUT
    shim.install(take, bytes([LSEEK, STATX]), KILLPRIV_V2 | 1 << 2 | ALLOW_MMAP | 1 << 40 | timeout, 64)

    # Before INIT nothing is taken; INIT's reply gets what is wanted and offered.
    session.ask(
        INIT,
        2,
        struct.pack("=IIIII", 7, 38, 1 << 17, KILLPRIV_V2 | UPPER_HALF | 1, (ALLOW_MMAP | timeout) >> 32) + bytes(44),
    )
    unique, error, body = session.answer()
    major, minor, _, flags, background, threshold = struct.unpack_from("=IIIIHH", body)
    assert (unique, error, major, minor > 30) == (2, 0, 7, True)
    assert flags & KILLPRIV_V2, hex(flags)
    assert not flags & 1 << 2, "not offered"
    assert (background, threshold) == (64, 48)
    assert flags & UPPER_HALF
    (upper,) = struct.unpack_from("=I", body, 32)
    assert upper & 0x110 == ALLOW_MMAP >> 32, "the other one is not offered"
    assert shim.granted() == KILLPRIV_V2 | ALLOW_MMAP | timeout
    assert (upper & timeout >> 32, *struct.unpack_from("=H", body, 40)) == (timeout >> 32, 65_535)

    # Taken, and answered later, once.
    session.ask(LSEEK, 4, b"body")
    assert taken == [(LSEEK, 4, 7, 1000, 100, 42, b"body")]
    assert session.silent()
    assert shim.reply(4, 0, b"answer") is True
    assert session.answer() == (4, 0, b"answer")
    shim.reply(4, errno.EINTR, b"")
    assert session.answer() == (4, errno.EINTR, b"")

    # Passed on: libfuse has no handler for them, nor for what nobody asked for.
    for opcode, text in ((LSEEK, b"not mine" + bytes(0)), (GETATTR, bytes(16))):
        session.ask(opcode, 6, text.ljust(8, b"\0") if opcode == GETATTR else text)
        assert session.answer() == (6, errno.ENOSYS, b"")
    assert shim.current() == (GETATTR, 6, 7, bytes(16), 42)

    # A handler that raises: EIO, and the exception is reported, not lost.
    seen = []
    sys.unraisablehook = seen.append
    session.ask(LSEEK, 8, b"raise")
    assert session.answer() == (8, errno.EIO, b"")
    assert len(seen) == 1

    session.ask(IOCTL, 10, bytes(32))
    assert session.answer() == (10, errno.ENOTTY, b"")

    # A long body is given whole, and kept in part.
    session.ask(STATX, 12, bytes(range(256)) * 16)
    assert taken[-1][-1] == bytes(range(256)) * 16
    assert shim.current()[3] == bytes(range(64))
    for _ in range(200):
        session.ask(STATX, 14, os.urandom(70))
        session.ask(LSEEK, 16)
    assert session.silent()

    check_opens(shim, session)
    check_reads(shim, session)
    check_names(shim, session)
    check_bare(shim, session)
    check_shared(shim, session)
    check_askers(shim, session)
    check_table(shim, session)
    check_serving(shim, session)
    check_creates(shim, session)

    # What waits to be received is refused, or the kernel would wait for it as long as anybody has the descriptor.
    shim.offer(7, True)
    session.send(READ, 24, bytes(40))
    assert shim.serve(64) == 1
    shim.detach()
    assert session.answer() == (24, errno.EIO, b"")
    shim.detach()
    assert take_opens(shim, 7) == 0
    assert shim.serve(64) == -1
    assert shim.granted() is None
    try:
        shim.reply(4, 0, b"")
        raise SystemExit("nothing is written after the end")
    except OSError as failure:
        assert failure.errno == errno.ENOTCONN
    session.ask(LSEEK, 18, b"body")
    assert session.answer() == (18, errno.ENOSYS, b"")
    session = begun(shim, library, take)
    check_trace(shim, session)
    check_idling(shim, session)
    shim.detach()
    check_replies_in_flight(shim, begun(shim, library, take))
    shim.detach()
    check_bursts(shim, begun(shim, library, take))
    shim.detach()
    check_writes(shim, begun(shim, library, take))
    shim.detach()
    check_kept_opens(shim, begun(shim, library, take))
    check_load(shim, session := begun(shim, library, take))
    check_caps(shim, session)
    print("passed")


if __name__ == "__main__":
    main(sys.argv[1])
