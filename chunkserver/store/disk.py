"""The interface to the disk that a target stores on, and its implementation over the operating system.

The interface is small, so that tests have a second implementation (`tests/harness/in_process/memory_disk.py`) with
power cuts and faults. One test suite checks that both behave the same. It knows nothing of chunks. Every failure is an
``OSError`` with its errno, that of a sync a ``SyncFailed``; faults.py says what they mean. All calls block; they are
made from worker threads.
"""

import ctypes
import errno
import grp
import os
import pwd
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol

from shoalfs.base.buffers import Buffer
from shoalfs.base.libc import libc
from shoalfs.base.limits import DISK_RESERVE_BYTES, DISK_RESERVE_SHARE, TARGET_FULL_PERCENT
from shoalfs.chunkserver.store.direct_io import in_pages
from shoalfs.chunkserver.store.faults import SyncFailed
from shoalfs.process import system

_IOV_MAX: Final = 1024  # buffers in one call, sysconf(_SC_IOV_MAX) on Linux
_FALLOC_FL_KEEP_SIZE: Final = 0x01
_FALLOC_FL_PUNCH_HOLE: Final = 0x02
# Filesystem types of statfs(2): ext4, XFS, Btrfs, ZFS, F2FS, tmpfs, overlay.
_LOCAL_FILESYSTEMS: Final = {0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0x01021994, 0x794C7630}


class Space(NamedTuple):
    """The space of a directory's filesystem. ``free_bytes`` is what an ordinary process may still use."""

    capacity_bytes: int
    free_bytes: int

    @property
    def for_chunks(self) -> Space:
        """The space for chunks. They leave some for a metadata store on the same filesystem, which refuses new files
        below its reserve: so small files can be created when there is no space for chunks. On a large disk the target's
        reserve (TARGET_FULL_PERCENT) is enough for both."""
        kept = min(DISK_RESERVE_BYTES, self.capacity_bytes // DISK_RESERVE_SHARE) * 3 // 2
        kept = max(0, kept - self.capacity_bytes * (100 - TARGET_FULL_PERCENT) // 100)
        return Space(self.capacity_bytes - kept, max(0, self.free_bytes - kept))


class Disk(Protocol):
    """Files, directories, and the calls that make them durable."""

    def boot_id(self) -> str:
        """Differs after each start of the machine, which loses what was only in memory."""

    def make_dirs(self, path: str) -> None:
        """Make the directory and its parents, unless they exist."""

    def list_dir(self, path: str) -> list[str]:
        """Names in the directory, sorted. Raises FileNotFoundError if there is none."""

    def open(self, path: str, *, create: bool = False) -> int:
        """A descriptor for reading and writing. ``create`` makes the file if it does not exist, and follows no link.
        Where the system allows it, reads do not change the access time: to store that, a read from memory would wait
        for the disk."""

    def make(self, path: str) -> int:
        """As :meth:`open`, for a new file. Raises FileExistsError if anything has the name, even a link."""

    def others(self, path: str) -> str:
        """Which others than root and the user of this process may change what is in the directory, as the end of a
        sentence; empty if none may."""

    def close(self, fd: int) -> None: ...

    def lock(self, fd: int) -> bool:
        """Lock the file for as long as ``fd`` is open. Returns False if another process has the lock."""

    def size(self, fd: int) -> int: ...

    def allocated(self, path: str) -> int:
        """The disk space that the file takes. Holes take none."""

    def pwritev(self, fd: int, buffers: Sequence[Buffer], offset: int) -> None:
        """Write all the buffers one after the other. If it raises, any part may have been written."""

    def open_direct(self, path: str) -> int | None:
        """Another descriptor of the file, for :meth:`pwritev_direct`; None if the filesystem has no direct writes."""

    def open_for_client(self, path: str, *, direct: bool) -> int | None:
        """A read-only descriptor of the operating system, for another process; ``direct``: past the page cache, if the
        filesystem can. None unless the file is on a local disk: a process that reads from a filesystem whose server
        hangs could never end."""

    def pwritev_direct(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        """Write whole pages past the page cache. Returns how many bytes were written, from the first on.

        The rest is for :meth:`pwritev`: everything, if these buffers or this file do not allow direct writes. The bytes
        are durable as others are, after fdatasync of any descriptor of the file. If it raises, any part may have been
        written.

        Until it returns, these pages must not change in any other way, nor others that the page cache may hold together
        with them: the next fdatasync would fail.
        """

    def preadv(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        """Fill the buffers up to the end of the file. Returns how many bytes were read."""

    def preadv_nowait(self, fd: int, buffers: Sequence[Buffer], offset: int) -> bool:
        """As :meth:`preadv`, but only from memory. Returns False if it would have to wait or the file is too short."""

    def truncate(self, fd: int, size: int) -> None: ...

    def punch_hole(self, fd: int, offset: int, length: int) -> None:
        """Free the range on disk: it reads as zeros, the size stays. Raises EOPNOTSUPP if the filesystem cannot do
        that."""

    def fdatasync(self, fd: int) -> None:
        """Put the file's bytes and size on disk. After SyncFailed they may be lost, even if a later call succeeds."""

    def drop_cache(self, fd: int) -> None:
        """Have the next reads come from the disk, where the system allows it."""

    def sync_dir(self, path: str) -> None:
        """Put the directory's names on disk: creations, renames and removals. Raises SyncFailed, or another OSError if
        no sync was tried."""

    def rename(self, old: str, new: str) -> None:
        """Rename atomically; replaces ``new``."""

    def unlink(self, path: str) -> None: ...

    def space(self, path: str) -> Space: ...


class RealDisk:
    """Disk over the operating system."""

    def __init__(self) -> None:
        self._statfs = libc["statfs"]
        self._fallocate = libc["fallocate"]
        self._fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]
        self._fallocate.restype = ctypes.c_int

    def boot_id(self) -> str:
        return system.boot_id()

    def make_dirs(self, path: str) -> None:
        os.makedirs(path, mode=0o700, exist_ok=True)

    def list_dir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def open(self, path: str, *, create: bool = False) -> int:
        return self._open(path, os.O_CREAT | os.O_NOFOLLOW if create else 0)

    def make(self, path: str) -> int:
        return self._open(path, os.O_CREAT | os.O_EXCL)

    @staticmethod
    def _open(path: str, more_flags: int, access: int = os.O_RDWR) -> int:
        flags = access | os.O_CLOEXEC | more_flags
        try:
            return os.open(path, flags | os.O_NOATIME, 0o600)
        except PermissionError:  # only the file's owner and root may ask for O_NOATIME
            return os.open(path, flags, 0o600)

    def others(self, path: str) -> str:
        found = os.stat(path)
        if found.st_uid not in (0, os.geteuid()):
            return f"{_name_of(found.st_uid)} owns it"
        if found.st_mode & stat.S_IWOTH:
            return "everybody may write to it"
        if found.st_mode & stat.S_IWGRP and found.st_gid not in (0, os.getegid()):
            return f"group {_name_of_group(found.st_gid)} may write to it"
        return ""

    def close(self, fd: int) -> None:
        os.close(fd)

    def lock(self, fd: int) -> bool:
        return system.lock(fd)

    def size(self, fd: int) -> int:
        return os.fstat(fd).st_size

    def allocated(self, path: str) -> int:
        return os.stat(path).st_blocks * 512

    def pwritev(self, fd: int, buffers: Sequence[Buffer], offset: int) -> None:
        rest = [memoryview(buffer).cast("B") for buffer in buffers if len(buffer)]
        while rest:
            written = os.pwritev(fd, rest[:_IOV_MAX], offset)
            offset += written
            rest = after(rest, written)

    def open_direct(self, path: str) -> int | None:
        try:
            return os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_CLOEXEC)
        except OSError as error:
            if error.errno == errno.EINVAL:
                return None
            raise

    def open_for_client(self, path: str, *, direct: bool) -> int | None:
        found = (ctypes.c_long * 32)()  # room for struct statfs, which begins with the type
        if self._statfs(os.fsencode(os.path.dirname(path)), found) or found[0] & 0xFFFF_FFFF not in _LOCAL_FILESYSTEMS:
            return None
        try:
            return self._open(path, os.O_DIRECT if direct else 0, os.O_RDONLY)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        return self._open(path, 0, os.O_RDONLY)

    def pwritev_direct(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        pieces = in_pages(buffers)
        if pieces is None:
            return 0
        try:
            return os.pwritev(fd, pieces[:_IOV_MAX], offset)
        except OSError as error:
            if error.errno == errno.EINVAL:  # the filesystem needs another alignment
                return 0
            raise

    def preadv(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        rest = [memoryview(buffer).cast("B") for buffer in buffers if len(buffer)]
        done = 0
        while rest:
            count = os.preadv(fd, rest[:_IOV_MAX], offset + done)
            if not count:
                break
            done += count
            rest = after(rest, count)
        return done

    def preadv_nowait(self, fd: int, buffers: Sequence[Buffer], offset: int) -> bool:
        try:
            count = system.read_from_memory(fd, buffers, offset)
        except OSError as error:
            if error.errno in (errno.EAGAIN, errno.EOPNOTSUPP):
                return False
            raise
        return count == sum(len(buffer) for buffer in buffers)

    def truncate(self, fd: int, size: int) -> None:
        os.ftruncate(fd, size)

    def punch_hole(self, fd: int, offset: int, length: int) -> None:
        mode = _FALLOC_FL_PUNCH_HOLE | _FALLOC_FL_KEEP_SIZE
        while self._fallocate(fd, mode, offset, length) != 0:
            number = ctypes.get_errno()
            if number != errno.EINTR:
                raise OSError(number, os.strerror(number))

    def fdatasync(self, fd: int) -> None:
        with as_sync():
            os.fdatasync(fd)

    def drop_cache(self, fd: int) -> None:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def sync_dir(self, path: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            with as_sync():
                os.fsync(fd)
        finally:
            os.close(fd)

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def space(self, path: str) -> Space:
        stat = os.statvfs(path)
        return Space(stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize)


def after(buffers: list[memoryview], count: int) -> list[memoryview]:
    """What is left of ``buffers`` after their first ``count`` bytes."""
    for index, buffer in enumerate(buffers):
        if count < len(buffer):
            return [buffer[count:], *buffers[index + 1 :]]
        count -= len(buffer)
    return []


@contextmanager
def as_sync() -> Iterator[None]:
    """Turn an OSError in the ``with`` block into SyncFailed."""
    try:
        yield
    except OSError as error:
        raise SyncFailed(error.errno, error.strerror) from error


def read_file(disk: Disk, path: str, size_bytes_max: int) -> bytes:
    """The contents of a small file; of a larger one, one byte more than ``size_bytes_max``. Raises OSError."""
    fd = disk.open(path)
    try:
        data = bytearray(min(disk.size(fd), size_bytes_max + 1))
        return bytes(data[: disk.preadv(fd, [memoryview(data)], 0)])
    finally:
        disk.close(fd)


def replace_file(disk: Disk, path: str, data: bytes) -> None:
    """Replace the contents of the file. They are on disk when this returns. A crash leaves the old file or the new one.
    Raises OSError; the file is the old one then."""
    beside = f"{path}.new"
    try:
        fd = disk.make(beside)
    except FileExistsError:  # left by a crash, or a link of another user, which is not followed
        disk.unlink(beside)
        fd = disk.make(beside)
    try:
        disk.pwritev(fd, [data], 0)
        disk.fdatasync(fd)
    finally:
        disk.close(fd)
    disk.rename(beside, path)
    disk.sync_dir(os.path.dirname(path))


def _name_of(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def _name_of_group(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)
