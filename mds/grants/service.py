"""GrantService: changes and lists grants for operators, tells chunkservers their rules, and installs the guard.

A session may hold leases, locks and open files under a grant, which it would keep without another request. So a change
ends the sessions that have used the grant. Their clients open new ones, under the new terms.
"""

import errno
import logging
import secrets
from typing import Final

import msgspec
import trio

from shoalfs.mds import messages as m
from shoalfs.mds.grants.guard import Guard
from shoalfs.mds.grants.reach import Narrowed, Reach
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.grants import (
    CHANGE_GRANTS,
    GET_CHUNK_RULES,
    LIST_GRANTS,
    PERMIT_KEY_BYTES,
    ChangeGrants,
    ChunkRules,
    ChunkRulesTold,
    GetChunkRules,
    GrantListing,
    Grants,
    GrantsChanged,
    ListGrants,
)
from shoalfs.mds.messages.roster import REVOCATION_MS
from shoalfs.mds.model.access import grants, roster
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Store
from shoalfs.transport.base import certificate
from shoalfs.transport.base.errors import DamagedRecord, PosixError, ShoalError, from_wire
from shoalfs.transport.base.ids import SessionId
from shoalfs.transport.base.limits import LISTING_BYTES_MAX
from shoalfs.transport.rpc.service import Call, Service

log: Final = logging.getLogger("shoal.mds.grants")

_DROP_S: Final = 2.0  # a change waits so long for clients to drop their caches; their sessions are fenced at once


class GrantService:
    """Create it when ``service`` has all methods for clients. :meth:`run` must be running."""

    def __init__(
        self, store: Store, batcher: GroupCommit, state: LeaderState, metadata: MdsService, service: Service
    ) -> None:
        self._store = store
        self._batcher = batcher
        self._state = state
        self._leading = metadata.leading
        self._service = service
        self._turn = trio.Lock()
        self._guard = Guard(store, state.sessions, metadata.leading, metadata.leads)
        self._guard.install(service)
        service.add(CHANGE_GRANTS, self._change)
        service.add(LIST_GRANTS, self._list)
        service.add(GET_CHUNK_RULES, self._chunk_rules)
        self._follow_policy()

    async def run(self) -> None:
        """Follow the policy in the store until cancelled; followers, too."""
        async with trio.open_nursery() as self._evictions:
            while True:
                await trio.sleep(REVOCATION_MS / 1000)
                self._follow_policy()

    def _follow_policy(self) -> None:
        try:
            with self._store.read() as txn:
                self._service.require_roles(grants.load_policy(txn).is_enforced)
        except DamagedRecord as error:
            log.error("cannot read whether roles are enforced, so that stays as it is: %s", error)

    # --- changes -----------------------------------------------------------------------------------------------------

    async def _change(self, call: Call, request: ChangeGrants, payload: memoryview) -> GrantsChanged:
        async with self._turn:
            await self._leading()
            with self._store.read() as txn:
                self._check(txn, request)
                before = {name: grants.narrowing(txn, name) for name in _named(request)}
                begins_to_enforce = bool(request.enforce) and not grants.load_policy(txn).is_enforced
            request = msgspec.structs.replace(request, key=secrets.token_bytes(PERMIT_KEY_BYTES))
            command = m.Command(0, 0, m.Op.CHANGE_GRANTS, msgspec.Raw(msgspec.msgpack.encode(request)))
            with trio.CancelScope(shield=True):  # sessions are ended also if the operator's command is gone
                _, (outcome,) = await self._batcher.submit(SessionId(0), [command])
            if outcome.code:
                raise from_wire(outcome.code, outcome.text)
            ended = [self._end(call, session) for session in self._concerned(before, begins_to_enforce)]
        log.info("%s has changed grants, which ends %d sessions", call.connection, len(ended))
        with trio.move_on_after(_DROP_S):
            for event in ended:
                await event.wait()
        return GrantsChanged(len(ended))

    def _check(self, txn: ReadTxn, request: ChangeGrants) -> None:
        """Raises PosixError for a change that would not hold, or would lock a server or an operator out."""
        connections = [one for one in self._service.accepted if certificate.is_proof(one.proved)]
        if request.enforce and (lacking := {certificate.name_of(one.proved) for one in connections if one.lacks_role}):
            raise PosixError(
                errno.EINVAL,
                f"the certificates of {', '.join(sorted(lacking)[:10])} name no role, and would be refused: first add "
                f"URI:{certificate.ROLE_URI}ROLE to them",
            )
        others = {certificate.name_of(one.proved) for one in connections if not one.client_name}
        others |= {one.name for one in roster.load(txn, 0).members.values() if one.role != "client"}
        if request.allow is not None and request.allow.name in others:
            raise PosixError(
                errno.EINVAL,
                f"the certificate of {request.allow.name} is for more than the role client, so no grant would bind it",
            )

    def _concerned(self, before: dict[str, Grants | None], begins_to_enforce: bool) -> list[SessionId]:
        """The sessions of names that are newly narrowed, and those that have used a grant which is gone, has changed,
        or has a new one inside. ``before``: of the name that has changed."""
        unbound = {one.proved for one in self._service.accepted if not one.client_name}
        found = []
        with self._store.read() as txn:
            after = {name: grants.narrowing(txn, name) for name in before}
            outdated = {name: _outdated(txn, name, before[name], after[name]) for name in before}
            for session, owner in scans.session_owners(txn).items():
                if not owner or owner in unbound or not self._state.sessions.accepts(session):
                    continue
                name = certificate.name_of(owner)
                is_newly_narrowed = name in before and before[name] is None and after[name] is not None
                is_newly_narrowed |= begins_to_enforce and txn.get(keys.grants(name)) is None
                if is_newly_narrowed or outdated.get(name, set()) & self._guard.used_by(session):
                    found.append(session)
        return found

    def _end(self, call: Call, session: SessionId) -> trio.Event:
        """Fence the session. The event: it has ended, or is left to expire."""
        self._state.sessions.condemn(session)
        ended = trio.Event()

        async def evict() -> None:
            try:
                await self._service.handler(m.EVICT)(call, m.EvictSession(session), memoryview(b""))
            except ShoalError as error:
                log.warning("cannot end session %d, whose grant has changed: %s", session, error)
            ended.set()

        self._evictions.start_soon(evict)
        return ended

    # --- reads -------------------------------------------------------------------------------------------------------

    async def _list(self, call: Call, request: ListGrants, payload: memoryview) -> GrantListing:
        await self._leading()
        names: dict[str, Grants] = {}
        size_bytes = 0
        with self._store.read() as txn:
            is_enforced = grants.load_policy(txn).is_enforced
            for name, held in grants.by_name(txn, request.first):
                size_bytes += len(name.encode()) + len(records.GRANTS.encode(held))
                if names and (len(names) >= request.count or size_bytes > LISTING_BYTES_MAX):
                    return GrantListing(names, False, is_enforced)
                names[name] = held
        return GrantListing(names, True, is_enforced)

    async def _chunk_rules(self, call: Call, request: GetChunkRules, payload: memoryview) -> ChunkRulesTold:
        await self._leading()
        with self._store.read() as txn:
            policy = grants.load_policy(txn)
            if policy.changes == request.known:
                return ChunkRulesTold(None)
            rows = dict(grants.by_name(txn))
        narrowed = {
            name: {grant.serial: not grant.read_only for grant in held.grants}
            for name, held in rows.items()
            if not held.are_unlimited
        }
        return ChunkRulesTold(ChunkRules(policy, narrowed, frozenset(rows.keys() - narrowed.keys())))


def _named(request: ChangeGrants) -> set[str]:
    return {change.name for change in (request.allow, request.withdraw) if change is not None}


def _outdated(txn: ReadTxn, name: str, before: Grants | None, after: Grants | None) -> set[int]:
    """The serials of the grants that do not decide as before any more."""
    if before is None or before == after:
        return set()
    after = after or Grants()
    old, new = ({grant.serial for grant in held.grants} for held in (before, after))
    around = Reach(txn, Narrowed(name, before))
    for grant in after.grants:
        if grant.serial not in old:
            around.covering(around.find(grant.root))
    return (old - new) | around.used
