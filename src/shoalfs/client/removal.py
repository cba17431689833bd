"""Removes a tree with its caller's rights. Names go from the leaves up, so another run continues an interrupted one.

A client of the servers sends the unlinks of a directory as steps, but without leases: the leader checks and recalls for
each as for a command of its own.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, islice
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each, os_errors
from shoalfs.client.mounted.client import MountClient, local_path
from shoalfs.client.mounted.system_calls import closed_after, in_thread
from shoalfs.fs.vfs.removals import Process, new_process
from shoalfs.host import mountinfo
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.mds.client.tree_walk import Page, TreeWalk, is_last

_DIRECTORIES_AT_A_TIME: Final = 8
_NAMES_AT_A_TIME: Final = 100_000  # of a listing through a mount


@dataclass(slots=True)
class Report:
    """Counts what a removal does, and passes it on.

    ``on_failure`` gets a path relative to the tree, and the reason. The directories above it stay, and are not
    reported. ``is_dry``: nothing is removed, and the counts are those that the permissions let one expect. For the
    trash, all that one report counts is one removal.
    """

    on_removed: Callable[[int], None]
    on_failure: Callable[[bytes, str], None]
    is_dry: bool = False
    files: int = 0
    directories: int = 0
    failed: int = 0
    process: Process = field(default_factory=partial(new_process, b"shoal rm", is_command=True))

    def removed(self, count: int, *, is_dir: bool = False) -> None:
        self.directories += count * is_dir
        self.files += count * (not is_dir)
        self.on_removed(count)

    def refused(self, path: bytes, error: OSError | PosixError, unlisted: OSError | PosixError | None = None) -> bool:
        """Report a name that could not be removed, and return whether it stays.

        ``unlisted``: why a directory could not be listed, and so is not empty.
        """
        if error.errno in (errno.ENOENT, errno.ESTALE):  # another program has removed it
            return False
        cause = unlisted if unlisted is not None and error.errno == errno.ENOTEMPTY else error
        text = cause.strerror if isinstance(cause, OSError) else str(cause)
        if cause is unlisted:
            text = f"it cannot be listed: {text}"
        elif cause.errno == errno.EACCES:
            text = f"{text}: removing it needs write access to its directory"
        elif cause.errno == errno.ENOTEMPTY:
            text = f"{text}: names were added meanwhile: stop the program that writes there"
        self.failed += 1
        self.on_failure(path, text or "")
        return True


async def remove(client: AsyncClient, path: str, report: Report, ino: int | None = None) -> None:
    """Follows no symlink at or below ``path``. The client's caches are not kept current, so it is good only for further
    removals. ``ino``: what the caller means, who may know it by an outdated path. Raises OSError for ``path`` itself,
    and if the cluster cannot be reached."""
    found = await client.stat(path, follow_symlinks=False)
    if is_shown(InodeId(found.ino)):
        raise OSError(errno.EROFS, "a snapshot cannot be changed: see `shoal snapshot --help`", path)
    if ino not in (None, found.ino):
        raise OSError(errno.ESTALE, "it or a directory above it was moved: give its present path", path)
    if isinstance(client, MountClient):
        await in_thread(partial(_SystemCalls(report).run, local_path(client, path), found.ino), abandon=True)
        return
    with os_errors(path):
        place = await client.shared.walker.find(client.user, path, follow=False)
        if not place.name:
            raise PosixError(errno.EBUSY, "the root cannot be removed")
        if place.inode is None or place.inode.ino != found.ino:
            raise PosixError(errno.ESTALE, "another program has just replaced or removed it: check the path")
        await _Removal(client, report).run(place.parent, place.name, place.inode)


def refuse_mounts(resolved: str) -> None:
    """Raise OSError if a filesystem is mounted at or below this local path."""
    mounts = mountinfo.mounts()
    for mount in (mountinfo.mount_of(resolved, mounts), *mountinfo.mounts_below(resolved, mounts)):
        if mount is not None and len(mount.point) >= len(resolved):
            raise OSError(errno.EBUSY, "a filesystem is mounted there: unmount it, or name what is in it", mount.point)


@dataclass(slots=True)
class _Directory:
    """A directory that is being emptied. ``inode`` is as it was when the directory was found."""

    above: _Directory | None
    name: bytes
    path: bytes
    inode: m.Inode
    unfinished: int = 1  # its own listing, and its subdirectories
    stays: bool = False  # a name in it does


class _Removal:
    """As a client of the servers."""

    def __init__(self, client: AsyncClient, report: Report) -> None:
        self._shared, self._who = client.shared, client.user
        self._report = report
        self._removals = client.shared.vfs.removals

    async def run(self, parent: m.Inode, name: bytes, inode: m.Inode) -> None:
        above = _Directory(None, b"", b"", parent)
        if not inode.is_dir:
            await self._remove(above, name, b"", inode)
            return
        first = m.ReadDir(self._who, inode.ino, 0, READDIR_ENTRIES_MAX, is_uncached=True)
        walk = TreeWalk(self._shared.metadata.readdir, first, _Directory(above, name, b"", inode))
        for pages in walk.batches(_DIRECTORIES_AT_A_TIME):
            await do_each(partial(self._remove_page, walk), pages)

    async def _remove_page(self, walk: TreeWalk[_Directory], page: Page[_Directory]) -> None:
        directory = page.directory
        self._removals.listed(directory.inode.ino)
        try:
            listing = await walk.read(page)
        except PosixError as error:
            await self._finish(directory, error)
            return
        directory.unfinished += not is_last(listing)
        files = []
        for entry in listing.entries:
            if entry.inode.is_dir:
                path = os.path.join(directory.path, entry.name)
                walk.add(entry.inode.ino, _Directory(directory, entry.name, path, entry.inode))
                directory.unfinished += 1
            else:
                files.append(entry)

        async def unlink(one: m.DirEntry) -> None:
            await self._remove(directory, one.name, os.path.join(directory.path, one.name), one.inode)

        for batch in batched(files, m.STEPS_TOGETHER_MAX, strict=False):
            await do_each(unlink, batch if self._report.is_dry else await self._unlink_together(directory, batch))
        await self._finish(directory)

    async def _unlink_together(self, directory: _Directory, files: Sequence[m.DirEntry]) -> Sequence[m.DirEntry]:
        """Remove files in batches of steps, and return those that are left.

        Steps would enlarge a full store for what snapshots keep.
        """
        session, parent = self._shared.session, directory.inode.ino
        with suppress(PosixError):
            while files and session.takes_steps and not session.room.is_store_full:
                removal = self._removals.of(parent, self._report.process)
                steps = [_step(m.Unlink(self._who, parent, one.name, removal=removal), one.inode.ino) for one in files]
                await self._shared.meter.use(changes=len(steps))
                outcomes = (await session.mutate(m.Op.STEPS, m.Steps(tuple(steps)), m.Stepped)).outcomes
                self._report.removed(done := sum(not outcome.code for outcome in outcomes))
                files = files[done:]
                if not done:
                    break
        return files

    async def _remove(
        self, parent: _Directory, name: bytes, path: bytes, inode: m.Inode, unlisted: PosixError | None = None
    ) -> None:
        """A file, or a directory that should be empty."""
        who, session = self._who, self._shared.session
        try:
            if self._report.is_dry:
                permission.check(who, parent.inode, permission.WRITE | permission.EXECUTE)
                permission.check_sticky(who, parent.inode, inode)
                if unlisted is not None:
                    raise PosixError(errno.ENOTEMPTY)
            else:
                await self._shared.meter.use(changes=1)
                op, request = (m.Op.RMDIR, m.Rmdir) if inode.is_dir else (m.Op.UNLINK, m.Unlink)
                removal = self._removals.of(parent.inode.ino, self._report.process)
                await session.mutate(op, request(who, parent.inode.ino, name, removal=removal), m.Unlinked)
        except PosixError as error:
            parent.stays |= self._report.refused(path, error, unlisted)
        else:
            self._report.removed(1, is_dir=inode.is_dir)

    async def _finish(self, directory: _Directory, unlisted: PosixError | None = None) -> None:
        """A page of it is done. Remove it, and those above, unless they wait for more."""
        while (above := directory.above) is not None:
            directory.unfinished -= 1
            if directory.unfinished:
                return
            if directory.stays:
                above.stays = True
            else:
                await self._remove(above, directory.name, directory.path, directory.inode, unlisted)
            directory, unlisted = above, None


def _step(request: m.Unlink, ino: InodeId) -> m.Step:
    """Return an unlink as a step without a time, by which the leader knows that it has no leases
    (`mds/model/step.py`)."""
    return m.Step(m.Op.UNLINK, msgspec.Raw(msgspec.msgpack.encode(request)), ino)


@dataclass(slots=True)
class _Opened:
    name: bytes
    path: bytes
    descriptor: int
    names: Iterator[tuple[bytes, bool]]
    stays: bool = False  # a name in it does


def _listing(descriptor: int) -> Iterator[tuple[bytes, bool]]:
    """Each name, and whether it is of a directory."""
    with os.scandir(descriptor) as entries:
        while some := list(islice(entries, _NAMES_AT_A_TIME)):
            yield from ((os.fsencode(one.name), one.is_dir(follow_symlinks=False)) for one in some)


class _SystemCalls:
    """Through a mount, by descriptors: a directory that is replaced by a symlink meanwhile leads nowhere else."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._opened: list[_Opened] = []  # from the parent of the tree down

    def run(self, top: str, ino: int) -> None:
        """Remove a tree by system calls, in a thread of trio.

        ``ino``: what the client has found. The kernel may find another file, because it follows an absolute symlink on
        the way from the root of this machine.
        """
        above, name = os.path.split(top)
        refuse_mounts(real := os.path.join(os.path.realpath(above), name))
        with closed_after(os.open(above, os.O_PATH | os.O_DIRECTORY)) as parent:
            found, mount = os.lstat(name, dir_fd=parent), mountinfo.mount_of(real, mountinfo.mounts())
            if found.st_ino != ino or mount is None or not mount.is_shoal:
                raise OSError(errno.ESTALE, "on this machine that is another file: name it without symlinks", top)
            self._opened = [_Opened(b"", b"", parent, iter(()))]
            try:
                self._visit(os.fsencode(name), b"", is_dir=stat.S_ISDIR(found.st_mode))
                while len(self._opened) > 1:
                    trio.from_thread.check_cancelled()
                    self._step(self._opened[-1])
            finally:
                for directory in self._opened[1:]:
                    os.close(directory.descriptor)

    def _step(self, directory: _Opened) -> None:
        try:
            found, unlisted = next(directory.names, None), None
        except OSError as error:
            found, unlisted = None, error
        if found is not None:
            self._visit(found[0], os.path.join(directory.path, found[0]), is_dir=found[1])
            return
        os.close(self._opened.pop().descriptor)
        if directory.stays:
            self._opened[-1].stays = True
        else:
            self._remove(directory.name, directory.path, is_dir=True, unlisted=unlisted)

    def _visit(self, name: bytes, path: bytes, *, is_dir: bool) -> None:
        if not is_dir:
            self._remove(name, path, is_dir=False)
            return
        try:
            opened = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self._opened[-1].descriptor)
        except OSError as error:
            self._remove(name, path, is_dir=True, unlisted=error)
        else:
            self._opened.append(_Opened(name, path, opened, _listing(opened)))

    def _remove(self, name: bytes, path: bytes, *, is_dir: bool, unlisted: OSError | None = None) -> None:
        parent = self._opened[-1]
        try:
            if self._report.is_dry:
                _check_removal(parent.descriptor, name, is_empty=unlisted is None)
            else:
                (os.rmdir if is_dir else os.unlink)(name, dir_fd=parent.descriptor)
        except OSError as error:
            if error.errno in (errno.ENOTCONN, errno.ECONNABORTED):  # the mount has ended
                raise
            parent.stays |= self._report.refused(path, error, unlisted)
        else:
            self._report.removed(1, is_dir=is_dir)


def _check_removal(parent: int, name: bytes, *, is_empty: bool) -> None:
    """Raise the OSError that a removal would."""
    above, user = os.fstat(parent), os.geteuid()
    if not os.access(".", os.W_OK | os.X_OK, dir_fd=parent, effective_ids=True):
        code = errno.EACCES
    elif above.st_mode & stat.S_ISVTX and user not in (0, above.st_uid, os.lstat(name, dir_fd=parent).st_uid):
        code = errno.EPERM
    elif not is_empty:
        code = errno.ENOTEMPTY
    else:
        return
    raise OSError(code, os.strerror(code))
