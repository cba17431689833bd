"""Drives the read engine, and the reads of the native extension through a socket; run in a process of its own.

    PYTHONPATH=tests python -m harness.native.shim_driver_reads SHIM.so DIRECTORY ROUNDS

An engine that lies beside SHIM.so is taken instead of the installed one. Prints "passed" at the end.
"""

import errno
import importlib
import os
import random
import select
import struct
import sys
import time
from array import array
from contextlib import suppress
from pathlib import Path

import msgspec

from harness.faults import gated_hashes
from harness.native import engine_checks, engine_load_checks
from harness.native.engine_checks import CHUNKS, KIB, MIB, SMALL, until
from harness.native.engine_rig import Rig, frame
from harness.native.shim_session import (
    FOREVER_S,
    GETATTR,
    GETXATTR,
    KEEP_CACHE,
    LOOKUP,
    NATIVE,
    OPEN,
    READ,
    RELEASE,
    Buf,
    begun,
    close_body,
    evict,
    load,
    open_body,
    take_opens,
)
from shoalfs.base.checksum import block_hashes
from shoalfs.fs import engine
from shoalfs.fs.engine.interface import EXTENT
from shoalfs.fs.native.interface import Part
from shoalfs.fs.native.miss_interface import Known
from shoalfs.fs.native.protocol import attributes
from shoalfs.mds.messages import Extent, Fetched, Inode

NODE, DIRECTORY = 7, 3
READDIR, RELEASEDIR, READDIRPLUS = 28, 29, 44
EXTENTS_MAX = 20


def load_file(shim, directory: int, name: bytes, node: int, data: bytes, extents: bytes = b"") -> Inode:
    inode = Inode(node, 0o100644, 1, 2, 3, 0, len(data), len(data), 4 * 10**9, 5, 6, 7, version=1, data_version=8)
    shim.load(directory, name, inode, 8, False, True, False, b"" if extents else data, extents)
    return inode


class Mount(Rig):
    """One file, whose extents are the first chunks without their first bytes."""

    def __init__(self, module, path: str) -> None:
        super().__init__(module, CHUNKS)
        self.passed_on, self.unique = [], 10
        self.shim, library = load(path)
        self.session = begun(self.shim, library, lambda *request: True)
        self.session.kernel.settimeout(60)
        taken = bytes([READ, LOOKUP, GETATTR, GETXATTR, OPEN, RELEASE, READDIR, RELEASEDIR, READDIRPLUS])
        self.shim.install(lambda *request: self.passed_on.append(request[1]) or True, taken, 0, 0)
        self.content, self.extents, self.ends = b"", [], []
        for chunk in range(1, 8):
            start, skipped = len(self.content), len(CHUNKS[chunk]) // 7
            self.content += CHUNKS[chunk][skipped:]
            self.ends.append(len(self.content))
            self.extents.append(EXTENT.pack(start, len(self.content), *self.range(chunk, skipped)))
        self.returned, self.seen = (os.eventfd(0, os.EFD_NONBLOCK) for _ in range(2))
        self.shim.begin_reads(self.engine, EXTENTS_MAX, self.returned, self.seen)

    def offer(self, *extents: bytes, node: int = NODE) -> bool:
        return self.shim.offer_pieces(node, len(self.content), b"".join(extents or self.extents))

    def begin(self, offset: int, size: int = 4096, node: int = NODE) -> None:
        self.unique += 2
        self.session.ask(READ, self.unique, struct.pack("=QQI20x", NATIVE | 1, offset, size), node)

    def end(self) -> bytes | int | None:
        """The answer to the last request, or its errno; None: Python has got it, once."""
        while not self.passed_on:
            ready, _, _ = select.select([self.session.kernel, self.returned, self.wake], [], [], 60)
            assert ready
            if self.session.kernel in ready:
                unique, error, data = self.session.answer()
                assert unique == self.unique
                return error or data
            self.supply()
            with suppress(BlockingIOError):
                os.eventfd_read(self.returned)
            buf = Buf()
            while self.shim.serve(8) == 1:
                assert self.session.receive(buf) > 0
                self.session.process_received(buf)
        assert self.passed_on == [self.unique]
        self.passed_on.clear()
        assert self.session.silent()
        return None

    def ask(self, opcode: int, node: int, body: bytes = b""):
        self.unique += 2
        self.session.ask(opcode, self.unique, body, node)
        return self.end()

    def pread(self, offset: int, size: int = 4096, node: int = NODE):
        self.begin(offset, size, node)
        return self.end()


def check_bytes(rig: Mount) -> None:
    rng, (answered, _, returned) = random.Random(1), rig.shim.read_counts()
    assert rig.pread(0) is None
    for extent in rng.sample(rig.extents * 2, 14):
        assert rig.offer(extent)
    for _ in range(300):
        size = rng.choice((1, 4096, 65_536, 150_000))
        offset = rng.choice((rng.randrange(rig.ends[-1]), rng.choice(rig.ends) - rng.randint(1, size)))
        assert rig.pread(offset, size) == rig.content[offset : offset + size], (offset, size)
    for offset, size in ((rig.ends[-1], 1), (0, 0), (0, MIB + 1), ((1 << 64) - 1, 4096)):
        assert rig.pread(offset, size) is None, (offset, size)
    assert rig.shim.read_counts()[::2] == (answered + 300, returned)


def check_readahead(rig: Mount) -> None:
    rig.read(*zip(CHUNKS))  # so that nothing is in flight
    rig.engine.clear()
    rig.requests.clear()
    rig.offer(node=NODE + 1)
    for offset in range(MIB, MIB + 256 * KIB, 64 * KIB):
        assert rig.pread(offset, 64 * KIB, NODE + 1)
    assert sum(request.length_bytes for request in rig.requests) <= 320 * KIB, "a small file in an image is no stream"
    rig.engine.clear()
    rig.requests.clear()
    for offset in range(0, len(rig.content), 32 * KIB):
        assert rig.pread(offset, 32 * KIB, NODE + 1) == rig.content[offset : offset + 32 * KIB]
    assert len(rig.requests) < 30, "of 88 blocks"
    assert not rig.offer(node=NODE + 2), "too many extents"


def check_stream_that_python_began(rig: Mount) -> None:
    node = NODE + 3
    rig.shim.invalidate(None, (), Part.EXTENTS)
    rig.read(*zip(CHUNKS))  # so that nothing is in flight
    rig.engine.clear()
    assert rig.pread(0, MIB, node) is None
    assert rig.offer(node=node)
    assert rig.pread(MIB, 64 * KIB, node)
    until(lambda: rig.supply() or rig.engine.peek(1, 0, 4 * MIB, 5 * MIB))
    assert [rig.shim.read_ahead_end(node, at) for at in (MIB, 2 * MIB)] == [len(rig.content), 0]
    rig.read(*zip(CHUNKS))


def check_pages_that_the_kernel_has(rig: Mount) -> None:
    """Readahead leaves them out, unless the kernel has shown that it does not keep them."""
    skipped = len(CHUNKS[1]) // 7
    for node, is_read_again in ((NODE + 4, False), (NODE + 5, True)):
        rig.shim.invalidate(None, (), Part.EXTENTS)
        rig.engine.clear()
        assert rig.offer(node=node)
        for offset in (3 * MIB, *[2 * MIB] * (1 + is_read_again)):
            assert rig.pread(offset - skipped, 64 * KIB, node)
        for chunk in range(100, 170):  # they leave the cache
            rig.engine.put(chunk, 0, 0, memoryview(CHUNKS[2]), False)
        assert rig.engine.peek(1, 0, 3 * MIB, 4 * MIB) is None
        for offset in range(0, 640 * KIB, 64 * KIB):
            assert rig.pread(offset, 64 * KIB, node)
        rig.read((1, 0, 3 * MIB), (1, 3 * MIB + 64 * KIB), *zip(range(2, 8)))  # after what is in flight
        until(lambda: rig.supply() or not rig.engine.review())
        assert (rig.engine.peek(1, 0, 3 * MIB, 4 * MIB) is not None) == is_read_again


def add_file(rig: Mount, node: int, chunks: range, size: int) -> None:
    """Its chunks all have the first bytes of chunk 1."""
    data = CHUNKS[1][:size]
    rig.chunks = rig.chunks | dict.fromkeys(chunks, data)
    rig.hashes |= dict.fromkeys(chunks, block_hashes([data]))
    extents = [EXTENT.pack(at * size, (at + 1) * size, *rig.range(chunk)) for at, chunk in enumerate(chunks)]
    rig.shim.invalidate(None, (), Part.EXTENTS)
    assert rig.shim.offer_pieces(node, len(chunks) * size, b"".join(extents))


def gets_of(rig: Mount, chunk: int) -> list[int]:
    return [one.length_bytes for one in rig.requests if getattr(one, "chunk", 0) == chunk]


def check_file_after_file(rig: Mount) -> None:
    """After files that were read whole, the first READ of another fetches all of it; after headers it does not."""
    for chunk in range(200, 220):
        add_file(rig, chunk, range(chunk, chunk + 1), 400_000)
        for offset in range(0, 400_000 if chunk < 210 else 1, 16 * KIB):
            assert rig.pread(offset, 16 * KIB, chunk) == rig.chunks[chunk][offset : offset + 16 * KIB]
    assert [gets_of(rig, chunk) for chunk in (209, 219)] == [[400_000], [16 * KIB]]


def check_misses(rig: Mount) -> None:
    """Of a fresh engine, for which a request costs 96 KiB until it has seen a server's link at work."""

    def read(chunk: int, offset: int) -> None:
        assert rig.pread(offset, node=chunk) == rig.chunks[chunk][offset : offset + 4096]

    for chunk, size in ((220, 90_000), (221, 400_000), (222, 400_000)):
        add_file(rig, chunk, range(chunk, chunk + 1), size)
        for page in range(1, 21, 2) if chunk < 222 else range(10, 40):
            read(chunk, page * 4096)
    assert gets_of(rig, 220) == [90_000], "it costs less than a request"
    assert gets_of(rig, 221) == [*[4096] * 4, 400_000], "five requests would have cost more than the chunk"
    assert gets_of(rig, 222) == [4096, *[64 * KIB] * 3], "pages that follow each other are not random"


def check_gaps(rig: Mount) -> None:
    """The engine fetches what lies between long pieces, although its cache is too small for that at first."""
    groups = array("I", [0, 2, 1, 2]).tobytes()
    rig.engine.set_map(0, array("I", [1, 0, 2, 1, 3, 2]).tobytes(), groups)
    rig.engine.limit_extra(256 * MIB)
    add_file(rig, NODE + 6, range(300, 320), 3 * MIB)
    for piece in (10, 18, 1):
        for offset in range(0, 3 * MIB, 128 * KIB):
            assert rig.pread(piece * 3 * MIB + offset, 128 * KIB, NODE + 6) == CHUNKS[1][offset : offset + 128 * KIB]
    until(lambda: rig.supply() or rig.engine.peek(307, 0, 0, MIB) is not None)
    assert rig.engine.wants_extra()
    until(lambda: rig.supply() or not rig.engine.review())
    rig.engine.limit_extra(0)
    rig.engine.set_map(0, array("I", [1, 0, 2, 1]).tobytes(), groups)
    rig.shim.invalidate(None, (), Part.EXTENTS)
    assert rig.offer()


def check_exact(rig: Mount, rounds: int) -> None:
    """Random reads from other machines fetch only their bytes, which count only with both hashes."""
    rng, skipped = random.Random(4), len(CHUNKS[1]) // 7
    blocks = iter(rng.sample(range(24, 80), 56))

    def read(block: int, within: int = 8192, size: int = 4096) -> list[tuple[int, bool]] | None:
        rig.requests.clear()
        rig.offer()
        at = block * 64 * KIB + within - skipped
        found = rig.pread(at, size)
        assert found in (None, rig.content[at : at + size])
        return found and [(one.length_bytes, one.may_be_exact) for one in rig.requests]

    def spoiled(_, kind, request_id, control, payload):
        fields = msgspec.msgpack.decode(control)
        at = rng.choice((0, 2, 5, 6))
        fields, payload = [*fields, payload], None
        fields[2] = fields[2] or (rig.hashes[1] if at == 2 else b"")
        fields[at] = rng.choice((fields[at][:-1], bytes(len(fields[at])))) if at else fields[0] + 4096
        return frame(kind, request_id, msgspec.msgpack.encode(fields[:6]), fields[6])

    rig.engine.clear()
    assert read(next(blocks)) == read(next(blocks), 63_000) == [(4096, True)]
    for rig.exact_bytes_max in (MIB, 64 * KIB):
        assert [read(block, size=100_000) for block in (20, 15)] == [[(100_000, True)]] * 2
    right, rig.answer = rig.answer, spoiled
    for _ in range(rounds // 100 + 5):
        assert read(next(blocks)) is None
        rig.supply()
        time.sleep(1.01 * bool(rig.failures))  # a server is avoided after a malformed reply
        rig.failures.clear()
    rig.answer, rig.exact_bytes_max = right, 0
    asked = [read(next(blocks)) for _ in range(12)]
    assert asked[0] == [(4096, True)]
    assert asked.count([(64 * KIB, False)]) >= 10, "each server is asked in vain only once"


def check_conditions(rig: Mount) -> None:
    shim, (first, second, *_) = rig.shim, rig.ends
    for end, again in (
        (lambda: shim.believe_until(0.0), lambda: shim.believe_until(FOREVER_S)),
        (lambda: shim.invalidate([NODE], (), Part.EXTENTS), rig.offer),
        (lambda: shim.invalidate(None, (), Part.EXTENTS), rig.offer),
    ):
        end()
        assert rig.pread(0) is None
        again()
        assert rig.pread(0) == rig.content[:4096]
    assert rig.offer(EXTENT.pack(first, second - 10, 0, 0, 0, 0, 0, 0, b"", b""))  # a hole, and ten unknown bytes
    shim.seen_reads()
    assert [rig.pread(first - 1), rig.pread(second - 1)] == [None, None]
    assert shim.seen_reads() == [(NODE, second - 1)]
    assert rig.pread(second) == rig.content[second : second + 4096]


def check_damage(rig: Mount) -> None:
    """Bytes of the block that the READ does not ask for count, too."""
    rig.engine.clear()
    right, rig.answer = rig.answer, lambda target, *parts: frame(*parts[:3], parts[3][:-4] + b"four")
    returned = rig.shim.read_counts()[2]
    assert rig.pread(0) is None
    assert rig.shim.read_counts()[2] == returned + 1
    rig.answer = right
    assert rig.pread(0) is None, "the chunk may have been replaced: Python has to offer the extents again"
    assert rig.pread(len(rig.content) - 10, 10) == rig.content[-10:], "those of other chunks stay"
    rig.offer()
    assert rig.pread(0) == rig.content[:4096]


def check_loaded(rig: Mount) -> None:
    shim, node = rig.shim, 50
    for unload in (
        lambda: shim.invalidate([node], (), Part.ALL),
        lambda: shim.invalidate((), [(DIRECTORY, b"f")], Part.ALL),
        lambda: shim.invalidate((), [(DIRECTORY, None)], Part.ALL),
        lambda: evict(shim, shim.unread_files(5)),
        lambda: evict(shim, shim.idle_files(0.0, 0)),
    ):
        packed = attributes(load_file(shim, DIRECTORY, b"f", node, b"inline"))
        evict(shim, shim.unread_files(4))
        assert not shim.idle_files(3_600.0, 0), "it is in use"
        assert rig.ask(LOOKUP, DIRECTORY, b"f\0").endswith(packed)
        assert rig.ask(GETATTR, node).endswith(packed)
        assert rig.ask(GETXATTR, node, bytes(8) + b"system.posix_acl_access\0") == errno.ENODATA
        # Its bytes stay until the kernel has all of them, also if a program begins with the end.
        for keeps, at, data in ((0, 1, b"nline"), (KEEP_CACHE, 0, b"inline"), (KEEP_CACHE, 0, None)):
            handle, flags = struct.unpack_from("=QI", rig.ask(OPEN, node, open_body()))
            assert (flags, rig.pread(at, node=node), rig.ask(RELEASE, node, close_body(handle))) == (keeps, data, b"")
        assert (shim.just_opened(), shim.opened_file(node)) == ([node], (8, 4, 0, 0, 0))
        for end in (lambda: shim.believe_until(0.0), unload):
            end()
            assert (
                rig.ask(LOOKUP, DIRECTORY, b"f\0") is rig.ask(GETATTR, node) is rig.ask(OPEN, node, open_body()) is None
            )
            shim.believe_until(FOREVER_S)
        assert shim.loaded_bytes() == 0
    assert set(shim.take_shown()) == {node}, "the kernel may still have its attributes"


def check_scan(rig: Mount) -> None:
    rig.engine.clear()
    for chunk, data in SMALL.items():
        load_file(rig.shim, DIRECTORY, b"%d" % chunk, 100 + chunk, data, EXTENT.pack(0, len(data), *rig.range(chunk)))
    for chunk in (6, 7, 8):
        assert rig.ask(OPEN, 100 + chunk, open_body())
        assert rig.pread(0, node=100 + chunk) == SMALL[chunk]
    assert rig.shim.prefetch_loaded(DIRECTORY, b"20")
    until(lambda: rig.supply() or all(rig.engine.peek(chunk, 0, 0, 1) for chunk in (9, 12, 20)))
    assert rig.engine.peek(13, 0, 0, 1) is None
    assert take_opens(rig.shim, 106) == 1


def fetched_file(rig: Mount, rng: random.Random, chunk: int) -> Fetched:
    size = len(SMALL[chunk])
    numbers = [rng.getrandbits(rng.choice((7, 16, 32))) for _ in range(3)]
    times = [rng.getrandbits(rng.choice((7, 40, 63))) for _ in range(4)]
    inode = Inode(
        200 + chunk,
        0o100640,
        2,
        *numbers,
        size,
        size,
        *times,
        1,
        chunk,
        in_cache=chunk % 2 == 0,
        watched_ns=(chunk % 3 == 0) << 60,
        acl=b"a" * (chunk % 5 == 0),
        xattr_bytes=int(chunk % 7 == 0),
    )
    whole = Extent(0, size, chunk, 0, size, rig.range(chunk)[6])
    return (
        Fetched(inode, 0, (whole.part(0, 1), whole.part(1, size)), True, rig.range(chunk)[7:] * 2)
        if chunk % 3
        else Fetched(inode, size, (), True)
    )


def check_packed_replies(rig: Mount, rounds: int) -> None:
    shim, rng, pack = rig.shim, random.Random(1), msgspec.msgpack.encode
    items = {chunk: fetched_file(rig, rng, chunk) for chunk in list(SMALL)[:10]}
    names, inos = pack([(chunk, b"p%d" % chunk, 200 + chunk) for chunk in items]), tuple(200 + chunk for chunk in items)
    packed, payload = pack([*items.values()]), b"".join(SMALL[chunk][: items[chunk].data_bytes] for chunk in items)
    shim.share_known(Known({}, {}, {}, {}, (), ()))
    before = shim.loaded_in(DIRECTORY)
    assert shim.not_loaded(names, True) == ([*inos], 10, max(items))
    assert shim.load_fetched(DIRECTORY, names, inos, set(), packed, payload) == (10, [])
    assert not shim.not_loaded(names, True)[0]
    assert (shim.loaded_in(DIRECTORY), shim.loaded_in(200)) == (before + 10, 0)
    for chunk, item in items.items():
        inode = item.inode
        assert rig.ask(LOOKUP, DIRECTORY, b"p%d\0" % chunk).endswith(attributes(inode))
        assert (rig.ask(GETXATTR, inode.ino, bytes(8) + b"user.a\0") is not None) == inode.is_bare
        assert rig.ask(GETXATTR, inode.ino, b"\xff" * 8 + b"system.posix_acl_access\0") == (inode.acl or errno.ENODATA)
        assert rig.ask(OPEN, inode.ino, open_body())
        assert rig.pread(0, node=inode.ino) == SMALL[chunk]
        assert shim.opened_file(inode.ino)[::4] == (chunk, inode.in_cache)
        assert shim.just_used() == [inode.ino] * bool(inode.watched_ns)
    shim.invalidate(None, (), Part.OPENS)
    shim.invalidate(None, (), Part.LOADED)
    item, replace = items[7], msgspec.structs.replace
    for left_out, unusual in (
        ({207}, item),
        (set(), Fetched()),
        (set(), items[8]),
        (set(), replace(item, leased=False)),
        *((set(), replace(item, inode=replace(item.inode, **odd))) for odd in ({"nlink": 0}, {"mtime_ns": -1})),
        *((set(), replace(item, extents=(one,), permits=())) for one in item.extents),
        (set(), replace(item, extents=[replace(one, fragments=b"f") for one in item.extents])),
    ):
        assert shim.load_fetched(0, names, (207,), left_out, pack([unusual]), b"") == (
            1,
            [(7, b"p7", pack(unusual), b"")],
        )
        assert not shim.loaded_name(207)
    for _ in range(30 * rounds):
        spoiled = [bytearray(names), bytearray(packed)]
        for one in rng.choices(spoiled, (1, 4), k=rng.randint(1, 3)):
            at = rng.randrange(len(one))
            one[at : at + rng.choice((0, 1, 1, 1, 1000))] = rng.randbytes(1)
        with suppress(ValueError):
            shim.pack_dirents(bytes(spoiled[0]), bytes(10), 0, 100, 1)
            rig.ask(READDIR, DIRECTORY, struct.pack("=QQI20x", 1, rng.randrange(10), 4096))
        with suppress(ValueError):
            shim.not_loaded(bytes(spoiled[0]), True)
            shim.load_fetched(0, bytes(spoiled[0]), inos, set(), bytes(spoiled[1]), payload)
        shim.invalidate(None, (), Part.LOADED)


def check_listings(rig: Mount) -> None:
    names = msgspec.msgpack.encode([(cookie, b"%08d" % cookie, cookie) for cookie in range(10, 20_000, 2)])

    def begin(handle=5, eof=True):
        rig.shim.pack_dirents(names, bytes(9995), 8, 64, handle, eof)

    def after(cookie, opcode=READDIR, handle=5, size=100):
        reply = rig.ask(opcode, DIRECTORY, struct.pack("=QQI20x", handle, cookie, size))
        return None if reply is None else [int(name) for (name,) in struct.iter_unpack("24x8s", reply)]

    begin()
    assert after(12, handle=6) is after(12, handle=21) is None
    assert (after(12), after(14), after(101)) == ([14, 16, 18], [16, 18, 20], [102, 104, 106])
    assert after(106, size=1 << 20) == [*range(108, 108 + 2 * 4095, 2)]
    assert (after(19_996), after(19_998)) == ([19_998], [])
    begin(eof=False)
    assert after(19_998) is None, "the end of a page is not that of the directory"
    for other in ((0,), (7,), (12, READDIRPLUS), (12, RELEASEDIR), (12, READDIR, 5, 31)):
        begin()
        assert after(*other) is after(12) is None
    begin()
    begin(handle=21)
    assert (after(12), after(12, handle=21)) == (None, [14, 16, 18])


def check_receivers(rig: Mount) -> None:
    """Threads answer while Python does not serve, and while it changes the tables. They keep the order of the rest."""
    shim, session, buf = rig.shim, rig.session, Buf()
    shim.use_threads(8)
    packed = attributes(load_file(shim, DIRECTORY, b"f", 50, b"inline"))
    for _ in range(64):
        session.send(GETATTR, 2, b"", 50)
        shim.serve(1)
        assert session.answer()[2].endswith(packed)
    for round_ in range(50):
        session.send(LOOKUP, 2, b"f\0", DIRECTORY)
        session.send(OPEN, 4, open_body(), 50)
        session.send(READ, 6, struct.pack("=QQI20x", 1, round_ * 70_000, 9), NODE)
        session.send(GETATTR, 1_000 + round_, b"", 51)
        load_file(shim, DIRECTORY, b"%d" % round_, 200 + round_, b"other")
        shim.invalidate([199 + round_], (), Part.ALL)
        answers = {}
        while len(answers) < 3:
            until(lambda: rig.supply() or select.select([session.kernel], [], [], 0)[0])
            unique, _, answers[unique] = session.answer()
        assert answers[2].endswith(packed)
        assert answers[6] == rig.content[round_ * 70_000 :][:9]
    assert take_opens(shim, 50) == 50
    load_file(shim, DIRECTORY, b"f", 50, b"inline")
    for unique in range(1_050, 1_200):  # so many that Python's thread receives again
        session.send(GETATTR, unique, b"", 51)
        until(lambda: shim.serve(8) == 1)
        assert session.receive(buf) > 0
        session.process_received(buf)
    while len(rig.passed_on) < 200:
        if shim.serve(8) == 1 and session.receive(buf) > 0:
            session.process_received(buf)
    assert rig.passed_on == [*range(1_000, 1_200)]
    rig.passed_on.clear()
    session.send(GETATTR, 2, b"", 50)
    assert not select.select([session.kernel], [], [], 0.05)[0]
    shim.serve(1)
    assert session.answer()[0] == 2


def cache_all_but_first_block(rig: Mount) -> None:
    """The gate holds whichever fetch comes first, so that of a READ at 0 has to be the only one. Any miss may earn the
    rest of its chunk, depending on measured delays (fs/engine/misses.c)."""
    rig.read(*zip(CHUNKS))  # so that nothing is in flight
    rig.engine.clear()
    data, start = memoryview(CHUNKS[1]), len(CHUNKS[1]) // 7 // (64 * KIB) * 64 * KIB
    rig.engine.put(1, 0, 0, data[:start], False)
    rig.engine.put(1, 0, start + 64 * KIB, data[start + 64 * KIB :], False)


def check_in_flight(rig: Mount, gate) -> None:
    cache_all_but_first_block(rig)
    with gate.closed():
        rig.begin(0)
        until(lambda: rig.supply() or gate.is_reached())
        rig.shim.invalidate([NODE], (), Part.EXTENTS)
        assert (rig.shim.is_reading(NODE), rig.shim.is_reading(NODE + 2)) == (True, False)
    assert rig.end() == rig.content[:4096]
    until(lambda: not rig.shim.is_reading(NODE))
    rig.offer()
    cache_all_but_first_block(rig)
    with gate.closed():
        for _ in range(20):
            rig.begin(0)
        until(lambda: rig.supply() or gate.is_reached())
        rig.shim.detach()
        answers = sorted(rig.session.answer() for _ in range(20))
    assert answers == [(unique, errno.EIO, b"") for unique in range(rig.unique - 38, rig.unique + 1, 2)]
    rig.engine.close()
    assert rig.session.silent()


def main(path: str, directory: Path, rounds: int) -> None:
    os.environ.pop("LD_PRELOAD", None)  # not for the compiler
    gate = gated_hashes.Gate(directory)
    gated_hashes.install(gate.library)
    engine.__path__.insert(0, os.path.dirname(path))
    module = importlib.import_module("shoalfs.fs.engine._read_engine")
    engine_checks.check_concurrent_ranges(module, rounds)
    engine_checks.check_requests(module)
    engine_checks.check_neighbours(module)
    engine_checks.check_misses_are_forgotten(module)
    engine_checks.check_spare_buffers(module)
    engine_checks.check_next_copy(module)
    engine_checks.check_spoiled_replies(module, rounds)
    engine_checks.check_local(module, gate, directory / "segment")
    engine_checks.check_node_cache(module, gate, directory)
    engine_checks.check_filling(module, directory)
    engine_checks.check_filling_without_room(module, gate, directory)
    engine_checks.check_asked_misses(module, directory)
    engine_checks.check_fork(module)
    for check in engine_load_checks.CHECKS:
        check(module)
    with Mount(module, path) as rig:
        rig.remote_ms = 600_000
        for target in (1, 2):
            rig.engine.located(target, rig.remote_ms)
        check_misses(rig)
        check_file_after_file(rig)
        check_exact(rig, rounds)
        rig.shim.invalidate(None, (), Part.EXTENTS)
    with Mount(module, path) as rig:
        for check in (check_bytes, check_readahead, check_conditions, check_damage, check_loaded, check_scan):
            check(rig)
        check_stream_that_python_began(rig)
        check_pages_that_the_kernel_has(rig)
        check_gaps(rig)
        check_packed_replies(rig, rounds)
        check_listings(rig)
        check_receivers(rig)
        check_in_flight(rig, gate)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
    print("passed")
