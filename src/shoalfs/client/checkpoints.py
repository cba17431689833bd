"""Checkpoints: the published directories in one directory, each whole or absent (docs/guide/checkpoints.md).

The steps of publishing, after any of which the process may die and the call be repeated:

1. fsync every file of the staged directory, whichever client wrote it, and check that its chunks exist.
2. Write its manifest, and mark the directory. Both have its number and its final name, and count only under that name,
   so a checkpoint that a user renames is never removed here. Release 0.3.0 writes and reads only the mark.
3. Rename it, and make that durable.
4. Check that the checkpoint with the highest number is complete, and point ``latest`` at it.
5. Rename each checkpoint beyond the last few to a hidden name, and remove it. The trash keeps it under its own name
   (`base/removed_names.py`), and with an attribute by which no save removes it again once it is restored.
6. List the remaining names in the lock file. A copy takes this file early, whether it goes by name or by age, so it
   identifies a checkpoint whose manifest has not arrived.
"""

import errno
import os
import secrets
import stat
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

import trio

from shoalfs.base.limits import MIB
from shoalfs.base.removed_names import REMOVED_PREFIX, hidden_name
from shoalfs.client import checkpoint_manifest as manifests
from shoalfs.client.checkpoint_manifest import MARK, IncompleteCheckpoint, ListedFile, Manifest
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each
from shoalfs.client.file import AsyncFile
from shoalfs.client.temporary_names import is_temporary_name
from shoalfs.host.mount_attributes import WRITTEN

WAIT_S: Final = 30.0  # longer than a session lasts: until then a silent client, or any after a failover, may be writing

_LATEST: Final = "latest"
_OWN_PREFIX: Final = ".publish-"
_LOCK: Final = ".publish-lock"
_STAGED_PREFIX: Final = ".publish-staged-"
_HAS_MANIFEST: Final = "user.shoal.manifest"  # or a copy that lacks its manifest would pass for one of 0.3.0
_WAS_REMOVED: Final = "user.shoal.removed"
_LISTINGS_MAX: Final = 10
_ASK_AGAIN_S: Final = 0.05


class Published(NamedTuple):
    """What a checkpoint has, and the names of the older ones that were removed."""

    files: int
    size_bytes: int
    removed: list[str]


class _Mark(NamedTuple):
    """What marks a directory as a checkpoint: its number, and the name under which it was published."""

    number: int
    name: str


def _in_order(marks: dict[str, _Mark]) -> list[str]:
    """The checkpoints that were not renamed, oldest first."""
    return sorted((name for name, mark in marks.items() if mark.name == name), key=marks.__getitem__)


def _next_number(marks: dict[str, _Mark]) -> int:
    return max((mark.number for mark in marks.values()), default=0) + 1


def _is_arriving(name: str) -> bool:
    """Whether `shoal sync` copies a checkpoint into this directory (`transfer/arrivals.py`)."""
    return is_temporary_name(os.fsencode(name))


def staging_name() -> str:
    """A name that no other save uses. The next :meth:`Checkpoints.begin_save` removes the directory."""
    return _STAGED_PREFIX + secrets.token_hex(16)


def is_staging(path: str) -> bool:
    """Whether a relative path begins with such a name."""
    return path.startswith(_STAGED_PREFIX)


def check_arguments(name: str, keep: int | None) -> None:
    """Raise ValueError for a name that a checkpoint cannot have, or a ``keep`` below 1."""
    if keep is not None and keep < 1:
        raise ValueError(f"keep is {keep}: keep at least one checkpoint")
    if name in ("", ".", "..", _LATEST) or name.startswith(_OWN_PREFIX):
        raise ValueError(f"{name!r} cannot be the name of a checkpoint: choose one such as step-100")


class Checkpoints:
    """The published checkpoints in one directory. All methods raise OSError. ``keep`` None: all."""

    def __init__(self, client: AsyncClient, directory: str) -> None:
        self._client = client
        self._directory = directory
        self._path = partial(os.path.join, directory)

    async def newest(self) -> str | None:
        """The name of the complete checkpoint that was published last. After a crash it can be ahead of ``latest``.
        None: the directory has no trace of a checkpoint."""
        if not await self._client.exists(self._directory):
            return None
        for _ in range(_LISTINGS_MAX):  # readers take no lock, so a rotation can remove what they are checking
            with suppress(FileNotFoundError, IncompleteCheckpoint):
                return await self._find_newest()
        try:
            return await self._find_newest()
        except FileNotFoundError as error:
            raise manifests.incomplete(self._directory, f"a checkpoint lacks {error.filename!r}") from error

    async def _find_newest(self) -> str | None:
        linked, marks = await self._linked(), await self._marks()
        names = _in_order(marks) or sorted(name for name, mark in marks.items() if mark.name == linked)
        if linked and linked not in marks and await self._client.exists(self._path(linked)):
            await manifests.check_complete(self._client, self._path(linked))
            names = names or [linked]
        if names:
            await self._check_complete(names[-1])
            return names[-1]
        if arriving := next(filter(_is_arriving, await self._subdirectories()), None):
            text = "the only checkpoint has not arrived whole: let `shoal sync` finish, or remove this directory"
            raise IncompleteCheckpoint(errno.ENODATA, text, self._path(arriving))
        if linked:
            text = f"the checkpoint {linked!r} is missing: restore it, or remove this symlink to start the run again"
            raise IncompleteCheckpoint(errno.ENODATA, text, self._path(_LATEST))
        recorded = await self._recorded()
        for name in await self._subdirectories():
            if name in recorded or (name in marks and not await self._is_staged(name)):
                raise manifests.incomplete(self._path(name), "the only checkpoint was renamed, or copied in part")
        return None

    async def _linked(self) -> str | None:
        """Where ``latest`` points. None: it is no symlink."""
        with suppress(FileNotFoundError):
            if (await self._client.stat(self._path(_LATEST), follow_symlinks=False)).is_symlink:
                return os.fsdecode(await self._client.readlink(self._path(_LATEST))).rstrip("/")
        return None

    async def _recorded(self) -> set[str]:
        """The names of step 6."""
        with suppress(FileNotFoundError):
            return set(os.fsdecode(await self._client.read(self._path(_LOCK), 0, MIB)).split("\0"))
        return set()

    async def _is_staged(self, name: str) -> bool:
        """Whether the publisher of this marked directory has not got to step 3."""
        manifest = await manifests.read_manifest(self._client, self._path(name))
        return manifest is not None and manifest.staged_name == os.fsencode(name)

    async def _check_complete(self, name: str) -> None:
        attributes = await self._client.list_xattrs(self._path(name))
        if _HAS_MANIFEST in attributes or MARK not in attributes:
            await manifests.check_complete(self._client, self._path(name))
        elif not await self._client.scandir(self._path(name)):
            raise manifests.incomplete(self._path(name), "the checkpoint is empty")

    async def begin_save(
        self, name: str, keep: int | None, *, spared: Collection[str] = (), may_exist: bool = False
    ) -> None:
        """Free the space that interrupted saves still take. A save that is still running loses its files, and fails.
        ``may_exist``: the caller clears the name before it publishes."""
        await self._client.makedirs(self._directory)
        await self._check_free(name, may_exist=may_exist)
        async with self._locked() as lock:
            for other in await self._subdirectories():
                with suppress(FileNotFoundError):  # its save has just removed it
                    if other.startswith(_STAGED_PREFIX) and not await self._is_restored(other):
                        await self._hide(other)
            with suppress(IncompleteCheckpoint):  # the older ones stay until this save is published
                await self._rotate(lock, keep, spared)

    async def rotate(self, keep: int | None, *, spared: Collection[str]) -> None:
        """Remove all checkpoints but the last ``keep`` and those that are ``spared``."""
        async with self._locked() as lock:
            await self._rotate(lock, keep, spared)

    async def names(self) -> list[str]:
        """Those of the checkpoints that were not renamed, oldest first. They are not checked."""
        return _in_order(await self._marks()) if await self._client.exists(self._directory) else []

    async def remove(self, name: str) -> None:
        async with self._locked():
            await self._hide(name)
            await self._remove_hidden()

    async def amend(self, name: str, *, changing: Collection[str] = ()) -> None:
        """Take a directory that has its name for complete as it is now, because its own job has changed it. One that is
        not published becomes the newest. ``changing``: files that the manifest must not list, as they change next."""
        async with self._locked():
            marks = await self._marks()
            with suppress(IncompleteCheckpoint):
                if name in _in_order(marks) and not changing:
                    await self._check_complete(name)
                    return
            files, symlinks = await self._sync_tree(path := self._path(name), WAIT_S)
            files = {one: file for one, file in files.items() if os.fsdecode(one) not in changing}
            number = marks[name].number if name in _in_order(marks) else _next_number(marks)
            await self._mark_complete(path, Manifest(1, number, os.fsencode(name), b"", files, symlinks))

    async def publish(
        self, staged: str, name: str, *, keep: int | None, expect_files: int | None, wait_s: float
    ) -> Published:
        client, final = self._client, self._path(name)
        async with self._locked() as lock:
            marks = await self._marks()
            is_repeated = name in _in_order(marks) and not await client.exists(staged)
            if not is_repeated:
                await self._check_free(name)
            files, symlinks = await self._sync_tree(final if is_repeated else staged, wait_s)
            if not files or expect_files not in (None, len(files)):
                text = f"{len(files)} files instead of {expect_files or 'some'}: publish when all ranks have written"
                raise OSError(errno.ENODATA, text, staged)
            if not is_repeated:
                names = os.fsencode(name), os.fsencode(os.path.basename(staged))
                if _WAS_REMOVED in await client.list_xattrs(staged):
                    await client.remove_xattr(staged, _WAS_REMOVED)
                await self._mark_complete(staged, Manifest(1, _next_number(marks), *names, files, symlinks))
                await client.rename(staged, final, replace=False)
                await lock.sync()
            size_bytes = sum(file.size_bytes for file in files.values())
            return Published(len(files), size_bytes, await self._rotate(lock, keep))

    async def publish_copy(self, staging: str, name: str, *, of: str) -> None:
        """Publish a copy of a checkpoint, from this staging name, with the number of the original."""
        async with self._locked() as lock:
            number, staged = (await self._marks())[of].number, self._path(staging)
            files, symlinks = await self._sync_tree(staged, WAIT_S)
            names = os.fsencode(name), os.fsencode(staging)
            await self._mark_complete(staged, Manifest(1, number, *names, files, symlinks))
            await self._client.rename(staged, self._path(name), replace=False)
            await lock.sync()
            await self._rotate(lock, None)

    async def _mark_complete(self, path: str, manifest: Manifest) -> None:
        """Step 2."""
        await manifests.write_manifest(self._client, path, manifest)
        await self._client.set_xattr(path, _HAS_MANIFEST, b"1")
        await self._client.set_xattr(path, MARK, b"%d %s" % (manifest.number, manifest.name))

    @asynccontextmanager
    async def _locked(self) -> AsyncIterator[AsyncFile]:
        """One publisher at a time. The fsync of any file makes a mount's earlier changes of names durable."""
        path = self._path(_LOCK)
        async with await self._client.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW) as lock, lock.locked():
            yield lock
            await lock.sync()

    async def _check_free(self, name: str, *, may_exist: bool = False) -> None:
        if not may_exist and await self._client.exists(self._path(name)):
            raise OSError(errno.EEXIST, "a checkpoint is never replaced: choose another name", self._path(name))
        with suppress(FileNotFoundError):
            if not (await self._client.stat(self._path(_LATEST), follow_symlinks=False)).is_symlink:
                raise OSError(errno.EEXIST, "this name is needed for a symlink: rename it", self._path(_LATEST))

    async def _sync_tree(self, top: str, wait_s: float) -> tuple[dict[bytes, ListedFile], list[bytes]]:
        """Sync everything below a directory. Returns its regular files, and its symlinks."""
        if not (await self._client.stat(top, follow_symlinks=False)).is_dir:
            raise OSError(errno.ENOTDIR, "only a directory can be published", top)
        sync = partial(self._sync_file, deadline=trio.current_time() + wait_s)
        found = await manifests.list_tree(self._client, top)
        paths = [path for path, status in found.items() if status.is_file]
        files = await do_each(sync, [os.path.join(top, os.fsdecode(path)) for path in paths])
        return dict(zip(paths, files, strict=True)), [path for path, status in found.items() if status.is_symlink]

    async def _sync_file(self, path: str, deadline: float) -> ListedFile:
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
            return await manifests.describe(file)

    async def _subdirectories(self) -> list[str]:
        return [entry.name for entry in await self._client.scandir(self._directory) if entry.status.is_dir]

    async def _marks(self) -> dict[str, _Mark]:
        """Return the marks of all checkpoints. If one vanishes meanwhile, list again: there may be a newer one."""
        for _ in range(_LISTINGS_MAX):
            with suppress(FileNotFoundError):
                return await self._listed_marks()
        return await self._listed_marks()

    async def _listed_marks(self) -> dict[str, _Mark]:
        names = [
            name for name in await self._subdirectories() if not (name.startswith(_OWN_PREFIX) or _is_arriving(name))
        ]
        return {name: mark for name, mark in zip(names, await do_each(self._mark, names), strict=True) if mark}

    async def _mark(self, name: str) -> _Mark | None:
        """Return a directory's mark, or None if it is not known to be a checkpoint."""
        path = self._path(name)
        if MARK in await self._client.list_xattrs(path):  # which needs no permission
            number, _, marked = (await self._client.get_xattr(path, MARK)).partition(b" ")
            return _Mark(int(number), os.fsdecode(marked)) if number.isdigit() and len(number) < 19 else None
        with suppress(PermissionError):  # a private directory of another user
            if manifest := await manifests.read_manifest(self._client, path):
                return _Mark(manifest.number, os.fsdecode(manifest.name))
        return None

    async def _rotate(self, lock: AsyncFile, keep: int | None, spared: Collection[str] = ()) -> list[str]:
        """Steps 4 to 6. Returns the names of the checkpoints that it has removed."""
        with suppress(OSError):  # it is raised below, when `latest` has moved
            await self._remove_hidden()  # a full quota has no room for the symlink
        names = _in_order(await self._marks())
        if names:
            await self._check_complete(names[-1])
            link = self._path(_OWN_PREFIX + _LATEST)
            with suppress(FileNotFoundError):
                await self._client.unlink(link)
            await self._client.symlink(names[-1], link)
            await self._client.rename(link, self._path(_LATEST))
        old = (
            [name for name in names[:-keep] if name not in spared and not await self._is_restored(name)] if keep else []
        )
        for name in old:
            await self._hide(name)
        await self._remove_hidden()
        if record := os.fsencode("\0".join(name for name in names if name not in old)):
            await lock.write_at(0, record)
            await lock.truncate(len(record))
        return old

    async def _hide(self, name: str) -> None:
        hidden = os.fsdecode(hidden_name(os.fsencode(name), secrets.randbits(32)))
        await self._client.rename(self._path(name), self._path(hidden))

    async def _is_restored(self, name: str) -> bool:
        return _WAS_REMOVED in await self._client.list_xattrs(self._path(name))

    async def _remove_hidden(self) -> None:
        for name in await self._subdirectories():
            if os.fsencode(name).startswith(REMOVED_PREFIX):
                await self._remove(self._path(name))

    async def _remove(self, top: str) -> None:
        """Read-only directories are opened first: the trash would take a second attempt for another removal."""
        client = self._client
        for directory in [directory async for directory, _ in client.walk(top)]:
            if ~(mode := (await client.stat(directory)).mode) & stat.S_IRWXU:
                with suppress(PermissionError):  # its group may be allowed to empty it
                    await client.chmod(directory, stat.S_IMODE(mode) | stat.S_IRWXU)
        try:
            await client.set_xattr(top, _WAS_REMOVED, b"1")
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EPERM):  # the removal is what makes room
                raise
        await client.remove_tree(top)
