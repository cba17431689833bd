"""Checkpoints: the published directories in one directory, each whole or absent (docs/guide/checkpoints.md).

The steps of publishing, after any of which the process may die and the call be repeated:

1. fsync every file of the staged directory, whichever client wrote it.
2. Mark the directory with its number and its final name. A mark counts only under that name, so a checkpoint that a
   user renames or copies is never removed here.
3. Rename it, and make that durable.
4. Point ``latest`` at the highest number.
5. Rename each checkpoint beyond the last few to a hidden name, and remove it.
"""

import errno
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

import trio

from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each
from shoalfs.client.file import AsyncFile
from shoalfs.host.mount_attributes import WRITTEN

WAIT_S: Final = 30.0  # longer than a session lasts: until then a silent client, or any after a failover, may be writing
STAGED_PREFIX: Final = ".publish-staged-"

_LATEST: Final = "latest"
_OWN_PREFIX: Final = ".publish-"
_REMOVED_PREFIX: Final = ".publish-removed-"
_MARK: Final = "user.shoal.published"
_LISTINGS_MAX: Final = 10
_ASK_AGAIN_S: Final = 0.05


class Published(NamedTuple):
    """What a checkpoint has, and the names of the older ones that were removed."""

    files: int
    size_bytes: int
    removed: list[str]


def check_arguments(name: str, keep: int | None) -> None:
    """Raises ValueError."""
    if keep is not None and keep < 1:
        raise ValueError(f"keep is {keep}: keep at least one checkpoint")
    if name in ("", ".", "..", _LATEST) or name.startswith(_OWN_PREFIX):
        raise ValueError(f"{name!r} cannot be the name of a checkpoint: choose one such as step-100")


class Checkpoints:
    """All methods raise OSError. ``keep`` None: all."""

    def __init__(self, client: AsyncClient, directory: str) -> None:
        self._client = client
        self._directory = directory
        self._path = partial(os.path.join, directory)

    async def newest(self) -> str | None:
        """The name that was published last. After a crash it can be ahead of ``latest``."""
        if not await self._client.exists(self._directory):
            return None
        numbers = await self._numbers() or await self._numbers()  # a listing can miss both names of a rotation
        return max(numbers, key=numbers.__getitem__, default=None)

    async def stage(self, name: str, keep: int | None) -> None:
        """Create the empty directory STAGED_PREFIX + ``name``, and free the space that interrupted saves still take."""
        await self._client.makedirs(self._directory)
        await self._check_free(name)
        async with self._locked():
            for other in await self._subdirectories():
                if other.startswith(STAGED_PREFIX):
                    await self._hide(other)
            await self._rotate(await self._numbers(), keep)
            await self._client.mkdir(self._path(STAGED_PREFIX + name))

    async def publish(
        self, staged: str, name: str, *, keep: int | None, expect_files: int | None, wait_s: float
    ) -> Published:
        client, final = self._client, self._path(name)
        async with self._locked() as lock:
            numbers = await self._numbers()
            is_repeated = name in numbers and not await client.exists(staged)
            if not is_repeated:
                await self._check_free(name)
            files, size_bytes = await self._sync_tree(final if is_repeated else staged, wait_s)
            if not files or expect_files not in (None, files):
                text = f"{files} files instead of {expect_files or 'some'}: publish when all ranks have written"
                raise OSError(errno.ENODATA, text, staged)
            if not is_repeated:
                numbers[name] = max(numbers.values(), default=0) + 1
                await client.set_xattr(staged, _MARK, b"%d %s" % (numbers[name], os.fsencode(name)))
                await client.rename(staged, final, replace=False)
                await lock.sync()
            return Published(files, size_bytes, await self._rotate(await self._numbers(), keep))

    @asynccontextmanager
    async def _locked(self) -> AsyncIterator[AsyncFile]:
        """One publisher at a time. The fsync of any file makes a mount's earlier changes of names durable."""
        path = self._path(_OWN_PREFIX + "lock")
        async with await self._client.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW) as lock, lock.locked():
            yield lock
            await lock.sync()

    async def _check_free(self, name: str) -> None:
        if await self._client.exists(self._path(name)):
            raise OSError(errno.EEXIST, "a checkpoint is never replaced: choose another name", self._path(name))
        with suppress(FileNotFoundError):
            if not (await self._client.stat(self._path(_LATEST), follow_symlinks=False)).is_symlink:
                raise OSError(errno.EEXIST, "this name is needed for a symlink: rename it", self._path(_LATEST))

    async def _sync_tree(self, top: str, wait_s: float) -> tuple[int, int]:
        """Returns the number of regular files, and their size."""
        if not (await self._client.stat(top, follow_symlinks=False)).is_dir:
            raise OSError(errno.ENOTDIR, "only a directory can be published", top)
        sync = partial(self._sync_file, deadline=trio.current_time() + wait_s)
        left, sizes = [top], []
        while left:
            directory = left.pop()
            found = [(os.path.join(directory, one.name), one.status) for one in await self._client.scandir(directory)]
            left += [path for path, status in found if status.is_dir]
            sizes += await do_each(sync, [path for path, status in found if status.is_file])
        return len(sizes), sum(sizes)

    async def _sync_file(self, path: str, deadline: float) -> int:
        try:
            while await self._client.get_xattr(path, WRITTEN.decode()) != b"false":
                if trio.current_time() >= deadline:
                    raise OSError(errno.EBUSY, "still open for writing: publish when all ranks have closed it", path)
                await trio.sleep(_ASK_AGAIN_S)
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP:  # its fsync would not cover the writes of other mounts either
                raise OSError(error.errno, "the mount runs an older release: mount it again", path) from None
            raise
        async with await self._client.open(path) as file:
            await file.sync()
            return (await file.status()).size_bytes

    async def _subdirectories(self) -> list[str]:
        return [entry.name for entry in await self._client.scandir(self._directory) if entry.status.is_dir]

    async def _numbers(self) -> dict[str, int]:
        """If a directory vanishes meanwhile, there may be a newer checkpoint."""
        for _ in range(_LISTINGS_MAX):
            with suppress(FileNotFoundError):
                return await self._listed_numbers()
        return await self._listed_numbers()

    async def _listed_numbers(self) -> dict[str, int]:
        names = [name for name in await self._subdirectories() if not name.startswith(_OWN_PREFIX)]
        return {name: number for name, number in zip(names, await do_each(self._number, names), strict=True) if number}

    async def _number(self, name: str) -> int:
        """0: it is no checkpoint."""
        if _MARK not in await self._client.list_xattrs(self._path(name)):  # which needs no permission
            return 0
        number, _, marked = (await self._client.get_xattr(self._path(name), _MARK)).partition(b" ")
        return int(number) if number.isdigit() and len(number) < 20 and marked == os.fsencode(name) else 0

    async def _rotate(self, numbers: dict[str, int], keep: int | None) -> list[str]:
        """Steps 4 and 5. Returns the names of the checkpoints that it has removed."""
        with suppress(OSError):  # it is raised below, when `latest` has moved
            await self._remove_hidden()  # a full quota has no room for the symlink
        names = sorted(numbers, key=numbers.__getitem__)
        if names:
            link = self._path(_OWN_PREFIX + _LATEST)
            with suppress(FileNotFoundError):
                await self._client.unlink(link)
            await self._client.symlink(names[-1], link)
            await self._client.rename(link, self._path(_LATEST))
        old = names[:-keep] if keep else []
        for name in old:
            await self._hide(name)
        await self._remove_hidden()
        return old

    async def _hide(self, name: str) -> None:
        await self._client.rename(self._path(name), self._path(f"{_REMOVED_PREFIX}{name[:40]}-{secrets.token_hex(4)}"))

    async def _remove_hidden(self) -> None:
        for name in await self._subdirectories():
            if name.startswith(_REMOVED_PREFIX):
                await self._remove(self._path(name))

    async def _remove(self, top: str) -> None:
        try:
            await self._client.remove_tree(top)
        except PermissionError:  # it may have read-only directories
            for directory in [directory async for directory, _ in self._client.walk(top)]:
                await self._client.chmod(directory, 0o700)
            await self._client.remove_tree(top)
