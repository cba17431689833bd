"""A client's mutations share requests, and each gets its own outcome."""

import errno

import msgspec
import pytest
import trio
import trio.testing

from shoalfs.base.errors import PeerUnreachable, PosixError, ShoalError
from shoalfs.base.ids import SessionId
from shoalfs.base.limits import COMMAND_BYTES_MAX, KIB
from shoalfs.mds.client.request_batcher import SHARED_COMMANDS_MAX, SHARED_REQUESTS_MAX, RequestBatcher, would_wait
from shoalfs.mds.messages import MUTATE, Command, Mutate, Mutated, Op, Outcome
from shoalfs.transport.rpc.server import Reply

ONE, OTHER = SessionId(1), SessionId(2)
IN_FLIGHT_MAX = 1 + SHARED_REQUESTS_MAX


class HeldLeader:
    """Answers a request when the test says so; the outcome of a command is its slot."""

    def __init__(self) -> None:
        self.requests: list[Mutate] = []
        self.gate = trio.Semaphore(0)
        self.contended = ()  # slots whose commands wait for another client
        self.fail: PeerUnreachable | None = None

    async def call(self, method, request):
        assert method is MUTATE
        self.requests.append(request)
        if any(command.slot in self.contended for command in request.commands):
            if request.at_once:
                await self.gate.acquire()
                raise PosixError(errno.EWOULDBLOCK)
            await trio.sleep_forever()
        await self.gate.acquire()
        if self.fail is not None:
            raise self.fail
        return Reply(Mutated(1, tuple(Outcome(0, str(command.slot)) for command in request.commands)), memoryview(b""))

    @property
    def sizes(self) -> list[int]:
        return [len(request.commands) for request in self.requests]


def command(slot: int, size_bytes: int = 1) -> Command:
    return Command(slot, 1, Op.CREATE, msgspec.Raw(msgspec.msgpack.encode(bytes(size_bytes))))


@pytest.fixture
async def held(nursery):
    leader = HeldLeader()
    mutations = RequestBatcher(leader)
    nursery.start_soon(mutations.run)
    await trio.testing.wait_all_tasks_blocked()
    return leader, mutations


async def carry_out(mutations, command, session=ONE):
    """One: its slot, which is in its outcome."""
    (result,) = await mutations.carry_out(session, [command])
    if isinstance(result, ShoalError):
        raise result
    return result.outcome.text


async def under_way(nursery, mutations, slots, answers, session=ONE, size_bytes=1):
    """Begin one mutation after the other, each in a task of its own."""

    async def one(slot):
        try:
            answers[slot] = await carry_out(mutations, command(slot, size_bytes), session)
        except PeerUnreachable as error:
            answers[slot] = error

    for slot in slots:
        nursery.start_soon(one, slot)
        await trio.testing.wait_all_tasks_blocked()


async def test_a_lone_mutation_leaves_at_once_and_gets_its_own_outcome(held):
    leader, mutations = held
    leader.gate.release()
    assert await carry_out(mutations, command(7)) == "7"


async def test_what_gathers_shares_the_next_request_in_order(held, nursery):
    leader, mutations = held
    answers = {}
    await under_way(nursery, mutations, range(IN_FLIGHT_MAX + 10), answers)
    assert leader.sizes == [1] * IN_FLIGHT_MAX
    for _ in range(2):  # the first request is its caller's own
        leader.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert leader.sizes == [1] * IN_FLIGHT_MAX + [10]
    slots = [c.slot for c in leader.requests[-1].commands]
    assert slots == list(range(IN_FLIGHT_MAX, IN_FLIGHT_MAX + 10))
    for _ in range(IN_FLIGHT_MAX):
        leader.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert answers == {slot: str(slot) for slot in range(IN_FLIGHT_MAX + 10)}


async def test_a_request_is_bounded_in_commands_and_in_bytes(held, nursery):
    leader, mutations = held
    await under_way(nursery, mutations, range(IN_FLIGHT_MAX), {})
    await under_way(nursery, mutations, range(SHARED_COMMANDS_MAX + 3), {})
    await under_way(nursery, mutations, range(3), {}, size_bytes=100 * KIB)
    for _ in range(1 + 3):
        leader.gate.release()
        await trio.testing.wait_all_tasks_blocked()
    assert leader.sizes[IN_FLIGHT_MAX:] == [SHARED_COMMANDS_MAX, 3 + 2, 1]


async def test_sessions_do_not_share(held, nursery):
    leader, mutations = held
    await under_way(nursery, mutations, range(IN_FLIGHT_MAX), {})
    await under_way(nursery, mutations, [1, 2], {})
    await under_way(nursery, mutations, [3, 4], {}, session=OTHER)
    for _ in range(1 + 2):
        leader.gate.release()
        await trio.testing.wait_all_tasks_blocked()
    assert [r.session for r in leader.requests[IN_FLIGHT_MAX:]] == [ONE, OTHER]


async def test_a_failure_meets_all_who_shared_the_request(held, nursery):
    leader, mutations = held
    answers = {}
    leader.fail = PeerUnreachable("gone")
    await under_way(nursery, mutations, range(IN_FLIGHT_MAX + 2), answers)
    for _ in range(IN_FLIGHT_MAX + 1):
        leader.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert set(answers.values()) == {leader.fail}
    assert len(answers) == IN_FLIGHT_MAX + 2


async def test_who_gives_up_does_not_hold_up_the_others(held, nursery):
    leader, mutations = held
    answers = {}
    await under_way(nursery, mutations, range(IN_FLIGHT_MAX), answers)
    with trio.move_on_after(0.01):
        await carry_out(mutations, command(98))
    await under_way(nursery, mutations, [99], answers)
    for _ in range(IN_FLIGHT_MAX + 1):
        leader.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert answers[99] == "99"


async def test_what_is_too_large_for_an_entry_is_refused_here(held):
    leader, mutations = held
    with pytest.raises(PosixError) as refused:
        await carry_out(mutations, command(1, COMMAND_BYTES_MAX))
    assert refused.value.errno == errno.E2BIG
    assert leader.requests == []


async def test_concurrent_mutations_share_a_request_unless_too_large(held):
    leader, mutations = held
    leader.gate.release()
    commands = [command(1), command(2, COMMAND_BYTES_MAX), command(3)]
    first, second, third = await mutations.carry_out(ONE, commands)
    assert (first.outcome.text, third.outcome.text) == ("1", "3")
    assert isinstance(second, PosixError)
    assert leader.sizes == [2]


async def test_who_gives_up_on_many_is_told_when_they_are_decided(held, nursery):
    leader, mutations = held
    settled = []
    with trio.move_on_after(0.01):
        await mutations.carry_out(ONE, [command(1), command(2)], lambda: settled.append(True))
    assert not settled
    leader.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert settled


@pytest.mark.parametrize(("session", "times"), [(ONE, 2), (SessionId(0), 1)])
async def test_a_lone_command_that_is_given_up_is_repeated_only_in_a_session(held, autojump_clock, session, times):
    leader, mutations = held
    settled = trio.Event()
    with trio.move_on_after(1):
        await mutations.carry_out(session, [command(1)], settled.set)
    await trio.sleep(1)
    assert not settled.is_set()
    leader.gate.release()
    with trio.fail_after(1):
        await settled.wait()
    assert [(request.session, request.commands) for request in leader.requests] == [(session, (command(1),))] * times


async def test_commands_that_wait_for_another_client_hold_up_no_other(held, nursery):
    leader, mutations = held
    leader.contended, answers = range(20), {}
    await under_way(nursery, mutations, range(30), answers)
    for _ in range(30):
        leader.gate.release()
    await trio.testing.wait_all_tasks_blocked()
    assert set(answers) == set(range(20, 30))
    (result,) = await mutations.carry_out(ONE, [command(3)], may_wait=False)
    assert would_wait(result)
