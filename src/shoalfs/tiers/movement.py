"""Moves the files that a user names, many at a time, and counts what was done."""

import errno
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import as_os_error
from shoalfs.client.tiers import OutageError, Tiers
from shoalfs.fs.data.extent_mover import Control
from shoalfs.mds.messages import OBJECT_STORE, Inode, Pool
from shoalfs.tiers.tree import FoundFile, LinkedFiles, SkippedLinks, files_below

GROUP_FILES: Final = 256  # that move together
GROUP_BYTES: Final = 256 << 20

_ERRORS_KEPT: Final = 10
_RETRY_S: Final = 2.0
_FASTEST_FIRST: Final = ("nvme", "ssd", "", "hdd", OBJECT_STORE)


@dataclass
class MoveResult:
    """What a move has done.

    ``errors``: the first ones, by path. ``failed``: how many files were not moved; ``spared``: how many were left alone
    because they are in use.
    """

    files: int = 0  # of which some bytes moved, or would
    size_bytes: int = 0
    seen: int = 0
    failed: int = 0
    spared: int = 0
    errors: dict[bytes, OSError] = field(default_factory=dict)

    def note(self, path: bytes, outcome: int | OSError) -> None:
        self.seen += 1
        if isinstance(outcome, int):
            self.files += bool(outcome)
            self.size_bytes += outcome
        elif outcome.errno == errno.ETXTBSY:
            self.spared += 1
        elif outcome.errno != errno.ESTALE:  # a file that was removed needs no move
            self.failed += 1
            if len(self.errors) < _ERRORS_KEPT:
                self.errors[path] = outcome


class Movement:
    """Moves all files at and below ``paths`` to ``pool``; None: each to where it is warm (:func:`warm_pool`), and then
    also the files that symlinks there lead to. Methods raise OSError."""

    def __init__(self, client: AsyncClient, paths: Sequence[bytes], pool: Pool | None) -> None:
        self._client = client
        self._paths = paths
        self._pool = pool
        self._tiers = Tiers(client.shared, client.user)
        self.all_bytes = 0  # of the files that the last walk has found, wherever they are
        self.skipped_links = SkippedLinks()  # of that walk, if it follows none
        self.broken_links: Sequence[bytes] = ()  # of that walk: symlinks that lead to no file of the cluster

    async def elsewhere(self) -> AsyncIterator[tuple[bytes, int | OSError]]:
        """Each file, and how many of its bytes would move."""
        async for pool, group in self._groups():
            paths: dict[int, bytes] = {inode.ino: path for path, inode in group}
            for ino, outcome in (await self._tiers.bytes_elsewhere(paths, pool)).items():
                yield paths[ino], outcome

    async def move(self, control: Control, retry_s: float, waiting: Callable[[OSError], None]) -> MoveResult:
        """Move the files, and return what was done.

        While servers are unreachable this calls ``waiting`` and retries, for at most ``retry_s``.
        """
        done = MoveResult()

        async def move_group(pool: Pool, left: dict[InodeId, tuple[bytes, Inode]]) -> bool:
            give_up_at = None
            while True:
                outcomes = await self._attempt(left, pool, control)
                give_up_at = give_up_at or trio.current_time() + retry_s
                away = [outcome for outcome in outcomes.values() if isinstance(outcome, OutageError)]
                is_last = not away or trio.current_time() >= give_up_at
                for ino, outcome in outcomes.items():
                    if is_last or not isinstance(outcome, OutageError):
                        done.note(left.pop(InodeId(ino))[0], outcome)
                if is_last:
                    return not away
                waiting(away[0])
                await trio.sleep(_RETRY_S)

        async with aclosing(self._groups()) as groups:
            async for pool, group in groups:
                if self._pool is None:
                    await self._note_use([inode for _, inode in group])
                if not await move_group(pool, {inode.ino: (path, inode) for path, inode in group}):
                    break
        return done

    async def _attempt(
        self, files: Mapping[InodeId, tuple[bytes, Inode]], pool: Pool, control: Control
    ) -> dict[int, int | OSError]:
        refused: dict[int, OSError] = {}
        if pool.media != OBJECT_STORE:
            refused = await self._tiers.assign(
                {ino: path for ino, (path, inode) in files.items() if inode.pool != pool.id}, pool
            )
        allowed: dict[int, bytes] = {ino: path for ino, (path, _) in files.items() if ino not in refused}
        return await self._tiers.move(allowed, pool, control) | refused

    async def _note_use(self, inodes: Sequence[Inode]) -> None:
        """Warming a file up counts as reading it: otherwise a policy or an expiry would take it before the job."""
        access_times = self._client.shared.vfs.attributes.access_times
        if access_times is not None:
            for inode in inodes:
                access_times.read(inode)
            await access_times.send_all()

    async def _groups(self) -> AsyncGenerator[tuple[Pool, list[tuple[bytes, Inode]]]]:
        """Files that move together, also of several directories, and where to."""
        groups: dict[Pool, list[tuple[bytes, Inode]]] = {}
        self.all_bytes = count = size_bytes = 0
        async with aclosing(self._files()) as files:
            async for path, inode, directory in files:
                pool = self._pool or warm_pool(self._client.shared.metadata.map.pools, inode, directory)
                groups.setdefault(pool, []).append((path, inode))
                self.all_bytes += inode.used_bytes
                count, size_bytes = count + 1, size_bytes + inode.used_bytes
                if count >= GROUP_FILES or size_bytes >= GROUP_BYTES:
                    for group in groups.items():
                        yield group
                    groups, count, size_bytes = {}, 0, 0
        for group in groups.items():
            yield group

    def _files(self) -> AsyncGenerator[FoundFile]:
        if self._pool is not None:
            return self._named_files()
        linked = LinkedFiles(self._client)
        self.broken_links = linked.broken
        return linked.below(self._paths)

    async def _named_files(self) -> AsyncGenerator[FoundFile]:
        self.skipped_links = SkippedLinks()
        for top in self._paths:
            async with aclosing(files_below(self._client, top, self.skipped_links.add)) as files:
                async for found in files:
                    yield found


def warm_pool(pools: Sequence[Pool], file: Inode, directory: Inode) -> Pool:
    """The file's own pool, or its directory's if that is of a faster class."""
    both = [pool for inode in (file, directory) for pool in pools if pool.id == inode.pool]
    return min(both, key=lambda pool: _FASTEST_FIRST.index(pool.media), default=pools[0])


async def places(client: AsyncClient, inode: Inode) -> dict[str, int]:
    """How many bytes of a file are in which pool; "metadata" for those of a small one. None of a removed one."""
    try:
        by_pool = await client.shared.files.mover().places(await client.shared.vfs.attributes.getattr(inode.ino))
    except ShoalError as error:
        if error.errno != errno.ESTALE:
            raise as_os_error(error) from error
        return {}
    names = {pool.id: pool.name for pool in client.shared.metadata.map.pools}
    return {names.get(pool, "metadata"): size_bytes for pool, size_bytes in by_pool.items()}
