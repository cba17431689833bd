"""The checkers of the simulator against histories made by hand: good ones pass, and each kind of lie is seen."""

import errno
import math
import os
import random
from itertools import permutations
from typing import Any

import pytest

from harness.workloads import data_workload
from shoalfs.base.ids import InodeId, NodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.messages.membership import Member
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.raft.membership import founders
from sim.broken import Broken
from sim.hunt import hunt
from sim.raft.calls import Call
from sim.raft.check_exactly_once import check_ids
from sim.raft.check_registers import RegisterCall, check_registers, is_linearizable
from sim.raft.check_store import check_store
from sim.raft.check_witness import check_witness
from sim.raft.checks import Promises, check_log_matching, check_members_step
from sim.raft.machines import fresh_store

ROOT = m.ROOT_CREDENTIALS
TRIO = founders(Member(NodeId(n), f"p{n}", f"c{n}") for n in (1, 2, 3))


# --- registers ----------------------------------------------------------------------------------------------
def write(value: Any, begin: float, end: float = math.inf) -> RegisterCall:
    return RegisterCall(begin, end, True, value)


def read(value: Any, begin: float, end: float) -> RegisterCall:
    return RegisterCall(begin, end, False, value)


GOOD = {
    "one after the other": [write(1, 0, 1), read(1, 2, 3)],
    "before any write": [read(0, 0, 1), write(1, 2, 3)],
    "a read beside a write sees the old": [write(1, 0, 3), read(0, 1, 2)],
    "a read beside a write sees the new": [write(1, 0, 3), read(1, 1, 2)],
    "an unknown write took effect late": [write(1, 0), read(0, 1, 2), read(1, 3, 4)],
    "an unknown write never did": [write(1, 0), read(0, 1, 2), read(0, 3, 4)],
    "two writes in either order": [write(1, 0, 3), write(2, 0, 3), read(1, 4, 5)],
}
BAD = {
    "a stale read": [write(1, 0, 1), read(0, 2, 3)],
    "a lost write": [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)],
    "from nowhere": [write(1, 0, 1), read(7, 2, 3)],
    "back in time": [write(1, 0, 9), read(1, 1, 2), read(0, 3, 4)],
    "an unknown write undone": [write(1, 0), read(1, 1, 2), read(0, 3, 4)],
    "before it was asked for": [read(1, 0, 1), write(1, 2, 3)],
}


@pytest.mark.parametrize("name", GOOD)
def test_a_register_may(name: str) -> None:
    assert is_linearizable(GOOD[name], 0)


@pytest.mark.parametrize("name", BAD)
def test_a_register_may_not(name: str) -> None:
    assert not is_linearizable(BAD[name], 0)


def by_brute_force(calls: list[RegisterCall]) -> bool:
    """All orders of all subsets that leave out nothing but writes of unknown fate."""
    unknown = [c for c in calls if c.answered_at == math.inf]
    for left_out in range(1 << len(unknown)):
        chosen = [c for c in calls if c not in unknown or not left_out >> unknown.index(c) & 1]
        if any(_is_legal(order) for order in permutations(chosen)):
            return True
    return False


def _is_legal(order: tuple[RegisterCall, ...]) -> bool:
    value = 0
    for n, call in enumerate(order):
        if any(later.answered_at < call.called_at for later in order[n + 1 :]):
            return False
        if call.is_write:
            value = call.value
        elif call.value != value:
            return False
    return True


def test_the_search_agrees_with_brute_force() -> None:
    chance = random.Random(1)
    verdicts = []
    for _ in range(400):
        calls = []
        for n in range(chance.randrange(1, 6)):
            begin = chance.uniform(0, 10)
            is_write = chance.random() < 0.5
            end = math.inf if is_write and chance.random() < 0.3 else begin + chance.uniform(0, 6)
            calls.append(RegisterCall(begin, end, is_write, n + 1 if is_write else chance.randrange(4)))
        verdicts.append(is_linearizable(calls, 0))
        assert verdicts[-1] == by_brute_force(calls), calls
    assert 50 < sum(verdicts) < 350


def test_registers_are_taken_out_of_calls() -> None:
    inode = InodeId(2)
    wrote = call(m.Op.SETXATTR, m.SetXattr(ROOT, inode, b"user.r", b"1"), 0, 1, (28, None))
    saw = call(None, m.GetXattr(ROOT, inode, b"user.r"), 2, 3, (0, m.XattrValue(b"1")))
    with pytest.raises(Broken, match="no register"):
        check_registers([wrote, saw])  # the write was refused


# --- the log as witness -------------------------------------------------------------------------------------
def call(op: m.Op | None, request: Any, begin: float, end: float | None, answer: Any, index: int = 0) -> Call:
    return Call(1000, op, request, SessionId(1), 0, 1, begin, end, answer, index)


def logged(*commands: tuple[int, Call]) -> dict[int, tuple[int, int, bytes]]:
    """A log of these calls, one in each entry, under their sessions."""
    return {
        index: (index, 1, encode_entry(index, [(SessionId(session), each.command())]))
        for index, (session, each) in enumerate(commands, 1)
    }


def opening() -> Call:
    opened = m.SessionOpened(SessionId(1), 1, m.ClusterMap(b"", 1, (), (), ()))
    return call(m.Op.OPEN_SESSION, m.OpenSession(b"n" * 16, "c"), 0, 1, (0, opened), 1)


def made(ino: int = 2, size: int = 0) -> m.Created:
    inode = m.Inode(InodeId(ino), 0o100644, 1, 0, 0, 0, size, 0, 0, 0, 0, 0, 1, 1)
    return m.Created(inode, True)


def creation(begin: float = 2, end: float = 3, answer: Any = None, index: int = 2) -> Call:
    request = m.Create(ROOT, InodeId(1), b"a", 0o644, True)
    return call(m.Op.CREATE, request, begin, end, answer or (0, made()), index)


def lookup(answer: Any, begin: float, index: int) -> Call:
    return call(None, m.Lookup(ROOT, InodeId(1), b"a"), begin, begin + 1, answer, index)


def test_a_true_history_passes() -> None:
    first, second = opening(), creation()
    found = (0, m.Entry(made().inode))
    calls = [first, second, lookup(found, 4, 2), lookup((2, None), 1.5, 1)]
    check_witness(calls, logged((0, first), (1, second)))


LIES = {
    "an outcome that the log does not give": [creation(answer=(17, None))],
    "another inode": [creation(answer=(0, made(ino=3)))],
    "acknowledged and not in the log": [creation(index=3)],
    "a read of what is not there yet": [creation(), lookup((0, m.Entry(made().inode)), 4, 1)],
    "a read of the past": [creation(), lookup((2, None), 4, 1)],
    "a read of an entry that does not exist": [creation(), lookup((2, None), 4, 9)],
}


@pytest.mark.parametrize("name", LIES)
def test_a_lie_is_seen(name: str) -> None:
    first = opening()
    with pytest.raises(Broken):
        check_witness([first, *LIES[name]], logged((0, first), (1, creation())))


def test_effects_before_the_call_are_seen() -> None:
    """The log has it before another that was answered before this was asked."""
    first, early = opening(), creation(begin=8, end=9, index=2)
    late = Call(1000, m.Op.MKDIR, m.Mkdir(ROOT, InodeId(1), b"d", 0o755), SessionId(1), 1, 1, 4, 5)
    inode = m.Inode(InodeId(3), 0o040755, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1)
    late.answer, late.index = (0, m.Entry(inode)), 3
    with pytest.raises(Broken, match="after an answer"):
        check_witness([first, early, late], logged((0, first), (1, early), (1, late)))


def test_a_repetition_is_answered_as_the_first() -> None:
    first, second = opening(), creation(index=3)
    log = logged((0, first), (1, second), (1, second))
    check_witness([first, second], log)
    second.answer = (17, None)  # it was carried out again
    with pytest.raises(Broken):
        check_witness([first, second], log)


# --- exactly once -------------------------------------------------------------------------------------------
def append(data: bytes, answer: Any) -> Call:
    request = m.CommitInline(InodeId(2), (m.Patch(0, data),), append=True)
    return call(m.Op.COMMIT_INLINE, request, 0, None if answer is None else 1, answer)


def done(offset: int) -> tuple[int, m.Committed]:
    return 0, m.Committed(made().inode, offset, 1)


A, B = b"0000001;", b"0000002;"


def test_ids_that_are_there_once_pass() -> None:
    check_ids(A + B, [append(A, done(0)), append(B, None)])
    check_ids(A, [append(A, done(0)), append(B, None)])


@pytest.mark.parametrize(
    ("content", "appends"),
    [
        (A + A, [append(A, done(0))]),
        (b"", [append(A, done(0))]),
        (A + B, [append(A, done(0))]),
        (A, [append(A, (5, None))]),
        (A + B, [append(A, done(8)), append(B, done(0))]),
    ],
    ids=["twice", "lost", "from nowhere", "refused and done", "elsewhere"],
)
def test_ids_that_are_wrong(content: bytes, appends: list[Call]) -> None:
    with pytest.raises(Broken):
        check_ids(content, appends)


# --- Raft ---------------------------------------------------------------------------------------------------
class Log:
    def __init__(self, *entries: tuple[bytes, int, int]) -> None:
        self.entries = list(entries)


def test_two_leaders_of_a_term() -> None:
    promises = Promises(TRIO)
    log = Log((b"", 0, 0))
    promises.leads(NodeId(1), 4, log)
    promises.leads(NodeId(2), 5, log)
    with pytest.raises(Broken, match="both lead term 4"):
        promises.leads(NodeId(2), 4, log)


@pytest.mark.parametrize("entries", [[], [(b"a", 1, 1)], [(b"a", 1, 1), (b"x", 2, 2)]], ids=["empty", "short", "other"])
def test_a_leader_that_lacks_what_is_applied(entries: list[tuple[bytes, int, int]]) -> None:
    promises = Promises(TRIO)
    promises.applies(NodeId(1), 0, [(1, 1, b"a"), (2, 1, b"c")], None)
    promises.leads(NodeId(1), 1, Log((b"", 0, 0), (b"a", 1, 1), (b"c", 2, 1)))
    promises.leads(NodeId(1), 2, Log((b"", 2, 1)))
    with pytest.raises(Broken, match="leads term 3 without entry"):
        promises.leads(NodeId(2), 3, Log((b"", 0, 0), *entries))


@pytest.mark.parametrize(
    "entries", [[(1, 1, b"b")], [(2, 1, b"a")], [(1, 1, b"a"), (2, 1, b"a")]], ids=["other", "gap", "twice"]
)
def test_what_is_applied_must_agree(entries: list[tuple[int, int, bytes]]) -> None:
    promises = Promises(TRIO)
    promises.applies(NodeId(1), 0, [(1, 1, b"a"), (2, 1, b"c")], None)
    with pytest.raises(Broken):
        promises.applies(NodeId(2), 0, entries, None)


def test_states_must_agree() -> None:
    promises = Promises(TRIO)
    promises.state_is(NodeId(1), 3, 7)
    promises.state_is(NodeId(2), 3, 7)
    with pytest.raises(Broken, match="another state at 3"):
        promises.state_is(NodeId(3), 3, 8)


def test_logs_must_match() -> None:
    base = (b"", 0, 0)
    same = Log(base, (b"a", 1, 1), (b"b", 2, 2))
    check_log_matching({NodeId(1): same, NodeId(2): Log(base, (b"x", 1, 2)), NodeId(3): Log((b"", 1, 1), (b"b", 2, 2))})
    for other in (Log(base, (b"c", 1, 1)), Log(base, (b"c", 1, 2), (b"b", 2, 2))):
        with pytest.raises(Broken, match="differ"):
            check_log_matching({NodeId(1): same, NodeId(2): other})


def test_members_change_by_one_step() -> None:
    two = founders(Member(NodeId(n), f"p{n}", f"c{n}") for n in (1, 2))
    one = founders([Member(NodeId(1), "p1", "c1")])
    check_members_step({1: TRIO, 2: two, 3: one})
    with pytest.raises(Broken, match="more than one step"):
        check_members_step({1: TRIO, 2: one})


# --- the store ----------------------------------------------------------------------------------------------
def test_a_store_whose_rows_contradict_each_other() -> None:
    store = fresh_store(TRIO)
    check_store(NodeId(1), store)
    with store.write() as txn:
        txn.put(b"O" + (1).to_bytes(8, "big"), b"")
    with pytest.raises(Broken, match="linked-orphan"):
        check_store(NodeId(1), store)


def test_the_digest_follows_the_rows() -> None:
    store, other = fresh_store(TRIO), fresh_store(TRIO)
    assert store.digest == other.digest
    with store.write() as txn:
        txn.put(b"Z1", b"x")
    assert store.digest != other.digest
    with store.write() as txn:
        txn.delete(b"Z1")
    assert store.digest == other.digest


def test_a_read_that_is_cut_short_by_an_error_is_no_end_of_file(monkeypatch):
    """Found by python -m tests.long_runs chaos_data: blocks behind the one that could not be read were taken for zeros,
    hence for lost."""
    answers = iter((b"x" * data_workload.BLOCK, OSError(errno.EIO, "cannot be read"), b"x" * data_workload.BLOCK, b""))

    def pread(fd: int, count: int, offset: int) -> bytes:
        answer = next(answers)
        if isinstance(answer, OSError):
            raise answer
        return answer

    monkeypatch.setattr(os, "pread", pread)
    with pytest.raises(OSError, match="cannot be read"):
        data_workload.blocks(0, 0, 2)
    assert data_workload.blocks(0, 0, 2) == b"x" * data_workload.BLOCK + bytes(data_workload.BLOCK)


# --- looking for planted mistakes -----------------------------------------------------------------------------
def test_mistake_that_no_history_shows_is_reported() -> None:
    tried: list[int] = []

    def history(seed: int, shows: int) -> None:
        tried.append(seed)
        if seed == shows:
            raise Broken("shown")
        raise AssertionError("an error of its own is no find")

    hunt("shown by the first one", lambda seed: history(seed, 3), 5, first=3)
    assert tried == [3]
    tried.clear()
    hunt("shown by another", lambda seed: history(seed, 1), 5, first=3)
    assert tried == [3, 0, 1]
    tried.clear()
    with pytest.raises(pytest.fail.Exception, match="went unnoticed in 5 histories; 5 of them ended by themselves"):
        hunt("shown by none", lambda seed: history(seed, 7), 5, first=3)
    assert sorted(tried) == list(range(5))
