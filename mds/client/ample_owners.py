"""AmpleOwners: the users and groups for which a mount may create files without asking the leader.

Such a file cannot be refused later, so its owner and group must be far from their limits. The leader says whether they
are in each reply that has made something for them (`mds/leader/quota_leases.py`). So an owner's first file is created
by the leader, and all of them near a limit; other users of the mount notice nothing.
"""

from collections.abc import Callable, Set
from typing import Final

from msgspec.structs import replace

from shoalfs.base.method import Method
from shoalfs.mds.client.id_mapping import IdMapping
from shoalfs.mds.client.request_batcher import Caller
from shoalfs.mds.messages import Account, AccountKind, Mutate, Mutated
from shoalfs.transport.rpc.server import Reply

OWNERS_MAX: Final = 512  # of users, and of groups

Watcher = Callable[[tuple[Set[int], Set[int]] | None], None]
"""Gets the users and the groups whenever they change; None: all."""


class AmpleOwners:
    """Sends mutations to ``leader``, and learns from the replies. All ids are as this machine sees them."""

    def __init__(self, leader: Caller, ids: IdMapping) -> None:
        self._watcher: Watcher = lambda ids: None
        self._leader = leader
        self._ids = ids
        self._are_limited = False
        self._users: dict[int, None] = {}  # the one that was reported last comes last
        self._groups: dict[int, None] = {}

    def has(self, uid: int, gid: int) -> bool:
        return not self._are_limited or (uid in self._users and gid in self._groups)

    def watch(self, watcher: Watcher) -> None:
        """The watcher begins by assuming that all owners have room."""
        self._watcher = watcher
        if self._are_limited:
            self._announce()

    def limit(self, are_limited: bool) -> None:
        """Note whether any user or group may have a quota."""
        if are_limited != self._are_limited:
            self._are_limited = are_limited
            self._announce()

    def forget(self) -> None:
        """A quota was set, which may be that of any owner."""
        self._users.clear()
        self._groups.clear()
        self._are_limited = True
        self._announce()

    def _announce(self) -> None:
        self._watcher((self._users.keys(), self._groups.keys()) if self._are_limited else None)

    async def call(self, method: Method[Mutate, Mutated], request: Mutate) -> Reply[Mutated]:
        reply = await self._leader.call(method, replace(request, heeds_owners=True))
        if any([self._learn(*owner) for owner in reply.body.owners]):  # noqa: C419 - all have to be learnt
            self._announce()
        return reply

    def _learn(self, account: Account, is_ample: bool) -> bool:
        """Returns whether that is news."""
        known = self._users if account.kind is AccountKind.USER else self._groups
        is_news = not (is_ample or self._are_limited)  # the next renewal would tell
        self._are_limited |= is_news
        for number in self._ids.shown_owner(account):
            is_news |= is_ample != (number in known)
            known.pop(number, None)
            if is_ample:
                known[number] = None
        while len(known) > OWNERS_MAX:
            del known[next(iter(known))]
        return is_news
