"""Invalidation in the native extension, against its model and against receiver threads; run in a process of its own.

PYTHONPATH=tests python -m harness.native.shim_driver_records SHIM.so ROUNDS
"""

import random
import select
import struct
import sys

from harness.native.compiled_part import CompiledPart
from harness.native.engine_checks import until
from harness.native.shim_session import (
    GETATTR,
    LOOKUP,
    LSEEK,
    NATIVE,
    OPEN,
    READ,
    Buf,
    Session,
    attributes,
    begun,
    load,
    open_body,
)
from shoalfs.fs.native.interface import Part
from shoalfs.mds.messages import Inode

_PARTS = (*Part, Part.ALL)
_MARK = 1  # the number of a reply that stands for a notification of the kernel


def _state(native) -> tuple[list, list]:
    inodes, names = native.copies()
    return sorted((node, parts, attr if parts & Part.ATTRIBUTES else b"") for node, parts, attr, _ in inodes), sorted(
        names
    )


def _random_call(rng: random.Random) -> tuple[str, tuple]:
    node, parent, name = rng.randrange(10, 30), rng.randrange(1, 4), b"%d" % rng.randrange(8)
    inode = Inode(node, 0o100644, 1, 2, 3, 0, 4, 4, 4, 5, 6, 7, version=1, data_version=8)
    nodes = rng.choices(([], [node], [node, parent, node], None), (8, 8, 3, 1))[0]
    names = rng.choices(([], [(parent, name)], [(parent, None), (parent, name)], None), (8, 8, 3, 1))[0]
    return rng.choice(
        (
            ("offer", (node, True, rng.choice((None, b"data")))),
            ("offer_name", (parent, name, rng.choice((b"", attributes(node))))),
            ("offer_attributes", (rng.choice((node, parent)), attributes(node))),
            ("offer_bare", ([node],)),
            ("load", (parent, name, inode, 8, False, True, False, b"data", b"")),
            *[("invalidate", (nodes, names, rng.choice(_PARTS)))] * 3,
        )
    )


def check_against_model(shim, session: Session, rounds: int) -> None:
    """The simulations rely on the model."""
    rng, model, taken = random.Random(3), CompiledPart(), 0
    for step in range(30 * rounds):
        call, arguments = _random_call(rng)
        real, expected = (getattr(native, call)(*arguments) for native in (shim, model))
        if call == "invalidate":
            real, expected, taken = sorted(real), sorted(expected), taken + len(real)
        assert (real, _state(shim)) == (expected, _state(model)), (step, call, arguments)
        if model.open(node := rng.randrange(10, 30)):
            session.ask(OPEN, 2, open_body(), node)
            assert session.answer()[:2] == (2, 0)
        assert shim.count_open() == model.count_open()
    assert taken > rounds
    before = _state(shim)
    for wrong in (([10, "11"], None), (None, [(1, None), 1]), (None, [(1, 2)]), (1, ())):
        try:
            shim.invalidate(*wrong, Part.ALL)
        except TypeError:
            assert _state(shim) == before
        else:
            raise AssertionError(f"taken: {wrong!r}")
    shim.invalidate(None, None, Part.ALL)
    assert (shim.copies(), shim.loaded_bytes(), shim.count_open()) == (([], []), 0, 0)


def check_many_at_once(shim, session: Session) -> None:
    """Another thread frees them, while the same files are loaded again."""
    for _ in range(3):
        for node in range(100, 2_100):
            inode = Inode(node, 0o100644, 1, 2, 3, 0, 4, 4, 4, 5, 6, 7, version=1, data_version=8)
            shim.load(1 + node % 7, b"%d" % node, inode, 8, False, True, False, b"data", b"")
        session.ask(OPEN, 2, open_body(), 1_000)
        assert session.answer()[:2] == (2, 0)
        assert shim.invalidate(None, None, Part.ALL) == [(1_000, 1)]
        assert (shim.copies(), shim.loaded_bytes(), shim.count_open()) == (([], []), 0, 0)


def check_against_receivers(shim, session: Session, rounds: int) -> None:
    """No reply from a record follows its invalidation, no open is lost, and Python gets the kernel's order."""
    rng, passed_on, buf, data = random.Random(5), [], Buf(), bytes(range(100))
    references = sys.getrefcount(data)
    shim.install(
        lambda *request: passed_on.append(request[1]) or True, bytes([LOOKUP, GETATTR, OPEN, READ, LSEEK]), 0, 0
    )
    shim.use_threads(8)
    kinds = [(LOOKUP, b"f\0", 1), (GETATTR, b"", 9), (OPEN, open_body(), 9), (LSEEK, b"", 9)]
    kinds.append((READ, struct.pack("=QQI20x", NATIVE, 0, 100), 9))

    def has_passed_on(count: int) -> bool:
        while shim.serve(8) == 1 and session.receive(buf) > 0:
            session.process_received(buf)
        assert session.silent(), "a reply has followed the invalidation"
        return len(passed_on) == count

    for round_ in range(rounds):
        nodes = range(9, 2_000 if round_ % 10 == 0 else 10)  # so many are not disabled under the lock
        shim.offer_bare(nodes)
        shim.offer_name(1, b"f", attributes(9))
        shim.offer(9, True, data)
        for _ in range(70):  # so that the threads receive
            session.send(GETATTR, 2, b"", 9)
            shim.serve(1)
            session.answer()
        sent = {unique: rng.choice(kinds) for unique in range(10, 90, 2)}
        for unique, (opcode, body, node) in sent.items():
            session.send(opcode, unique, body, node)
        select.select([session.kernel], [], [], 0.01)  # until the threads are at work
        opens = dict(shim.invalidate(nodes, (), Part.ALL)).get(9, 0)
        shim.reply(_MARK, 0, b"")
        assert sys.getrefcount(data) == references
        answered = [sent.pop(unique)[0] for unique in iter(lambda: session.answer()[0], _MARK)]
        assert answered.count(OPEN) == opens
        until(lambda sent=sent: has_passed_on(len(sent)))
        assert passed_on == [*sent]
        passed_on.clear()


def main(path: str, rounds: int) -> None:
    shim, library = load(path)
    session = begun(shim, library, lambda *request: True)
    session.kernel.settimeout(60)
    check_against_model(shim, session, rounds)
    check_many_at_once(shim, session)
    check_against_receivers(shim, session, rounds)
    shim.detach()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
    print("passed")
