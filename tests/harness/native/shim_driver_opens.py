"""The part of shim_driver.py for opens and inline contents."""

import mmap
import os
import random
import struct
import sys
import time
from collections import Counter

from harness.native.shim_session import (
    FLUSH,
    FOREVER_S,
    KEEP_CACHE,
    NATIVE,
    OPEN,
    READ,
    RELEASE,
    Session,
    close_body,
    open_body,
    take_opens,
)
from shoalfs.fs.native.interface import Part


def opened(session: Session, unique: int, node: int) -> tuple[int, int]:
    """Open it, natively: the handle and the flags of the answer."""
    session.ask(OPEN, unique, open_body(), node)
    answered, error, body = session.answer()
    assert (answered, error) == (unique, 0), (answered, error)
    return struct.unpack_from("=QI", body)


def check_opens(shim, session: Session) -> None:
    """What is offered is opened, flushed and closed without a word, and nothing else."""
    taken = []
    shim.install(lambda *request: taken.append(request) or True, bytes([OPEN, FLUSH, RELEASE]), 0, 0)

    def passed_on() -> bool:
        return bool(taken) and taken.pop()[1] == 1000 and session.silent()

    session.ask(OPEN, 1000, open_body())
    assert passed_on()
    assert shim.offer(7, True) is True
    session.ask(OPEN, 1000, open_body())
    assert passed_on(), "nobody has said that leases may be believed"
    shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) - 0.001)
    session.ask(OPEN, 1000, open_body())
    assert passed_on()
    shim.believe_until(FOREVER_S)
    for flags in (os.O_WRONLY, os.O_RDWR, os.O_TRUNC, os.O_APPEND, os.O_DIRECT, os.O_SYNC, os.O_DSYNC):
        session.ask(OPEN, 1000, open_body(flags))
        assert passed_on(), flags
    session.ask(OPEN, 1000, b"short")
    assert passed_on()
    assert shim.count_open() == 0
    first, flags = opened(session, 1000, 7)
    second, _ = opened(session, 1002, 7)
    assert first >= NATIVE < second != first
    assert flags == KEEP_CACHE
    assert shim.count_open() == 2
    assert shim.just_opened() == [7]
    assert shim.just_opened() == []
    for opcode, handle in ((FLUSH, first), (RELEASE, first), (FLUSH, second)):
        session.ask(opcode, 1004, close_body(handle))
        assert session.answer() == (1004, 0, b"")
    session.ask(RELEASE, 1000, close_body(1))
    assert passed_on(), "a handle of Python's"
    assert take_opens(shim, 7) == 1
    assert take_opens(shim, 7) == 0
    assert shim.count_open() == 0
    for opcode in (FLUSH, RELEASE):
        session.ask(opcode, 1000, close_body(second))
        assert passed_on(), "it is Python's now"
    shim.offer(8, False)
    assert [opened(session, n, 8)[1] for n in (1006, 1008)] == [0, 0], "the first opener may not have run yet"
    session.ask(FLUSH, 1004, close_body(second + 1), 8)
    session.answer()
    assert opened(session, 1008, 8)[1] == KEEP_CACHE
    assert shim.just_opened() == [8]
    session.ask(OPEN, 1010, open_body(os.O_NOATIME), 8)
    assert session.answer()[:2] == (1010, 0)
    assert shim.just_opened() == [], "it leaves no trace"
    assert shim.just_used() == []
    assert shim.invalidate(None, (), Part.OPENS) == [(8, 4)]
    assert shim.invalidate(None, (), Part.OPENS) == []
    assert not shim.offer(0, True)
    assert shim.opened() == 6
    shim.offer(9, True, None, True)
    session.ask(OPEN, 1012, open_body(os.O_NOATIME), 9)
    assert session.answer()[:2] == (1012, 0)
    assert (shim.just_opened(), shim.just_used(), shim.just_used()) == ([], [9], []), "it can expire"
    session.ask(RELEASE, 1014, close_body(second + 4), 9)
    assert session.answer()[:2] == (1014, 0)
    assert shim.just_used() == [9]
    assert shim.invalidate(None, (), Part.OPENS) == []


def check_reads(shim, session: Session) -> None:
    """A file that is offered with its bytes is read without a word, and its bytes are let go of once they were."""
    taken = []
    shim.install(lambda *request: taken.append(request) or True, bytes([OPEN, READ, FLUSH, RELEASE]), 0, 0)
    data = bytes(random.Random(1).randbytes(1000))
    references = sys.getrefcount(data)

    def read(handle: int, offset: int, size: int, node: int = 9) -> bytes | None:
        session.ask(READ, 1000, struct.pack("=QQIIQII", handle, offset, size, 0, 0, 0, 0), node)
        if taken:
            assert taken.pop()[0] == READ
            assert session.silent()
            return None
        unique, error, body = session.answer()
        assert (unique, error) == (1000, 0)
        return body

    shim.offer(9, False, data)
    handle, _ = opened(session, 1000, 9)
    assert read(handle, 0, 300) == data[:300]
    assert [read(handle, at, 4096) for at in (0, 900, 1000, 1 << 62)] == [data, data[900:], b"", b""]
    assert read(handle, 0, 0) == b""
    assert read(3, 0, 10) is None, "a handle of Python's"
    session.ask(READ, 1000, b"short", 9)
    assert taken.pop()[0] == READ
    assert opened(session, 1000, 9)[1] == KEEP_CACHE
    assert take_opens(shim, 9) == 2
    # Withdrawn and offered again, with other bytes.
    shim.offer(9, False, data)
    handle, _ = opened(session, 1000, 9)
    assert read(handle, 0, 4096) == data
    take_opens(shim, 9)
    shim.offer(9, False, data[:5])
    handle, _ = opened(session, 1000, 9)
    assert read(handle, 0, 4096) == data[:5]
    shim.offer(9, True, data)
    shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) - 0.001)
    assert read(handle, 0, 4096) is None, "the lease may be over"
    shim.believe_until(FOREVER_S)
    shim.offer(9, True, b"")
    assert read(handle, 0, 4096) == b""
    for node in range(1, 3000):
        shim.offer(node, True, data)
    for node in range(1, 1000):
        shim.offer(node, True, data if node % 2 else None)
    for node in range(1000, 2000):
        take_opens(shim, node)
    shim.invalidate(None, (), Part.OPENS)
    # A view, which whoever gave it may release; and of something large.
    large = bytes(random.Random(2).randbytes(1_000_000))
    view = memoryview(large)[:300_000]
    shim.offer(9, False, view)
    view.release()
    handle, _ = opened(session, 1000, 9)
    assert [read(handle, at, 131_072) for at in (0, 131_072, 262_144)] == [
        large[:131_072],
        large[131_072:262_144],
        large[262_144:300_000],
    ]
    assert take_opens(shim, 9) == 1
    assert sys.getrefcount(data) == references
    for wrong in (bytearray(5), memoryview(bytearray(5)), memoryview(data)[::2], 5):
        try:
            shim.offer(9, True, wrong)
        except TypeError:
            continue
        raise AssertionError(f"taken: {wrong!r}")


def check_table(shim, session: Session) -> None:
    """The table against a dictionary."""
    rng = random.Random(4)
    model: Counter[int] = Counter()
    offered: set[int] = set()
    nodes = [rng.randrange(1, 1 << rng.choice((8, 20, 63))) for _ in range(3000)]
    for step in range(20_000):
        node = rng.choice(nodes)
        if rng.random() < 0.5:
            assert shim.offer(node, True)
            offered.add(node)
        elif rng.random() < 0.5:
            assert take_opens(shim, node) == model.pop(node, 0)
            offered.discard(node)
        elif node in offered:
            opened(session, 1000 + 2 * step, node)
            model[node] += 1
    assert sorted(shim.invalidate(None, (), Part.OPENS)) == sorted(model.items())
    for node in range(1, (1 << 18) + 1):
        assert shim.offer(node, True), node
    assert not shim.offer(1 << 40, True), "no room"
    assert shim.offer(1, True), "there already"
    take_opens(shim, 5)
    assert shim.offer(1 << 40, True)
    assert shim.invalidate(None, (), Part.OPENS) == []


def check_kept_opens(shim, session: Session) -> None:
    """Handles are noted for a successor, which may get a request again that was answered but for the reply."""
    taken, memory = [], mmap.mmap(-1, 4 * 16)
    shim.install(lambda *request: taken.append(request[1]) or True, bytes([OPEN, RELEASE]), 0, 0)
    shim.keep_opens(memory)
    shim.offer(7, True)
    first, second = opened(session, 2, 7)[0], opened(session, 4, 7)[0]
    assert list(struct.iter_unpack("=QQ", memory)) == [(0, 0), (first, 7), (second, 7), (0, 0)]
    session.ask(OPEN, 10, open_body())  # its place is taken
    session.ask(OPEN, 6 | 1 << 63, open_body())  # it has come again
    session.ask(RELEASE, 12, close_body(first))
    assert session.answer() == (12, 0, b"")
    session.ask(RELEASE, 14, close_body(first))
    assert (taken, session.silent()) == ([10, 6 | 1 << 63, 14], True)
    assert [handle for handle, _ in struct.iter_unpack("=QQ", memory)] == [0, 0, second, 0]
    assert take_opens(shim, 7) == 1
    shim.detach()
    memory.close()
