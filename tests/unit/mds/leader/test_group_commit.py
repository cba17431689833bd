"""Group commit: what arrives together travels together, in order, within the bounds."""

import errno

import msgspec
import pytest
import trio
import trio.testing

from shoalfs.base.errors import Overloaded, PeerUnreachable, PosixError
from shoalfs.base.ids import SessionId
from shoalfs.base.limits import COMMAND_BYTES_MAX, ENTRY_BYTES_MAX, ENTRY_ITEMS_MAX
from shoalfs.mds.leader.group_commit import ENTRIES_IN_FLIGHT_MAX, REGISTRATIONS_QUEUED_MAX, GroupCommit
from shoalfs.mds.messages import Command, Op, Outcome
from shoalfs.mds.ops.log_entry import decode_entry

SESSION = SessionId(5)


class HeldLog:
    """A replicated log that applies an entry when the test says so; the outcome of a command is its slot."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self.entries: list[list[Command]] = []
        self.stamps: list[int] = []
        self.gate = trio.Semaphore(0)
        self.fail: Exception | None = None

    def begin_proposal(self, entry: bytes, done) -> None:
        decoded = decode_entry(entry)
        self.entries.append([command for _, command in decoded.commands])
        self.stamps.append(decoded.now_ns)
        self._nursery.start_soon(self._apply, len(self.entries), done)

    async def _apply(self, index: int, done) -> None:
        await self.gate.acquire()
        done(self.fail or (index, [Outcome(0, str(command.slot)) for command in self.entries[index - 1]]))


def command(slot: int, size_bytes: int = 1) -> Command:
    return Command(slot, 1, Op.CREATE, msgspec.Raw(msgspec.msgpack.encode(bytes(size_bytes))))


@pytest.fixture
async def held(nursery):
    log = HeldLog(nursery)
    batcher = GroupCommit(log, lambda: 42)
    nursery.start_soon(batcher.run)
    await trio.testing.wait_all_tasks_blocked()
    return log, batcher


async def test_single_operation_is_proposed_at_once(held):
    log, batcher = held
    log.gate.release()
    index, outcomes = await batcher.submit(SESSION, [command(7)])
    assert (index, outcomes[0].text) == (1, "7")
    assert log.stamps == [42]


async def test_registrations_go_one_in_an_entry_and_delay_no_client(held):
    log, batcher = held
    for slot in range(REGISTRATIONS_QUEUED_MAX):
        registration = msgspec.structs.replace(command(slot), op=Op.REGISTER_TARGET)
        batcher.begin(0, [registration], lambda *_: None, pytest.fail)
    with pytest.raises(Overloaded):
        batcher.begin(0, [registration], lambda *_: None, pytest.fail)
    batcher.begin(SESSION, [command(7)], lambda *_: None, pytest.fail)
    for _ in range(REGISTRATIONS_QUEUED_MAX):
        log.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert [c.op for c in log.entries[0]] == [Op.REGISTER_TARGET, Op.CREATE]
    assert [entry[0].slot for entry in log.entries] == list(range(REGISTRATIONS_QUEUED_MAX))


async def test_quick_registrations_share_an_entry_that_a_slow_one_ends(nursery):
    log = HeldLog(nursery)
    batcher = GroupCommit(log, lambda: 42, is_quick=lambda command: command.slot != 20)
    for slot in range(40):
        batcher.begin(0, [msgspec.structs.replace(command(slot), op=Op.REGISTER_TARGET)], lambda *_: None, pytest.fail)
        log.gate.release()
    nursery.start_soon(batcher.run)
    await trio.testing.wait_all_tasks_blocked()
    assert [len(entry) for entry in log.entries] == [16, 5, 16, 3]
    assert [c.slot for entry in log.entries for c in entry] == list(range(40))


async def test_operations_during_a_commit_are_merged_in_order(held, nursery):
    log, batcher = held
    answers = {}

    async def one(slot):
        _, outcomes = await batcher.submit(SESSION, [command(slot)])
        answers[slot] = outcomes[0].text

    for slot in range(10):
        nursery.start_soon(one, slot)
        await trio.testing.wait_all_tasks_blocked()
    assert [len(entry) for entry in log.entries] == [1] * ENTRIES_IN_FLIGHT_MAX
    for _ in range(3):
        log.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert [c.slot for entry in log.entries for c in entry] == list(range(10))
    assert len(log.entries) == ENTRIES_IN_FLIGHT_MAX + 1
    assert answers == {slot: str(slot) for slot in range(10)}


async def test_an_entry_is_bounded_in_commands(held):
    log, batcher = held
    for _ in range(10):
        log.gate.release()
    _, outcomes = await batcher.submit(SESSION, [command(n % 256) for n in range(ENTRY_ITEMS_MAX + 5)])
    assert len(outcomes) == ENTRY_ITEMS_MAX + 5
    assert [len(entry) for entry in log.entries] == [ENTRY_ITEMS_MAX, 5]


async def test_behind_an_oversized_entry_a_place_is_kept(nursery):
    log = HeldLog(nursery)
    batcher = GroupCommit(log, lambda: 42, items_of=lambda one: one.slot)
    nursery.start_soon(batcher.run)
    for session, items in enumerate((1_000, 1_001, 1), 1):
        batcher.begin(session, [command(items)], lambda *_: None, pytest.fail)
        await trio.testing.wait_all_tasks_blocked()
    log.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert log.entries == [[command(1_000)], [command(1)], [command(1_001)]]


async def test_tmpfile_is_reported_before_the_rest_of_its_request(held):
    (log, batcher), reported = held, []
    batcher.on_tmpfile = lambda session, *_: reported.append(session)
    tmpfile = msgspec.structs.replace(command(0), op=Op.TMPFILE)
    batcher.begin(SESSION, [tmpfile, *[command(1)] * ENTRY_ITEMS_MAX], pytest.fail, pytest.fail)
    log.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert reported == [SESSION]


async def test_an_entry_is_bounded_in_bytes(held):
    log, batcher = held
    for _ in range(10):
        log.gate.release()
    size = COMMAND_BYTES_MAX - 200
    await batcher.submit(SESSION, [command(n, size) for n in range(5)])
    assert len(log.entries) > 1
    assert all(sum(len(bytes(c.body)) for c in entry) <= ENTRY_BYTES_MAX for entry in log.entries)


async def test_command_that_is_too_large_is_refused_and_not_queued(held):
    log, batcher = held
    with pytest.raises(PosixError) as caught:
        await batcher.submit(SESSION, [command(1), command(2, COMMAND_BYTES_MAX)])
    assert caught.value.errno == errno.E2BIG
    assert log.entries == []


async def test_too_many_waiting_operations_are_refused(held, monkeypatch, nursery):
    _, batcher = held
    monkeypatch.setattr("shoalfs.mds.leader.group_commit.PROPOSALS_QUEUED_MAX", 2)
    for slot in range(ENTRIES_IN_FLIGHT_MAX + 2):
        nursery.start_soon(batcher.submit, SESSION, [command(slot)])
        await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(Overloaded):
        await batcher.submit(SESSION, [command(9)])


async def test_failed_proposal_fails_its_own_commands_only(held):
    log, batcher = held
    log.fail = PeerUnreachable("leadership was lost")
    log.gate.release()
    with pytest.raises(PeerUnreachable):
        await batcher.submit(SESSION, [command(1)])
    log.fail = None
    log.gate.release()
    _, outcomes = await batcher.submit(SESSION, [command(2)])
    assert outcomes[0].text == "2"


async def test_refused_proposals_leave_room_for_later_ones(held, monkeypatch):
    def refuse(entry, done):
        raise Overloaded("leadership is being handed over")

    log, batcher = held
    with monkeypatch.context() as patch:
        patch.setattr(log, "begin_proposal", refuse)
        for slot in range(ENTRIES_IN_FLIGHT_MAX + 1):
            with pytest.raises(Overloaded):
                await batcher.submit(SESSION, [command(slot)])
    log.gate.release()
    assert (await batcher.submit(SESSION, [command(9)]))[0] == 1


async def test_command_that_an_answer_begins_follows_all_answers_of_that_entry(held):
    log, batcher = held
    answered = []

    def done(index, outcomes):
        if index == 1:
            batcher.begin(SESSION, [command(2 + len(answered))], done, pytest.fail)
        answered.append((index, outcomes[0].text))

    for slot in range(2):
        batcher.begin(SESSION, [command(slot)], done, pytest.fail)
        log.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert answered == [(1, "0"), (1, "1"), (2, "2"), (2, "3")]
