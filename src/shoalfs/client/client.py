"""AsyncClient: the files of a cluster for programs that use trio, without a mount.

It is a client as a mount is, with the same permissions and leases. Unlike a mount it ends with its user's process, so
a change is committed when its call returns. `client/many.py` has the calls that POSIX lacks, for many files at once.
"""

import copy
import dataclasses
import errno
import os
import shutil
import stat
from collections.abc import AsyncGenerator, Collection, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

import msgspec
import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.client import many, private_copies
from shoalfs.client.errors import do_each, os_errors
from shoalfs.client.file import AsyncFile
from shoalfs.client.find_many import AT_A_TIME
from shoalfs.client.metering import metered
from shoalfs.client.paths import Path, ResolvedPath
from shoalfs.client.permissions import Permissions
from shoalfs.client.read_many import held, prefetch, read_many
from shoalfs.client.shared import Shared
from shoalfs.client.status import Entry, FileStatus, Status
from shoalfs.client.write_many import write_many
from shoalfs.fs.vfs.removals import Process, new_process
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.mds.client.inode_path import find_links, find_names, path_in
from shoalfs.mds.client.tree_walk import TreeWalk

_ACCESS: Final = {
    os.O_RDONLY: permission.READ,
    os.O_WRONLY: permission.WRITE,
    os.O_RDWR: permission.READ | permission.WRITE,
}


class AsyncClient:
    """Reads and changes the files of a cluster, for programs that use trio. :func:`shoalfs.connect_async` makes one.

    Paths are str, bytes or os.PathLike, and begin at the client's root. A call that fails raises OSError with the path.
    If a call is cancelled, its change may or may not have been made. If ``umask`` is None, that of the process applies.

    Each call on an open file names its position, so several tasks can share the file:

    >>> import trio
    >>> async def main():
    ...     async with shoalfs.connect_async() as client:
    ...         await client.write("/digits", b"0123456789")
    ...         async with await client.open("/digits") as file:
    ...             return bytes(await file.read_at(4, 3))
    >>> trio.run(main)
    b'456'
    """

    def __init__(self, shared: Shared, who: m.Credentials, umask: int | None = 0o022) -> None:
        self.user = who
        self.umask = umask
        self.shared = shared
        self._vfs = shared.vfs
        self._meter = shared.meter
        self._remover: Process | None = None  # as the trash records it; None: this process

    def as_user(self, uid: int, gid: int, groups: Iterable[int] = ()) -> AsyncClient:
        """The same client with the rights of another user."""
        return AsyncClient(self.shared, m.Credentials(uid, gid, tuple(groups)), self.umask)

    def confined(self) -> AsyncClient:
        """The same client, whose paths stay beneath their first component: see :class:`Walker`."""
        shared = dataclasses.replace(self.shared, walker=self.shared.walker.confined())
        return AsyncClient(shared, self.user, self.umask)

    def effective_umask(self) -> int:
        return _process_umask() if self.umask is None else self.umask

    # --- looking -----------------------------------------------------------------------------------------------------

    @metered()
    async def stat(self, path: Path, *, follow_symlinks: bool = True) -> FileStatus:
        with os_errors(path):
            return FileStatus.of(await self.shared.walker.current(self.user, path, follow=follow_symlinks))

    @metered()
    async def check_access(self, path: Path, mode: int) -> FileStatus:
        """The status, if this user may do what ``mode`` says: os.R_OK, W_OK and X_OK. Raises PermissionError."""
        with os_errors(path):
            inode = await self.shared.walker.current(self.user, path, follow=True)
            permission.check(self.user, inode, mode)
            return FileStatus.of(inode)

    async def exists(self, path: Path) -> bool:
        try:
            await self.stat(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        return True

    async def scandir(self, path: Path = "/") -> list[Entry]:
        """All names in a directory, in the order in which they were made."""
        return [entry async for entry in self.scan(path)]

    async def scan(self, path: Path = "/") -> AsyncGenerator[Entry]:
        """As :meth:`scandir`, page by page: names that exist all the time come exactly once."""
        async with aclosing(self.scan_pages(path)) as pages:
            async for page in pages:
                for name, status in page:
                    yield Entry(name, FileStatus.of(status))

    async def scan_pages(
        self, path: Path = "/", *, caches: bool = True
    ) -> AsyncGenerator[Sequence[tuple[bytes, Status]]]:
        """As :meth:`scan`, many at a time. ``caches`` False: quicker, if few of the files will be used."""
        with os_errors(path):
            for page in (walk := await _walk_of(self, path, caches=caches)):
                listing = await walk.read(page)
                attributes, found = self._vfs.attributes, [(entry.name, entry.inode) for entry in listing.entries]
                changing = set(listing.unleased)  # another client may have written to these
                outdated = changing | attributes.changed_here([inode.ino for _, inode in found])
                for at, entry in enumerate(listing.entries if outdated else ()):
                    if (inode := entry.inode).ino in outdated:
                        if inode.ino in changing and not entry.damaged:
                            inode = await attributes.getattr(inode.ino)
                        found[at] = entry.name, attributes.view(inode)
                yield found

    async def scan_names(self, path: Path = "/") -> AsyncGenerator[list[tuple[bytes, int]]]:
        """As :meth:`scan`, but only names with their modes, many at a time: quicker for huge directories."""
        with os_errors(path):
            for page in (walk := await _walk_of(self, path, caches=True)):
                yield [(entry.name, entry.inode.mode) for entry in (await walk.read(page)).entries]

    async def walk(self, path: Path = "/") -> AsyncGenerator[tuple[bytes, list[Entry]]]:
        """Every directory below ``path`` with its entries, from the top; symlinks are not followed. Directories that
        vanish meanwhile are left out."""
        left = [os.fsencode(path).rstrip(b"/")]
        while left:
            directory = left.pop()
            try:
                entries = await self.scandir(directory or b"/")
            except FileNotFoundError:
                continue
            yield directory or b"/", entries
            left += [directory + b"/" + entry.raw_name for entry in reversed(entries) if entry.status.is_dir]

    async def path_of(self, ino: int) -> bytes:
        """The present path of a directory, from the client's root. Raises FileNotFoundError if it was removed."""

        async def names_in(directory: InodeId, inos: Collection[InodeId]) -> dict[InodeId, bytes]:
            request = m.ReadDir(self.user, directory, 0, READDIR_ENTRIES_MAX)
            if not (names := await find_names(self.shared.metadata.readdir, request, inos)):
                raise PosixError(errno.ENOENT)
            return names

        with os_errors():
            root = self.shared.walker.root
            links = await find_links(self._vfs.attributes.getattr, names_in, (InodeId(ino),), root)
            if (path := path_in(links, InodeId(ino), root)) is None:
                raise PosixError(errno.ENOENT)
            return path

    @metered()
    async def readlink(self, path: Path) -> bytes:
        with os_errors(path):
            return await self._vfs.readlink((await self.shared.walker.inode(self.user, path, follow=False)).ino)

    async def filesystem_id(self) -> str:
        """The same text for all clients of one cluster with the same root, and another for all others."""
        return f"{self.shared.metadata.map.cluster_id.hex()}-{self.shared.walker.root}"

    @metered()
    async def statfs(self, path: Path = "/") -> m.FsStat:
        """What df(1) shows for the path: the space of its pool, within the quotas above it."""
        with os_errors(path):
            return await self._vfs.statfs((await self.shared.walker.inode(self.user, path, follow=True)).ino)

    # --- files -------------------------------------------------------------------------------------------------------

    @metered()
    async def open(
        self, path: Path, flags: int = os.O_RDONLY, mode: int = 0o666, *, commit_at_close: bool = False
    ) -> AsyncFile:
        """As open(2), with the flags of the module os. O_NONBLOCK and the like have no meaning here.

        ``commit_at_close`` takes fewer requests, but until the close the file's creation and its writes are lost if
        this process is killed or its session ends; in the second case the close raises OSError."""
        if flags & (os.O_CREAT | os.O_TRUNC):
            await self._meter.use(changes=1)
        with os_errors(path):
            is_new_only = flags & (os.O_CREAT | os.O_EXCL) == os.O_CREAT | os.O_EXCL
            follow = not (is_new_only or flags & os.O_NOFOLLOW)
            if not flags & (os.O_ACCMODE | os.O_CREAT | os.O_TRUNC):
                inode = await self.shared.walker.current(self.user, path, follow=follow)
                return AsyncFile(
                    self.shared, self.user, inode.ino, await self._open_existing(inode, flags), path, flags
                )
            place = await self.shared.walker.find(self.user, path, follow=follow)
            if place.inode is None:
                if not flags & os.O_CREAT:
                    raise PosixError(errno.ENOENT)
                self._check_creation(place)
                made, number, _ = await self._vfs.create(
                    self.user, place.parent.ino, place.name, stat.S_IMODE(mode), flags, umask=self.effective_umask()
                )
                ino = made.ino
            elif is_new_only:
                raise PosixError(errno.EEXIST)
            else:
                ino, number = place.inode.ino, await self._open_existing(place.inode, flags)
            file = AsyncFile(self.shared, self.user, ino, number, path, flags, commit_at_close=commit_at_close)
            if place.inode is None and not commit_at_close:
                try:
                    await self._vfs.files.commit(ino)
                except BaseException:
                    with trio.CancelScope(shield=True):
                        await self._vfs.files.release(number)
                    raise
            return file

    @metered(changes=1)
    async def open_unnamed(self, directory: Path, mode: int = 0o666) -> AsyncFile:
        """A new file that has no name until :meth:`AsyncFile.link`, and vanishes if it is closed before. It has what a
        file made in ``directory`` would have: pool, group and access control list. As open(2) with O_TMPFILE."""
        with os_errors(directory):
            above = await self.shared.walker.inode(self.user, directory)
            permission.check(self.user, above, permission.WRITE | permission.EXECUTE)
            made, number, _ = await self._vfs.tmpfile(
                self.user, above.ino, stat.S_IMODE(mode), os.O_RDWR, self.effective_umask()
            )
            return AsyncFile(self.shared, self.user, made.ino, number, directory, os.O_RDWR, commit_at_close=True)

    async def _open_existing(self, inode: m.Inode, flags: int) -> int:
        wanted = _ACCESS[flags & os.O_ACCMODE] | (permission.WRITE if flags & os.O_TRUNC else 0)
        if inode.is_symlink:
            raise PosixError(errno.ELOOP)
        if inode.is_dir:
            raise PosixError(errno.EISDIR)
        if not inode.is_file:
            raise PosixError(errno.ENXIO, "only regular files can be opened without a mount")
        permission.check(self.user, inode, wanted)
        number, caching = await self._vfs.files.open(self.user, inode.ino, flags)
        self._vfs.attributes.opened(inode.ino, flags, keeps_pages=caching.keep)
        return number

    def _check_creation(self, place: ResolvedPath) -> None:
        """What a kernel would check before it asks for a new name."""
        if not place.name:
            raise PosixError(errno.EEXIST)
        permission.check(self.user, place.parent, permission.WRITE | permission.EXECUTE)

    async def read(self, path: Path, start: int | None = None, end: int | None = None) -> bytes:
        """All bytes of a file, or those that ``[start:end]`` takes of them."""
        async with await self.open(path) as file:
            first, last, _ = slice(start, end).indices((await file.status()).size_bytes)
            return bytes(await file.read_at(first, max(0, last - first)))

    async def write(self, path: Path, data: Buffer, *, mode: int = 0o666, durable: bool = False) -> None:
        """Make the file, or replace its bytes. ``durable``: they are on disks when this returns."""
        async with await self.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode, commit_at_close=True) as file:
            await file.write_at(0, data)
            if durable:
                await file.sync()

    async def truncate(self, path: Path, size_bytes: int) -> None:
        async with await self.open(path, os.O_WRONLY) as file:
            await file.truncate(size_bytes)

    async def copy_file(self, source: Path, target: Path, *, within: Sequence[Permissions] = ()) -> None:
        """Copy the bytes of a file by sharing its chunks, so that it takes as long for any size.

        The target, new or not, is closed to users who may not read the source, or whom one of ``within`` shuts out.
        Raises shutil.SameFileError if both paths lead to one file.
        """
        async with await self.open(source) as old:
            status, limits = await old.status(), (await private_copies.permissions_of(old), *within)
            async with await private_copies.open_copy(self, target, limits, stat.S_IMODE(status.mode)) as new:
                replaced = await new.status()
                if replaced.ino == status.ino:
                    raise shutil.SameFileError(f"{os.fsdecode(source)} and {os.fsdecode(target)} are the same file")
                if replaced.size_bytes:
                    await new.truncate(0)
                await new.copy_range(old, 0, 0, status.size_bytes)

    # --- many files at once ------------------------------------------------------------------------------------------

    @metered()
    async def stat_many(self, paths: Sequence[Path], *, follow_symlinks: bool = True) -> list[FileStatus | OSError]:
        """The status of each, or its error, in their order."""
        with os_errors():
            return await many.stat_many(self.shared, self.user, paths, follow=follow_symlinks)

    @metered()
    async def get_xattr_many(self, found: Sequence[FileStatus], name: str) -> list[bytes | OSError | None]:
        """This extended attribute of each file, in their order: None where there is none."""
        with os_errors():
            return await many.get_xattr_many(self.shared, self.user, found, os.fsencode(name))

    @metered()
    async def read_many(self, paths: Sequence[Path]) -> list[bytes | OSError]:
        """All bytes of each file, or its error, in their order: with one request for many files to each server."""
        with os_errors():
            return await read_many(self, paths)

    def held(self, status: FileStatus) -> bytes | None:
        """All bytes of a small file, if they are in memory, are those of this status, and the user may read them."""
        return held(self, status)

    @metered()
    async def prefetch(self, paths: Sequence[Path]) -> int:
        """Bring files that will be read soon into the cache. Returns their size together. It leaves out missing
        files, those that have a writer, and those larger than the default cache."""
        with os_errors():
            return await prefetch(self, paths)

    async def read_ranges(self, ranges: Sequence[tuple[Path, int | None, int | None]]) -> list[bytes | OSError]:
        """As :meth:`read` for each path, start and end, many at a time. Returns the bytes or the error for each."""
        return await many.read_ranges(self, ranges)

    async def write_many(
        self, files: Iterable[tuple[Path, Buffer]], *, mode: int = 0o666, durable: bool = False
    ) -> list[OSError | None]:
        """As :meth:`write` for each, many at a time. Returns None or the error for each, in their order."""
        return await write_many(self, files, mode=mode, durable=durable)

    # --- names -------------------------------------------------------------------------------------------------------

    @metered(changes=1)
    async def mkdir(self, path: Path, mode: int = 0o777) -> None:
        with os_errors(path):
            place = await self._new_name(path)
            await self._vfs.mkdir(
                self.user, place.parent.ino, place.name, stat.S_IMODE(mode), umask=self.effective_umask()
            )

    async def makedirs(self, path: Path, mode: int = 0o777) -> None:
        """Make a directory with those above it; it may exist."""
        raw = os.fsencode(path).rstrip(b"/")
        try:
            await self.mkdir(raw or b"/", mode)
        except FileNotFoundError:
            above = os.path.dirname(raw)
            if above == raw:
                raise
            await self.makedirs(above, mode)
            await self.makedirs(raw, mode)
        except FileExistsError:
            if not (await self.stat(path)).is_dir:
                raise

    @metered(changes=1)
    async def symlink(self, target: Path, path: Path) -> None:
        with os_errors(path):
            place = await self._new_name(path)
            await self._vfs.symlink(self.user, place.parent.ino, place.name, os.fsencode(target))

    @metered(changes=1)
    async def link(self, path: Path, new_path: Path) -> None:
        """Give a file one more name."""
        with os_errors(path, new_path):
            inode = await self.shared.walker.inode(self.user, path, follow=False)
            place = await self._new_name(new_path)
            await self._vfs.link(self.user, inode.ino, place.parent.ino, place.name)

    @metered(changes=1)
    async def unlink(self, path: Path) -> None:
        with os_errors(path):
            place = await self._old_name(path)
            await self._vfs.unlink(self.user, place.parent.ino, place.name, self._remover)

    @metered(changes=1)
    async def rmdir(self, path: Path) -> None:
        with os_errors(path):
            place = await self._old_name(path)
            await self._vfs.rmdir(self.user, place.parent.ino, place.name, self._remover)

    async def remove_tree(self, path: Path) -> None:
        """Remove a directory with everything in it. Raises NotADirectoryError for a symlink, also to a directory.

        It refuses the root, ``.`` and ``..`` before it removes anything, because an empty variable leads there.
        """
        root = os.fsencode(path).rstrip(b"/")
        if os.path.basename(root) in (b"", b".", b".."):
            raise OSError(errno.EBUSY, "the root, . and .. are not removed: give the directory's name", path)
        with suppress(FileNotFoundError):
            if (await self.stat(root, follow_symlinks=False)).is_symlink:
                raise NotADirectoryError(errno.ENOTDIR, "a symlink: remove it with unlink", path)
        directories, remover = [], copy.copy(self)
        remover._remover = new_process(b"remove_tree", is_command=True)
        async with aclosing(self.walk(root)) as tree:
            async for directory, entries in tree:
                directories.append(directory)
                files = [directory + b"/" + entry.raw_name for entry in entries if not entry.status.is_dir]
                await do_each(remover.unlink, files, AT_A_TIME)
        for directory in reversed(directories):
            await remover.rmdir(directory)

    @metered(changes=1)
    async def rename(self, path: Path, new_path: Path, *, replace: bool = True) -> None:
        """As rename(2). ``replace`` False: raise FileExistsError if there is something with the new name."""
        with os_errors(path, new_path):
            old = await self._old_name(path)
            new = await self.shared.walker.find(self.user, new_path, follow=False)
            if not new.name:
                raise PosixError(errno.EBUSY)
            permission.check(self.user, new.parent, permission.WRITE | permission.EXECUTE)
            flags = m.RenameFlags.NONE if replace else m.RenameFlags.NOREPLACE
            await self._vfs.rename(self.user, old.parent.ino, old.name, new.parent.ino, new.name, flags)

    async def _new_name(self, path: Path) -> ResolvedPath:
        place = await self.shared.walker.find(self.user, path, follow=False)
        if place.inode is not None:
            raise PosixError(errno.EEXIST)
        self._check_creation(place)
        return place

    async def _old_name(self, path: Path) -> ResolvedPath:
        """The name that is taken away or moved. Its file may be pending: then no server checks the permission."""
        place = await self.shared.walker.find(self.user, path, follow=False)
        if place.inode is None:
            raise PosixError(errno.ENOENT)
        if not place.name:
            raise PosixError(errno.EBUSY)
        permission.check(self.user, place.parent, permission.WRITE | permission.EXECUTE)
        permission.check_sticky(self.user, place.parent, place.inode)
        return place

    # --- attributes --------------------------------------------------------------------------------------------------

    async def chmod(self, path: Path, mode: int) -> None:
        await self._set(path, mode=stat.S_IMODE(mode))

    async def chown(self, path: Path, uid: int | None = None, gid: int | None = None) -> None:
        await self._set(path, uid=uid, gid=gid)

    async def utime(self, path: Path, *, atime_ns: int | None = None, mtime_ns: int | None = None) -> None:
        """Set the given times; without any both become the present."""
        if atime_ns is None and mtime_ns is None:
            atime_ns = mtime_ns = m.NOW
        await self._set(path, atime_ns=atime_ns, mtime_ns=mtime_ns)

    @metered(changes=1)
    async def _set(self, path: Path, **changes: int | None) -> None:
        with os_errors(path):
            inode = await self.shared.walker.inode(self.user, path)
            request = msgspec.structs.replace(m.SetAttr(self.user, inode.ino), **changes)
            await self._vfs.attributes.setattr(request)

    @metered()
    async def get_xattr(self, path: Path, name: str) -> bytes:
        """Return the value of an extended attribute. Raises OSError(ENODATA) if the file has no such attribute."""
        with os_errors(path):
            inode = await self.shared.walker.inode(self.user, path)
            return await self._vfs.xattrs.get(self.user, inode.ino, os.fsencode(name))

    @metered()
    async def list_xattrs(self, path: Path) -> list[str]:
        with os_errors(path):
            inode = await self.shared.walker.inode(self.user, path)
            return [os.fsdecode(name) for name in await self._vfs.xattrs.list(self.user, inode.ino)]

    @metered(changes=1)
    async def set_xattr(self, path: Path, name: str, value: bytes) -> None:
        with os_errors(path):
            inode = await self.shared.walker.inode(self.user, path)
            await self._vfs.xattrs.set(self.user, inode.ino, os.fsencode(name), value)

    @metered(changes=1)
    async def remove_xattr(self, path: Path, name: str) -> None:
        with os_errors(path):
            inode = await self.shared.walker.inode(self.user, path)
            await self._vfs.xattrs.remove(self.user, inode.ino, os.fsencode(name))


def rooted(files: AsyncClient, ino: int) -> AsyncClient:
    """The same client with this directory as its root, as for openat(2): no symlink and no ".." leads out of it."""
    walker = copy.copy(files.shared.walker)
    walker.root = InodeId(ino)
    return AsyncClient(dataclasses.replace(files.shared, walker=walker), files.user, files.umask)


async def _walk_of(client: AsyncClient, path: Path, *, caches: bool) -> TreeWalk[Path]:
    directory = await client.shared.walker.inode(client.user, path)
    first = m.ReadDir(client.user, directory.ino, 0, READDIR_ENTRIES_MAX, is_uncached=not caches)
    return TreeWalk(partial(_page, client), first, path)


@metered()
async def _page(client: AsyncClient, request: m.ReadDir) -> m.Listing:
    if not request.cookie:
        client.shared.vfs.removals.listed(request.ino)
    return await client.shared.metadata.readdir(request)


def _process_umask() -> int:
    """Read the umask from /proc. os.umask cannot read it without setting it, which would disturb other threads."""
    with open("/proc/self/status", "rb") as status:
        return next(int(line.split()[1], 8) for line in status if line.startswith(b"Umask:"))
