"""Where the bytes of files are: how much lies in which pool, and moving it to another one."""

from collections.abc import Mapping
from functools import partial
from typing import Final

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId, PoolId
from shoalfs.client.errors import as_os_error
from shoalfs.client.paths import Path
from shoalfs.client.shared import Shared
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.data.extent_mover import OUTAGES, Control
from shoalfs.mds.messages import Credentials, Inode, Pool, XattrFlags

_AT_A_TIME: Final = 64


class OutageError(OSError):
    """Servers were unreachable: a retry may succeed."""


class Tiers:
    """Made from a client: ``Tiers(client.shared, client.user)``. All methods raise OSError."""

    def __init__(self, shared: Shared, who: Credentials) -> None:
        self._shared = shared
        self._who = who

    def pool(self, name: str) -> Pool:
        """Return the pool with this name. Raises FileNotFoundError if there is no such pool."""
        for pool in self._shared.metadata.map.pools:
            if pool.name == name:
                return pool
        raise FileNotFoundError(f"there is no pool {name}: see `shoal pool list`")

    async def bytes_elsewhere(self, files: Mapping[int, Path], pool: Pool | None) -> dict[int, int | OSError]:
        """How many bytes of these files, by their inode numbers, :meth:`move` would move."""
        mover = self._shared.files.mover()

        async def count(ino: int) -> int:
            inode = await self._shared.vfs.attributes.getattr(InodeId(ino))
            return await mover.bytes_elsewhere(inode, inode.pool if pool is None else pool.id)

        found = await settle_all([partial(count, ino) for ino in files], _AT_A_TIME)
        return {ino: _result(one, path) for (ino, path), one in zip(files.items(), found, strict=True)}

    async def assign(self, files: Mapping[int, Path], pool: Pool) -> dict[int, OSError]:
        """Make ``pool`` the files' own, to which what is written goes. Returns the errors."""
        change = b"trusted.shoal.pool", pool.name.encode(), int(XattrFlags.KEEP_CTIME)
        calls = [partial(self._shared.vfs.xattrs.set, self._who, InodeId(ino), *change) for ino in files]
        found = zip(files.items(), await settle_all(calls, _AT_A_TIME), strict=True)
        return {ino: _error(one, path) for (ino, path), one in found if isinstance(one, ShoalError)}

    async def move(
        self, files: Mapping[int, Path], pool: Pool | None, control: Control | None = None
    ) -> dict[int, int | OSError]:
        """Move the bytes of these files, by their inode numbers, to ``pool``; None: each to its own, to which what is
        written goes. Returns for each how many bytes were moved, or the error. Programs may use the files meanwhile."""
        found = await settle_all(
            [partial(self._shared.vfs.attributes.getattr, InodeId(ino)) for ino in files], _AT_A_TIME
        )
        outcomes: dict[int, int | ShoalError] = {
            ino: one for ino, one in zip(files, found, strict=True) if isinstance(one, ShoalError)
        }
        by_pool: dict[PoolId, list[Inode]] = {}
        for inode in found:
            if isinstance(inode, Inode):
                by_pool.setdefault(inode.pool if pool is None else pool.id, []).append(inode)
        for number, inodes in by_pool.items():
            try:
                moved = await self._shared.files.mover().move(inodes, number, control or Control())
            except ShoalError as error:
                moved = [error] * len(inodes)
            outcomes |= zip((inode.ino for inode in inodes), moved, strict=True)
        return {ino: _result(outcomes[ino], path) for ino, path in files.items()}


def _result(outcome: int | ShoalError, path: Path) -> int | OSError:
    return _error(outcome, path) if isinstance(outcome, ShoalError) else outcome


def _error(error: ShoalError, path: Path) -> OSError:
    return OutageError(error.errno, str(error), path) if isinstance(error, OUTAGES) else as_os_error(error, path)
