"""The part of shim_driver.py for names and extended attributes."""

import errno
import random
import struct
import time
from types import SimpleNamespace

from harness.native.shim_driver_creates import CREATE, UNLINK, create_body
from harness.native.shim_session import (
    ATTR,
    ENTRY,
    FOREVER_S,
    FORGET,
    GETATTR,
    GETXATTR,
    LISTXATTR,
    LOOKUP,
    NAMES_MAX,
    Session,
    attributes,
)
from shoalfs.fs.native.interface import Part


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
    """What is offered is looked up without Python, until it is invalidated."""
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
    assert struct.unpack("=QdQ", shim.entries_sent(60.0))[::2] == (42, 9)
    assert not shim.entries_sent(0.0)
    assert lookup(1, b"other") is None
    assert not shim.entries_sent(60.0), "its thread has sent another request"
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
        lambda: shim.invalidate([9], (), Part.ATTRIBUTES),
        lambda: shim.invalidate((), [(1, b"nine")], Part.ALL),
        lambda: shim.invalidate((), [(1, None)], Part.ATTRIBUTES),
        lambda: shim.invalidate(None, None, Part.ATTRIBUTES),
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
    shim.invalidate((), [(1, b"any")], Part.ALL)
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
    shim.invalidate(None, None, Part.ATTRIBUTES)
    _check_names_listed(shim, asker)
    _check_names_made(shim, asker)
    _check_names_at_random(shim, asker)
    _check_moved_names(shim, asker)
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
        except TypeError, ValueError, AttributeError:
            continue
        raise AssertionError(f"taken: {wrong!r}")
    shim.invalidate(None, None, Part.ATTRIBUTES)


def _check_names_made(shim, asker: Asker) -> None:
    """A directory in which files are made here."""
    shim.offer_name(1, b"directory", attributes(50))
    shim.offer_name(50, b"new", b"")
    shim.on_buffered(lambda node, over: shim.take_buffered(node) and None)
    shim.create_in(50, [], -1, -1, b"")
    shim.give_numbers(70_000, 1)
    assert asker.lookup(1, b"directory") is None, "it has not been described"
    shim.offer_attributes(50, attributes(51))
    assert asker.stat(50) is None, "that is not the way"
    shim.describe(50, attributes(50))
    assert asker.lookup(1, b"directory")[2] == asker.stat(50)[1] == attributes(50)
    assert asker.lookup(50, b"new")[2] == b""
    asker._ask(CREATE, create_body(b"new"), 50)
    assert asker.lookup(50, b"new")[2], "there is one now"
    (size,) = struct.unpack_from("=Q", asker.lookup(1, b"directory")[2], 8)
    assert size == struct.unpack_from("=Q", attributes(50), 8)[0] + 1
    shim.take_buffered(0)
    shim.create_no_more(50)
    assert asker.lookup(1, b"directory") is None
    shim.give_numbers(0, 0)
    shim.invalidate(None, None, Part.ATTRIBUTES)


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
            shim.invalidate([node], (), Part.ATTRIBUTES)
            known.discard(node)
        elif what < 0.6:
            shim.invalidate((), [(parent, name)], Part.ALL)
            names.pop((parent, name), None)
            known.discard(parent)
        elif what < 0.61:
            shim.invalidate((), [(parent, None)], Part.ATTRIBUTES)
            names = {other: led for other, led in names.items() if other[0] != parent}
            known.discard(parent)
        elif what < 0.611:
            shim.invalidate(None, None, Part.ATTRIBUTES)
            names, known = {}, set()
        else:
            led = names.get((parent, name))
            if led:
                shim.give_name(parent, name, (led, 0, 0, 0, 0, 0))  # or it might seem to have moved
            answer = asker.lookup(parent, name)
            expected = None if led is None or (led and led not in known) else attributes(led) if led else b""
            assert (answer and answer[2]) == expected, step
    shim.invalidate(None, None, Part.ATTRIBUTES)


def _check_moved_names(shim, asker: Asker) -> None:
    """Python answers for an inode that the kernel has under another name, with another ctime."""
    node, parent = 90_001, 90_002
    described = node, 0o100644, 0, 0, 0, 12_345
    shim.offer_name(parent, b"new", attributes(node))
    shim.give_name(parent, b"old", described)
    assert asker.lookup(parent, b"new") is None
    assert [former[:2] for former in shim.admit_name(parent, b"new", (*described[:5], 1))] == [(parent, b"old")]
    for name in (b"old", None):  # a barrier covers only what the kernel had got before it
        moment = shim.given_moment()
        shim.give_name(parent, b"old", described)
        for at, is_passed in ((moment, False), (shim.given_moment(), True)):
            shim.pass_given(parent, name, at, 1)
            assert [former[4] for former in shim.admit_name(parent, b"new", (*described[:5], 1))] == [is_passed]
    shim.move_given(parent, b"old", parent, b"new", False)
    assert asker.lookup(parent, b"new") is not None
    assert (shim.given_in(parent, 1, 1), shim.given_in(parent, 1, 0)) == ([b"new"], None)
    for number in range(65_536):
        shim.give_name(parent + 1, b"%d" % number, (100_000 + number, *described[1:]))
    assert (shim.is_given(parent, b"new"), shim.given_in(parent, 1, 1)) == (False, None)
    shim.invalidate(None, None, Part.ATTRIBUTES)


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
    shim.invalidate(None, None, Part.ATTRIBUTES)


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
    shim.offer_acl(8, b"without attributes")
    assert get(absent[3], 8) is None
    for acl, answer in ((b"list", (0, b"list")), (b"", (errno.ENODATA, b"")), (bytes(256), None), (bytes(2000), None)):
        shim.offer_attributes(8, attributes(8))
        assert get(absent[3], 8) is None, "it ends with the attributes"
        shim.offer_acl(8, acl)
        assert [get(name, 8) for name in absent[2:]] == [None, answer, None]
    for number in range(1100):
        shim.offer_acl(8, b"%d" % number)
        assert get(absent[3], 8) in ((0, b"%d" % number), *[None] * (number > 1000))
    shim.invalidate([8], (), Part.ATTRIBUTES)
    for end in (
        lambda: shim.invalidate([9], (), Part.XATTRS),
        lambda: shim.invalidate(None, (), Part.XATTRS),
        lambda: shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) - 0.001),
    ):
        shim.offer_bare((9,))
        end()
        assert get(b"user.a") is None
    shim.believe_until(FOREVER_S)
    for wrong in ([1, -1], ["1"], 1):
        try:
            shim.offer_bare(wrong)
        except OverflowError, TypeError:
            continue
        raise AssertionError(f"taken: {wrong!r}")
    shim.invalidate(None, (), Part.XATTRS)
    rng = random.Random(8)
    nodes = [rng.randrange(1, 1 << rng.choice((8, 20, 63))) for _ in range(3000)]
    model: set[int] = set()
    for _ in range(20_000):
        node, what = rng.choice(nodes), rng.random()
        if what < 0.4:
            shim.offer_bare([node])
            model.add(node)
        elif what < 0.7:
            shim.invalidate([node], (), Part.XATTRS)
            model.discard(node)
        else:
            assert (get(b"user.a", node) is not None) == (node in model)
    shim.invalidate(None, (), Part.XATTRS)
    shim.offer_bare([0])
    assert get(b"user.a", 0) is None, "there is no such inode"
    shim.offer_bare(list(range(1, (1 << 18) + 2)))
    assert (get(b"user.a", 1 << 18), get(b"user.a", (1 << 18) + 1)) == ((errno.ENODATA, b""), None), "no room"
    shim.invalidate(None, (), Part.XATTRS)


def check_bursts(shim, session: Session) -> None:
    """Each reply shows the next request for Python, which stays to be received unless it is answered, too."""
    shim.install(lambda *request: True, bytes([UNLINK]), 0, 0)
    shim.offer_attributes(7, attributes(7))
    session.send(FORGET, 2, bytes(8))
    session.send(GETATTR, 4, bytes(16))
    session.send(UNLINK, 6, b"b\0")
    assert shim.reply_and_peek(100, b"", 7, 8_000_000_009) == (UNLINK, 6, 7, 1000, 100, 42, b"b\0")
    assert (session.answer(), session.invalidated) == ((100, 0, b""), [7])
    assert ATTR.unpack(session.answer()[2][16:])[:9] == (7, 106, 1, 2, 8, 8, 5, 9, 9), "one file less, and new times"
    assert shim.serve(64) == 1
    assert shim.reply_and_peek(6, b"body", 0, 0) is None
    assert (session.answer(), shim.serve(64)) == ((6, 0, b"body"), 0)

    def stays(opcode: int, body: bytes) -> None:
        session.send(opcode, 8, body)
        assert shim.reply_and_peek(102, b"", 0, 0) is None
        assert (session.answer()[0], session.silent(), shim.serve(64)) == (102, True, 1)
        shim.reply_and_peek(8, b"", 0, 0)
        session.answer()

    shim.believe_until(0.0)
    stays(UNLINK, b"leases have expired\0")
    shim.believe_until(FOREVER_S)
    shim.on_buffered(lambda node, over: None)
    assert shim.create_in(7, [], -1, -1, b"")
    shim.give_numbers(500, 1)
    stays(CREATE, create_body(b"new"))
    session.ask(CREATE, 10, create_body(b"new"))
    assert session.answer()[:2] == (10, 0)
    stays(UNLINK, b"new\0")
    assert len(shim.take_buffered(0)) == 1
