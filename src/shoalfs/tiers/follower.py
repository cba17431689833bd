"""Follower: keeps the index current, from the leader's change feed and from listings, and notices whether programs
read.

The cursor of the feed is older than every listing, and requests are made one after the other. So what changes during a
listing comes again with the feed, and no answer is older than the one before. Listings take no leases.
"""

import errno
import logging
import sqlite3
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import DamagedRecord, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BYTES_MAX, READDIR_ENTRIES_MAX
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import os_errors
from shoalfs.mds import messages as m
from shoalfs.tiers.index import Index, Rules
from shoalfs.tiers.records import Records

log = logging.getLogger("shoal.tiers")


_LISTINGS_IN_A_ROW: Final = 32  # then the feed is read again, before it overflows
_BUSY_S: Final = 3.0  # reports of mounts and targets are younger than this
_QUIET_READS_PER_S: Final = 10


class Follower:
    """Keeps the index of files current.

    For one task at a time. ``now_s``: the time since the epoch. ``rows``: how many names and files were taken in.
    """

    def __init__(self, client: AsyncClient, index: Index, now_s: Callable[[], float]) -> None:
        self.index = index
        self.now_s = now_s
        self.rows = 0
        self._client = client
        self._root_version = 0
        self._busy_until = -float("inf")
        self._own_reads: deque[tuple[float, int]] = deque()  # when, and how many requests

    @property
    def is_busy(self) -> bool:
        """Whether programs have opened files lately, or targets serve clearly more reads than this process sends."""
        return trio.current_time() < self._busy_until

    def reading(self, size_bytes: int) -> None:
        """This process reads a chunk."""
        self._own_reads.append((trio.current_time(), -(-size_bytes // FETCH_BYTES_MAX)))

    async def catch_up(self) -> None:
        """Return when the index has all that was committed before this call. Raises OSError."""
        await self._read_rules()
        if not self.index.rules.policies:
            return
        with os_errors():
            while True:
                await self._read_feed()
                for _ in range(_LISTINGS_IN_A_ROW):
                    unlisted = await in_index(self.index.unlisted)
                    if unlisted is None:
                        return
                    await self._list(InodeId(unlisted[0]), unlisted[1])

    async def _read_rules(self) -> None:
        version = (await self._client.stat("/")).version
        if version != self._root_version:
            records = Records(self._client)
            policies = {policy.ino: policy for policy in await records.policies()}
            rules = Rules(policies, frozenset(pin.ino for pin in await records.pins()))
            if rules != self.index.rules:
                await in_index(self.index.set_rules, rules, self.now_s())
            self._root_version = version

    async def _read_feed(self) -> None:
        while True:
            changes = (await self._client.shared.metadata.read(m.READ_CHANGES, self.index.cursor)).body
            if changes.has_gap:
                log.info("the leader's change feed has a gap: listing all directories again")
            if changes.cursor != self.index.cursor:
                await in_index(self.index.apply, changes, self.now_s())
            self.rows += len(changes.names) + len(changes.files)
            self._note_load(changes)
            if changes.eof:
                return

    def _note_load(self, changes: m.Changes) -> None:
        now = trio.current_time()
        while self._own_reads and self._own_reads[0][0] < now - _BUSY_S:
            self._own_reads.popleft()
        if changes.reads or changes.reads_per_s > _QUIET_READS_PER_S + sum(count for _, count in self._own_reads):
            self._busy_until = now + _BUSY_S

    async def _list(self, directory: InodeId, cookie: int) -> None:
        request = m.ReadDir(self._client.user, directory, cookie, READDIR_ENTRIES_MAX)
        page = m.Listing((), eof=True)
        try:
            page = (await self._client.shared.metadata.read(m.READDIR, request)).body
        except DamagedRecord as error:
            log.warning("policies skip directory %d: %s: see `shoal fsck`", directory, error)
        except PosixError as error:
            if error.errno not in (errno.ESTALE, errno.ENOTDIR):  # it was removed, or it is a pinned file
                raise
        names = [m.NameAt.of(directory, entry.cookie, entry.name, entry.inode) for entry in page.entries]
        self.rows += len(names)
        await in_index(self.index.listed, directory, names, None if page.eof else names[-1].cookie, self.now_s())


async def in_index[*Ts, T](method: Callable[[*Ts], T], *arguments: *Ts) -> T:
    """Call a method of the index in a thread, so that the session is renewed meanwhile. Raises OSError."""
    try:
        return await trio.to_thread.run_sync(method, *arguments)
    except (sqlite3.Error, msgspec.DecodeError) as error:
        what = "make room for ~/.cache/shoalfs, or remove the index there and start again"
        raise OSError(errno.EIO, f"the index of policies: {error}: {what}") from error
