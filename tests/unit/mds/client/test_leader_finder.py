"""How a client finds the leader: redirects, members that are gone, that send it in circles, or that hang."""

import pytest
import trio

from shoalfs.base.errors import DeadlineExceeded, NotLeader, PeerUnreachable
from shoalfs.mds.client.leader_finder import LeaderFinder, pause_after
from shoalfs.mds.messages import GET_MAP, GetMap
from shoalfs.mds.messages.membership import WHO_LEADS, LeaderIs
from shoalfs.transport.rpc.server import Reply


class Members:
    """A network in which each address answers with what the test says."""

    def __init__(self, answers):
        self.answers = answers
        self.asked = []

    def heard_at(self, address):
        return -float("inf")

    async def call(self, address, method, request, *, timeout_ms):
        await trio.lowlevel.checkpoint()
        self.asked.append(address)
        answer = self.answers[address]
        if isinstance(answer, Exception):
            raise answer
        return answer


async def test_a_hint_is_followed_at_once(autojump_clock):
    members = Members({"a": NotLeader("c"), "b": NotLeader(""), "c": "the answer"})
    assert await LeaderFinder(members, ["a", "b"]).call(GET_MAP, GetMap()) == "the answer"
    assert members.asked == ["a", "c"]
    assert trio.current_time() == pytest.approx(0.0, abs=0.01)


async def test_a_hint_that_names_every_address_is_not_followed(autojump_clock):
    members = Members({"a": NotLeader("tcp:0.0.0.0:7400"), "b": "the answer"})
    assert await LeaderFinder(members, ["a", "b"]).call(GET_MAP, GetMap()) == "the answer"
    assert members.asked == ["a", "b"]


async def test_silent_member_does_not_use_up_the_time_of_a_command(autojump_clock):
    members = Members({"b": NotLeader("c"), "c": "the answer"})
    call = members.call

    async def first_is_silent(address, method, request, *, timeout_ms):
        await trio.sleep(timeout_ms / 1000 if address == "a" else 0.1)
        if address == "a" or timeout_ms < 100:
            raise DeadlineExceeded
        return await call(address, method, request, timeout_ms=timeout_ms)

    members.call = first_is_silent
    assert await LeaderFinder(members, ["a", "b", "c"], 5_000).call(GET_MAP, GetMap()) == "the answer"


async def test_who_is_gone_is_passed_over(autojump_clock):
    members = Members({"a": PeerUnreachable("gone"), "b": "the answer"})
    assert await LeaderFinder(members, ["a", "b"]).call(GET_MAP, GetMap()) == "the answer"
    assert members.asked == ["a", "b"]


async def test_members_that_name_each_other_are_asked_with_pauses(autojump_clock):
    members = Members({"a": NotLeader("b"), "b": NotLeader("a")})
    with pytest.raises(PeerUnreachable, match="no leader"):
        await LeaderFinder(members, ["a", "b"], retry_ms=5_000).call(GET_MAP, GetMap())
    assert len(members.asked) < 200


@pytest.mark.parametrize("order", ["abc", "bca", "cab"])
@pytest.mark.parametrize("retry_ms", [0, 100, 1_000])
async def test_members_that_are_down_do_not_hide_that_there_is_no_leader(autojump_clock, order, retry_ms):
    members = Members({"a": NotLeader(""), "b": PeerUnreachable("refused"), "c": PeerUnreachable("refused")})
    with pytest.raises(PeerUnreachable, match="has no leader"):
        await LeaderFinder(members, list(order), retry_ms).call(GET_MAP, GetMap())


async def test_leader_that_only_this_client_cannot_reach_is_not_called_missing(autojump_clock):
    members = Members({"a": NotLeader("b"), "b": PeerUnreachable("refused")})
    with pytest.raises(PeerUnreachable, match=r"^refused$"):
        await LeaderFinder(members, ["a", "b"], 0).call(GET_MAP, GetMap())


async def test_returning_leader_is_found_soon_with_few_calls(autojump_clock):
    for stalled_s, asked_max in ((1.0, 60), (60.0, 250)):
        began = trio.current_time()
        members = Members({"a": NotLeader(""), "b": PeerUnreachable("gone")})

        async def elect(members=members, stalled_s=stalled_s):
            await trio.sleep(stalled_s)
            members.answers["a"] = "the answer"

        async with trio.open_nursery() as nursery:
            nursery.start_soon(elect)
            assert await LeaderFinder(members, ["a", "b"]).call(GET_MAP, GetMap()) == "the answer"
        # Two members to ask, each after a pause.
        assert trio.current_time() - began <= stalled_s + 2 * pause_after(1.3 * stalled_s)
        assert len(members.asked) < asked_max


class Hosts:
    """Members that answer after a time, or hang; ``drop`` fails what waits, as a closed connection does."""

    def __init__(self, leads: str, slow_s: float = 0.0):
        self.leads = leads
        self.term = 1
        self.slow_s = slow_s  # how long an answer of the leader takes
        self.hung: set[str] = set()
        self.heard: dict[str, float] = {}
        self.asked: list[str] = []
        self.dropped: list[str] = []
        self.broken = {address: trio.Event() for address in ("a", "b", "c", "tcp:a", "tcp:b", "tcp:c")}

    def heard_at(self, address):
        return self.heard.get(address, -float("inf"))

    async def wait_broken(self, address):
        await self.broken[address].wait()

    async def drop(self, address):
        self.dropped.append(address)
        self.broken[address].set()
        self.broken[address] = trio.Event()
        await trio.lowlevel.checkpoint()

    async def call(self, address, method, request, *, timeout_ms):
        self.asked.append(address)
        broken = self.broken[address]
        with trio.move_on_after(timeout_ms / 1000):
            if address in self.hung:
                await broken.wait()
                raise PeerUnreachable(address)
            self.heard[address] = trio.current_time()
            if method is WHO_LEADS:
                return Reply(LeaderIs(self.leads, self.term), memoryview(b""))
            if address != self.leads:
                raise NotLeader(self.leads)
            await trio.sleep(self.slow_s)
            return "the answer"
        raise DeadlineExceeded(address)


async def test_call_to_a_hanging_leader_is_answered_by_the_next_one(nursery, autojump_clock):
    hosts = Hosts(leads="a")
    leader = LeaderFinder(hosts, ["a", "b", "c"])
    nursery.start_soon(leader.watch)
    hosts.hung.add("a")

    async def elect():
        await trio.sleep(5)
        hosts.leads, hosts.term = "c", 2

    nursery.start_soon(elect)
    waiting = [trio.Event() for _ in range(50)]

    async def ask(done):
        assert await leader.call(GET_MAP, GetMap()) == "the answer"
        done.set()

    for done in waiting:
        nursery.start_soon(ask, done)
    with trio.fail_after(5 + 3.5):
        for done in waiting:
            await done.wait()
    assert hosts.dropped == ["a"]


async def test_answer_may_take_longer_than_the_search_for_a_leader(autojump_clock):
    """As a page of fsck's, on a busy machine; but without a leader an operator hears so soon."""
    hosts = Hosts(leads="a", slow_s=20)
    leader = LeaderFinder(hosts, ["a"], retry_ms=5_000)
    assert await leader.call(GET_MAP, GetMap(), 60_000) == "the answer"
    with pytest.raises(DeadlineExceeded):
        await leader.call(GET_MAP, GetMap())
    hosts.leads = ""
    began = trio.current_time()
    with pytest.raises(PeerUnreachable):
        await leader.call(GET_MAP, GetMap(), 60_000)
    assert trio.current_time() - began < 7


async def test_idle_session_notices_a_change_of_leader(nursery, autojump_clock):
    hosts = Hosts(leads="a")
    leader = LeaderFinder(hosts, ["a", "b", "c"])
    nursery.start_soon(leader.watch)
    for leads, hung in (("b", set()), ("c", {"b"})):  # deposed, and stopped
        await trio.sleep(10)
        hosts.leads, hosts.hung, hosts.term = leads, hung, hosts.term + 1
        with trio.fail_after(3.5):
            await leader.wait_doubtful()
        assert leader.address == leads


async def test_an_election_that_is_not_over_moves_nobody(nursery, autojump_clock):
    hosts = Hosts(leads="a")
    leader = LeaderFinder(hosts, ["a", "b", "c"])
    nursery.start_soon(leader.watch)
    hosts.hung.add("a")
    await trio.sleep(20)
    assert (leader.address, hosts.dropped) == ("a", [])


async def test_a_leader_that_is_slow_but_says_other_things_is_not_left(nursery, autojump_clock):
    """As one that is new, and lets mutations wait for leases that the old one gave."""
    hosts = Hosts(leads="b", slow_s=12)
    leader = LeaderFinder(hosts, ["a", "b", "c"])

    async def renew():
        while True:
            await trio.sleep(1)
            hosts.heard["b"] = trio.current_time()

    async def quicken():
        await trio.sleep(15)
        hosts.slow_s = 0

    nursery.start_soon(renew)
    nursery.start_soon(quicken)
    assert await leader.call(GET_MAP, GetMap()) == "the answer"
    assert hosts.asked == ["a", "b", "b", "b"]


async def test_calls_that_meet_the_same_dead_member_move_on_together(nursery, autojump_clock):
    hosts = Hosts(leads="b")
    hosts.hung.add("a")
    leader = LeaderFinder(hosts, ["a", "b", "c"])
    async with trio.open_nursery() as asking:
        for _ in range(5):
            asking.start_soon(leader.call, GET_MAP, GetMap(), 1_000)
        await trio.sleep(1.5)
        assert leader.address == "b"


@pytest.mark.parametrize(("members", "asked_max"), [("abc", 0), ("a", 13)])
async def test_an_idle_client_leaves_the_leader_alone(nursery, autojump_clock, members, asked_max):
    hosts = Hosts(leads="a")
    nursery.start_soon(LeaderFinder(hosts, list(members)).watch)
    await trio.sleep(60)
    assert hosts.asked.count("a") <= asked_max


@pytest.mark.parametrize("task", ["watch", "learn"])
@pytest.mark.parametrize(("members", "hung", "is_asked"), [("abc", "", False), ("abc", "bc", True), ("a", "", True)])
async def test_a_busy_client_learns_of_members_from_followers(nursery, autojump_clock, task, members, hung, is_asked):
    hosts = Hosts(leads="tcp:a")
    hosts.hung.update(f"tcp:{member}" for member in hung)
    nursery.start_soon(getattr(LeaderFinder(hosts, [f"tcp:{member}" for member in members]), task))
    for _ in range(60):
        hosts.heard["tcp:a"] = trio.current_time()
        await trio.sleep(0.5)
    assert set(hosts.asked) == {f"tcp:{member}" for member in members if is_asked or member != "a"}
