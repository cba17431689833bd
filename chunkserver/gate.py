"""Gate: lets a restricted client use only the chunks for which it shows a permit (base/permit.py).

The leader knows which names are restricted, and has the key. The gate asks it every second, and again before it
refuses, so a new grant holds at once. It also asks again after a change, which confirms it: the command that withdraws
a grant waits for that. While no leader answers, the last rules received stay in force. Until the first answer no client
that may be restricted is served.

A restricted client gets no descriptors of segments, because segments contain the chunks of all clients. The first
server of a chain checks for the others.

The rules also name the networks in which chunks may travel in the clear, though never those of a restricted client.

In a further filesystem, a client without a record of grants also needs to be unrestricted in the first.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import zip_longest
from typing import Any, Final

import trio

from shoalfs.base import permit
from shoalfs.base.errors import NotAllowed, ShoalError, TargetDown
from shoalfs.base.filesystems import Filesystems
from shoalfs.base.ids import ChunkId
from shoalfs.base.method import AnyMethod
from shoalfs.chunkserver.client.cache_messages import CHECK_READER, CheckReader, ReaderChecked
from shoalfs.chunkserver.client.messages import GET, GET_MANY, PUT, PUT_CHAIN, PUT_MANY, SYNC
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import CLIENT
from shoalfs.mds.messages.grants import GET_CHUNK_RULES, ChunkRules, GetChunkRules
from shoalfs.mds.messages.roster import REVOCATION_MS
from shoalfs.transport.rpc.service import Call, Handler, Service

log: Final = logging.getLogger("shoal.chunkserver.gate")

_PAUSE_S: Final = 0.02  # between two questions to the leader, however many requests are refused
_WAIT_S: Final = 2.0  # of a request for the leader's answer


def _one(request: Any) -> Iterable[tuple[ChunkId, bytes]]:
    return ((request.chunk, request.permit),)


def _several(request: Any) -> Iterable[tuple[ChunkId, bytes]]:
    return zip_longest(request.chunks, request.permits[: len(request.chunks)], fillvalue=b"")  # type: ignore[arg-type]


SHOWN: Final[dict[AnyMethod, Callable[[Any], Iterable[tuple[ChunkId, bytes]]]]] = {
    GET: _one,
    PUT: _one,
    PUT_CHAIN: _one,
    GET_MANY: _several,
    SYNC: _several,
    PUT_MANY: lambda request: ((put.chunk, put.permit) for put in request.puts),
}
"""The methods that a restricted client may call, and the chunks of a request with their permits."""
_WRITING: Final = frozenset({PUT, PUT_CHAIN, PUT_MANY})


class Gate:
    """Create it when ``service`` has all its methods. :meth:`run` must be running. ``on_change`` is called
    when there are new rules, before they are confirmed."""

    def __init__(self, leader: LeaderFinder, service: Service) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self._leader = leader
        self._service = service
        self._rules: ChunkRules | None = None
        self._first: Filesystems | None = None  # in a further filesystem
        self._is_wanted = trio.Event()
        self._next_answer = trio.Event()  # to a question that is not sent yet
        service.cleartext.is_restricted = lambda name: self.restriction(name) is not None
        for method in [one for one in service.methods.values() if CLIENT in one.roles]:
            service.replace(method, partial(self._handle, method, service.handlers[method.number]))
        service.add(CHECK_READER, self._check_reader)  # for restricted clients too: it gives no bytes and no permit

    async def run(self) -> None:
        """Follow the leader's rules until cancelled."""
        is_failing = False
        while True:
            answered, self._next_answer, self._is_wanted = self._next_answer, trio.Event(), trio.Event()
            try:
                await self._ask()
            except ShoalError as error:
                if not is_failing:
                    log.warning("cannot update the list of restricted clients, trying again: %s", error)
                is_failing = True
            else:
                is_failing = False
            answered.set()
            await trio.sleep(_PAUSE_S)
            with trio.move_on_after(REVOCATION_MS / 1000 - _PAUSE_S):
                await self._is_wanted.wait()

    async def _ask(self) -> None:
        request = GetChunkRules() if self._rules is None else GetChunkRules(self._rules.policy.changes)
        before = self._rules
        if (changed := (await self._leader.call(GET_CHUNK_RULES, request)).body.rules) is not None:
            self._rules = changed
            self._service.cleartext.follow(changed.policy.cleartext_networks)
            self._service.cleartext.review()
            self._is_wanted.set()
        if self._rules is not before:
            self.on_change()
        self._service.require_roles(self._rules is not None and self._rules.policy.is_enforced)

    def follow_first(self, table: Filesystems) -> None:
        """Restrict those clients, too, that the first filesystem does not trust."""
        self._first = table
        self._service.cleartext.review()
        self.on_change()

    def restriction(self, name: str) -> tuple[bytes, Mapping[int, bool]] | None:
        """The key and the serials with which the permits of this client are checked. None: it needs no permits."""
        rules = self._rules
        if rules is None:
            return b"", {}
        is_trusted = not rules.policy.is_enforced and (self._first is None or name in self._first.unrestricted)
        if name not in rules.restricted and (is_trusted or name in rules.unlimited):
            return None
        return rules.policy.key, rules.restricted.get(name, {})

    def _allows(self, method: AnyMethod, name: str, request: Any) -> bool:
        if (restriction := self.restriction(name)) is None:
            return True
        key, serials = restriction
        if not serials:
            return False
        allows = partial(permit.allows, key, name, serials, writes=method in _WRITING)
        return method in SHOWN and all(allows(shown, chunk) for chunk, shown in SHOWN[method](request))

    async def _check_reader(self, call: Call, request: CheckReader, payload: memoryview) -> ReaderChecked:
        service, name = self._service, request.client_name
        if request.proved in service.revoked or (request.lacks_role and service.needs_roles):
            return ReaderChecked(may_read=False)
        if not name or self.restriction(name) is None:
            return ReaderChecked(may_read=True, needs_permits=False)
        return ReaderChecked(may_read=self._allows(GET, name, request))

    async def _handle(
        self, method: AnyMethod, handler: Handler[Any, Any], call: Call, request: Any, payload: memoryview
    ) -> Any:
        name = call.connection.client_name
        if name and not self._allows(method, name, request):
            self._is_wanted.set()
            with trio.move_on_after(_WAIT_S):
                await self._next_answer.wait()
            if self._rules is None:
                raise TargetDown("this chunkserver has not heard from the metadata service yet")
            if not self._allows(method, name, request):
                if self._first is not None and name not in self._first.restricted | self._first.unrestricted:
                    raise TargetDown(f"this chunkserver has not heard yet that {name} has joined")
                self._service.counters["permits_refused"] += 1
                raise NotAllowed(f"{method.name}: {name} is a restricted client, and has no permit for that")
        return await handler(call, request, payload)
