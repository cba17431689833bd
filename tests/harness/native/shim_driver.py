"""Drives the native extension as the kernel would, through a socket instead of /dev/fuse; run in a process of its own.

    PYTHONPATH=tests python -m harness.native.shim_driver SHIM.so

The parent runs it plainly and under AddressSanitizer. Prints "passed" at the end; anything else is a failure.
"""

import ctypes
import errno
import importlib.util
import mmap
import os
import random
import select
import socket
import struct
import sys
import threading
import time
from collections import Counter
from types import SimpleNamespace

from harness.native.shim_driver_makes import CREATE, check_makes, create_body

HEADER = struct.Struct("=IIQQIIIHH")
REPLY = struct.Struct("=IiQ")
INIT, GETATTR, IOCTL, LSEEK, STATX, DESTROY = 26, 3, 39, 46, 52, 38
LOOKUP, FORGET, OPEN, READ, RELEASE, FLUSH = 1, 2, 14, 15, 18, 25
GETXATTR, LISTXATTR = 22, 23
KILLPRIV_V2 = 1 << 28
UPPER_HALF = 1 << 30
ALLOW_MMAP = 1 << 36
KEEP_CACHE = 2
NATIVE = 1 << 63
FOREVER_S = 1e12
NAMES_MAX = 1 << 18


class Buf(ctypes.Structure):
    """struct fuse_buf"""

    _fields_ = [
        ("size", ctypes.c_size_t),
        ("flags", ctypes.c_int),
        ("mem", ctypes.c_void_p),
        ("fd", ctypes.c_int),
        ("pos", ctypes.c_int64),
    ]


class Args(ctypes.Structure):
    """struct fuse_args"""

    _fields_ = [("argc", ctypes.c_int), ("argv", ctypes.POINTER(ctypes.c_char_p)), ("allocated", ctypes.c_int)]


def load(path: str):
    sys.setdlopenflags(os.RTLD_NOW | os.RTLD_GLOBAL)
    spec = importlib.util.spec_from_file_location("_fuse_shim", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module, ctypes.CDLL(path, mode=os.RTLD_NOLOAD | os.RTLD_GLOBAL)


def request(opcode: int, unique: int, body: bytes, node: int) -> bytes:
    return HEADER.pack(HEADER.size + len(body), opcode, unique, node, 1000, 100, 42, 0, 0) + body


def open_body(flags: int = os.O_RDONLY) -> bytes:
    return struct.pack("=II", flags, 0)


def close_body(handle: int) -> bytes:
    return struct.pack("=QIIQ", handle, 0, 0, 5)


class Session:
    """A libfuse session without handlers, whose descriptor is one end of a socket pair."""

    def __init__(self, library: ctypes.CDLL) -> None:
        self.kernel, ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.kernel.settimeout(5)
        self._library = library
        # The libfuse that it is linked with: looked for from there, every library that it needs is.
        library.fuse_session_new.restype = ctypes.c_void_p
        argv = (ctypes.c_char_p * 1)(b"driver")
        operations = (ctypes.c_void_p * 64)()
        self._keep = (argv, operations)
        args = Args(1, argv, 0)
        self._session = ctypes.c_void_p(library.fuse_session_new(ctypes.byref(args), operations, 8 * 44, None))
        assert self._session.value
        assert library.fuse_session_mount(self._session, f"/dev/fd/{ours.detach()}".encode()) == 0

    def process(self, raw: bytes, size: int | None = None, flags: int = 0) -> None:
        # Memory of exactly this size, so that a read beyond its end is one that AddressSanitizer sees.
        memory = ctypes.create_string_buffer(raw, len(raw)) if raw else ctypes.create_string_buffer(1)
        buf = Buf(len(raw) if size is None else size, flags, ctypes.cast(memory, ctypes.c_void_p).value, -1, 0)
        self._library.fuse_session_process_buf(self._session, ctypes.byref(buf))

    def ask(self, opcode: int, unique: int, body: bytes = b"", node: int = 7) -> None:
        self.process(request(opcode, unique, body, node))

    def send(self, opcode: int, unique: int, body: bytes = b"", node: int = 7) -> None:
        """To be received."""
        self.kernel.send(request(opcode, unique, body, node))

    def receive(self, buf: Buf) -> int:
        return self._library.fuse_session_receive_buf(self._session, ctypes.byref(buf))

    def process_received(self, buf: Buf) -> None:
        self._library.fuse_session_process_buf(self._session, ctypes.byref(buf))

    def answer(self) -> tuple[int, int, bytes]:
        raw = self.kernel.recv(1 << 18)
        length, error, unique = REPLY.unpack_from(raw)
        assert length == len(raw), (length, len(raw))
        return unique, -error, raw[REPLY.size :]

    def silent(self) -> bool:
        self.kernel.setblocking(False)
        try:
            self.kernel.recv(4096)
        except BlockingIOError:
            return True
        finally:
            self.kernel.settimeout(5)
        return False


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
    assert shim.any_open() is False
    first, flags = opened(session, 1000, 7)
    second, _ = opened(session, 1002, 7)
    assert first >= NATIVE < second != first
    assert flags == KEEP_CACHE
    assert shim.any_open() is True
    assert shim.just_opened() == [7]
    assert shim.just_opened() == []
    for opcode, handle in ((FLUSH, first), (RELEASE, first), (FLUSH, second)):
        session.ask(opcode, 1004, close_body(handle))
        assert session.answer() == (1004, 0, b"")
    session.ask(RELEASE, 1000, close_body(1))
    assert passed_on(), "a handle of Python's"
    assert shim.withdraw(7) == 1
    assert shim.withdraw(7) == 0
    assert shim.any_open() is False
    for opcode in (FLUSH, RELEASE):
        session.ask(opcode, 1000, close_body(second))
        assert passed_on(), "it is Python's now"
    shim.offer(8, False)
    assert [opened(session, n, 8)[1] for n in (1006, 1008)] == [0, KEEP_CACHE], "the first open drops what was there"
    assert shim.just_opened() == [8]
    session.ask(OPEN, 1010, open_body(os.O_NOATIME), 8)
    assert session.answer()[:2] == (1010, 0)
    assert shim.just_opened() == [], "it leaves no trace"
    assert shim.withdraw_all() == [(8, 3)]
    assert shim.withdraw_all() == []
    assert not shim.offer(0, True)
    assert shim.opened() == 5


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
    assert shim.withdraw(9) == 2
    # Withdrawn and offered again, with other bytes.
    shim.offer(9, False, data)
    handle, _ = opened(session, 1000, 9)
    assert read(handle, 0, 4096) == data
    shim.withdraw(9)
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
        shim.withdraw(node)
    shim.withdraw_all()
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
    assert shim.withdraw(9) == 1
    assert sys.getrefcount(data) == references
    for wrong in (bytearray(5), memoryview(bytearray(5)), memoryview(data)[::2], 5):
        try:
            shim.offer(9, True, wrong)
        except TypeError:
            continue
        raise AssertionError(f"taken: {wrong!r}")


ATTR = struct.Struct("=QQQQQQIIIIIIIIII")
ENTRY = struct.Struct("=QQQQII")


def attributes(node: int) -> bytes:
    return ATTR.pack(node, 100 + node % 50, 1, 2, 3, 4, 5, 6, 7, 0o100644, 1, 8, 9, 0, 4096, 0)


class Asker:
    """Asks for names and attributes; None: the request went to Python."""

    def __init__(self, shim, session: Session) -> None:
        self.taken: list[tuple] = []
        shim.install(lambda *request: self.taken.append(request) or True, bytes([LOOKUP, GETATTR]), 0, 0)
        self._session = session

    def _ask(self, opcode: int, body: bytes, node: int) -> bytes | None:
        self._session.ask(opcode, 2000, body, node)
        if self.taken:
            assert self.taken.pop()[2] == node
            assert self._session.silent()
            return None
        unique, error, answer = self._session.answer()
        assert (unique, error) == (2000, 0)
        return answer

    def lookup(self, parent: int, name: bytes) -> tuple[float, float, bytes] | None:
        """How long the kernel may keep the name and the attributes, and these; empty: there is no such name."""
        answer = self._ask(LOOKUP, name + b"\0", parent)
        if answer is None:
            return None
        node, generation, entry_s, attr_s, entry_ns, attr_ns = ENTRY.unpack_from(answer)
        told = answer[ENTRY.size :]
        assert (node, generation) == (ATTR.unpack(told)[0], 0)
        return entry_s + entry_ns / 1e9, attr_s + attr_ns / 1e9, told if node else b""

    def stat(self, node: int) -> tuple[float, bytes] | None:
        """The same of attributes alone."""
        answer = self._ask(GETATTR, bytes(16), node)
        if answer is None:
            return None
        attr_s, attr_ns, _ = struct.unpack_from("=QII", answer)
        return attr_s + attr_ns / 1e9, answer[16:]


def check_names(shim, session: Session) -> None:
    """What is offered is looked up without a word; once if the kernel keeps names, and else until it is withdrawn."""
    asker = Asker(shim, session)
    lookup = asker.lookup
    shim.keep_names(30.0, 0.5)
    assert shim.offer_name(1, b"nine", attributes(9))
    assert [lookup(*other) for other in ((1, b"nin"), (1, b"nine9"), (2, b"nine"), (1, b""), (1, b"n" * 300))] == [
        None
    ] * 5
    session.ask(LOOKUP, 2000, b"nine", 1)  # no end
    assert asker.taken.pop()[6] == b"nine"
    assert lookup(1, b"nine") == (30.0, 0.5, attributes(9))
    assert lookup(1, b"nine") is None, "the kernel knows it"
    shim.keep_names(0.0, 0.5)
    shim.offer_name(1, b"nine", attributes(9))
    shim.offer_name(1, b"link", attributes(9))
    shim.offer_name(1, b"none", b"")
    for _ in range(3):
        assert lookup(1, b"nine") == lookup(1, b"link") == (0.0, 0.5, attributes(9))
        assert lookup(1, b"none") == (0.0, 0.5, b"")
        assert asker.stat(9) == (0.5, attributes(9))
    shim.offer_name(1, b"nine", attributes(10))
    assert lookup(1, b"nine")[2] == attributes(10), "it leads elsewhere now"
    assert lookup(1, b"link")[2] == attributes(9)
    for end in (
        lambda: shim.withdraw_attributes(9),
        lambda: shim.withdraw_name(1, b"nine"),
        lambda: shim.withdraw_names(1),
        lambda: shim.withdraw_all_names(),
        lambda: shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) - 0.001),
    ):
        shim.offer_name(1, b"nine", attributes(9))
        shim.offer_name(2, b"nine", attributes(10))
        end()
        assert lookup(1, b"nine") is None
    shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) + 5.0)
    shim.keep_names(30.0, 0.5)
    entry_s, attr_s, _ = lookup(2, b"nine")
    assert 4.5 < entry_s <= 5.0
    assert attr_s == 0.5, "no longer than the lease"
    shim.believe_until(FOREVER_S)
    shim.keep_names(0.0, 0.5)
    shim.offer_attributes(1, attributes(1))
    shim.withdraw_name(1, b"any")
    assert asker.stat(1) is None, "a directory changes with its names"
    for wrong in (
        (1, b"", attributes(9)),
        (1, b"n" * 256, attributes(9)),
        (1, b"a\0b", attributes(9)),
        (1, b"n", b"short"),
    ):
        try:
            shim.offer_name(*wrong)
        except ValueError:
            continue
        raise AssertionError(f"taken: {wrong!r}")
    shim.withdraw_all_names()
    _check_names_listed(shim, asker)
    _check_names_made(shim, asker)
    _check_names_at_random(shim, asker)
    _check_names_are_bounded(shim, asker)
    shim.keep_names(0.0, 0.0)


def _check_names_listed(shim, asker: Asker) -> None:
    """Of a listing that which the kernel might keep."""
    inode = SimpleNamespace(ino=9, size_bytes=109, used_bytes=512, mode=0o100644, nlink=1, uid=8, gid=9, rdev=0)
    inode.atime_ns, inode.mtime_ns, inode.ctime_ns = 2_000_000_005, 3_000_000_006, 4_000_000_007
    shim.offer_listed(
        1, [(b"both", inode, 3, True, True), (b"name", inode, 4, True, False), (b".", inode, 5, False, False)]
    )
    assert asker.lookup(1, b"both")[2][:80] == attributes(9)[:80], "all but the size of a block"
    assert [asker.lookup(1, name) for name in (b"name", b".")] == [None, None]
    for wrong in (1, (b"a", inode, 3, True), (b"a", 9, 3, True, True), (b"a" * 256, inode, 3, True, True)):
        try:
            shim.offer_listed(1, [wrong])
        except (TypeError, ValueError, AttributeError):
            continue
        raise AssertionError(f"taken: {wrong!r}")
    shim.withdraw_all_names()


def _check_names_made(shim, asker: Asker) -> None:
    """A directory in which files are made here."""
    shim.offer_name(1, b"directory", attributes(50))
    shim.offer_name(50, b"new", b"")
    shim.on_made(lambda node, over: shim.take_made(node) and None)
    shim.make_in(50, [], 1000)
    shim.give_numbers(70_000, 1)
    assert asker.lookup(1, b"directory") is None, "it has not been described"
    shim.offer_attributes(50, attributes(51))
    assert asker.stat(50) is None, "that is not the way"
    shim.describe(50, attributes(50))
    assert asker.lookup(1, b"directory")[2] == asker.stat(50)[1] == attributes(50)
    assert asker.lookup(50, b"new")[2] == b""
    asker._ask(CREATE, create_body(b"new"), 50)
    assert asker.lookup(50, b"new") is None, "there is one now"
    (size,) = struct.unpack_from("=Q", asker.lookup(1, b"directory")[2], 8)
    assert size == struct.unpack_from("=Q", attributes(50), 8)[0] + 1
    shim.take_made(0)
    shim.make_no_more(50)
    assert asker.lookup(1, b"directory") is None
    shim.give_numbers(0, 0)
    shim.withdraw_all_names()


def _check_names_at_random(shim, asker: Asker) -> None:
    """Both tables against dictionaries."""
    rng = random.Random(6)
    names: dict[tuple[int, bytes], int] = {}
    known: set[int] = set()
    for step in range(30_000):
        node, parent, name = rng.randrange(1, 300), rng.randrange(1, 40), b"name-%d" % rng.randrange(100)
        what = rng.random()
        if what < 0.4:
            node = rng.choice((0, node))
            shim.offer_name(parent, name, attributes(node) if node else b"")
            names[parent, name] = node
            known.add(node)
        elif what < 0.5:
            shim.withdraw_attributes(node)
            known.discard(node)
        elif what < 0.6:
            shim.withdraw_name(parent, name)
            names.pop((parent, name), None)
            known.discard(parent)
        elif what < 0.61:
            shim.withdraw_names(parent)
            names = {other: led for other, led in names.items() if other[0] != parent}
            known.discard(parent)
        elif what < 0.611:
            shim.withdraw_all_names()
            names, known = {}, set()
        else:
            led = names.get((parent, name))
            answer = asker.lookup(parent, name)
            expected = None if led is None or (led and led not in known) else attributes(led) if led else b""
            assert (answer and answer[2]) == expected, step
    shim.withdraw_all_names()


def _check_names_are_bounded(shim, asker: Asker) -> None:
    """What is used stays."""
    for number in range(NAMES_MAX):
        shim.offer_name(1 + number % 1000, b"%d" % number, b"")
    used = range(0, NAMES_MAX, 1000)
    for number in used:
        assert asker.lookup(1 + number % 1000, b"%d" % number)
    for number in range(NAMES_MAX // 4):
        shim.offer_name(2000, b"%d" % number, b"")
    assert all(asker.lookup(1 + number % 1000, b"%d" % number) for number in used)
    left = sum(asker.lookup(1 + number % 1000, b"%d" % number) is not None for number in range(0, NAMES_MAX, 97))
    assert 0.6 < left / len(range(0, NAMES_MAX, 97)) < 0.85
    for number in range(1, NAMES_MAX + 2):
        shim.offer_attributes(number, attributes(number))
    assert (asker.stat(NAMES_MAX), asker.stat(NAMES_MAX + 1)) == ((0.5, attributes(NAMES_MAX)), None), "no room"
    shim.withdraw_all_names()


def check_bare(shim, session: Session) -> None:
    """Of what is offered as having no attributes nobody is told any, and of nothing else."""
    taken = []
    shim.install(lambda *request: taken.append(request) or True, bytes([GETXATTR, LISTXATTR]), 0, 0)

    def asked(opcode: int, body: bytes, node: int) -> tuple[int, bytes] | None:
        session.ask(opcode, 3000, body, node)
        if taken:
            assert taken.pop()[0] == opcode
            assert session.silent()
            return None
        unique, error, answer = session.answer()
        assert unique == 3000
        return error, answer

    def get(name: bytes, node: int = 9) -> tuple[int, bytes] | None:
        return asked(GETXATTR, struct.pack("=II", 255, 0) + name + b"\0", node)

    assert get(b"user.a") is None
    shim.offer_bare([9])
    absent = (b"user.a", b"security.selinux", b"trusted.x", b"system.posix_acl_access", b"system.posix_acl_default")
    assert [get(name) for name in absent] == [(errno.ENODATA, b"")] * 5
    others = (b"", b"user", b"user.", b"trusted.shoal.pool", b"system.other", b"os2.a", b"system.posix_acl_access2")
    assert [get(name) for name in others] == [None] * 7, "Python has other answers"
    assert asked(GETXATTR, struct.pack("=II", 0, 0) + b"user.a", 9) is None, "no end"
    assert asked(GETXATTR, b"short", 9) is None
    assert asked(LISTXATTR, struct.pack("=II", 0, 0), 9) == (0, struct.pack("=II", 0, 0)), "how long it would be"
    assert asked(LISTXATTR, struct.pack("=II", 100, 0), 9) == (0, b"")
    assert asked(LISTXATTR, b"short", 9) is None
    assert get(b"user.a", 8) is None
    assert shim.found_bare() == 7
    for end in (
        lambda: shim.withdraw_bare(9),
        lambda: shim.withdraw_all_bare(),
        lambda: shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) - 0.001),
    ):
        shim.offer_bare((9,))
        end()
        assert get(b"user.a") is None
    shim.believe_until(FOREVER_S)
    for wrong in ([1, -1], ["1"], 1):
        try:
            shim.offer_bare(wrong)
        except (OverflowError, TypeError):
            continue
        raise AssertionError(f"taken: {wrong!r}")
    shim.withdraw_all_bare()
    rng = random.Random(8)
    nodes = [rng.randrange(1, 1 << rng.choice((8, 20, 63))) for _ in range(3000)]
    model: set[int] = set()
    for _ in range(20_000):
        node, what = rng.choice(nodes), rng.random()
        if what < 0.4:
            shim.offer_bare([node])
            model.add(node)
        elif what < 0.7:
            shim.withdraw_bare(node)
            model.discard(node)
        else:
            assert (get(b"user.a", node) is not None) == (node in model)
    shim.withdraw_all_bare()
    shim.offer_bare([0])
    assert get(b"user.a", 0) is None, "there is no such inode"
    shim.offer_bare(list(range(1, (1 << 18) + 2)))
    assert (get(b"user.a", 1 << 18), get(b"user.a", (1 << 18) + 1)) == ((errno.ENODATA, b""), None), "no room"
    shim.withdraw_all_bare()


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
    for thread in range(100, 5000):
        shim.listen_to(thread)
    session.ask(LOOKUP, 4000, b"name\0")
    assert not shim.has_asked(42, later), "too many: it is forgotten, which is taken for silence"
    assert not shim.has_asked(0, shim.listen_to(0)), "a thread that the mount cannot see"
    later = shim.listen_to(42)
    session.ask(LOOKUP, 4000, b"name\0")
    assert shim.has_asked(42, later)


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
            assert shim.withdraw(node) == model.pop(node, 0)
            offered.discard(node)
        elif node in offered:
            opened(session, 1000 + 2 * step, node)
            model[node] += 1
    assert sorted(shim.withdraw_all()) == sorted(model.items())
    for node in range(1, (1 << 18) + 1):
        assert shim.offer(node, True), node
    assert not shim.offer(1 << 40, True), "no room"
    assert shim.offer(1, True), "there already"
    shim.withdraw(5)
    assert shim.offer(1 << 40, True)
    assert shim.withdraw_all() == []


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
    assert shim.withdraw(7) == 1
    shim.detach()
    memory.close()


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
    assert shim.withdraw(7) == 5
    session.send(FORGET, 24, bytes(8))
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
    assert (session.answer()[0], session.receive(buf), shim.withdraw(7)) == (300, HEADER.size + 40, 1)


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
    wake, other = os.eventfd(0, os.EFD_NONBLOCK), os.eventfd(0, os.EFD_NONBLOCK)
    events = select.epoll()
    events.register(wake, select.EPOLLIN)
    events.register(other, select.EPOLLIN)

    def woken() -> list[int]:
        return [fd for fd, _ in events.poll(0)]

    shim.offer(7, True)
    began = time.monotonic()
    shim.idle(events.fileno(), wake, 0.05)
    assert time.monotonic() - began >= 0.05
    assert woken() == [wake], "the loop's time has passed"
    shim.idle(events.fileno(), wake, 60.0)  # returns: who was woken has not come yet
    assert shim.serve(64) == 0
    assert woken() == []
    shim.idle(events.fileno(), wake, 0.0)
    assert woken() == []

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
    shim.idle(events.fileno(), wake, 60.0)
    thread.join()
    assert [session.answer()[:2] for _ in range(2)] == [(30, 0), (32, 0)], "answered while the loop slept"
    assert woken() == [other]
    os.eventfd_read(other)
    thread = soon(lambda: session.send(OPEN, 34, open_body()), lambda: session.send(READ, 36, bytes(40)))
    shim.idle(events.fileno(), wake, 60.0)
    thread.join()
    assert session.answer()[0] == 34
    assert woken() == [wake]
    assert shim.serve(64) == 1
    assert woken() == []
    shim.idle(events.fileno(), wake, 60.0)  # returns: one waits to be received
    assert session.receive(buf) == HEADER.size + 40
    for n in range(70):
        session.send(OPEN, 100 + 2 * n, open_body())
    shim.idle(events.fileno(), wake, 0.0)
    assert woken() == [wake], "there may be more, and the loop has something else to do"
    assert shim.serve(64) == 0
    assert [session.answer()[0] for _ in range(70)] == [100 + 2 * n for n in range(70)]
    assert shim.withdraw(7) == 73
    _check_lingering(shim, session, buf, events.fileno(), other)
    assert woken() == []
    session.kernel.close()
    shim.idle(events.fileno(), wake, 60.0)
    assert woken() == [wake], "the session ends"
    assert shim.serve(64) == 1
    assert session.receive(buf) <= 0
    ctypes.CDLL(None).free(ctypes.c_void_p(buf.mem))


def begun(shim, library, take) -> Session:
    """Another session of the same process."""
    shim.install(take, b"", 0, 0)
    session = Session(library)
    session.ask(INIT, 2, struct.pack("=IIII", 7, 38, 1 << 17, KILLPRIV_V2 | 1) + bytes(48))
    session.answer()
    shim.believe_until(FOREVER_S)
    return session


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
    shim.install(take, bytes([LSEEK, STATX]), KILLPRIV_V2 | 1 << 2 | ALLOW_MMAP | 1 << 40, 64)

    # Before INIT nothing is taken; INIT's reply gets what is wanted and offered.
    session.ask(
        INIT, 2, struct.pack("=IIIII", 7, 38, 1 << 17, KILLPRIV_V2 | UPPER_HALF | 1, ALLOW_MMAP >> 32) + bytes(44)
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
    assert shim.granted() == KILLPRIV_V2 | ALLOW_MMAP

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
    assert shim.current() == (GETATTR, 6, 7, bytes(16))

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
    check_askers(shim, session)
    check_table(shim, session)
    check_serving(shim, session)
    check_makes(shim, session)

    # What waits to be received is refused, or the kernel would wait for it as long as anybody has the descriptor.
    shim.offer(7, True)
    session.send(READ, 24, bytes(40))
    assert shim.serve(64) == 1
    shim.detach()
    assert session.answer() == (24, errno.EIO, b"")
    shim.detach()
    assert shim.withdraw(7) == 0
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
    check_kept_opens(shim, begun(shim, library, take))
    session = begun(shim, library, take)
    session.send(FORGET, 30, bytes(8))
    assert shim.serve(64) == 1
    shim.detach()
    assert session.silent(), "nobody waits for an answer to that"
    print("passed")


if __name__ == "__main__":
    main(sys.argv[1])
