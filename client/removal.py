"""Removes a tree with its caller's rights. Names go from the leaves up, so another run continues an interrupted one.

A client of the servers sends the unlinks of a directory as steps, but without leases: the leader checks and recalls for
each as for a command of its own.
"""

import errno
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each, os_errors
from shoalfs.client.mounted.client import MountClient, local_path
from shoalfs.client.mounted.system_calls import in_thread
from shoalfs.host import mountinfo
from shoalfs.mds import messages as m

_DIRECTORIES_AT_A_TIME: Final = 8


@dataclass(slots=True)
class Report:
    """``on_failure`` gets a path relative to the tree, and the reason."""

    on_removed: Callable[[int], None]
    on_failure: Callable[[bytes, str], None]
    files: int = 0
    directories: int = 0
    failed: int = 0

    def removed(self, count: int, *, is_dir: bool = False) -> None:
        self.directories += count * is_dir
        self.files += count * (not is_dir)
        self.on_removed(count)

    def refused(self, path: bytes, code: int | None, text: str) -> None:
        if code not in (errno.ENOENT, errno.ESTALE):  # another program has removed it
            self.failed += 1
            self.on_failure(path, text)


async def remove(client: AsyncClient, path: str, report: Report, ino: int | None = None) -> None:
    """Follows no symlink at or below ``path``. The client's caches are not kept current, so it must be closed
    afterwards. ``ino``: what the caller means, who may know it by an outdated path. Raises OSError for ``path`` itself,
    and if the cluster cannot be reached."""
    found = await client.stat(path, follow_symlinks=False)
    if is_shown(InodeId(found.ino)):
        raise OSError(errno.EROFS, "a snapshot cannot be changed: see `shoal snapshot --help`", path)
    if ino not in (None, found.ino):
        raise OSError(errno.ESTALE, "it or a directory above it was moved: give its present path", path)
    if not found.is_dir:
        await client.unlink(path)
        report.removed(1)
    elif isinstance(client, MountClient):
        await in_thread(partial(_by_system_calls, os.fsencode(local_path(client, path)), report), abandon=True)
    else:
        with os_errors(path):
            place = await client.shared.walker.find(client.user, path, follow=False)
            if not place.name:
                raise PosixError(errno.EBUSY, "the root cannot be removed")
            listing = m.ReadDir(client.user, InodeId(found.ino), 0, READDIR_ENTRIES_MAX, is_uncached=True)
            await _Removal(client, report).run(_Directory(None, place.parent.ino, place.name, b"", listing))


def refuse_mounts(resolved: str) -> None:
    """Raises OSError if a filesystem is mounted at or below this local path."""
    mounts = mountinfo.mounts()
    for mount in (mountinfo.mount_of(resolved, mounts), *mountinfo.mounts_below(resolved, mounts)):
        if mount is not None and len(mount.point) >= len(resolved):
            raise OSError(errno.EBUSY, "a filesystem is mounted there: unmount it, or name what is in it", mount.point)


@dataclass(slots=True)
class _Directory:
    above: "_Directory | None"
    parent: InodeId
    name: bytes
    path: bytes
    next_page: m.ReadDir
    unfinished: int = 1  # its own listing, and its subdirectories


class _Removal:
    def __init__(self, client: AsyncClient, report: Report) -> None:
        self._shared, self._who = client.shared, client.user
        self._report = report
        self._to_list: list[_Directory] = []  # the deepest last, which bounds it by the tree's depth

    async def run(self, top: _Directory) -> None:
        self._to_list.append(top)
        while some := self._to_list[-_DIRECTORIES_AT_A_TIME:]:
            del self._to_list[-len(some) :]
            await do_each(self._remove_page, some)

    async def _remove_page(self, directory: _Directory) -> None:
        ino = directory.next_page.ino
        try:
            page = await self._shared.metadata.readdir(directory.next_page)
        except PosixError as error:
            await self._finish(directory, error)
            return
        if goes_on := bool(page.entries) and not page.eof:
            directory.next_page = directory.next_page.after(page)
            self._to_list.append(directory)
        files = []
        for entry in page.entries:
            if entry.inode.is_dir:
                listing = m.ReadDir(self._who, entry.inode.ino, 0, READDIR_ENTRIES_MAX, is_uncached=True)
                path = os.path.join(directory.path, entry.name)
                self._to_list.append(_Directory(directory, ino, entry.name, path, listing))
                directory.unfinished += 1
            else:
                files.append(entry)
        for start in range(0, len(files), m.STEPS_TOGETHER_MAX):
            batch = files[start : start + m.STEPS_TOGETHER_MAX]
            await self._shared.meter.use(changes=len(batch))
            await do_each(partial(self._unlink, directory), await self._unlink_together(ino, batch))
        if not goes_on:
            await self._finish(directory)

    async def _unlink_together(self, parent: InodeId, files: Sequence[m.DirEntry]) -> Sequence[m.DirEntry]:
        """Returns those that are left. Steps would enlarge a full store for what snapshots keep."""
        session = self._shared.session
        with suppress(PosixError):
            while files and session.takes_steps and session.room.takes_tree_steps and not session.room.is_store_full:
                steps = [_step(m.Unlink(self._who, parent, one.name), one.inode.ino) for one in files]
                outcomes = (await session.mutate(m.Op.STEPS, m.Steps(tuple(steps)), m.Stepped)).outcomes
                self._report.removed(done := sum(not outcome.code for outcome in outcomes))
                files = files[done:]
                if not done:
                    break
        return files

    async def _unlink(self, directory: _Directory, entry: m.DirEntry) -> None:
        request = m.Unlink(self._who, directory.next_page.ino, entry.name)
        try:
            await self._shared.session.mutate(m.Op.UNLINK, request, m.Unlinked)
        except PosixError as error:
            self._report.refused(os.path.join(directory.path, entry.name), error.errno, str(error))
        else:
            self._report.removed(1)

    async def _finish(self, directory: _Directory | None, unlisted: PosixError | None = None) -> None:
        """Its listing has ended. Remove it, and those above, unless they wait for more."""
        while directory is not None:
            directory.unfinished -= 1
            if directory.unfinished:
                return
            await self._shared.meter.use(changes=1)
            request = m.Rmdir(self._who, directory.parent, directory.name)
            try:
                await self._shared.session.mutate(m.Op.RMDIR, request, m.Unlinked)
            except PosixError as error:
                self._report.refused(directory.path, error.errno, str(unlisted or error))
            else:
                self._report.removed(1, is_dir=True)
            directory, unlisted = directory.above, None


def _step(request: m.Unlink, ino: InodeId) -> m.Step:
    """It has no time, by which the leader knows that it has no leases either (`mds/model/step.py`)."""
    return m.Step(m.Op.UNLINK, msgspec.Raw(msgspec.msgpack.encode(request)), ino)


def _by_system_calls(top: bytes, report: Report) -> None:
    """By descriptors, so that a directory that is replaced by a symlink meanwhile leads nowhere else."""

    def attempt(path: bytes, name: bytes, parent: int | None, *, may_be_dir: bool) -> None:
        try:
            is_dir = may_be_dir and stat.S_ISDIR(os.lstat(name, dir_fd=parent).st_mode)
            (os.rmdir if is_dir else os.unlink)(name, dir_fd=parent)
        except OSError as error:
            report.refused(path[len(top) + 1 :], error.errno, error.strerror or "")
        else:
            report.removed(1, is_dir=is_dir)

    refuse_mounts(os.fsdecode(os.path.realpath(top)))
    try:
        for path, directories, files, descriptor in os.fwalk(top, topdown=False):
            for names in files, directories:
                for name in names:
                    attempt(path + b"/" + name, name, descriptor, may_be_dir=names is directories)
    except RecursionError:
        raise OSError(errno.ELOOP, "the tree is too deep: use rm -r", os.fsdecode(top)) from None
    attempt(top, top, None, may_be_dir=True)
