"""Plays the kernel and the readers for the extension's misses, and compares it with its model; in a process of its own.

    PYTHONPATH=tests python -m harness.native.shim_driver_misses SHIM.so ROUNDS

Prints "passed" at the end.
"""

import errno
import os
import random
import select
import socket
import sys
from collections import Counter

import msgspec
from msgspec.structs import replace

from harness.frames import Decoder, encode_head
from harness.native.compiled_part import CompiledPart
from harness.native.shim_session import FOREVER_S, KEEP_CACHE, LOOKUP, OPEN, Buf, begun, load, open_body
from shoalfs.fs.meta.leased_directories import DirectoryLease
from shoalfs.fs.native.interface import Part
from shoalfs.fs.native.miss_interface import UNOPENED_MAX, Known
from shoalfs.fs.native.protocol import attributes
from shoalfs.mds.messages import Fetched, Inode
from shoalfs.mds.messages.readers import READER_LOOKUP, ReaderLookup
from shoalfs.transport.wire.frame import Kind

DIRECTORY, INDEX, INO, DATA = 3, 77, 9, b"content"
FILE = Fetched(Inode(INO, 0o100644, 1, 2, 3, 0, len(DATA), 512, 4, 5, 6, 7, 1, 8), len(DATA), (), True)
pack = msgspec.msgpack.encode


def reply(number: int, control: bytes = pack(FILE)) -> bytes:
    return encode_head(Kind.REPLY, control, request_id=number, payload_bytes=len(DATA)) + DATA


def numbered(ino: int) -> bytes:
    return pack(replace(FILE, inode=replace(FILE.inode, ino=ino)))


class Mount:
    def __init__(self, path: str) -> None:
        self.shim, library = load(path)
        self.session = begun(self.shim, library, lambda *request: True)
        self.passed_on, self.unique, self.wake = [], 10, os.eventfd(0, os.EFD_NONBLOCK)
        self.shim.install(lambda *request: self.passed_on.append(request[1]) or True, bytes([LOOKUP]), 0, 0)
        self.shim.allow_misses(DIRECTORY, self.wake)

    def reset(self) -> None:
        self.known = Known({DIRECTORY: DirectoryLease(2, INDEX)}, {}, {}, {}, (set(), set()), (set(), set()))
        self.model, self.reader = CompiledPart(), self.connect(0)
        for one in (self.shim, self.model):
            one.invalidate(None, None, Part.ALL)
            one.share_known(self.known)
            one.expect_opens()
            one.believe_until(FOREVER_S)
        self.shim.take_misses()

    def connect(self, place: int) -> socket.socket:
        reader, ours = socket.socketpair()
        with ours:
            self.shim.add_reader(place, ours.fileno(), None, None, None)
        return reader

    def serve(self) -> None:
        while outcome := self.shim.serve(8):
            if outcome == 1:
                buf = Buf()
                assert self.session.receive(buf) > 0
                self.session.process_received(buf)

    def look_up(self, name: bytes = b"f", node: int = DIRECTORY) -> int | None:
        """The number of the request that the first reader has got."""
        self.unique += 2
        self.session.send(LOOKUP, self.unique, name + b"\0", node)
        self.serve()
        if not select.select([self.reader], [], [], 0)[0]:
            return None
        ((header, control, _),) = Decoder().frames(self.reader.recv(4096))
        assert (header.method, control) == (READER_LOOKUP.number, pack(ReaderLookup(INDEX, DIRECTORY, name, True)))
        return header.request_id

    def outcome(self, sent: bytes = b"") -> bytes | None:
        """The kernel's one answer. None: Python has got the request, once."""
        if sent:
            self.reader.sendall(sent)
        self.serve()
        passed_on, self.passed_on = self.passed_on, []
        answer = None if passed_on else self.session.answer()[2]
        assert len(passed_on) <= 1
        assert self.session.silent()
        return answer

    def change(self, rng: random.Random) -> None:
        known = self.known
        rng.choice(
            (
                known.leases.clear,
                lambda: known.leases.update({DIRECTORY: DirectoryLease(3, rng.choice((0, INDEX)))}),
                lambda: known.leases.update({DIRECTORY: DirectoryLease(2, INDEX, frozenset([rng.choice((5, INO))]))}),
                lambda: known.invalidated.update({rng.choice((5, INO)): rng.choice((1, 2, 3))}),
                lambda: known.names.update({DIRECTORY: {rng.choice((b"f", b"g")): None}}),
                lambda: known.pages.update({INO: rng.choice((7, 8))}),
                lambda: rng.choice(known.directories).add(rng.choice((5, DIRECTORY))),
                lambda: rng.choice(known.inodes).add(rng.choice((5, INO))),
                lambda: self.shim.believe_until(0) or setattr(self.model, "believed", lambda: False),
                *[lambda: None] * 5,
            )
        )()


def check_like_the_model(mount: Mount, rounds: int) -> None:
    rng, seen = random.Random(1), Counter()
    unusual = (Fetched(), replace(FILE, leased=False), replace(FILE, inode=replace(FILE.inode, mode=0o40755)))
    for _ in range(rounds):
        mount.reset()
        mount.change(rng)
        number, lease = mount.look_up(), mount.model.lease_for(DIRECTORY, b"f")
        assert (number is None) == (lease is None)
        if number is None:
            assert mount.outcome() is None
            continue
        mount.change(rng)
        item = rng.choice((*unusual, *[FILE] * 9))
        mount.model.miss_ended(lease, DIRECTORY, b"f", item, DATA)
        whole = reply(number, pack(item))
        mount.reader.sendall(whole[: (cut := rng.randrange(len(whole)))])
        mount.serve()
        answer, file = mount.outcome(whole[cut:]), mount.model.loaded.get(INO)
        assert mount.shim.take_misses() == ([(DIRECTORY, INO, len(DATA))] if file else [])
        seen[file and file.keep] += 1
        if file is None:
            assert answer is mount.shim.missed_reply(DIRECTORY, b"g") is None
            assert mount.shim.missed_reply(DIRECTORY, b"f") == (lease, pack(item), DATA)
        else:
            assert answer.endswith(attributes(FILE.inode))
            mount.session.ask(OPEN, 2, open_body(), INO)
            assert mount.session.answer()[2][8] == KEEP_CACHE * file.keep
    assert len(seen) == 3, seen


def check_names(mount: Mount) -> None:
    mount.reset()
    for name in (b"", b".", b"..", b".snapshots", b"n" * 256, b"a\0b"):
        assert mount.look_up(name) is mount.outcome() is None
    assert mount.outcome(reply(mount.look_up(b"n" * 255, node=1))), "the root has another number in the kernel"
    assert mount.outcome(reply(mount.look_up(b"link"))) is None, "a file is loaded under one name"


def check_many_at_once(mount: Mount) -> None:
    mount.reset()
    asked = [(mount.look_up(b"%d" % n), mount.unique) for n in range(UNOPENED_MAX)]
    assert mount.look_up(b"too many") is mount.outcome() is None
    assert mount.shim.review_readers()[1]
    for number, unique in reversed(asked):
        mount.reader.sendall(reply(number, numbered(unique)))
        assert not mount.shim.linger(-1, 0.001)
        answered, _, entry = mount.session.answer()
        assert answered == unique == int.from_bytes(entry[:8], sys.byteorder)
    assert mount.look_up() is mount.outcome() is None, "nothing was opened"
    for ino in range(10**6, 10**6 + 1_025 - UNOPENED_MAX):
        mount.shim.expect_opens()
        last = mount.outcome(reply(mount.look_up(b"%d" % ino), numbered(ino)))
    assert last is None
    assert len(mount.shim.take_misses()) == 1_024


def check_failing_readers(mount: Mount) -> None:
    for fail in (lambda: mount.reader.close(), lambda: mount.shim.close_reader(0), lambda: mount.reader.send(reply(9))):
        mount.reset()
        assert mount.look_up()
        assert mount.shim.review_readers()[0][0] > 0
        fail()
        assert mount.outcome() is mount.shim.review_readers()[0][0] is None
    mount.reset()
    with mount.connect(1) as other:
        assert mount.outcome(encode_head(Kind.ERROR, b"behind", status=1, request_id=mount.look_up())) is None
        assert mount.look_up() is None
        other.sendall(reply(1))
        assert mount.outcome()
    mount.shim.close_reader(1)


def check_spoiled_replies(mount: Mount, rounds: int) -> None:
    rng = random.Random(2)

    def spoiled(data: bytes) -> bytes:
        at = rng.randrange(len(data))
        return data[:at] + rng.randbytes(1) + data[at + rng.choice((0, 1, 1, 1, 1000)) :]

    for _ in range(rounds):
        mount.reset()
        number = mount.look_up()
        mount.reader.sendall(reply(number, spoiled(pack(FILE))) if rng.random() < 0.7 else spoiled(reply(number)))
        mount.reader.close()
        mount.outcome()


if __name__ == "__main__":
    mount = Mount(sys.argv[1])
    check_like_the_model(mount, int(sys.argv[2]))
    check_names(mount)
    check_many_at_once(mount)
    check_failing_readers(mount)
    check_spoiled_replies(mount, int(sys.argv[2]))
    mount.reset()
    assert mount.look_up()
    mount.shim.detach()
    assert mount.session.answer() == (mount.unique, errno.EIO, b"")
    print("passed")
