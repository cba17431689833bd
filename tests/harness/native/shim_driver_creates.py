"""Files that the native extension makes, as the kernel sees it and as Python does: the part of shim_driver.py for
fs/native/create/creates.h."""

import errno
import mmap
import os
import random
import struct
import time
from collections import Counter

from shoalfs.fs.handover.journal import entries_in
from shoalfs.fs.native.interface import Buffered, Part
from shoalfs.process.system import memory_file

LOOKUP, FORGET, GETATTR, SETATTR, SYMLINK = 1, 2, 3, 4, 6
MKNOD, MKDIR, UNLINK, RMDIR, RENAME, LINK, OPEN, READ, WRITE, STATFS, RELEASE = 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18
FSYNC, SETXATTR, GETXATTR, LISTXATTR, REMOVEXATTR, FLUSH = 20, 21, 22, 23, 24, 25
OPENDIR, READDIR, RELEASEDIR, FSYNCDIR, ACCESS, CREATE, BATCH_FORGET, RENAME2, TMPFILE, STATX = (
    *(27, 28, 29, 30, 34, 35, 42, 45, 51, 52),
)
FALLOCATE, COPY_FILE_RANGE, SYNCFS, COPY_FILE_RANGE_64 = 43, 47, 50, 53

ATTR = struct.Struct("=QQQQQQIIIIIIIIII")
ENTRY = struct.Struct("=QQQQII")
ATTR_OUT = struct.Struct("=QII")
OWNER = 1000  # as shim_session.request has it
DIRECTORY, ELSEWHERE = 50, 51
FIRST, COUNT = 70_000, 5_000
ALL = 0
_FOREVER_S = 1e12


def create_body(name: bytes, mode: int = 0o100664, flags: int = os.O_RDWR, umask: int = 0o22) -> bytes:
    return struct.pack("=IIII", flags | os.O_CREAT, mode, umask, 0) + name + b"\0"


def write_body(handle: int, offset: int, data: bytes, flags: int = 0, of_call: int = 0) -> bytes:
    return struct.pack("=QQIIQII", handle, offset, len(data), flags, 0, os.O_WRONLY | of_call, 0) + data


def close_body(handle: int) -> bytes:
    return struct.pack("=QIIQ", handle, 0, 0, 5)


def set_body(
    mode: int | None = None,
    uid: int | None = None,
    gid: int | None = None,
    atime: tuple[int, int] | None = None,
    mtime: tuple[int, int] | None = None,
    size: int | None = None,
    handle: int = 5,
) -> bytes:
    """struct fuse_setattr_in"""
    given = {1: mode, 2: uid, 4: gid, 8: size, 16: atime, 32: mtime}
    valid = sum(bit for bit, value in given.items() if value is not None) | 64
    valid |= 0 if (uid, gid) == (None, None) else 1 << 11  # FATTR_KILL_SUIDGID, as Linux sends a chown
    (atime_s, atime_ns), (mtime_s, mtime_ns) = atime or (0, 0), mtime or (0, 0)
    fields = (
        valid,
        0,
        handle,
        size or 0,
        0,
        atime_s,
        mtime_s,
        0,
        atime_ns,
        mtime_ns,
        0,
        mode or 0,
        0,
        uid or 0,
        gid or 0,
        0,
    )
    return struct.pack("=IIQQQqqqIIIIIIII", *fields)


def directory_attributes(size: int) -> bytes:
    return ATTR.pack(DIRECTORY, size, 0, 1, 2, 3, 4, 5, 6, 0o40755, 2, OWNER, 9, 0, 4096, 0)


class Journal:
    """The journal of the extension, and what a successor would find in it."""

    def __init__(self, shim, size_bytes: int = 1 << 20) -> None:
        self.shim, self.memory, self.catch_ups = shim, mmap.mmap(-1, size_bytes), 0
        self.checkpoint, fd = b"", memory_file("blocks")
        shim.use_journal(self.memory, fd, 4096, 0, self._catch_up)
        self.blocks = os.fdopen(fd, "rb")

    def _catch_up(self) -> None:
        self.catch_ups += 1
        self.empty()

    def empty(self) -> None:
        self.shim.buffered_recorded()
        self.checkpoint, self.memory[:8] = self.shim.journal_entries(), bytes(8)

    def left(self) -> list[tuple[int, int, Buffered]]:
        log = self.checkpoint + self.memory[8 : 8 + struct.unpack_from("=Q", self.memory)[0]]
        last = {entry[:2]: entry.state for entry in entries_in(log)}
        read = (self.shim.read_entry(last[key]) for key in sorted(last))
        return [(unique, opcode, Buffered(*fields)) for unique, opcode, fields in read]


class Maker:
    """Asks as the kernel does, and takes as Python does."""

    def __init__(self, shim, session) -> None:
        self.shim, self.session = shim, session
        self.python: list[tuple[int, int]] = []  # operation and node of what came to Python
        self.concerned: list[tuple[int, bool]] = []
        self.taken: list[tuple] = []
        shim.install(lambda *request: self.python.append(request[:3:2]) or True, bytes(range(1, 54)), 0, 0)
        self.places = shim.on_buffered(self._take).cast("Q")

    def _take(self, node: int, over: bool) -> None:
        self.concerned.append((node, over))
        self.taken += self.shim.take_buffered(node)

    def ask(self, opcode: int, body: bytes = b"", node: int = DIRECTORY) -> tuple[int, bytes] | None:
        """The answer; None: Python was asked."""
        self.session.ask(opcode, 4000, body, node)
        if self.python:
            assert self.python.pop() == (opcode, node)
            assert self.session.silent()
            return None
        unique, error, answer = self.session.answer()
        assert unique == 4000
        return error, answer

    def create(self, name: bytes, **how: int) -> tuple[int, int, bytes] | None:
        """Number, handle, and attributes."""
        done = self.ask(CREATE, create_body(name, **how))
        if done is None:
            return None
        error, answer = done
        assert not error
        assert self.session.invalidated == [DIRECTORY]
        node, generation, *_ = ENTRY.unpack_from(answer)
        told = answer[ENTRY.size :][: ATTR.size]
        handle, flags = struct.unpack_from("=QI", answer, ENTRY.size + ATTR.size)
        assert (ATTR.unpack(told)[0], generation, flags) == (node, 0, 0)
        return node, handle, told

    def asks_for(self, opcode: int, body: bytes = b"", node: int = DIRECTORY) -> list[tuple[int, bool]]:
        """What Python had to take before it got this request."""
        self.concerned.clear()
        assert self.ask(opcode, body, node) is None
        return list(self.concerned)


def check_creates(shim, session) -> None:
    maker = Maker(shim, session)
    shim.believe_until(_FOREVER_S)
    shim.keep_names(30.0, 20.0)
    assert maker.create(b"f") is None, "not granted"
    assert shim.create_in(DIRECTORY, [b"old", b"doubtful"], -1, -1, b"") is True
    assert shim.create_in(DIRECTORY, [], -1, -1, b"") is False, "it is"
    assert maker.create(b"f") is None, "no numbers"
    _check_names(maker)
    shim.create_no_more(DIRECTORY)
    shim.create_in(DIRECTORY, [b"old"], -1, -1, b"")
    shim.give_numbers(FIRST, COUNT)
    _check_one_file(maker)
    _check_what_is_not_made(maker)
    _check_attributes(maker)
    _check_order_of_closes(maker)
    _check_directory(maker)
    _check_what_is_concerned(maker)
    _check_bounds(maker)
    shim.create_no_more(DIRECTORY)
    _check_history(maker)
    _check_claimed_names(maker)
    _check_versions(maker)
    _check_journal(maker)
    _check_any_calls(maker)
    shim.give_numbers(0, 0)
    shim.keep_names(0.0, 0.0)


def _check_names(maker: Maker) -> None:
    absent = maker.ask(LOOKUP, b"new\0")
    assert absent is not None
    error, answer = absent
    assert (error, ENTRY.unpack_from(answer)[0], ENTRY.unpack_from(answer)[2]) == (0, 0, 30), (
        "a name that does not exist"
    )
    assert maker.ask(LOOKUP, b"new\0", ELSEWHERE) is None
    for name in (b"old\0", b"doubtful\0", b".\0", b"..\0", b"n" * 256 + b"\0", b"\0", b"no end"):
        assert maker.ask(LOOKUP, name) is None, name
    maker.shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) - 0.001)
    assert maker.ask(LOOKUP, b"new\0") is None, "the lease may be over"
    maker.shim.believe_until(_FOREVER_S)


def _check_versions(maker: Maker) -> None:
    """A change of a file that other calls have followed takes a place of its own, from the counter that Python uses."""

    def rename(old: bytes, new: bytes, to: int = DIRECTORY):
        return maker.ask(RENAME, struct.pack("=Q", to) + b"%s\0%s\0" % (old, new))

    def closed(name: bytes) -> int:
        node, handle, _ = maker.create(name)
        assert maker.ask(WRITE, write_body(handle, 0, name), node)
        assert maker.ask(RELEASE, close_body(handle), node)
        return node

    def queued() -> list[tuple]:
        files = [Buffered(*one) for one in shim.queue_closed(0)]
        return [(one.place - start, one.version, one.parent_node, one.name, one.data) for one in files]

    shim, start = maker.shim, maker.places[0]
    shim.give_numbers(FIRST + 8 * COUNT, COUNT)
    assert all(shim.create_in(node, [], -1, -1, b"", 9) for node in (DIRECTORY, ELSEWHERE))
    first, second = closed(b"a"), closed(b"b")
    assert rename(b"b", b"c") == rename(b"a", b"b") == (0, b"")
    assert queued() == [(1, 0, DIRECTORY, b"a", b"a"), (2, 0, DIRECTORY, b"c", b"b"), (3, 1, DIRECTORY, b"b", b"")]
    maker.places[0] += 1  # a step of Python
    assert maker.ask(SETATTR, set_body(mode=0o100600), second)
    assert rename(b"c", b"d", ELSEWHERE) == (0, b"")
    assert queued() == [(5, 1, DIRECTORY, b"c", b""), (6, 2, ELSEWHERE, b"d", b"")]
    assert [shim.buffered_in(node)[0] for node in (DIRECTORY, ELSEWHERE)] == [1, 1]
    assert shim.end_committed(start + 2) == [], "each has a later version"
    assert shim.end_committed(start + 5) == [first]
    assert [Buffered(*one).version for one in shim.take_buffered(DIRECTORY)] == [2], "its create is there"
    assert shim.buffered_in(DIRECTORY) == shim.buffered_in(ELSEWHERE) == (0, 0)

    node, other = closed(b"queued"), closed(b"other")
    (handle,) = struct.unpack_from("=Q", maker.ask(OPEN, struct.pack("=II", os.O_RDWR, 0), other)[1])
    assert len(queued()) == 2
    assert maker.ask(READ, write_body(handle, 0, bytes(9))[:-9], other) == (0, b"other")
    assert shim.end_committed(maker.places[0] - 2) == []
    assert maker.asks_for(WRITE, write_body(handle, 5, b"late"), other) == [(other, False)], "it may be on its way"
    assert maker.asks_for(SETATTR, set_body(gid=100), node) == [(node, False)], "an owner needs a credit"
    node = closed(b"often")
    queued()
    assert [bool(maker.ask(SETATTR, set_body(mtime=(count, 0)), node)) for count in range(5)] == [True] * 4 + [False]
    node, handle, _ = maker.create(b"open")
    assert maker.ask(FLUSH, close_body(handle), node)
    assert (len(queued()), shim.end_committed(maker.places[0])) == (1, []), "it is still open"
    assert maker.asks_for(WRITE, write_body(handle, 0, b"late"), node) == [(node, False)]
    maker.taken.clear()
    for node in (DIRECTORY, ELSEWHERE):
        shim.create_no_more(node)


def _check_journal(maker: Maker) -> None:
    """A successor finds each file as the last reply has left it, until Python has recorded its end."""
    shim = maker.shim
    shim.take_buffered(ALL)
    journal = Journal(shim, 8_192)
    shim.create_in(DIRECTORY, [], -1, -1, b"")
    shim.give_numbers(FIRST + COUNT, COUNT)
    wake = os.eventfd(0, os.EFD_NONBLOCK)
    assert shim.wake_at_close(wake)
    for name, data, close in (b"n" * 255, bytes(range(250)) * 40, RELEASE), (b"dup", b"x", FLUSH), (b"open", b"y", 0):
        node, handle, _ = maker.create(name)
        assert journal.catch_ups, "the directory is recorded first"
        for at in range(0, len(data), 250):
            assert maker.ask(WRITE, write_body(handle, at, data[at : at + 250]), node)
        assert maker.ask(SETATTR, set_body(mode=0o600), node)
        assert not close or maker.ask(close, close_body(handle), node)
    assert journal.catch_ups > 2, "it was full"
    assert (os.eventfd_read(wake), shim.wake_at_close(-1)) == (1, False)
    os.close(wake)
    journal.empty()
    taken = [(4000, CREATE, Buffered(*file)) for file in shim.take_buffered(ALL)]
    node, handle, _ = maker.create(b"late")
    assert maker.ask(WRITE, write_body(handle, 0, b"other bytes"), node)
    assert journal.left()[:-1] == taken, "their blocks are still needed"
    journal.checkpoint = shim.journal_entries()
    assert journal.left()[:-1] == taken, "also after a checkpoint"
    shim.take_buffered(ALL)
    journal.empty()
    assert journal.left() == []
    for count in range(1, 60):  # a large file in one block after the other
        shim.give_numbers(FIRST + COUNT + 100 * count, count)
        node, handle, _ = [maker.create(b"%d of %d" % (number, count)) for number in range(count)][-1]
        for at in range(0, 1 << 20, 1 << 17):
            assert maker.ask(WRITE, write_body(handle, at, bytes([count]) * (1 << 17)), node)
        for made in range(node, node - count, -1):
            shim.take_buffered(made)
        journal.empty()
        assert os.fstat(journal.blocks.fileno()).st_blocks * 512 <= 37 << 20, "free blocks keep only some pages"
    shim.create_no_more(DIRECTORY)
    assert os.fstat(journal.blocks.fileno()).st_blocks * 512 < 5 << 20, "and fewer when no files are created"
    journal.blocks.close()


def _check_any_calls(maker: Maker) -> None:
    """Random calls on one file, until it is Python's. Python, and a successor, get what it has become."""
    rng, shim, journal = random.Random(3), maker.shim, Journal(maker.shim)
    shim.give_numbers(FIRST + 4 * COUNT, COUNT)
    assert all(shim.create_in(node, [], -1, -1, b"", 9) for node in (DIRECTORY, ELSEWHERE))
    answered = Counter()
    for number in range(400):
        journal.empty()
        maker.taken.clear()
        parent, name, content = DIRECTORY, b"%d" % number, b""
        node, handle, _ = maker.create(name)
        for _ in range(rng.randrange(8)):
            at, data, to = rng.randrange(90), rng.randbytes(rng.randrange(1, 90)), rng.choice((DIRECTORY, ELSEWHERE))
            end = at + len(data)
            calls = {
                WRITE: (write_body(handle, at, data), content[:at].ljust(at, b"\0") + data + content[end:]),
                SETATTR: (set_body(size=at, handle=handle), content[:at].ljust(at, b"\0")),
                FALLOCATE: (struct.pack("=QQQII", handle, at, len(data), 0, 0), content.ljust(end, b"\0")),
                READ: (write_body(handle, at, data)[: -len(data)], content),
                RENAME: (struct.pack("=Q", to) + b"%s\0%s+\0" % (name, name), content),
                OPEN: (struct.pack("=II", os.O_RDWR, 0), content),
            }
            if (opcode := rng.choice([WRITE, *calls])) == OPEN:
                assert maker.ask(RELEASE, close_body(handle), node)
            if (done := maker.ask(opcode, calls[opcode][0], parent if opcode == RENAME else node)) is None:
                break
            assert done == (0, content[at:end] if opcode == READ else done[1])
            answered[opcode], content = answered[opcode] + 1, calls[opcode][1]
            parent, name = (to, name + b"+") if opcode == RENAME else (parent, name)
            handle = struct.unpack_from("=Q", done[1])[0] if opcode == OPEN else handle
        (taken,), ((*_, copy),) = maker.taken or shim.take_buffered(ALL), journal.left()
        for one in (Buffered(*taken), copy):
            found = (bytes(one.offset_bytes) + one.data).ljust(one.hole_end_bytes, b"\0")
            assert (one.parent_node, one.name, one.handle, found) == (parent, name, handle, content)
            assert one.origin_node == (0 if parent == DIRECTORY else DIRECTORY)
    assert all(answered[opcode] > 100 for opcode in calls), answered
    for node in (DIRECTORY, ELSEWHERE):
        shim.create_no_more(node)
    journal.blocks.close()


def _check_claimed_names(maker: Maker) -> None:
    """In a shared directory only offered names are free, each for one file, and the kernel may cache none."""

    def offer_directory(size: int) -> None:
        shim.withdraw_shared(DIRECTORY)
        shim.offer_shared(DIRECTORY, directory_attributes(size), True, (time.time_ns(), 0, _FOREVER_S))

    def size() -> int:
        maker.ask(MKDIR, bytes(8) + b"mkdir\0")  # only a thread that changes names gets an answer
        offered = maker.ask(GETATTR, bytes(16))
        return ATTR.unpack(offered[1][ATTR_OUT.size :])[1]

    def rename(old: bytes, new: bytes, to: int = DIRECTORY):
        return maker.ask(RENAME, struct.pack("=Q", to) + b"%s\0%s\0" % (old, new))

    shim = maker.shim
    shim.give_numbers(FIRST + 6 * COUNT, COUNT)
    assert shim.create_in(DIRECTORY, None, -1, -1, b"", 9)
    assert shim.create_in(ELSEWHERE, [], -1, -1, b"", 9)
    offer_directory(5)
    assert maker.create(b"not offered") is None
    assert [shim.offer_claimed(DIRECTORY, name) for name in (b"a", b"b", b"withdrawn", b"mkdir")] == [0] * 4
    shim.may_exist(DIRECTORY, b"withdrawn")
    assert maker.ask(MKDIR, bytes(8) + b"mkdir\0") is None
    assert maker.create(b"withdrawn") is maker.create(b"mkdir") is None
    assert maker.ask(LOOKUP, b"a\0") is maker.ask(LOOKUP, b"other\0") is None
    for opcode, body in ((CREATE, create_body(b"a")), (LOOKUP, b"a\0")):
        node, _, entry_s, _, entry_ns, _ = ENTRY.unpack_from(maker.ask(opcode, body)[1])
        assert (node, entry_s, entry_ns) == (FIRST + 6 * COUNT, 0, 0)
    assert rename(b"a", b"b") == (0, b"")
    assert maker.create(b"a") is None, "it was offered once"
    assert size() == 6
    offer_directory(10)
    assert size() == 11, "Python does not know of the file"
    assert shim.offer_claimed(DIRECTORY, b"b") == 2
    maker.taken.clear()
    assert maker.create(b"b") is None, "it has a file"
    assert [Buffered(*one).name for one in maker.taken] == [b"b"]
    offer_directory(11)
    assert (size(), maker.create(b"b")) == (11, None)
    for to in (DIRECTORY, ELSEWHERE):
        shim.offer_claimed(DIRECTORY, b"c")
        assert maker.create(b"c") is not None
        assert rename(b"c", b"not offered", to) is None
    shim.withdraw_shared(DIRECTORY)
    for node in (DIRECTORY, ELSEWHERE):
        shim.create_no_more(node)


def _check_one_file(maker: Maker) -> None:
    """From its making to its close, and what Python gets then."""
    before_ns = time.time_ns()
    node, handle, told = maker.create(b"one")
    assert (node, handle >> 62) == (FIRST, 1)
    fields = ATTR.unpack(told)
    assert (fields[1], fields[9:13]) == (0, (0o100644, 1, OWNER, 100))
    made_ns = fields[3] * 10**9 + fields[6]
    assert before_ns <= made_ns <= time.time_ns()
    assert maker.ask(GETATTR, bytes(16), node) == (0, ATTR_OUT.pack(20, 0, 0) + told)
    assert maker.ask(WRITE, write_body(handle, 0, b"some "), node) == (0, struct.pack("=II", 5, 0))
    assert maker.ask(WRITE, write_body(handle, 5, b"data"), node) == (0, struct.pack("=II", 4, 0))
    error, answer = maker.ask(GETATTR, bytes(16), node)
    changed = ATTR.unpack(answer[ATTR_OUT.size :])
    assert (error, ATTR_OUT.unpack_from(answer)) == (0, (0, 0, 0)), "it is being written"
    assert (changed[1], changed[3], changed[6]) == (9, fields[3], fields[6])
    written_ns = changed[4] * 10**9 + changed[7]
    assert made_ns <= written_ns <= time.time_ns()
    for name in (b"security.capability", b"security.selinux"):
        assert maker.ask(GETXATTR, struct.pack("=II", 0, 0) + name + b"\0", node) == (errno.ENODATA, b"")
    assert maker.ask(FLUSH, close_body(handle), node) == (0, b"")
    assert maker.shim.queue_closed(1) == [], "its release is about to come"
    assert maker.ask(RELEASE, close_body(handle), node) == (0, b"")
    assert maker.shim.queue_closed(1) == [], "and a rename may follow"
    (made,) = maker.shim.queue_closed(1)
    assert (maker.shim.queue_closed(0), maker.shim.end_committed(maker.places[0])) == ([], [node])
    flags = os.O_RDWR | os.O_CREAT
    assert made == (
        *(DIRECTORY, b"one", node, handle, 0o664, 0o22, flags, OWNER, 100, True),
        *(made_ns, written_ns, b"some data", (None, None, None, made_ns, written_ns, written_ns), made_ns, True),
        *(False, 0, 0, False, False, False, 0, 0, 0, maker.places[0], 0),
    )
    assert maker.shim.take_buffered(ALL) == []
    assert maker.ask(LOOKUP, b"one\0") is None, "it is Python's"
    assert maker.create(b"one") is None
    # One that is open when it is taken.
    node, handle, _ = maker.create(b"two", flags=os.O_WRONLY | os.O_EXCL | os.O_TRUNC)
    assert maker.shim.take_buffered(ALL, time.time_ns() - 10**9) == [], "not so old yet"
    (made,) = maker.shim.take_buffered(ALL, time.time_ns() + 10**9)
    assert (made[1], made[9], made[11:17]) == (
        b"two",
        False,
        (0, b"", (None,) * 3 + (made[10],) * 3, made[10], False, False),
    )
    assert maker.ask(WRITE, write_body(handle, 0, b"x"), node) is None
    assert maker.ask(RELEASE, close_body(handle), node) is None
    assert not maker.concerned


def _check_what_is_not_made(maker: Maker) -> None:
    """Whatever is not as plain as that is Python's; and the name is then one that may be there."""
    for number, how in enumerate(
        (
            {"flags": os.O_WRONLY | os.O_DIRECT},
            {"flags": os.O_WRONLY | os.O_SYNC},
            {"flags": os.O_WRONLY | os.O_DSYNC},
            {"mode": 0o104755},
            {"mode": 0o102755},
        )
    ):
        assert maker.create(b"not%d" % number, **how) is None, how
        assert maker.create(b"not%d" % number) is None, "it may be there now"
        assert maker.ask(LOOKUP, b"not%d\0" % number) is None
    for name in (b"", b".", b"..", b"n" * 256):
        assert maker.create(name) is None, name
    assert maker.ask(CREATE, b"short") is None
    assert maker.ask(CREATE, create_body(b"f")[:-1]) is None, "no end"
    maker.shim.create_no_more(DIRECTORY)
    maker.shim.create_in(DIRECTORY, [], 77, 0o750, b"a list")
    _, _, inherited = maker.create(b"inherits", mode=0o100666, umask=0o77)
    assert ATTR.unpack(inherited)[9:13] == (0o100640, 1, OWNER, 77)
    for size, answer in ((4096, (0, b"a list")), (5, None)):
        assert maker.ask(GETXATTR, struct.pack("=II", size, 0) + b"system.posix_acl_access\0") == answer
    assert maker.ask(GETXATTR, struct.pack("=II", 4096, 0) + b"system.posix_acl_default\0") is None
    maker.shim.take_buffered(ALL)
    maker.shim.create_no_more(DIRECTORY)
    maker.shim.create_in(DIRECTORY, [b"old"], -1, -1, b"")
    maker.shim.believe_until(time.clock_gettime(time.CLOCK_BOOTTIME) - 0.001)
    assert maker.create(b"late") is None
    maker.shim.believe_until(_FOREVER_S)

    for number, (opcode, body) in enumerate(
        (
            (WRITE, lambda handle: write_body(handle, 3, b"a hole before it")),
            (WRITE, lambda handle: write_body(handle, 1 << 63, b"far away")),
            (WRITE, lambda handle: write_body(handle, 0, b"p", flags=1)),
            (WRITE, lambda handle: write_body(handle, 2, b"RWF_DSYNC", of_call=os.O_DSYNC)),
            (WRITE, lambda handle: write_body(handle, 1, b"not at the end", of_call=os.O_APPEND)),
            (WRITE, lambda handle: write_body(handle + 1, 2, b"another handle")),
            (WRITE, lambda handle: write_body(handle, 2, b"cut")[:-1]),
            (WRITE, lambda handle: write_body(handle, 2, bytes((1 << 20) - 1))),
            (READ, lambda handle: write_body(handle + 1, 0, b"")),
            (OPEN, lambda handle: bytes(8)),
            (FSYNC, lambda handle: struct.pack("=QII", handle, 0, 0)),
            (GETXATTR, lambda handle: bytes(8) + b"user.x\0"),
            (GETXATTR, lambda handle: bytes(8) + b"security.\0"),
            (GETXATTR, lambda handle: bytes(8) + b"security.x"),
            (LISTXATTR, lambda handle: bytes(8)),
            (SETATTR, lambda handle: set_body()),
            (SETATTR, lambda handle: set_body(size=1)),
            (SETATTR, lambda handle: set_body(mode=0o104644)),
            (SETATTR, lambda handle: set_body(mode=0o102644)),
            (SETATTR, lambda handle: set_body(uid=OWNER + 1)),
            (SETATTR, lambda handle: set_body(gid=101)),
            (SETATTR, lambda handle: set_body(size=(1 << 20) + 1, handle=handle)),
            (FALLOCATE, lambda handle: struct.pack("=QQQII", handle, 0, 1, 3, 0)),  # punches a hole
            (FALLOCATE, lambda handle: struct.pack("=QQQII", handle, (1 << 64) - 1, 2, 0, 0)),
            (SETATTR, lambda handle: set_body(mtime=(1 << 62, 0))),
            (SETATTR, lambda handle: set_body(mtime=((1 << 63) // 10**9, 0))),  # in nanoseconds more than 63 bits
            (SETATTR, lambda handle: set_body(atime=(-(1 << 31) - 1, 0))),
            (SETATTR, lambda handle: set_body(mode=0o100644)[:-1]),
            (STATX, lambda handle: bytes(24)),
            (RELEASE, lambda handle: close_body(handle + 1)),
        )
    ):
        node, handle, _ = maker.create(b"once%d" % number)
        assert maker.ask(WRITE, write_body(handle, 0, b"ab"), node) is not None
        maker.taken.clear()
        assert maker.asks_for(opcode, body(handle), node) == [(node, False)], (opcode, number)
        (made,) = (Buffered(*one) for one in maker.taken)
        assert made.is_synced == (opcode == FSYNC)
        assert (made.name, made.is_closed, made.data) == (b"once%d" % number, False, b"ab")
    node, handle, _ = maker.create(b"reader", flags=os.O_RDONLY)
    assert maker.asks_for(WRITE, write_body(handle, 0, b"x"), node) == [(node, False)]
    node, handle, _ = maker.create(b"closed")
    maker.ask(WRITE, write_body(handle, 0, b"old"), node)
    maker.ask(RELEASE, close_body(handle), node)
    assert maker.asks_for(OPEN, struct.pack("=II", os.O_WRONLY | os.O_TRUNC, 0), node) == [(node, False)]


def _check_attributes(maker: Maker) -> None:
    """What is set of an open file goes with it."""

    def told(opcode: int, body: bytes) -> tuple:
        error, answer = maker.ask(opcode, body, node)
        assert not error
        return ATTR.unpack(answer[ATTR_OUT.size :])

    node, handle, _ = maker.create(b"set")
    maker.ask(WRITE, write_body(handle, 0, b"data"), node)
    fields = told(SETATTR, set_body(mode=0o100600, atime=(5, 6), mtime=(-7, 8), uid=OWNER, gid=100))
    assert (fields[1], fields[3], fields[6], fields[9:13]) == (4, 5, 6, (0o100600, 1, OWNER, 100))
    assert (fields[4], fields[7]) == ((1 << 64) - 7, 8)
    assert struct.unpack("=QdQ", maker.shim.entries_sent(60.0))[::2] == (1 << 63 | 42, node)
    assert fields[5] > 1_700_000_000
    assert told(GETATTR, bytes(16)) == fields
    assert told(SETATTR, set_body(mode=0o100640))[9] == 0o100640
    maker.ask(WRITE, write_body(handle, 4, b"more"), node)
    fields = told(GETATTR, bytes(16))
    assert fields[4] > 1_700_000_000, "it was written since"
    assert (fields[3], fields[9]) == (5, 0o100640)
    fields = told(SETATTR, set_body(mtime=(9, 10)))
    maker.ask(RELEASE, close_body(handle), node)
    (made,) = maker.shim.take_buffered(ALL)
    ctime_ns = fields[5] * 10**9 + fields[8]
    assert made[12:14] == (b"datamore", (0o640, OWNER, 100, 5 * 10**9 + 6, 9 * 10**9 + 10, ctime_ns))
    node, handle, _ = maker.create(b"set in part")
    fields = told(SETATTR, set_body(mtime=(0, 1)))
    (made,) = maker.shim.take_buffered(node)
    atime_ns, ctime_ns = (fields[at] * 10**9 + fields[at + 3] for at in (3, 5))
    assert Buffered(*made).attributes == (None, None, None, atime_ns, 1, ctime_ns), "as they were told"
    node, handle, _ = maker.create(b"set and closed")
    maker.ask(RELEASE, close_body(handle), node)
    assert told(SETATTR, set_body(mode=0o100600))[9] == 0o100600
    (made,) = maker.shim.take_buffered(ALL)
    assert Buffered(*made).attributes[0] == 0o600


def _check_order_of_closes(maker: Maker) -> None:
    """A file takes its place when a close returns, and nothing changes it once another is behind it."""
    first, second, third = (maker.create(b"in order %d" % number)[:2] for number in range(3))
    for node, handle in (second, first, third):
        assert maker.ask(FLUSH, close_body(handle), node) == (0, b"")
    assert maker.ask(WRITE, write_body(third[1], 0, b"open again"), third[0]) is not None
    maker.taken.clear()
    assert maker.ask(SETATTR, set_body(mode=0o100600), second[0]) is None
    taken = [*maker.taken, *maker.shim.take_buffered(ALL)]
    assert [(one[2], Buffered(*one).is_flushed) for one in taken] == [
        (second[0], True),
        (first[0], True),
        (third[0], False),
    ]
    for opcode in (WRITE, RENAME):  # one that is opened again keeps its place
        (node, handle, _), marker = maker.create(b"again %d" % opcode), maker.create(b"marker %d" % opcode)
        maker.ask(RELEASE, close_body(handle), node)
        (handle,) = struct.unpack_from("=Q", maker.ask(OPEN, struct.pack("=II", os.O_RDWR | os.O_TRUNC, 0), node)[1])
        assert maker.ask(WRITE, write_body(handle, 0, b"a part"), node)
        maker.ask(RELEASE, close_body(marker[1]), marker[0])
        maker.taken.clear()
        rename = struct.pack("=Q", DIRECTORY) + b"again %d\0free\0" % opcode, DIRECTORY
        assert maker.ask(opcode, *(rename if opcode == RENAME else (write_body(handle, 6, b"more"), node))) is None
        assert [(one[2], Buffered(*one).is_flushed_empty) for one in maker.taken] == [(node, True)]
        assert [one[2] for one in maker.shim.take_buffered(ALL)] == [marker[0]]
    maker.taken.clear()


def _check_directory(maker: Maker) -> None:
    """Its attributes, with what is made in it, as long as they are known."""
    shim = maker.shim

    def told() -> tuple | None:
        done = maker.ask(GETATTR, bytes(16))
        return done and ATTR.unpack(done[1][ATTR_OUT.size :])

    assert told() is None
    shim.describe(DIRECTORY, directory_attributes(7))
    assert told() == ATTR.unpack(directory_attributes(7))
    made = [ATTR.unpack(maker.create(b"in%d" % number)[2]) for number in range(3)]
    fields = told()
    assert fields[1] == 10
    assert (fields[4], fields[7]) == (fields[5], fields[8]) == (made[-1][4], made[-1][7])
    assert (fields[3], fields[6], fields[9:]) == (1, 4, ATTR.unpack(directory_attributes(7))[9:])
    shim.invalidate([DIRECTORY], (), Part.ALL)
    assert told() is None
    shim.describe(ELSEWHERE, directory_attributes(7))
    assert maker.ask(GETATTR, bytes(16), ELSEWHERE) is None
    try:
        shim.describe(DIRECTORY, b"short")
    except ValueError:
        pass
    else:
        raise AssertionError("taken")
    shim.take_buffered(DIRECTORY)


def _check_what_is_concerned(maker: Maker) -> None:
    def fresh(name: bytes) -> int:
        maker.shim.take_buffered(ALL)
        return maker.create(name)[0]

    for opcode in (COPY_FILE_RANGE, COPY_FILE_RANGE_64):
        made = [fresh(b"copied %d" % opcode), maker.create(b"copied to %d" % opcode)[0]]
        maker.taken.clear()
        assert maker.asks_for(opcode, bytes(56), made[0]) == [(ALL, False)], "both"
        assert [one[2] for one in maker.taken] == made
    everything, directory = [(ALL, False)], [(DIRECTORY, False)]
    of_a_file = (
        (UNLINK, b"%s\0"),
        (MKNOD, bytes(16) + b"%s\0"),
        (MKDIR, bytes(8) + b"%s\0"),
        (SYMLINK, b"%s\0there\0"),
    )
    for number, (opcode, body) in enumerate(of_a_file):
        name = b"named%d" % number
        node = fresh(name)
        assert maker.asks_for(opcode, body.replace(b"%s", b"other")) == [], opcode
        assert maker.asks_for(opcode, body.replace(b"%s", name)) == [(node, False)], opcode
        assert maker.asks_for(opcode, body.replace(b"%s", name)) == [], "it is Python's"
    node = fresh(b"created")
    assert maker.asks_for(CREATE, create_body(b"created")) == [(node, False)]
    for opcode in (GETATTR, STATX, READDIR, FSYNCDIR):
        fresh(b"asked%d" % opcode)
        assert maker.shim.buffered_in(DIRECTORY)[0] == 1
        assert maker.asks_for(opcode, bytes(40)) == directory * (opcode in (READDIR, FSYNCDIR)), opcode
        assert maker.asks_for(opcode, bytes(40), ELSEWHERE) == [], opcode
    for opcode in (SETATTR, SETXATTR, REMOVEXATTR):
        fresh(b"changed%d" % opcode)
        assert maker.asks_for(opcode, bytes(88), ELSEWHERE) == [], opcode
        assert maker.asks_for(opcode, bytes(88)) == [(DIRECTORY, True)], opcode
        assert maker.create(b"after%d" % opcode) is None, "not before it is granted again"
        assert maker.ask(LOOKUP, b"after%d\0" % opcode) is None
        maker.shim.create_no_more(DIRECTORY)
        assert maker.shim.create_in(DIRECTORY, [b"old"], -1, -1, b"")
    for number, (opcode, body) in enumerate(
        (
            (RMDIR, b"d\0"),
            (COPY_FILE_RANGE, bytes(56)),
            (SYNCFS, bytes(8)),
        )
    ):
        fresh(b"all%d" % number)
        maker.shim.take_buffered(ALL)
        fresh(b"all again%d" % number)
        assert maker.asks_for(opcode, body, ELSEWHERE) == everything, opcode
    both = [fresh(b"source"), maker.create(b"target")[0], maker.create(b"linked to")[0], maker.create(b"beside")[0]]
    assert maker.asks_for(RENAME, struct.pack("=Q", DIRECTORY) + b"source\0target\0") == [
        (one, False) for one in both[:2]
    ]
    assert maker.asks_for(LINK, struct.pack("=Q", both[2]) + b"link\0", ELSEWHERE) == [(both[2], False)]
    assert maker.asks_for(RENAME2, struct.pack("=QII", DIRECTORY, 0, 0) + b"a\0b\0") == []
    for opcode in (FORGET, BATCH_FORGET, STATFS, OPENDIR, RELEASEDIR, ACCESS, GETXATTR, LISTXATTR, TMPFILE):
        fresh(b"no%d" % opcode)
        maker.concerned.clear()
        maker.session.ask(opcode, 4000, bytes(40), DIRECTORY)
        maker.python.clear()
        assert maker.concerned == [], opcode
        assert len(maker.shim.take_buffered(ALL)) == 1
        while not maker.session.silent():
            pass
    # Names that others bring in are not made, nor said not to exist.
    into = struct.pack("=Q", DIRECTORY)
    for opcode, body, node, name in (
        (RENAME, into + b"a\0moved\0", ELSEWHERE, b"moved"),
        (RENAME2, into + bytes(8) + b"a\0moved2\0", ELSEWHERE, b"moved2"),
        (LINK, struct.pack("=Q", 99) + b"linked\0", DIRECTORY, b"linked"),
        (MKDIR, bytes(8) + b"sub\0", DIRECTORY, b"sub"),
        (SYMLINK, b"pointer\0there\0", DIRECTORY, b"pointer"),
        (MKNOD, bytes(16) + b"pipe\0", DIRECTORY, b"pipe"),
    ):
        assert maker.ask(LOOKUP, name + b"\0") is not None
        assert maker.ask(opcode, body, node) is None
        assert maker.ask(LOOKUP, name + b"\0") is None, name
        assert maker.create(name) is None, name
    for opcode in (LOOKUP, UNLINK, SYMLINK, MKNOD, MKDIR, CREATE, RENAME, RENAME2, LINK):
        for size in (0, 3, 7, 8, 9, 16, 17):
            maker.ask(opcode, b"x" * size)
    maker.shim.take_buffered(ALL)


def _check_bounds(maker: Maker) -> None:
    shim = maker.shim
    shim.give_numbers(FIRST + 100_000, 812)
    assert shim.numbers_left() == 812
    made = []
    while (one := maker.create(b"many%d" % len(made))) is not None:
        made.append(one)
    assert len(made) == 768, "so many at a time"
    assert shim.numbers_left() == 44
    assert [one[2] for one in shim.take_buffered(DIRECTORY)] == [node for node, *_ in made]
    while maker.create(b"more%d" % shim.numbers_left()) is not None:
        pass
    assert shim.numbers_left() == 0
    shim.take_buffered(ALL)
    shim.give_numbers(FIRST + 200_000, 1_000)
    written = 0
    while (one := maker.create(b"large%d" % written)) is not None:
        assert maker.ask(WRITE, write_body(one[1], 0, bytes(1 << 17)), one[0]) is not None
        assert maker.ask(WRITE, write_body(one[1], 1 << 17, bytes(1 << 17)), one[0]) is not None
        written += 1
    assert written == 144, "36 MiB in all"
    assert sum(len(one[12]) for one in shim.take_buffered(ALL)) == 36 << 20
    assert maker.create(b"room again") is not None
    shim.take_buffered(ALL)
    granted = [node for node in range(1_000, 2_100) if shim.create_in(node, [], -1, -1, b"")]
    assert len(granted) == 1_023
    for node in granted:
        shim.create_no_more(node)
    for wrong in ((1, [5], 0), (1, 5, 0), (1, ["text"], 0)):
        try:
            shim.create_in(*wrong, -1, b"")
        except TypeError:
            continue
        raise AssertionError(f"taken: {wrong!r}")
    assert shim.create_in(1, [b"a", b"a"], -1, -1, b"") is True
    shim.create_no_more(1)


def _check_history(maker: Maker) -> None:
    """Two directories, against a model."""
    rng, shim = random.Random(7), maker.shim
    maker.taken.clear()
    number = FIRST + 400_000
    granted: dict[int, set[bytes]] = {}
    files: dict[int, list] = {}  # parent, name, handle, is closed, data

    def check(taken: list[tuple]) -> None:
        for one in (Buffered(*one) for one in taken):
            assert files.pop(one.ino) == [one.parent_node, one.name, one.handle, one.is_closed, one.data]

    for _ in range(30_000):
        what, parent = rng.random(), rng.choice((DIRECTORY, ELSEWHERE))
        name = b"h%d" % rng.randrange(3_000)
        node = rng.choice(list(files)) if files else 0
        if what < 0.002:
            number += 2_000
            shim.give_numbers(number, 1_000)
        elif what < 0.004:
            names = [b"h%d" % rng.randrange(3_000) for _ in range(rng.randrange(1_500))]
            if shim.create_in(parent, names, -1, -1, b""):
                assert parent not in granted
                granted[parent] = set(names)
        elif what < 0.005:
            check(shim.take_buffered(parent))
            shim.create_no_more(parent)
            granted.pop(parent, None)
            assert not [one for one in files.values() if one[0] == parent]
        elif what < 0.3:
            done = maker.ask(CREATE, create_body(name), parent)
            check(maker.taken)
            maker.taken.clear()
            if done is None:
                granted.get(parent, set()).add(name)
                continue
            assert name not in granted[parent]
            granted[parent].add(name)
            node = ENTRY.unpack_from(done[1])[0]
            files[node] = [parent, name, struct.unpack_from("=Q", done[1], ENTRY.size + ATTR.size)[0], False, b""]
        elif what < 0.4:
            done = maker.ask(LOOKUP, name + b"\0", parent)
            check(maker.taken)
            maker.taken.clear()
            free = 0 if parent in granted and name not in granted[parent] else None
            expected = next((node for node, one in files.items() if one[:2] == [parent, name]), free)
            assert (done and ENTRY.unpack_from(done[1])[0]) == expected
        elif what < 0.6 and node and not files[node][3]:
            data = rng.randbytes(rng.randrange(1, 20_000))
            assert maker.ask(WRITE, write_body(files[node][2], len(files[node][4]), data), node) is not None
            files[node][4] += data
        elif what < 0.8 and node and not files[node][3]:
            assert maker.ask(RELEASE, close_body(files[node][2]), node) is not None
            files[node][3] = True
        elif what < 0.85:
            queued = [Buffered(*one) for one in shim.queue_closed(0)]
            assert shim.end_committed(maker.places[0]) == [one.ino for one in queued]
            check([*queued, *shim.take_buffered(ALL, rng.choice((1, time.time_ns())))])
        elif what < 0.86:
            check(shim.take_buffered(rng.choice((ALL, node, DIRECTORY, ELSEWHERE))))
    check(shim.take_buffered(ALL))
    assert not files
    for parent in granted:
        shim.create_no_more(parent)
