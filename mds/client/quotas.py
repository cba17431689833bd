"""Reads usage, and sets and removes quotas, as an operator. Every call may be repeated."""

import errno
from collections.abc import AsyncIterator

from shoalfs.base.errors import PosixError, from_wire
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder


class QuotaClient:
    """An account is given as such, or as the path of a directory from the root of the filesystem, without symlinks. All
    methods raise ShoalError: PosixError with ENOENT or ENOTDIR for such a path, and with EINVAL for invalid limits."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader

    async def account(self, which: m.Account | bytes) -> m.Account:
        if isinstance(which, m.Account):
            return which
        inode = (await self._leader.call(m.RESOLVE, m.ResolvePath(which))).body.inode
        if not inode.is_dir:
            raise PosixError(errno.ENOTDIR)
        return m.Account(m.AccountKind.DIRECTORY, inode.ino)

    async def get(self, which: m.Account | bytes) -> m.AccountStatus:
        """The usage, and the quota if there is one."""
        request = m.GetUsage(m.ROOT_CREDENTIALS, await self.account(which))
        return (await self._leader.call(m.GET_USAGE, request)).body

    async def set(self, which: m.Account | bytes, limits: m.Limits) -> None:
        """Replace all limits."""
        await self._mutate(m.Op.SET_QUOTA, m.SetQuota(await self.account(which), limits))

    async def remove(self, which: m.Account | bytes) -> None:
        """Remove an account's quota, if it has one."""
        await self._mutate(m.Op.REMOVE_QUOTA, m.RemoveQuota(await self.account(which)))

    async def set_scratch(self, which: m.Account | bytes, *, is_scratch: bool, evict_above_bytes: int = 0) -> None:
        """Make a directory a scratch directory, a cache, or an ordinary one.

        Raises NotAllowed while the cluster's version is too old.
        """
        ino = InodeId((await self.account(which)).id)
        await self._mutate(m.Op.SET_SCRATCH, m.SetScratch(ino, is_scratch, evict_above_bytes))

    async def set_scratch_rule(self, rule: m.ScratchRule) -> None:
        """Raises NotAllowed while the cluster's version is too old."""
        await self._mutate(m.Op.SET_SCRATCH_RULE, rule)

    async def all(self) -> AsyncIterator[m.AccountStatus]:
        """The accounts with a quota: directories, then users, then groups; each default after the others."""
        after = None
        while True:
            page = (await self._leader.call(m.LIST_QUOTAS, m.ListQuotas(after))).body
            for item in page.items:
                yield item
            if (after := page.after) is None:
                return

    async def owners(self, kind: m.AccountKind) -> AsyncIterator[m.AccountStatus]:
        """The users, or the groups, that own something or have a quota of their own, by id."""
        first_id = 0
        while True:
            page = (await self._leader.call(m.LIST_OWNERS, m.ListOwners(kind, first_id))).body
            for item in page.items:
                yield item
            if page.after is None:
                return
            first_id = page.after.id + 1

    async def _mutate(self, op: m.Op, request: Message) -> None:
        (outcome,) = (await self._leader.call(m.MUTATE, m.without_session(op, request))).body.outcomes
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
