"""Takes, lists and removes snapshots of directories, and sets their schedules, as an operator."""

import errno
import secrets
from collections.abc import AsyncIterator
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import NotAllowed, PosixError, from_wire
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message, Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder

_PAGE_MS: Final = 60_000  # megabytes, over a link between two sites


class DifferencePages(AsyncIterator[tuple[m.Difference, ...]]):
    """The leader remembers nothing between two pages, so its successor can go on."""

    def __init__(self, leader: LeaderFinder, comparison: m.Comparison) -> None:
        self._leader = leader
        self._left = comparison

    async def __anext__(self) -> tuple[m.Difference, ...]:
        while self._left.after is not None or self._left.unlisted:
            held, sent = self._left.unlisted[: -m.UNLISTED_MAX], self._left.unlisted[-m.UNLISTED_MAX :]
            page = (await self._leader.call(m.COMPARE_SNAPSHOTS, replace(self._left, unlisted=sent), _PAGE_MS)).body
            self._left = replace(page.left, unlisted=held + page.left.unlisted)
            if page.items:
                return page.items
        raise StopAsyncIteration


class SnapshotClient:
    """Paths are from the root of the filesystem, without symlinks. All methods raise ShoalError."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader

    async def directory(self, path: bytes) -> InodeId:
        return (await self._leader.call(m.RESOLVE, m.ResolvePath(path))).body.inode.ino

    async def take(self, path: bytes, name: str, *, is_for_backup: bool = False, mirror: str = "") -> m.Snapshot:
        """Take a snapshot of a directory, and return when it is durable. Raises EEXIST if the name is in use.

        ``mirror``: the id of the mirror for which it is. It then holds scratch directories, and can be compared.
        """
        root, token = await self.directory(path), secrets.token_bytes(16)
        request = m.CreateSnapshot(name, root, path, token, is_for_backup, mirror=mirror)
        made = (await self._leader.call(m.TAKE_SNAPSHOT, request, m.TAKE_MS + 5_000)).body
        if made.mirror != mirror:  # a leader of the previous release has skipped the field
            await self.remove(made)
            raise PosixError(errno.EOPNOTSUPP, m.UPGRADE_FOR_MIRRORS)
        return made

    async def of_mirror(self, mirror: str) -> list[m.Snapshot]:
        return [one for one in (await self.all(mirror)).snapshots if one.mirror == mirror]

    async def caches(self, snapshot: m.Snapshot) -> list[bytes]:
        """Return the paths, from its root, of the caches whose contents a mirror's snapshot leaves out."""
        paths: tuple[bytes, ...] | None = None if snapshot.caches else ()
        while paths is None:
            paths = (await self._leader.call(m.LIST_CACHES, m.ListCaches(snapshot.generation))).body.paths
        return list(paths)

    def differences(self, old: m.Snapshot | None, new: m.Snapshot) -> DifferencePages:
        """Iterate over the inodes that differ between two mirrors' snapshots of one directory, in pages. ``old`` is
        the earlier one, or None for an empty tree. Raises ESTALE once one of them is removed."""
        return DifferencePages(self._leader, m.Comparison(0 if old is None else old.generation, new.generation))

    async def all(self, mirror: str = "") -> m.SnapshotListing:
        """List all snapshots, also those that backups are reading; with ``mirror``, at least all of that."""
        found: list[m.Snapshot] = []
        while True:
            request = m.ListSnapshots(found[-1].generation if found else 0, mirror)
            page = (await self._leader.call(m.LIST_SNAPSHOTS, request)).body
            found += page.snapshots
            if page.eof:
                return replace(page, snapshots=tuple(found))

    async def remove(self, snapshot: m.Snapshot) -> None:
        """Remove a snapshot; this may be repeated. The leader frees its space afterwards."""
        await self._mutate(m.Op.REMOVE_SNAPSHOT, m.RemoveSnapshot(snapshot.generation))

    async def schedules(self) -> tuple[m.ScheduleStatus, ...]:
        return (await self._leader.call(m.LIST_SCHEDULES, Nothing())).body.schedules

    async def set_schedule(self, schedule: m.Schedule) -> None:
        await self._mutate(m.Op.SET_SCHEDULE, schedule)

    async def set_user_rules(self, rules: m.UserRules) -> None:
        try:
            await self._mutate(m.Op.SET_USER_SNAPSHOTS, rules)
        except NotAllowed as error:  # an operator has listed the rules before
            raise PosixError(errno.EOPNOTSUPP, m.UPGRADE_FOR_USERS) from error

    async def note_backup(self, backup: m.OffSiteBackup) -> None:
        await self._mutate(m.Op.NOTE_BACKUP, backup)

    async def _mutate(self, op: m.Op, request: Message) -> None:
        (outcome,) = (await self._leader.call(m.MUTATE, m.without_session(op, request))).body.outcomes
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
