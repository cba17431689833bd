"""Client: the files of a cluster for programs with threads, without a mount.

It has the methods of :class:`~shoalfs.client.client.AsyncClient`, whose docstrings say what they do. Its connection is
used by one trio loop in a thread; a process that was forked, and one that gets the client by pickle, has a connection
of its own from its first call on.
"""

import logging
import os
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from types import TracebackType
from typing import IO, Any, Concatenate, Final, ParamSpec, TypeVar

from shoalfs.base.buffers import Buffer
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import Target, connect_async
from shoalfs.client.loop_thread import LoopThread
from shoalfs.client.paths import Path
from shoalfs.client.process_exit import call_at_exit, close_with_wrappers
from shoalfs.client.python_file import PythonFile, buffered, flags_of, open_writers
from shoalfs.client.shared import Budget
from shoalfs.client.status import Entry, FileStatus
from shoalfs.mds.messages import FsStat

log = logging.getLogger("shoal.client")

P = ParamSpec("P")
T = TypeVar("T")

_clients: "Final[weakref.WeakSet[Client]]" = weakref.WeakSet()
_left_behind: Final[list[object]] = []
"""Loops of the parent process. Nothing of them may run here, not even when they are destroyed."""


class Client:
    """Safe to use from several threads. Use it as context manager, or call :meth:`close`; at the end of the process it
    is closed anyway. Either flushes and closes the files that are still open for writing."""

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

    def _call(
        self, method: Callable[Concatenate[AsyncClient, P], Awaitable[T]], *args: P.args, **options: P.kwargs
    ) -> T:
        loop = self._running()
        bound: Callable[P, Awaitable[T]] = getattr(loop.client, method.__name__)  # a MountClient has its own
        return loop.call(bound, *args, **options)

    def _forked(self) -> None:
        """This is a new process, which has no thread but the present one."""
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
        """Returns the errors of the files that were still open."""
        errors = [] if self._loop is None else close_with_wrappers(open_writers(self._loop))
        with self._starting:
            self._is_closed |= for_good
            loop, self._loop = self._loop, None
        if loop is not None:
            loop.end()
        return errors

    def __enter__(self) -> "Client":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    # --- looking -----------------------------------------------------------------------------------------------------

    def stat(self, path: Path, *, follow_symlinks: bool = True) -> FileStatus:
        return self._call(AsyncClient.stat, path, follow_symlinks=follow_symlinks)

    def exists(self, path: Path) -> bool:
        return self._call(AsyncClient.exists, path)

    def scandir(self, path: Path = "/") -> list[Entry]:
        return self._call(AsyncClient.scandir, path)

    def scan(self, path: Path = "/") -> Iterator[Entry]:
        return self._iterate(AsyncClient.scan, path)

    def walk(self, path: Path = "/") -> Iterator[tuple[bytes, list[Entry]]]:
        return self._iterate(AsyncClient.walk, path)

    def _iterate(self, method: Callable[..., Any], path: Path) -> Iterator[Any]:
        loop = self._running()
        items = getattr(loop.client, method.__name__)(path)
        with suppress(StopAsyncIteration):
            while True:
                yield loop.call(items.__anext__)

    def readlink(self, path: Path) -> bytes:
        return self._call(AsyncClient.readlink, path)

    def filesystem_id(self) -> str:
        return self._call(AsyncClient.filesystem_id)

    def statfs(self, path: Path = "/") -> FsStat:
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
        """As Python's open(). For fsync call :meth:`sync`."""
        flags = flags_of(mode)
        file = self._call(AsyncClient.open, path, flags)
        raw = PythonFile(file, flags, self._running)
        try:
            return buffered(raw, mode, buffering, encoding, errors, newline)
        except ValueError:
            raw.close()
            raise

    def sync(self, file: IO[Any]) -> None:
        """As fsync(2), for a file that :meth:`open` returned: its buffers, too."""
        file.flush()
        raw = getattr(file, "buffer", file)
        raw = getattr(raw, "raw", raw)
        assert isinstance(raw, PythonFile), "not a file of this client"
        raw.sync()

    def read(self, path: Path, start: int | None = None, end: int | None = None) -> bytes:
        return self._call(AsyncClient.read, path, start, end)

    def write(self, path: Path, data: Buffer, *, mode: int = 0o666, durable: bool = False) -> None:
        self._call(AsyncClient.write, path, data, mode=mode, durable=durable)

    def truncate(self, path: Path, size_bytes: int) -> None:
        self._call(AsyncClient.truncate, path, size_bytes)

    def copy_file(self, source: Path, target: Path) -> None:
        self._call(AsyncClient.copy_file, source, target)

    # --- many files at once ------------------------------------------------------------------------------------------

    def stat_many(self, paths: Sequence[Path], *, follow_symlinks: bool = True) -> list[FileStatus | OSError]:
        return self._call(AsyncClient.stat_many, paths, follow_symlinks=follow_symlinks)

    def read_many(self, paths: Sequence[Path]) -> list[bytes | OSError]:
        return self._call(AsyncClient.read_many, paths)

    def prefetch(self, paths: Sequence[Path]) -> int:
        return self._call(AsyncClient.prefetch, paths)

    def read_ranges(self, ranges: Sequence[tuple[Path, int | None, int | None]]) -> list[bytes | OSError]:
        return self._call(AsyncClient.read_ranges, ranges)

    def write_many(
        self, files: Iterable[tuple[Path, Buffer]], *, mode: int = 0o666, durable: bool = False
    ) -> list[OSError | None]:
        return self._call(AsyncClient.write_many, list(files), mode=mode, durable=durable)

    # --- names -------------------------------------------------------------------------------------------------------

    def mkdir(self, path: Path, mode: int = 0o777) -> None:
        self._call(AsyncClient.mkdir, path, mode)

    def makedirs(self, path: Path, mode: int = 0o777) -> None:
        self._call(AsyncClient.makedirs, path, mode)

    def symlink(self, target: Path, path: Path) -> None:
        self._call(AsyncClient.symlink, target, path)

    def link(self, path: Path, new_path: Path) -> None:
        self._call(AsyncClient.link, path, new_path)

    def unlink(self, path: Path) -> None:
        self._call(AsyncClient.unlink, path)

    def rmdir(self, path: Path) -> None:
        self._call(AsyncClient.rmdir, path)

    def remove_tree(self, path: Path) -> None:
        self._call(AsyncClient.remove_tree, path)

    def rename(self, path: Path, new_path: Path, *, replace: bool = True) -> None:
        self._call(AsyncClient.rename, path, new_path, replace=replace)

    # --- attributes --------------------------------------------------------------------------------------------------

    def chmod(self, path: Path, mode: int) -> None:
        self._call(AsyncClient.chmod, path, mode)

    def chown(self, path: Path, uid: int | None = None, gid: int | None = None) -> None:
        self._call(AsyncClient.chown, path, uid, gid)

    def utime(self, path: Path, *, atime_ns: int | None = None, mtime_ns: int | None = None) -> None:
        self._call(AsyncClient.utime, path, atime_ns=atime_ns, mtime_ns=mtime_ns)

    def get_xattr(self, path: Path, name: str) -> bytes:
        return self._call(AsyncClient.get_xattr, path, name)

    def list_xattrs(self, path: Path) -> list[str]:
        return self._call(AsyncClient.list_xattrs, path)

    def set_xattr(self, path: Path, name: str, value: bytes) -> None:
        self._call(AsyncClient.set_xattr, path, name, value)

    def remove_xattr(self, path: Path, name: str) -> None:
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
    """A client for threads. Arguments and errors are those of :func:`~shoalfs.client.connect.connect_async`."""
    options = {"root": root, "config": config, "state": state, "budget": budget, "snapshot": snapshot}
    return Client(_Connect(target, options))


def run_with(client: Client, work: Callable[[AsyncClient], Awaitable[T]]) -> T:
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
