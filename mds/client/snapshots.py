"""Takes, lists and removes snapshots of directories, and sets their schedules, as an operator."""

import secrets

from shoalfs.base.errors import from_wire
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message, Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder


class SnapshotClient:
    """Paths are from the root of the filesystem, without symlinks. All methods raise ShoalError."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader

    async def directory(self, path: bytes) -> InodeId:
        return (await self._leader.call(m.RESOLVE, m.ResolvePath(path))).body.inode.ino

    async def take(self, path: bytes, name: str, *, is_for_backup: bool = False) -> m.TakenSnapshot:
        """Take a snapshot of a directory, and return when it is durable. Raises EEXIST if the name is in use."""
        request = m.CreateSnapshot(name, await self.directory(path), path, secrets.token_bytes(16), is_for_backup)
        return (await self._leader.call(m.TAKE_SNAPSHOT, request, m.TAKE_MS + 5_000)).body

    async def all(self) -> m.SnapshotListing:
        """List all snapshots, also those that backups are reading."""
        found: list[m.Snapshot] = []
        while True:
            request = m.ListSnapshots(found[-1].generation if found else 0)
            page = (await self._leader.call(m.LIST_SNAPSHOTS, request)).body
            found += page.snapshots
            if page.eof:
                return m.SnapshotListing(tuple(found), True, page.held_bytes)

    async def remove(self, snapshot: m.Snapshot) -> None:
        """Remove a snapshot; this may be repeated. The leader frees its space afterwards."""
        await self._mutate(m.Op.REMOVE_SNAPSHOT, m.RemoveSnapshot(snapshot.generation))

    async def schedules(self) -> tuple[m.ScheduleStatus, ...]:
        return (await self._leader.call(m.LIST_SCHEDULES, Nothing())).body.schedules

    async def set_schedule(self, schedule: m.Schedule) -> None:
        await self._mutate(m.Op.SET_SCHEDULE, schedule)

    async def note_backup(self, backup: m.OffSiteBackup) -> None:
        await self._mutate(m.Op.NOTE_BACKUP, backup)

    async def _mutate(self, op: m.Op, request: Message) -> None:
        (outcome,) = (await self._leader.call(m.MUTATE, m.without_session(op, request))).body.outcomes
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
