"""GrantService: changes and lists grants for operators, serves the access rules to chunkservers, and installs the
guard.

A session may hold leases, locks and open files under a grant, which it would keep without another request. So a change
ends the sessions that have used the grant, once they have committed (`mds/grants/pausing.py`). Their clients open new
ones, under the new terms.
"""

import errno
import logging
import secrets
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, cast

import msgspec
import trio

from shoalfs.base import certificate, ip_networks
from shoalfs.base.errors import DamagedRecord, PosixError, ShoalError, from_wire
from shoalfs.base.ids import SessionId
from shoalfs.base.limits import LISTING_BYTES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.grants.guard import Guard
from shoalfs.mds.grants.pausing import Pausing
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.leader.state import LeaderState, ShownStore
from shoalfs.mds.messages.grants import (
    CHANGE_GRANTS,
    GET_CHUNK_RULES,
    LIST_GRANTS,
    PERMIT_KEY_BYTES,
    ChangeGrants,
    ChunkRules,
    ChunkRulesReply,
    GetChunkRules,
    GrantListing,
    Grants,
    GrantsChanged,
    ListGrants,
    Urgency,
)
from shoalfs.mds.messages.roster import REVOCATION_MS
from shoalfs.mds.model.access import grants, roster
from shoalfs.mds.ops.access.change_grants import change_grants
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import ReadTxn, Txn
from shoalfs.mds.store.write_batch import WriteBatch
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

if TYPE_CHECKING:
    from shoalfs.transport.rpc.server import Connection

log: Final = logging.getLogger("shoal.mds.grants")

_SPREAD_S: Final = 2.5  # a change waits so long for chunkservers and clients; sessions are fenced at once
_LOOK_S: Final = 0.02
_LOSSES_MAX: Final = 3  # that are named

Concerned = Callable[[ReadTxn], list[SessionId]]
"""Returns the sessions that have to end, given the store after the change."""


class GrantService:
    """Create it when ``service`` has all methods for clients. :meth:`run` must be running."""

    def __init__(
        self, store: LmdbStore, batcher: GroupCommit, state: LeaderState, metadata: MdsService, service: Service
    ) -> None:
        self._store = store
        self._batcher = batcher
        self._state = state
        self._leading = metadata.leading
        self._service = service
        self._turn = trio.Lock()
        self._known_by: dict[Connection, int] = {}  # chunkservers, and the ``changes`` of the rules that they have
        self._guard = Guard(ShownStore(store, state), state, metadata.leading, metadata.leads, metadata.recall_first)
        self._guard.install(service)
        service.add(CHANGE_GRANTS, self._change)
        service.add(LIST_GRANTS, self._list)
        service.add(GET_CHUNK_RULES, self._chunk_rules)
        self._follow_policy()

    async def run(self) -> None:
        """Follow the policy in the store until cancelled; followers, too."""
        async with trio.open_nursery() as self._evictions:
            while True:
                await next_period(REVOCATION_MS / 1000)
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
                before = {name: grants.restrictions(txn, name) for name in _named(request)}
                begins_to_enforce = bool(request.enforce) and not grants.load_policy(txn).is_enforced
            keyed = msgspec.structs.replace(request, key=secrets.token_bytes(PERMIT_KEY_BYTES))
            ended, losses = await self._prepare_and_apply(
                call, keyed, partial(self._concerned, before, begins_to_enforce)
            )
        if (networks := request.cleartext_networks) is None:
            log.info("%s has changed grants, which ends %d sessions", call.connection, len(ended))
        else:
            log.info("%s has allowed cleartext in %s", call.connection, ", ".join(networks) or "no network")
        with self._store.read() as txn:
            keeps_policy = request.enforce is None and request.cleartext_networks is None
            only_adds = keeps_policy and all(_only_adds(txn, *item) for item in before.items())
            changes = 0 if only_adds else grants.load_policy(txn).changes  # chunkservers ask before they refuse
        with trio.move_on_after(_SPREAD_S):
            for event in ended:
                await event.wait()
            while self._behind(changes):  # noqa: ASYNC110 - they ask once a second
                await trio.sleep(_LOOK_S)
        return GrantsChanged(len(ended), self._behind(changes), tuple(losses))

    async def _prepare_and_apply(
        self, call: Call, request: ChangeGrants, concerned: Concerned
    ) -> tuple[list[trio.Event], list[str]]:
        """Returns what :meth:`_apply` does, and the losses. Raises PosixError(EBUSY), too."""
        pausing = Pausing(self._state)
        try:
            while request.urgency is not Urgency.NOW and (more := self._would_end(request, concerned) - pausing.asked):
                await pausing.prepare(more)
                await self._leading()
            losses = _first(pausing.losses())
            if losses and request.urgency is Urgency.HARMLESS:
                raise PosixError(errno.EBUSY, f"nothing was changed, because {'; '.join(losses)}")
            return await self._apply(call, request, concerned), losses
        except ShoalError:
            await pausing.resume()
            raise

    def _would_end(self, request: ChangeGrants, concerned: Concerned) -> set[SessionId]:
        """Try the change in a batch that is never saved, and so allows no range. Raises what the operation does."""
        with self._store.read() as txn:
            trial = WriteBatch(cast("Txn", txn))
            version = records.FORMAT.require(txn, keys.FORMAT).cluster_version
            change_grants(trial, Context(0, SessionId(0), cluster_version=version), request)
            return set(concerned(trial))

    async def _apply(self, call: Call, request: ChangeGrants, concerned: Concerned) -> list[trio.Event]:
        """The ``concerned`` sessions are fenced in the step in which the change is applied, also if this is cancelled.
        Returns what :meth:`_end` does for each. Raises ShoalError."""
        answered = trio.Event()
        ended: list[trio.Event] = []
        errors: list[ShoalError] = []

        def failed(error: ShoalError) -> None:
            errors.append(error)
            answered.set()

        def applied(index: int, outcomes: list[m.Outcome]) -> None:
            try:
                if outcomes[0].code:
                    raise from_wire(outcomes[0].code, outcomes[0].text)
                with self._store.read() as txn:
                    ended.extend(self._end(call, session) for session in concerned(txn))
            except ShoalError as error:
                errors.append(error)
            self._follow_policy()
            answered.set()

        self._batcher.begin(SessionId(0), [m.command_of(m.Op.CHANGE_GRANTS, request)], applied, failed)
        await answered.wait()
        if errors:
            raise errors[0]
        return ended

    def _behind(self, changes: int) -> int:
        return sum(max(known, 0) < changes for one, known in self._known_by.items() if one in self._service.accepted)

    def _check(self, txn: ReadTxn, request: ChangeGrants) -> None:
        """Raise PosixError for a change that would not hold, or would lock a server or an operator out."""
        _check_networks(request.cleartext_networks or ())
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

    def _concerned(self, before: dict[str, Grants | None], begins_to_enforce: bool, txn: ReadTxn) -> list[SessionId]:
        """The sessions of names that are newly restricted, and those that have used a grant that was revoked, has
        changed, or has a new one inside. ``before``: the previous grants of the name that has changed."""
        unbound = {one.proved for one in self._service.accepted if not one.client_name}
        found = []
        after = {name: grants.restrictions(txn, name) for name in before}
        outdated = {name: _outdated(txn, name, before[name], after[name]) for name in before}
        for session, owner in scans.session_owners(self._store.now).items():
            if not owner or owner in unbound or not self._state.sessions.accepts(session):
                continue
            name = certificate.name_of(owner)
            is_newly_restricted = name in before and before[name] is None and after[name] is not None
            is_newly_restricted |= begins_to_enforce and txn.get(keys.grants(name)) is None
            if is_newly_restricted or outdated.get(name, set()) & self._guard.used_by(session):
                found.append(session)
        return found

    def _end(self, call: Call, session: SessionId) -> trio.Event:
        """Fence the session. The event: it has ended, or is left to expire."""
        self._state.sessions.fence(session)
        ended = trio.Event()

        async def evict() -> None:
            try:
                await self._service.handlers[m.EVICT.number](call, m.EvictSession(session), memoryview(b""))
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

    async def _chunk_rules(self, call: Call, request: GetChunkRules, payload: memoryview) -> ChunkRulesReply:
        await self._leading()
        if call.connection not in self._known_by:
            self._known_by = {one: known for one, known in self._known_by.items() if one in self._service.accepted}
        self._known_by[call.connection] = request.known
        with self._store.read() as txn:
            policy = grants.load_policy(txn)
            if policy.changes == request.known:
                return ChunkRulesReply(None)
            rows = dict(grants.by_name(txn))
        restricted = {
            name: {grant.serial: not grant.read_only for grant in held.grants}
            for name, held in rows.items()
            if not held.are_unlimited
        }
        return ChunkRulesReply(ChunkRules(policy, restricted, frozenset(rows.keys() - restricted.keys())))


def _check_networks(networks: ip_networks.Networks) -> None:
    """Raise PosixError unless these networks are valid.

    The operation does not parse them, because releases of Python differ in what they accept.
    """
    try:
        ip_networks.checked(networks)
    except ValueError as error:
        raise PosixError(errno.EINVAL, str(error)) from error


def _first(losses: list[str]) -> list[str]:
    more = len(losses) - _LOSSES_MAX
    return losses if more <= 0 else [*losses[:_LOSSES_MAX], f"so it is with {more} more clients"]


def _named(request: ChangeGrants) -> set[str]:
    return {change.name for change in (request.allow, request.withdraw) if change is not None}


def _only_adds(txn: ReadTxn, name: str, before: Grants | None) -> bool:
    after = grants.restrictions(txn, name)
    return after is None or (before is not None and set(before.grants) < set(after.grants))


def _outdated(txn: ReadTxn, name: str, before: Grants | None, after: Grants | None) -> set[int]:
    """The serials of the grants that do not decide as before any more."""
    if before is None or before == after:
        return set()
    after = after or Grants()
    old, new = ({grant.serial for grant in held.grants} for held in (before, after))
    around = Reach(txn, RestrictedClient(name, before))
    for grant in after.grants:
        if grant.serial not in old:
            around.covering(around.find(grant.root))
    return (old - new) | around.used
