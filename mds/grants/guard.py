"""Guard: wraps every method that clients may call, and enforces the grants of restricted clients.

A client can be restricted if its certificate is for the role `client` and no other: with another role its holder could
claim that role in its hello. Each request checks whether grants have changed, so a change holds from the next one
on. Other peers pay one comparison.

The rules read the store, which lacks the steps that mounts have not committed. So a request first waits for those that
could change its rule's decision: a rename on the way to a grant, a chmod where ids are mapped, or the creation of a
file that a handle names.
"""

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, NotAllowed, NotLeader, PosixError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import ENTRY_COMMANDS_MAX
from shoalfs.base.method import AnyMethod
from shoalfs.mds import messages as m
from shoalfs.mds.grants import commands, replies
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.grants.requests import FOR_ALL, RULES, Answered, deciding_inodes, subject_of
from shoalfs.mds.leader.background_plan import Readable
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.model.access import grants
from shoalfs.mds.ops.session.open_session import SESSIONS_MAX
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.rpc.service import Call, Handler, Service

_NOTHING_PROPOSED: Final = m.Mutated(0, ())

Finish = Callable[[Any], Any]
"""Converts a handler's result into the reply that the client receives."""
ReachIn = Callable[[ReadTxn], Reach]


class Guard:
    """Checks each request of a restricted client before its handler runs, and adjusts the reply.

    ``leading`` returns when this node may answer; ``leads`` says whether it may now. ``recall_creator`` returns when
    the file of a handle is stored, if another session has created it.
    """

    def __init__(
        self,
        store: Readable,
        state: LeaderState,
        leading: Callable[[], Awaitable[None]],
        leads: Callable[[], bool],
        recall_creator: Callable[[Call, m.GetAttr], Awaitable[None]],
    ) -> None:
        self._store = store
        self._state = state
        self._sessions = state.sessions
        self._leading = leading
        self._leads = leads
        self._recall_creator = recall_creator
        self._used: dict[SessionId, set[int]] = {}
        self._applied: dict[SessionId, tuple[int, ...] | None] = {}  # as in its last renewal; no keys but those above
        self._known: dict[str, RestrictedClient | None] = {}  # as of ``_changes``
        self._changes = 0

    def install(self, service: Service) -> None:
        """Call it when ``service`` has all methods for clients."""
        for method in [one for one in service.methods.values() if m.CLIENT in one.roles and one not in FOR_ALL]:
            service.replace(method, partial(self._handle, method, service.handlers[method.number]))

    def used_by(self, session: SessionId) -> set[int]:
        """The serials of the grants under which the session may have leases, locks or open files at this leader."""
        return self._used.get(session, set())

    def _handle(
        self, method: AnyMethod, handler: Handler[Any, Any], call: Call, request: Any, payload: memoryview
    ) -> Awaitable[Any]:
        name = call.connection.client_name
        if not name or (self._leads() and self._is_known_unrestricted(name)):
            return handler(call, request, payload)
        return self._handle_checked(method, handler, call, request, payload)

    async def _handle_checked(
        self, method: AnyMethod, handler: Handler[Any, Any], call: Call, request: Any, payload: memoryview
    ) -> Any:
        await self._leading()
        if self._is_known_unrestricted(call.connection.client_name):
            return await handler(call, request, payload)
        if isinstance(request, m.GetAttr) and request.is_by_handle:
            await self._recall_creator(call, request)
            await self._leading()
        elif (subject := subject_of(request)) is not None:
            await self._settle(call, request.session, subject)
        try:
            request, finish = self._admit(method, call, request)
        except PosixError as error:
            if error.errno == errno.ESTALE and (coherence := self._state.coherence) is not None:
                self._sessions.note_late(coherence.recalls.session_on(call.connection))
            raise
        return finish(request.reply if isinstance(request, Answered) else await handler(call, request, payload))

    async def _settle(self, call: Call, session: SessionId, subject: InodeId) -> None:
        """Recall a writer whose uncommitted changes could alter the decision on a request.

        Only a writer that could have changed the decision is recalled. The wait does not depend on the name that is
        asked for, or it would show which names exist. Raises NotLeader.
        """
        coherence = self._state.coherence
        assert coherence is not None, "this node leads"
        if not coherence.must_settle(session, subject, None):
            return
        with self._store.read() as txn:
            restricted = self._restricted(txn, call.connection.client_name)
            deciding = [] if restricted is None else deciding_inodes(Reach(txn, restricted), subject)

        def has_same_writer(ino: InodeId) -> bool:
            return coherence.table.writer(subject) == coherence.table.writer(ino) not in (None, session)

        if not deciding or not (self._sessions.in_grace(session) or any(map(has_same_writer, deciding))):
            return
        if session:
            self._sessions.check(session, call.connection.proved)
        await coherence.settle(session, subject)
        for ino in filter(has_same_writer, deciding):  # the writer is stuck, and may owe a rename
            await coherence.settle(session, ino, None)
        await self._leading()
        if self._state.coherence is not coherence:
            raise NotLeader  # the writers are not known any more

    def _is_known_unrestricted(self, name: str) -> bool:
        rows = self._state.map_rows
        policy = None if rows is None else rows.known_setting(grants.load_policy)
        return policy is not None and policy.changes == self._changes and self._known.get(name, False) is None

    def _restricted(self, txn: ReadTxn, name: str) -> RestrictedClient | None:
        changes = self._state.setting(txn, grants.load_policy).changes
        if changes != self._changes:
            self._known, self._changes = {}, changes
        if name not in self._known:
            held = grants.restrictions(txn, name)
            self._known[name] = None if held is None else RestrictedClient(name, held)
        return self._known[name]

    def _admit(self, method: AnyMethod, call: Call, request: Any) -> tuple[Any, Finish]:
        """The request to carry out, or :class:`Answered`. Raises the refusal."""
        with self._store.read() as txn:
            restricted = self._restricted(txn, call.connection.client_name)
            if restricted is None:
                return request, _same
            if method is not m.MUTATE and method not in RULES:
                raise NotAllowed(f"{method.name} is not allowed for a restricted client")
            session = SessionId(getattr(request, "session", 0))
            if session:
                self._sessions.check(session, call.connection.proved)
            applied = request.grants if method is m.RENEW else self._applied.get(session)
            reach_in = partial(Reach, restricted=restricted, applied=applied)
            reach = reach_in(txn)
            if method is m.MUTATE:
                admitted, finish = self._admit_commands(reach, reach_in, request)
            else:
                admitted = RULES[method](reach, request)
                is_unchanged = replies.is_unchanged(restricted.maps_ids, method)
                finish = _same if is_unchanged else partial(self._adjusted, reach_in, method, admitted)
        if session:
            self._note_use(session, reach.used)
            self._applied[session] = applied
        return admitted, finish

    def _note_use(self, session: SessionId, serials: set[int]) -> None:
        if len(self._used) > 2 * SESSIONS_MAX:
            self._used = {one: used for one, used in self._used.items() if self._sessions.knows(one)}
            self._applied = {one: self._applied[one] for one in self._used}
        self._used.setdefault(session, set()).update(serials)

    def _admit_commands(self, reach: Reach, reach_in: ReachIn, request: m.Mutate) -> tuple[Any, Finish]:
        if not 0 < len(request.commands) <= ENTRY_COMMANDS_MAX:
            raise BadMessage(f"1 to {ENTRY_COMMANDS_MAX} commands are allowed in one request")
        admitted = [commands.admitted(reach, request.session, command) for command in request.commands]
        proposed = tuple(one for one in admitted if isinstance(one, m.Command))

        def finish(reply: Any) -> Any:
            with self._store.read() as txn:
                return replies.mutated(reach_in(txn), request, admitted, reply)

        return replace(request, commands=proposed) if proposed else Answered(_NOTHING_PROPOSED), finish

    def _adjusted(self, reach_in: ReachIn, method: AnyMethod, request: Any, result: Any) -> Any:
        reply, payload = result if isinstance(result, tuple) else (result, b"")
        if isinstance(request, Answered) and not isinstance(reply, m.LookedUp | m.Listing | m.FoundMany):
            return result  # it has no inode of a grant
        with self._store.read() as txn:
            return replies.adjusted(reach_in(txn), method, request, reply), payload


def _same(result: Any) -> Any:
    return result
