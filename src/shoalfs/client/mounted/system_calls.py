"""System calls that the module os lacks, and how the others are made from trio."""

import ctypes
import errno
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from shoalfs.base.libc import last_error, libc
from shoalfs.client.errors import os_errors
from shoalfs.client.paths import Path

# linux/openat2.h
RESOLVE_NO_XDEV: Final = 0x01
RESOLVE_BENEATH: Final = 0x08
RESOLVE_IN_ROOT: Final = 0x10

_OPENAT2: Final = 437  # on every architecture; glibc has no function for it
_OPEN_HOW: Final = struct.Struct("=QQQ")
_OPEN_TRIES: Final = 100
_RENAME_NOREPLACE: Final = 1
_AT_FDCWD: Final = -100
_UTIME_OMIT: Final = (1 << 30) - 2
_COPY_BYTES_MAX: Final = 1 << 30  # ctypes takes the result for an int


def openat2(directory: int, path: bytes, flags: int, mode: int, resolve: int) -> int:
    """As openat2(2), which gives EAGAIN for ``..`` if anything on the machine is renamed meanwhile. Raises OSError."""
    creates = flags & os.O_CREAT or flags & os.O_TMPFILE == os.O_TMPFILE
    how = _OPEN_HOW.pack(flags | os.O_CLOEXEC, mode if creates else 0, resolve)
    for _ in range(_OPEN_TRIES):
        opened: int = libc.syscall(
            ctypes.c_long(_OPENAT2), ctypes.c_long(directory), path, how, ctypes.c_size_t(len(how))
        )
        if opened >= 0:
            return opened
        if ctypes.get_errno() not in (errno.EAGAIN, errno.EINTR):
            break
    raise last_error()


def rename(directory: int, name: bytes, new_directory: int, new_name: bytes, *, replace: bool) -> None:
    """As renameat2(2). Raises OSError."""
    if libc.renameat2(directory, name, new_directory, new_name, 0 if replace else _RENAME_NOREPLACE):
        raise last_error()


def copy_file_range(source: int, source_offset_bytes: int, target: int, offset_bytes: int, size_bytes: int) -> int:
    """As copy_file_range(2), for which conda's Pythons have no function. Raises OSError."""
    at, to = (ctypes.byref(ctypes.c_int64(offset)) for offset in (source_offset_bytes, offset_bytes))
    copied: int = libc.copy_file_range(source, at, target, to, ctypes.c_size_t(min(size_bytes, _COPY_BYTES_MAX)), 0)
    if copied < 0:
        raise last_error()
    return copied


def set_times(path: str, atime_ns: int | None, mtime_ns: int | None) -> None:
    """As utimensat(2). A time that is None stays; if both are, they become the present. Raises OSError."""
    times = [(0, _UTIME_OMIT) if ns is None else divmod(ns, 10**9) for ns in (atime_ns, mtime_ns)]
    packed = None if atime_ns is None and mtime_ns is None else struct.pack("4l", *times[0], *times[1])
    if libc.utimensat(_AT_FDCWD, os.fsencode(path), packed, 0):
        raise last_error()


def syncfs(descriptor: int) -> None:
    """As syncfs(2). Raises OSError."""
    if libc.syncfs(descriptor):
        raise last_error()


def path_of(descriptor: int) -> str:
    """A path to an open file, for the calls that take no descriptor opened with O_PATH."""
    return f"/proc/self/fd/{descriptor}"


@contextmanager
def closed_after(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def errors_of(path: Path, second: Path | None = None) -> Iterator[None]:
    """Make the errors of a block name these paths of the client, and not those that the kernel got."""
    try:
        with os_errors():
            yield
    except OSError as error:
        if error.errno is None:
            raise
        raise OSError(error.errno, error.strerror, path, None, second) from None


async def in_thread[T](call: Callable[[], T], *, abandon: bool = False) -> T:
    """Run a blocking call in a thread.

    With ``abandon`` a task that is cancelled does not wait for it. That is only for calls that own their descriptors.
    """
    has_begun = False

    def run() -> T:
        nonlocal has_begun
        has_begun = True
        return call()

    try:
        return await trio.to_thread.run_sync(run, abandon_on_cancel=abandon)
    except RuntimeError:
        if has_begun:
            raise
    return call()  # Python starts no thread while it exits, and files are still closed then
