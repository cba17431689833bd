"""Finds the leader among the members, repeats calls there, and notices a leader that hangs.

A killed leader breaks its connections, and a deposed one says so. One that is stopped, or whose machine is, does
neither: requests would wait for their whole timeout, while the others have long elected another leader. So
:meth:`LeaderFinder.watch` checks once a second whether anything arrived from the leader. If not, it asks another
member who leads, because a thousand idle clients would take much of the leader's time. Unless that one names the same
leader, it asks the leader; without a reply, all other members. If they name another leader, it closes the connection to
the old one, so that all requests that wait there fail at once and are sent to the new one.

After a network cut TCP waits up to as long again before it retransmits, which would cost the session. So
:meth:`LeaderFinder.reconnect_after_cuts` finds out when a silent member can be reached again, and replaces the
connection.

A client that knew only the leader could not find the next one, so it also asks now and then who the members are.

These replies decide only where a request goes first: a member that does not lead refuses it.
"""

import itertools
import random
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Any, Protocol

import msgspec
import trio

from shoalfs.base.errors import DeadlineExceeded, NotLeader, PeerUnreachable, Retry, ShoalError
from shoalfs.base.method import Method
from shoalfs.mds.client.heard_members import heard_members
from shoalfs.mds.messages.membership import WHO_LEADS, LeaderIs, WhoLeads
from shoalfs.transport.carriers.tcp import is_everywhere
from shoalfs.transport.rpc.server import Reply

RETRY_MS = 120_000  # a call fails after this time without a leader, except on a mount
_ATTEMPT_MS = 10_000
_PAUSE_MIN_S, _PAUSE_MAX_S = 0.02, 1.0
_PAUSE_SHARE = 1 / 8
_POLL_MS = 1_000  # an election takes about as long: before that no member could name another leader
_POLLS_PER_REFRESH = 5
_PROBE_S = 0.5
_PROBES_MAX = 60  # after one silent attempt; they outlast a session
_NO_LEADER = "the metadata service has no leader"


class Members(Protocol):
    """What this module needs of :class:`~shoalfs.transport.rpc.client_pool.Network`."""

    async def call(self, address: str, method: Method[Any, Any], request: Any, *, timeout_ms: int) -> Reply[Any]: ...

    async def wait_broken(self, address: str) -> None: ...

    async def drop(self, address: str) -> None: ...

    async def is_reachable(self, address: str) -> bool: ...

    def heard_at(self, address: str) -> float: ...


def pause_after(stalled_s: float) -> float:
    """How long a caller waits that has found no leader for ``stalled_s``: a share of that time. So it returns at most
    that much later than it could have, and a long stall costs few requests."""
    return min(_PAUSE_MAX_S, max(_PAUSE_MIN_S, stalled_s * _PAUSE_SHARE))


class LeaderFinder:
    """Knows nothing of sessions. ``addresses`` must not be empty; redirects add further members."""

    def __init__(
        self,
        network: Members,
        addresses: Sequence[str],
        retry_ms: float = RETRY_MS,
        on_failure: Callable[[ShoalError], None] = lambda error: None,
    ) -> None:
        """Begin with the first of ``addresses``.

        ``on_failure`` is called for each attempt that failed and is repeated.
        """
        assert addresses
        self._on_failure = on_failure
        self.network = network
        self._addresses = list(addresses)
        self._at = 0
        self.address = addresses[0]  # the member that gets the next request
        self._moved = trio.Event()  # set when requests go to another member; then there is a new one
        self.retry_ms = retry_ms
        self._contact_at = self._reconnected_at = -inf
        self._on_silence: Callable[[str], None] = lambda address: None

    async def wait_doubtful(self) -> None:
        """Return when this client may have to report its state again: requests go to another member now, or the
        connection has ended."""
        async with trio.open_nursery() as nursery:

            async def wait(happens: Any, *arguments: str) -> None:
                await happens(*arguments)
                nursery.cancel_scope.cancel()

            nursery.start_soon(wait, self._moved.wait)
            nursery.start_soon(wait, self.network.wait_broken, self.address)

    def add(self, addresses: Iterable[str]) -> None:
        """Try these members, too."""
        self._addresses += [one for one in addresses if one not in self._addresses]

    def note_contact(self) -> None:
        """A leader has renewed the session. Calls that it has not answered are waiting for other clients."""
        self._contact_at = trio.current_time()

    async def call[Q: msgspec.Struct, A: msgspec.Struct](
        self, method: Method[Q, A], request: Q, attempt_ms: int | None = None
    ) -> Reply[A]:
        """Send a request to the leader. Repeat it while there is none, and after ``attempt_ms`` without a reply, until
        ``retry_ms`` is over since the call began, and since :meth:`note_contact`. Each member is asked at least once:
        one that is silent must not use up the time of the others.

        Raises what the service answers, or the last transport error. That of a member which is down does not hide that
        another answers and knows of no leader. Cancelled: a mutation may still be applied.
        """
        began = asked_at = trio.current_time()
        give_up = began + self.retry_ms / 1000
        hints, tried, leaderless = 0, set[str](), set[str]()
        while True:
            asked = self.address
            leaderless.discard(asked)
            left_ms = (give_up - asked_at) * 1000 if asked in tried else self.retry_ms
            timeout_ms = attempt_ms or max(1, int(min(_ATTEMPT_MS, left_ms)))
            try:
                return await self.network.call(asked, method, request, timeout_ms=timeout_ms)
            except NotLeader as error:
                hinted = self._follow(asked, str(error))
                failure: ShoalError = PeerUnreachable(_NO_LEADER)
                if not str(error):
                    leaderless.add(asked)
            except DeadlineExceeded as error:
                # A member that sent other messages since is alive, and has a reason: a new leader waits for old leases
                # to end.
                if self.network.heard_at(asked) < asked_at:
                    self._on_silence(asked)
                    self._pass_over(asked)
                hinted, failure = False, error
            except PeerUnreachable as error:
                hinted = self._pass_over(asked)
                failure = PeerUnreachable(f"{_NO_LEADER}: {error}") if leaderless else error
            except ShoalError as error:
                if error.retry is not Retry.SAME:
                    raise
                hinted, failure = False, error
            give_up = max(give_up, self._contact_at + self.retry_ms / 1000)
            tried.add(asked)
            if trio.current_time() >= give_up and self.address in tried:
                raise failure
            self._on_failure(failure)
            # Two members may each name the other as the leader, so not every hint is followed at once.
            hints = hints + 1 if hinted else 0
            if hints % len(self._addresses) == 0:
                pause_s = pause_after(trio.current_time() - max(began, self._reconnected_at))
                await trio.sleep(pause_s * random.uniform(0.5, 1.0))  # noqa: S311 - spreads retries, no secret
            asked_at = trio.current_time()

    async def ask[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> A:
        """As :meth:`call`, for a reply without a payload."""
        return (await self.call(method, request)).body

    async def reconnect_after_cuts(self) -> None:
        """Replace connections that a cut of the network has left hanging, until cancelled.

        A member that is only slow accepts the first probe, and keeps its connection.
        """
        probed: set[str] = set()

        async def probe(address: str) -> None:
            since = trio.current_time()
            for count in range(_PROBES_MAX):
                is_reachable = False
                with trio.move_on_after(_PROBE_S):
                    is_reachable = await self.network.is_reachable(address)
                    if not is_reachable:
                        await trio.sleep_forever()
                is_silent = self.network.heard_at(address) < since
                if is_reachable and is_silent and count:
                    self._reconnected_at = trio.current_time()
                    await self.network.drop(address)
                if is_reachable or not is_silent:
                    break
            probed.remove(address)

        def begin(address: str) -> None:
            if address not in probed:
                probed.add(address)
                nursery.start_soon(probe, address)

        async with trio.open_nursery() as nursery:
            self._on_silence = begin
            try:
                await trio.sleep_forever()
            finally:
                self._on_silence = lambda address: None

    async def learn(self) -> None:
        """Learn of members that have joined, until cancelled. This is for a client that does not :meth:`watch`."""
        for turn in itertools.count():
            await trio.sleep(_POLLS_PER_REFRESH * _POLL_MS / 1000)
            await self._learn(turn)

    async def _learn(self, turn: int) -> None:
        """Learn the members from another member, if that follows the same leader; else from the leader."""
        address = self.address
        if not address.startswith("tcp:"):  # a group on other carriers does not grow to other machines
            return
        if len(self._addresses) == 1 or not await self._is_confirmed(address, turn):
            await self._who_leads(address)

    async def watch(self) -> None:
        """As :meth:`learn`. Also leave a leader that hangs, and one that was deposed while no request went to it."""
        busy_polls = 0  # an idle client learns from the question below
        idle_polls = 0
        while True:
            await trio.sleep(_POLL_MS / 1000)
            address = self.address
            if trio.current_time() - self.network.heard_at(address) < _POLL_MS / 1000:
                busy_polls += 1
                if busy_polls % _POLLS_PER_REFRESH == 0:
                    await self._learn(busy_polls // _POLLS_PER_REFRESH)
                continue
            idle_polls += 1
            if await self._is_confirmed(address, idle_polls):
                continue
            reply = await self._who_leads(address)
            if reply is not None:
                self._follow(address, reply.address)
            else:
                await self._leave_silent(address)

    async def _is_confirmed(self, leader: str, poll: int) -> bool:
        """Whether the leader need not be asked. Without other members it is asked only to learn of them."""
        others = [address for address in self._addresses if address != leader]
        if not others:
            return poll % _POLLS_PER_REFRESH != 1
        reply = await self._who_leads(others[poll % len(others)])
        return reply is not None and reply.address == leader

    async def _leave_silent(self, silent: str) -> None:
        """Go to the leader that the other members name, if it is not the one that does not respond."""
        replies: list[LeaderIs] = []

        async def ask(address: str) -> None:
            answer = await self._who_leads(address)
            if answer is not None and answer.address:
                replies.append(answer)

        async with trio.open_nursery() as nursery:
            for address in self._addresses:
                if address != silent:
                    nursery.start_soon(ask, address)
        newest = max(replies, key=lambda one: one.term, default=None)
        if newest is not None and newest.address != silent:
            self._follow(silent, newest.address)
            await self.network.drop(silent)

    async def _who_leads(self, address: str) -> LeaderIs | None:
        try:
            reply: Reply[LeaderIs] = await self.network.call(address, WHO_LEADS, WhoLeads(), timeout_ms=_POLL_MS)
        except ShoalError:
            return None
        members = reply.body.members
        if members:
            heard_members().note(members if len(members) > 1 else (address,))
        if len(members) > 1:  # a single one may be known by another address only
            self.add(one for one in members if not is_everywhere(one))
        return reply.body

    def _follow(self, asked: str, hint: str) -> bool:
        """Turn to the leader that the member ``asked`` has named. Returns False if the hint is nothing new."""
        if asked != self.address:
            return True  # another call has followed a newer hint already
        if hint == asked:
            return False
        if not hint or is_everywhere(hint):
            self._pass_over(asked)
            return False
        if hint not in self._addresses:
            self._addresses.append(hint)
        self._go(self._addresses.index(hint))
        return True

    def _pass_over(self, asked: str) -> bool:
        """Turn to the next member, because ``asked`` cannot be used. Returns True if another call has done so already.

        If each of many failed calls went one member further, they would come back to where they were.
        """
        if asked != self.address:
            return True
        self._go((self._at + 1) % len(self._addresses))
        return False

    def _go(self, at: int) -> None:
        if at != self._at:
            self._at, self.address = at, self._addresses[at]
            self._moved.set()
            self._moved = trio.Event()
