"""Client: the files of a cluster for programs with threads, without a mount.

Each method calls that of :class:`~shoalfs.client.client.AsyncClient` with the same name, in a trio loop that has a
thread of its own. A process that was forked, or that gets the client by pickle, connects again at its first call.
"""

import logging
import os
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from types import TracebackType
from typing import IO, Any, Concatenate, Final

from shoalfs.base.buffers import Buffer
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import Target, connect_async
from shoalfs.client.loop_thread import LoopThread
from shoalfs.client.paths import Path
from shoalfs.client.process_exit import call_at_exit, close_with_wrappers
from shoalfs.client.python_file import PythonFile, buffered, flags_of, open_file, open_writers
from shoalfs.client.shared import Budget
from shoalfs.client.status import Entry, FileStatus
from shoalfs.mds.messages import FsStat

log = logging.getLogger("shoal.client")


_clients: Final[weakref.WeakSet[Client]] = weakref.WeakSet()
_left_behind: Final[list[object]] = []
"""Loops of the parent process. Nothing of them may run here, not even when they are destroyed."""


class Client:
    """Reads and changes the files of a cluster. :func:`connect` makes one.

    Paths are str, bytes or os.PathLike, and begin at the client's root. A call that fails raises OSError with the path.
    Several threads may use one client.

    Use it as a context manager, or call :meth:`close`; at the end of the process it is closed anyway. Closing flushes
    and closes the files that are still open for writing.

    >>> client = shoalfs.connect()
    >>> client.makedirs("/notes/2026")
    >>> client.write("/notes/2026/a.txt", b"hello")
    >>> client.rename("/notes/2026/a.txt", "/notes/b.txt")
    >>> client.stat("/notes/b.txt").size_bytes
    5
    >>> client.exists("/notes/2026/a.txt")
    False
    >>> client.close()
    """

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[AsyncClient]]) -> None:
        self._connect = connect
        self._is_closed = False
        self._starting = threading.Lock()
        self._loop: LoopThread[AsyncClient] | None = None
        self._running()
        _clients.add(self)

    def _running(self) -> LoopThread[AsyncClient]:
        loop = self._loop
        if loop is None:
            with self._starting:
                if self._is_closed:
                    raise ValueError("the client is closed")
                loop = self._loop
                if loop is None:
                    loop = self._loop = LoopThread(self._connect)
                    weakref.finalize(self, loop.end).atexit = False
        return loop

    def _call[**P, T](
        self, method: Callable[Concatenate[AsyncClient, P], Awaitable[T]], *args: P.args, **options: P.kwargs
    ) -> T:
        loop = self._running()
        bound: Callable[P, Awaitable[T]] = getattr(loop.client, method.__name__)  # a MountClient has its own
        return loop.call(bound, *args, **options)

    def _forked(self) -> None:
        """Start afresh in a forked process, which has no thread but the present one."""
        _left_behind.append(self._loop)
        self._loop = None
        self._starting = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return Client, (self._connect,)

    def close(self) -> None:
        """Close the files that are open for writing, and end the session. Raises the first error of these files."""
        for error in self._disconnect(for_good=True):
            raise error

    def _disconnect(self, *, for_good: bool) -> list[OSError | ValueError]:
        """Close the files that are open for writing, and end the loop. Returns the errors of those files."""
        errors = [] if self._loop is None else close_with_wrappers(open_writers(self._loop))
        with self._starting:
            self._is_closed |= for_good
            loop, self._loop = self._loop, None
        if loop is not None:
            loop.end()
        return errors

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    # --- looking -----------------------------------------------------------------------------------------------------

    def stat(self, path: Path, *, follow_symlinks: bool = True) -> FileStatus:
        """Return the status of a file, as stat(2) does; without ``follow_symlinks``, as lstat(2) does."""
        return self._call(AsyncClient.stat, path, follow_symlinks=follow_symlinks)

    def exists(self, path: Path) -> bool:
        """Whether the path leads to a file or a directory."""
        return self._call(AsyncClient.exists, path)

    def scandir(self, path: Path = "/") -> list[Entry]:
        """Return all entries of a directory, each with its status, in the order in which they were made.

        >>> with shoalfs.connect() as client:
        ...     client.write("/b", b"12")
        ...     client.write("/a", b"1")
        ...     [(entry.name, entry.status.size_bytes) for entry in client.scandir("/")]
        [('b', 2), ('a', 1)]
        """
        return self._call(AsyncClient.scandir, path)

    def scan(self, path: Path = "/") -> Iterator[Entry]:
        """Yield the entries of a directory, fetching a page at a time. A name that exists throughout comes once."""
        return self._iterate(AsyncClient.scan, path)

    def walk(self, path: Path = "/") -> Iterator[tuple[bytes, list[Entry]]]:
        """Yield every directory below ``path`` with its entries, from the top. Symlinks are not followed."""
        return self._iterate(AsyncClient.walk, path)

    def _iterate(self, method: Callable[..., Any], path: Path) -> Iterator[Any]:
        loop = self._running()
        items = getattr(loop.client, method.__name__)(path)
        with suppress(StopAsyncIteration):
            while True:
                yield loop.call(items.__anext__)

    def readlink(self, path: Path) -> bytes:
        """Return the target of a symlink."""
        return self._call(AsyncClient.readlink, path)

    def filesystem_id(self) -> str:
        """Return a text that is the same for all clients with this cluster and root, and differs for all others."""
        return self._call(AsyncClient.filesystem_id)

    def statfs(self, path: Path = "/") -> FsStat:
        """Return what df(1) shows for the path: the space of its pool, within the quotas above it."""
        return self._call(AsyncClient.statfs, path)

    # --- files -------------------------------------------------------------------------------------------------------

    def open(
        self,
        path: Path,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> IO[Any]:
        """Open a file, with the arguments and the result of Python's open(). For fsync call :meth:`sync`.

        >>> with shoalfs.connect() as client:
        ...     with client.open("/log.txt", "w") as file:
        ...         print("epoch 1", file=file)
        ...         client.sync(file)
        ...     with client.open("/log.txt") as file:
        ...         file.readline().split()
        ['epoch', '1']
        """
        flags, loop = flags_of(mode), self._running()
        raw = PythonFile(loop.call(open_file, loop.client, path, flags), flags, self._running)
        try:
            return buffered(raw, mode, buffering, encoding, errors, newline)
        except ValueError:
            raw.close()
            raise

    def sync(self, file: IO[Any]) -> None:
        """Flush a file that :meth:`open` returned, and wait until its bytes are on disks, as fsync(2) does."""
        file.flush()
        raw = getattr(file, "buffer", file)
        raw = getattr(raw, "raw", raw)
        assert isinstance(raw, PythonFile), "not a file of this client"
        raw.sync()

    def read(self, path: Path, start: int | None = None, end: int | None = None) -> bytes:
        """Return all bytes of a file, or the slice ``[start:end]`` of them.

        >>> with shoalfs.connect() as client:
        ...     client.write("/digits", b"0123456789")
        ...     client.read("/digits", 2, 5), client.read("/digits", -2)
        (b'234', b'89')
        """
        return self._call(AsyncClient.read, path, start, end)

    def write(self, path: Path, data: Buffer, *, mode: int = 0o666, durable: bool = False) -> None:
        """Create a file, or replace its bytes. With ``durable`` they are on disks when this returns."""
        self._call(AsyncClient.write, path, data, mode=mode, durable=durable)

    def truncate(self, path: Path, size_bytes: int) -> None:
        """Set the size of a file, as truncate(2) does."""
        self._call(AsyncClient.truncate, path, size_bytes)

    def copy_file(self, source: Path, target: Path) -> None:
        """Copy a file by sharing its chunks, without moving their bytes.

        Raises shutil.SameFileError if both paths lead to one file.
        """
        self._call(AsyncClient.copy_file, source, target)

    # --- many files at once ------------------------------------------------------------------------------------------

    def stat_many(self, paths: Sequence[Path], *, follow_symlinks: bool = True) -> list[FileStatus | OSError]:
        """Return the status of each path, or its error, in their order."""
        return self._call(AsyncClient.stat_many, paths, follow_symlinks=follow_symlinks)

    def read_many(self, paths: Sequence[Path]) -> list[bytes | OSError]:
        """Return the bytes of each file, or its error, in their order. Many small files share one request.

        >>> with shoalfs.connect() as client:
        ...     client.write_many([("/1", b"one"), ("/2", b"two")])
        ...     one, missing, two = client.read_many(["/1", "/none", "/2"])
        [None, None]
        >>> one, two, type(missing)
        (b'one', b'two', <class 'FileNotFoundError'>)
        """
        return self._call(AsyncClient.read_many, paths)

    def prefetch(self, paths: Sequence[Path]) -> int:
        """Fetch files into the client's cache, for reads that follow. Returns their total size. It skips missing
        files, those that have a writer, and those larger than the default cache."""
        return self._call(AsyncClient.prefetch, paths)

    def read_ranges(self, ranges: Sequence[tuple[Path, int | None, int | None]]) -> list[bytes | OSError]:
        """Read many ranges at a time, each given as for :meth:`read`. Returns the bytes or the error for each."""
        return self._call(AsyncClient.read_ranges, ranges)

    def write_many(
        self, files: Iterable[tuple[Path, Buffer]], *, mode: int = 0o666, durable: bool = False
    ) -> list[OSError | None]:
        """Write many files at a time, each as :meth:`write` does. Returns None or the error for each, in order."""
        return self._call(AsyncClient.write_many, list(files), mode=mode, durable=durable)

    # --- names -------------------------------------------------------------------------------------------------------

    def mkdir(self, path: Path, mode: int = 0o777) -> None:
        """Create a directory, as mkdir(2) does."""
        self._call(AsyncClient.mkdir, path, mode)

    def makedirs(self, path: Path, mode: int = 0o777) -> None:
        """Create a directory and those above it. It may exist already."""
        self._call(AsyncClient.makedirs, path, mode)

    def symlink(self, target: Path, path: Path) -> None:
        """Create a symlink at ``path`` that leads to ``target``."""
        self._call(AsyncClient.symlink, target, path)

    def link(self, path: Path, new_path: Path) -> None:
        """Give a file one more name."""
        self._call(AsyncClient.link, path, new_path)

    def unlink(self, path: Path) -> None:
        """Remove a name that is not a directory."""
        self._call(AsyncClient.unlink, path)

    def rmdir(self, path: Path) -> None:
        """Remove an empty directory."""
        self._call(AsyncClient.rmdir, path)

    def remove_tree(self, path: Path) -> None:
        """Remove a directory with everything in it. Raises NotADirectoryError for a symlink, also to a directory."""
        self._call(AsyncClient.remove_tree, path)

    def rename(self, path: Path, new_path: Path, *, replace: bool = True) -> None:
        """Rename atomically, as rename(2) does. Without ``replace``, raise FileExistsError if the new name exists."""
        self._call(AsyncClient.rename, path, new_path, replace=replace)

    # --- attributes --------------------------------------------------------------------------------------------------

    def chmod(self, path: Path, mode: int) -> None:
        """Set the permission bits of a file."""
        self._call(AsyncClient.chmod, path, mode)

    def chown(self, path: Path, uid: int | None = None, gid: int | None = None) -> None:
        """Set the owner and the group of a file. None leaves one as it is."""
        self._call(AsyncClient.chown, path, uid, gid)

    def utime(self, path: Path, *, atime_ns: int | None = None, mtime_ns: int | None = None) -> None:
        """Set the given times of a file. If none is given, both become the present."""
        self._call(AsyncClient.utime, path, atime_ns=atime_ns, mtime_ns=mtime_ns)

    def get_xattr(self, path: Path, name: str) -> bytes:
        """Return the value of an extended attribute. Raises OSError(ENODATA) if the file has no such attribute."""
        return self._call(AsyncClient.get_xattr, path, name)

    def list_xattrs(self, path: Path) -> list[str]:
        """Return the names of a file's extended attributes."""
        return self._call(AsyncClient.list_xattrs, path)

    def set_xattr(self, path: Path, name: str, value: bytes) -> None:
        """Create or replace an extended attribute."""
        self._call(AsyncClient.set_xattr, path, name, value)

    def remove_xattr(self, path: Path, name: str) -> None:
        """Remove an extended attribute."""
        self._call(AsyncClient.remove_xattr, path, name)


class _Connect:
    """Opens the connection of a client, here and in processes that get the client by pickle."""

    def __init__(self, target: Target, options: dict[str, Any]) -> None:
        self.target = target
        self.options = options

    def __call__(self) -> AbstractAsyncContextManager[AsyncClient]:
        return connect_async(self.target, **self.options)


def connect(
    target: Target = None,
    *,
    root: str = "",
    config: str | None = None,
    state: str | None = None,
    budget: Budget | None = None,
    snapshot: str = "",
) -> Client:
    """Connect to a cluster, and return a client that any thread may use.

    Without arguments it finds the cluster of this machine. A path in a mount names that mount's cluster, and becomes
    the root of the client's paths. :func:`shoalfs.connect_async` describes all arguments and errors.

    >>> os.mkdir("/mnt/shoal/team")
    >>> with shoalfs.connect("/mnt/shoal/team") as client:
    ...     client.write("/plan.txt", b"train")
    >>> os.listdir("/mnt/shoal/team")
    ['plan.txt']
    """
    options = {"root": root, "config": config, "state": state, "budget": budget, "snapshot": snapshot}
    return Client(_Connect(target, options))


def run_with[T](client: Client, work: Callable[[AsyncClient], Awaitable[T]]) -> T:
    """Run a function that is written for trio on the client's connection."""
    loop = client._running()
    return loop.call(work, loop.client)


def _disconnect_all() -> None:
    for client in list(_clients):
        if client._loop is not None and not client._loop.is_inherited:
            for error in client._disconnect(for_good=False):
                log.error("cannot write a file that the program did not close: %s", error)


def _forked() -> None:
    for client in list(_clients):
        client._forked()


os.register_at_fork(after_in_child=_forked)
call_at_exit(_disconnect_all)
