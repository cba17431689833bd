"""MountClient: the methods of AsyncClient, carried out by system calls on a mount.

The process talks only to its kernel. So it has exactly the rights that the mount gives it, needs no key, and holds no
lease that others would wait for if it stops (docs/operations/access.md).
"""

import errno
import os
import stat
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched, islice
from typing import Final, NoReturn

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import UserError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import FETCH_BATCH_MAX, READDIR_ENTRIES_MAX
from shoalfs.client.client import AsyncClient
from shoalfs.client.mounted import system_calls as system
from shoalfs.client.mounted.file import PIECE_BYTES, MountFile, commit, open_regular, read_all, status_of, write_all
from shoalfs.client.mounted.system_calls import closed_after, errors_of, in_thread, path_of
from shoalfs.client.mounted.tree import MountedTree
from shoalfs.client.paths import Path
from shoalfs.client.shared import Shared
from shoalfs.client.status import Entry, FileStatus
from shoalfs.fs.base.gather import all_of
from shoalfs.host import mount_attributes
from shoalfs.host.mount_attributes import INODE, Described
from shoalfs.mds import messages as m

_THREADS: Final = 32  # of one call for many files; trio has 40 for all


class MountClient(AsyncClient):
    """See :class:`AsyncClient`, whose other methods are made of these."""

    def __init__(self, tree: MountedTree, who: m.Credentials) -> None:
        self.user = who
        self.umask = None  # the kernel applies that of the process
        self._tree = tree

    async def _call[T](self, call: Callable[[], T], path: Path, second: Path | None = None) -> T:
        with errors_of(path, second):
            return await in_thread(call, abandon=True)

    async def _at[T](self, path: Path, call: Callable[[str], T]) -> T:
        """Call a function of the module os with a path to the file."""

        def run() -> T:
            with self._tree.found(path) as found:
                return call(path_of(found))

        return await self._call(run, path)

    async def _in_parent(self, path: Path, call: Callable[..., None]) -> None:
        """Call a function of the module os with the last name of the path, and its directory."""

        def run() -> None:
            with self._tree.parent(path) as (directory, name):
                call(name, dir_fd=directory)

        await self._call(run, path)

    # --- what needs a connection to the servers ----------------------------------------------------------------------

    @property
    def shared(self) -> Shared:  # type: ignore[override]  # nothing assigns it
        _refuse()

    def as_user(self, uid: int, gid: int, groups: Iterable[int] = ()) -> AsyncClient:
        _refuse()

    def confined(self) -> AsyncClient:
        _refuse()

    async def path_of(self, ino: int) -> bytes:
        _refuse()

    async def get_xattr_many(self, found: Sequence[FileStatus], name: str) -> list[bytes | OSError | None]:
        _refuse()

    def held(self, status: FileStatus) -> bytes | None:
        return None

    # --- looking -----------------------------------------------------------------------------------------------------

    async def stat(self, path: Path, *, follow_symlinks: bool = True) -> FileStatus:
        return await self._call(partial(self._stat, path, follow=follow_symlinks), path)

    def _stat(self, path: Path, *, follow: bool) -> FileStatus:
        with self._tree.found(path, follow=follow) as found:
            return status_of(os.fstat(found))

    async def check_access(self, path: Path, mode: int) -> FileStatus:
        def check(file: str) -> FileStatus:
            if not os.access(file, mode, effective_ids=True):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
            return status_of(os.stat(file))

        return await self._at(path, check)

    async def scan_pages(self, path: Path = "/", *, caches: bool = True) -> AsyncGenerator[list[Entry]]:
        entries = self._entries(path)  # if the caller stops early, its collection closes the directory
        while page := await self._call(lambda: list(islice(entries, READDIR_ENTRIES_MAX)), path):
            yield page

    def _entries(self, path: Path) -> Iterator[Entry]:
        with closed_after(self._tree.open(path, os.O_RDONLY | os.O_DIRECTORY)) as top, os.scandir(top) as listing:
            for entry in listing:
                try:
                    found = entry.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue  # it was removed meanwhile
                yield Entry(os.fsencode(entry.name), status_of(found))

    async def scan_names(self, path: Path = "/") -> AsyncGenerator[list[tuple[bytes, int]]]:
        entries = self._entries(path)
        while page := await self._call(lambda: list(islice(entries, READDIR_ENTRIES_MAX)), path):
            yield [(entry.raw_name, entry.status.mode) for entry in page]

    async def readlink(self, path: Path) -> bytes:
        def read() -> bytes:
            with self._tree.found(path, follow=False) as found:
                if not stat.S_ISLNK(os.fstat(found).st_mode):
                    raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
                return os.readlink(b"", dir_fd=found)

        return await self._call(read, path)

    async def filesystem_id(self) -> str:
        top = self._tree.branches[0].prefix
        try:
            found = await self._at(b"/".join(top), lambda file: mount_attributes.read(file, INODE, Described))
        except UserError:
            raise OSError(errno.EOPNOTSUPP, "the mount runs an older release: mount it again") from None
        return f"{found.cluster_id.hex()}-{ROOT_INODE if top else found.inode.ino}"

    async def statfs(self, path: Path = "/") -> m.FsStat:
        """The root of the client may lie above its mounts. Then the first of them answers for it."""
        is_root = os.fsencode(path) == b"/"
        found = await self._at(b"/" + b"/".join(self._tree.branches[0].prefix) if is_root else path, os.statvfs)
        return m.FsStat(
            capacity_bytes=found.f_blocks * found.f_frsize,
            free_bytes=found.f_bavail * found.f_frsize,
            inodes=found.f_files - found.f_ffree,
            inodes_free=found.f_ffree,
            withheld_bytes=(found.f_bfree - found.f_bavail) * found.f_frsize,
        )

    # --- files -------------------------------------------------------------------------------------------------------

    async def open(
        self, path: Path, flags: int = os.O_RDONLY, mode: int = 0o666, *, commit_at_close: bool = False
    ) -> MountFile:
        """Open a regular file through the mount.

        ``commit_at_close`` changes nothing: the mount commits what was written even if this process is killed.
        """
        with errors_of(path):
            return MountFile(
                self._tree, path, flags, *await in_thread(partial(open_regular, self._tree, path, flags, mode))
            )

    async def open_unnamed(self, directory: Path, mode: int = 0o666) -> MountFile:
        return await self.open(directory, os.O_TMPFILE | os.O_RDWR, mode)

    async def read(self, path: Path, start: int | None = None, end: int | None = None) -> bytes:
        return await self._call(partial(self._read, path, start, end), path)

    def _read(self, path: Path, start: int | None = None, end: int | None = None) -> bytes:
        descriptor, found = open_regular(self._tree, path, os.O_RDONLY)
        with closed_after(descriptor):
            first, last, _ = slice(start, end).indices(found.st_size)
            return read_all(descriptor, first, last - first)

    async def write(self, path: Path, data: Buffer, *, mode: int = 0o666, durable: bool = False) -> None:
        with errors_of(path):
            await in_thread(partial(self._write, path, data, mode, durable=durable))

    def _write(self, path: Path, data: Buffer, mode: int, *, durable: bool) -> None:
        with closed_after(open_regular(self._tree, path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)[0]) as file:
            write_all(file, 0, data)
            (os.fsync if durable else commit)(file)

    # --- many files at once ------------------------------------------------------------------------------------------

    async def stat_many(self, paths: Sequence[Path], *, follow_symlinks: bool = True) -> list[FileStatus | OSError]:
        return await _each([(path, partial(self._stat, path, follow=follow_symlinks)) for path in paths])

    async def read_many(self, paths: Sequence[Path]) -> list[bytes | OSError]:
        return await self._each_fetched(paths, self._read)

    async def prefetch(self, paths: Sequence[Path]) -> int:
        """Into the page cache, which all processes of the machine share."""
        return sum(size for size in await self._each_fetched(paths, self._read_through) if isinstance(size, int))

    def _read_through(self, path: Path) -> int:
        descriptor, found = open_regular(self._tree, path, os.O_RDONLY)
        with closed_after(descriptor):
            for start in range(0, found.st_size, PIECE_BYTES):
                os.pread(descriptor, min(PIECE_BYTES, found.st_size - start), start)
        return found.st_size

    async def _each_fetched[T](self, paths: Sequence[Path], read: Callable[[Path], T]) -> list[T | OSError]:
        results: list[T | OSError] = []
        for batch in batched(paths, FETCH_BATCH_MAX, strict=False):
            await in_thread(partial(self._tree.announce, batch), abandon=True)
            results += await _each([(path, partial(read, path)) for path in batch])
        return results

    async def write_many(
        self, files: Iterable[tuple[Path, Buffer]], *, mode: int = 0o666, durable: bool = False
    ) -> list[OSError | None]:
        results: list[OSError | None] = []
        left = iter(files)
        while batch := list(islice(left, FETCH_BATCH_MAX)):
            results += await _each(
                [(path, partial(self._write, path, data, mode, durable=durable)) for path, data in batch]
            )
        return results

    # --- names -------------------------------------------------------------------------------------------------------

    async def mkdir(self, path: Path, mode: int = 0o777) -> None:
        await self._in_parent(path, partial(os.mkdir, mode=stat.S_IMODE(mode)))

    async def symlink(self, target: Path, path: Path) -> None:
        await self._in_parent(path, partial(os.symlink, os.fsencode(target)))

    async def link(self, path: Path, new_path: Path) -> None:
        def link() -> None:
            with self._tree.found(path, follow=False) as found, self._tree.parent(new_path) as (directory, name):
                os.link(path_of(found), name, dst_dir_fd=directory)

        await self._call(link, path, new_path)

    async def unlink(self, path: Path) -> None:
        await self._in_parent(path, os.unlink)

    async def rmdir(self, path: Path) -> None:
        await self._in_parent(path, os.rmdir)

    async def rename(self, path: Path, new_path: Path, *, replace: bool = True) -> None:
        def rename() -> None:
            with self._tree.parent(path) as old, self._tree.parent(new_path) as new:
                system.rename(*old, *new, replace=replace)

        await self._call(rename, path, new_path)

    # --- attributes --------------------------------------------------------------------------------------------------

    async def chmod(self, path: Path, mode: int) -> None:
        await self._at(path, lambda file: os.chmod(file, stat.S_IMODE(mode)))

    async def chown(self, path: Path, uid: int | None = None, gid: int | None = None) -> None:
        await self._at(path, lambda file: os.chown(file, -1 if uid is None else uid, -1 if gid is None else gid))

    async def utime(self, path: Path, *, atime_ns: int | None = None, mtime_ns: int | None = None) -> None:
        await self._at(path, lambda file: system.set_times(file, atime_ns, mtime_ns))

    async def get_xattr(self, path: Path, name: str) -> bytes:
        return await self._at(path, lambda file: os.getxattr(file, name))

    async def list_xattrs(self, path: Path) -> list[str]:
        return await self._at(path, os.listxattr)

    async def set_xattr(self, path: Path, name: str, value: bytes) -> None:
        await self._at(path, lambda file: os.setxattr(file, name, value))

    async def remove_xattr(self, path: Path, name: str) -> None:
        await self._at(path, lambda file: os.removexattr(file, name))


def local_path(client: MountClient, path: Path) -> str:
    """Where a path of the client is on this machine."""
    return client._tree.local_path(path)


async def _each[T](calls: Sequence[tuple[Path, Callable[[], T]]]) -> list[T | OSError]:
    """The result or the error of each, in their order. A thread makes several, because handing one over takes longer
    than reading a cached file."""

    def one(path: Path, call: Callable[[], T]) -> T | OSError:
        try:
            with errors_of(path):
                return call()
        except OSError as error:
            if error.errno is None:
                raise  # the mount has ended
            return error

    async def share(some: Sequence[tuple[Path, Callable[[], T]]]) -> list[T | OSError] | Exception:
        try:
            return await in_thread(lambda: [one(*call) for call in some])
        except (ConnectionError, ValueError) as error:
            return error  # raised from here, it would be in an exception group

    step = min(FETCH_BATCH_MAX, -(-len(calls) // _THREADS)) or 1
    results: list[T | OSError] = []
    for part in await all_of([partial(share, some) for some in batched(calls, step, strict=False)], _THREADS):
        if isinstance(part, Exception):
            raise part
        results += part
    return results


def _refuse() -> NoReturn:
    raise OSError(errno.EOPNOTSUPP, "this client works through a mount, and the call needs the servers: run it as root")
