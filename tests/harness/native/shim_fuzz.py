"""Sends the native extension requests that are nearly right, while its tables change; run in a process of its own.

    PYTHONPATH=tests python -m harness.native.shim_fuzz SHIM.so SEED COUNT

Built with sanitizers, the extension ends the process at a wrong access or undefined arithmetic. Besides, each request
has to be answered once or passed on once, and Python gets only files that it could have made itself. Prints, as JSON,
how many requests of each operation the extension has answered.
"""

import json
import os
import random
import struct
import sys
from collections import Counter

from harness.native import shim_driver_creates as k
from harness.native import shim_driver_shared
from harness.native.shim_driver_reads import load_file
from harness.native.shim_session import (
    FOREVER_S,
    HEADER,
    INIT,
    IOCTL,
    NATIVE,
    attributes,
    begun,
    evict,
    load,
    take_opens,
)
from shoalfs.fs.native.interface import Buffered, Part

_OPCODES = bytes(opcode for opcode in range(128) if opcode != INIT)
_NODES = range(1, 7)
_NAMES = (*(b"n%d" % number for number in range(40)), b"", b".", b"..", b"n" * 255, b"n" * 256)
_XATTRS = (b"security.capability", b"security.", b"user.a", b"trusted.shoal.pool", b"system.posix_acl_access", b"")
_EDGES = (0, 1, 255, 10**9, (1 << 31) - 1, 1 << 31, (1 << 32) - 1, (1 << 63) // 10**9 - 1, 1 << 63, (1 << 64) - 1)
FORGET, BATCH_FORGET = 2, 42  # they get no reply


class Fuzzer:
    def __init__(self, path: str, seed: int) -> None:
        self.rng = random.Random(seed)
        self.shim, library = load(path)
        self.session = begun(self.shim, library, lambda *request: True)
        self.passed_on = 0
        self.answered: Counter[int] = Counter()
        self.handles = [(1, NATIVE | 1)]  # the newest, each with its node
        self.next_number = k.FIRST
        self.permitted: dict[int, int] = {}  # the node of each handle
        self.shim.install(self._pass_on, _OPCODES, 0, 0)
        self.shim.on_buffered(lambda node, over: self._check(self.shim.take_buffered(node)))
        self.shim.on_writes(self._permit, self.shim.take_writes, -1)

    def _permit(self, handle: int, offset: int, size: int, is_full: bool, thread: int) -> None:
        if is_full:
            self.shim.take_writes(self.rng.random() < 0.5)
        if self.rng.random() < 0.5:
            node = self.permitted.setdefault(handle, (self.shim.current() or (0, 0, 0))[2])
            start, end = sorted((self._edge(64), self._edge(64)))
            limits = self._edge(26) or 1, self._edge(26), self._edge(26), self._edge(26)
            self.shim.permit_writes(handle, node, start, end, *limits)

    def _pass_on(self, *request: object) -> bool:
        self.passed_on += 1
        return True

    def _check(self, files: list[tuple]) -> None:
        for made in (Buffered(*one) for one in files):
            assert 0 < len(made.name) <= 255, made
            assert made.name not in (b".", b".."), made
            assert made.mode < 0o2000, made
            assert made.parent_node in _NODES, made

    def _edge(self, bits: int) -> int:
        return self.rng.choice(_EDGES) & (1 << bits) - 1

    def _time(self) -> tuple[int, int]:
        return self._edge(63), self._edge(32)

    def change_tables(self) -> None:
        """One call of Python's."""
        rng, shim = self.rng, self.shim
        node, name = rng.choice(_NODES), rng.choice(_NAMES[:40])
        self.next_number += 1_000
        calls = (
            lambda: shim.offer(node, True, rng.choice((None, b"", bytes(5_000)))),
            lambda: take_opens(shim, node),
            lambda: load_file(shim, rng.choice(_NODES), name, node, bytes(rng.choice((0, 1, 5_000)))),
            lambda: shim.invalidate([node], (), Part.ALL),
            lambda: shim.invalidate((), [(node, rng.choice((name, None)))], Part.ALL),
            lambda: evict(shim, shim.idle_files(rng.choice((0, 1e6)), rng.choice((0, 1 << 30)))),
            lambda: shim.offer_name(node, name, rng.choice((b"", attributes(rng.choice(_NODES))))),
            lambda: shim.invalidate((), [(node, name)], Part.ALL),
            lambda: shim.invalidate((), [(node, None)], Part.ATTRIBUTES),
            lambda: shim.offer_attributes(node, attributes(node)),
            lambda: shim.offer_bare([node]),
            lambda: shim.offer_single(node, name, rng.choice(_NODES) or 1),
            lambda: shim_driver_shared.offer(shim, node),
            lambda: shim.withdraw_shared(node),
            lambda: shim.invalidate([node], (), Part.XATTRS),
            lambda: shim.create_in(node, [name], -1, -1, b""),
            lambda: shim.create_no_more(node) or shim.create_in(node, [], -1, -1, b"", 9),
            lambda: shim.create_no_more(node) or shim.create_in(node, None, -1, -1, b""),
            lambda: shim.offer_claimed(node, name),
            lambda: shim.may_exist(node, name),
            lambda: shim.create_no_more(node),
            lambda: shim.describe(node, attributes(node)),
            lambda: shim.give_numbers(self.next_number, 1_000),
            lambda: self._check(shim.queue_closed(rng.randrange(2))),
            lambda: shim.end_committed(self._edge(20)) and shim.journal_entries(),
            lambda: self._check(shim.take_buffered(rng.choice((k.ALL, node)), rng.choice((0, 1 << 62)))),
            lambda: shim.keep_names(rng.choice((0.0, 30.0)), 30.0),
            lambda: shim.believe_until(0.0 if rng.random() < 0.05 else FOREVER_S),
            lambda: shim.listen_to(42),
            lambda: shim.entries_sent(1.0),
            lambda: shim.name_age(0, None) < 1 << 31 or shim.expire_names(0.25, rng.random() < 0.5),
            lambda: shim.grant_names(42, node, [name]) and shim.age_names(),
            lambda: shim.name_age(node, rng.choice((name, None))) or shim.threads_with_names(node),
            lambda: shim.pause_names(node, True) or shim.pause_names(node, False),
        )
        rng.choice(calls)()

    def _request(self) -> tuple[int, int, bytes]:
        """Operation, node and body, as a kernel might send them."""
        rng = self.rng
        name, directory, (node, handle) = rng.choice(_NAMES), rng.choice(_NODES), rng.choice(self.handles)
        either, second = rng.choice((node, directory)), struct.pack("=Q", rng.choice(_NODES))
        if rng.random() < 0.05:
            return rng.choice(_OPCODES), either, rng.randbytes(rng.randrange(100))
        if rng.random() < 0.05:
            return rng.choice(
                (
                    (k.RENAME, directory, second + b"old\0" + name + b"\0"),
                    (k.RENAME2, directory, second + bytes(8) + b"old\0" + name + b"\0"),
                    (k.LINK, directory, second + name + b"\0"),
                    (k.MKDIR, directory, bytes(8) + name + b"\0"),
                    (k.MKNOD, directory, bytes(16) + name + b"\0"),
                    (k.SYMLINK, directory, name + b"\0target\0"),
                    (k.UNLINK, directory, name + b"\0"),
                )
            )
        return rng.choice(
            (
                (k.LOOKUP, directory, name + b"\0"),
                (k.CREATE, directory, k.create_body(name)),
                (k.CREATE, directory, k.create_body(b"%d" % rng.getrandbits(32))),
                (k.OPEN, directory, bytes(8)),
                (k.GETATTR, either, bytes(16)),
                (k.SETATTR, node, k.set_body(mode=0o100600, atime=self._time(), mtime=self._time())),
                (k.WRITE, node, k.write_body(handle, rng.choice((0, 0, 9)), bytes(rng.choice((0, 9, 70_000))))),
                (k.READ, node, struct.pack("=QQI20x", handle, self._edge(64), self._edge(32))),
                (rng.choice((k.FLUSH, k.RELEASE)), node, k.close_body(handle)),
                (rng.choice((k.GETXATTR, k.LISTXATTR)), either, bytes(8) + rng.choice(_XATTRS) + b"\0"),
                (IOCTL, directory, bytes(32)),
            )
        )

    def _spoiled(self, body: bytes) -> bytes:
        rng, spoiled = self.rng, bytearray(body)
        at = rng.randrange(min(len(body), 96) + 1)
        match rng.randrange(10):
            case 0:
                del spoiled[at:]
            case 1:
                del spoiled[-1:]
            case 2:
                spoiled[at : at + 1] = rng.randbytes(1)
            case 3:
                spoiled[at & ~3 : (at & ~3) + 4] = struct.pack("=I", self._edge(32))
            case 4:
                spoiled[at & ~7 : (at & ~7) + 8] = struct.pack("=Q", self._edge(64))
        return bytes(spoiled)

    def ask(self, unique: int) -> None:
        opcode, node, body = self._request()
        body, before = self._spoiled(body), self.passed_on
        length = HEADER.size + len(body) if self.rng.random() < 0.9 else self._edge(32)
        self.session.process(HEADER.pack(length, opcode, unique, node, k.OWNER, 100, 42, 0, 0) + body)
        if self.passed_on == before and opcode not in (FORGET, BATCH_FORGET):
            number, error, answer = self.session.answer()
            assert number == unique
            assert not (error and answer)
            self.answered[opcode] += 1
            if opcode in (k.CREATE, k.OPEN):
                made = struct.unpack_from("=Q", answer)[0] if opcode == k.CREATE else node
                self.handles = [*self.handles[-2:], (made, struct.unpack_from("=Q", answer, len(answer) - 16)[0])]
        assert self.passed_on <= before + 1
        assert self.session.silent(), (opcode, body)

    def run(self, count: int) -> None:
        for number in range(1, count + 1):
            if self.rng.random() < 0.2:
                self.change_tables()
            self.ask(2 * number)
        self._check(self.shim.take_buffered(k.ALL))
        self.shim.detach()


if __name__ == "__main__":
    sys.unraisablehook = lambda failure: os.abort()
    fuzzer = Fuzzer(sys.argv[1], int(sys.argv[2]))
    fuzzer.run(int(sys.argv[3]))
    print(json.dumps(fuzzer.answered))
