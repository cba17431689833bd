"""The calls of the model test. One side makes them in mounts, and the other in a local directory."""

import fcntl
import mmap
import os
import random
import shutil
import stat
import struct
import time
import zlib
from pathlib import Path
from unittest.mock import ANY

from harness.posix import libc
from harness.waits import sync

SET_NS_MAX = 10**9  # a later time is that of a clock
CTIME_DRIFT_NS = 1_000  # each commit of an open file may add a nanosecond
CAPABILITY = "security.capability", struct.pack("<5I", 0x0200_0000, 1 << 10, 0, 0, 0)

_IDLE = {"stat", "status", "end", "list", "pause", "sync", "sync_names", "close", "close_a_copy", "lock"}
_KEEP_TIMES = _IDLE | {"look", "read"}
_KEEP_ACCESS_TIMES = _IDLE | {"chmod", "set_mode", "rename", "link", "unlink", "futime", "utime"}


class Stage:
    """What can happen to the cluster under the calls. Here nothing can; `shrunken_run.py` has one that acts."""

    writers = 1  # mounts that own directories. With one, the second mount only joins in now and then
    mortal: tuple[int, ...] = ()  # mounts that may be killed
    has_quotas = has_snapshots = False
    is_patient = False  # no timer and no takeover commits anything

    def disturb(self) -> None:
        """Do something that must change no result."""

    def crash(self, mount: int, close_its_files) -> None:
        """Kill the mount, and mount again."""
        raise NotImplementedError

    def command(self, *words: object) -> None:
        raise NotImplementedError


def _bytes(size: int, key: int) -> bytes:
    return random.Random(key).randbytes(size)


def _digest(data: bytes) -> tuple[int, int]:
    return len(data), zlib.crc32(data)


class Side:
    """Makes the calls. A file is the number of its open, and ``mount`` chooses one of ``roots``."""

    def __init__(self, roots: list[Path], stage: Stage) -> None:
        self._stage = stage
        self._roots = roots
        self.fds: dict[int, int] = {}
        self.mounts: dict[int, int] = {}  # of the files
        self._mappings: dict[int, memoryview] = {}
        self._seen_times: dict[int, tuple[int, int]] = {}  # by inode, since the last call that changed anything
        self._unread: dict[int, int] = {}  # by inode: access times that were set since anything was read

    def result_of(self, name: str, *arguments) -> object:
        if name not in _KEEP_TIMES:
            self._seen_times.clear()
        if name not in _KEEP_ACCESS_TIMES:
            self._unread.clear()
        try:
            return getattr(self, name)(*arguments)
        except OSError as error:
            return error.strerror

    def _status(self, found: os.stat_result) -> tuple:
        """Times from a clock differ between the sides. What counts is that they stay as a program has seen them."""
        mtime_ns, ctime_ns = self._seen_times.setdefault(found.st_ino, (found.st_mtime_ns, found.st_ctime_ns))
        times = (
            "atime has moved" * (found.st_atime_ns != self._unread.get(found.st_ino, found.st_atime_ns)),
            "mtime has moved" * (found.st_mtime_ns != mtime_ns),
            "ctime has moved" * (abs(found.st_ctime_ns - ctime_ns) > CTIME_DRIFT_NS),
        )
        return oct(found.st_mode), found.st_nlink, found.st_size, min(found.st_mtime_ns, SET_NS_MAX), *times

    def _set_times(self, file: int | Path, key: int) -> None:
        os.utime(file, ns=(key, key))
        if key % 2 or self._unread:  # a stat after each could hide faults
            self._unread[os.stat(file).st_ino] = key

    def close_all(self, mount: int | None = None) -> None:
        for file in [*self._mappings]:
            self.unmap(file)
        for file in [file for file in self.fds if mount in (None, self.mounts[file])]:
            self.result_of("close", file)

    def open(self, file, mount, name, flags):
        self.fds[file] = os.open(self._roots[mount] / name, flags, 0o644)
        self.mounts[file] = mount

    def close(self, file):
        os.close(self.fds.pop(file))

    def close_a_copy(self, file):
        os.close(os.dup(self.fds[file]))

    def write(self, file, offsets, size, key):
        return [os.pwrite(self.fds[file], _bytes(size, key + offset), offset) for offset in offsets]

    def store(self, file, size, key):
        """Through a mapping, at the end of the file."""
        fd = self.fds[file]
        if (end := self.end(file)) and not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND:
            with mmap.mmap(fd, end) as view:
                view[-size:] = _bytes(min(size, end), key)
        os.utime(fd)

    def map(self, file):
        os.utime(self.fds[file])
        self._mappings[file] = libc.map_shared(self.fds[file], self.end(file))

    def store_mapped(self, file, offset, size, key):
        self._mappings[file][offset : offset + size] = _bytes(size, key)

    def unmap(self, file):
        libc.unmap(self._mappings.pop(file))

    def copy(self, file, source, offset, size, first=0):
        fds, done = (self.fds[source], self.fds[file]), 0
        # Linux begins no copy beyond the size that it knows, and discards the reply to a stat that meets a takeover.
        os.pread(fds[0], 1, 1 << 40)
        while done < size and (count := libc.copy_file_range(*fds, size - done, first + done, offset + done)):
            done += count
        os.utime(self.fds[file])
        return done

    def allocate(self, file, mode, offset, size):
        libc.fallocate(self.fds[file], mode, offset, size)
        os.utime(self.fds[file])

    def truncate(self, file, size):
        os.ftruncate(self.fds[file], size)

    def read(self, file):
        return _digest(os.pread(self.fds[file], 1 << 22, 0))

    def end(self, file):
        return os.lseek(self.fds[file], 0, os.SEEK_END)

    def stat(self, file):
        return self._status(os.fstat(self.fds[file]))

    def touch(self, file):
        os.utime(self.fds[file])

    def futime(self, file, key):
        self._set_times(self.fds[file], key)

    def chmod(self, file, key):
        os.chmod(self.fds[file], 0o600 | key % 0o100)

    def xattr(self, file, key):
        os.setxattr(self.fds[file], "user.x", b"%d" % key)

    def give_capability(self, file):
        os.setxattr(self.fds[file], *CAPABILITY)

    def take_capability(self, file):
        os.removexattr(self.fds[file], CAPABILITY[0])

    def lock(self, file):
        fcntl.flock(self.fds[file], fcntl.LOCK_SH | fcntl.LOCK_NB)

    def sync(self, file):
        os.fsync(self.fds[file])

    def sync_names(self, mount, name):
        sync(self._roots[mount] / name)

    def give_name(self, file, mount, name):
        libc.give_name(self.fds[file], self._roots[mount] / name)

    def look(self, mount, name):
        path = self._roots[mount] / name
        status, content = self._status(path.stat()), _digest(path.read_bytes())
        return status, content, [os.getxattr(path, key) for key in os.listxattr(path) if key.startswith("user.")]

    def status(self, mount, name):
        found = (self._roots[mount] / name).stat()
        return "directory" if stat.S_ISDIR(found.st_mode) else self._status(found)

    def set_mode(self, mount, name, key):
        os.chmod(self._roots[mount] / name, 0o600 | key % 0o100)

    def utime(self, mount, name, key):
        self._set_times(self._roots[mount] / name, key)

    def rename(self, mount, name, other, flags):
        libc.renameat2(self._roots[mount] / name, self._roots[mount] / other, flags)

    def link(self, mount, name, other):
        os.link(self._roots[mount] / name, self._roots[mount] / other)

    def unlink(self, mount, name):
        os.unlink(self._roots[mount] / name)

    def mkdir(self, mount, name):
        os.makedirs(self._roots[mount] / name)

    def rmdir(self, mount, name):
        os.rmdir(self._roots[mount] / name)

    def remove_tree(self, mount, name):
        shutil.rmtree(self._roots[mount] / name)

    def list(self, mount, name):
        return sorted(os.listdir(self._roots[mount] / name))


class Local(Side):
    """Knows the right results. Nothing disturbs it, and a crash only closes files."""

    def __init__(self, roots: list[Path], stage: Stage) -> None:
        super().__init__(roots, stage)
        self._new = self._written = 0  # a file that has only been created and written; the same, if not changed since

    def result_of(self, name: str, *arguments) -> object:
        if name not in ("write", "truncate"):
            self._new = 0
        if name not in _KEEP_TIMES:
            self._written = self._new if name == "write" and os.fstat(self.fds[arguments[0]]).st_ino == self._new else 0
        return super().result_of(name, *arguments)

    def open(self, file, mount, name, flags):
        is_new = not (self._roots[mount] / name).exists()
        super().open(file, mount, name, flags)
        self._new = os.fstat(self.fds[file]).st_ino * is_new

    def _status(self, found: os.stat_result) -> tuple:
        """Only the first commit of a file has to keep its ctime (docs/reference/posix.md)."""
        *others, ctime = super()._status(found)
        return *others, ctime if self._stage.is_patient and found.st_ino == self._written else ANY

    def pause(self, milliseconds):
        pass

    def event(self):
        pass

    def crash(self, mount):
        self.close_all(mount)

    def quota(self, name, size):
        pass

    def snapshot(self, name, label):
        top = self._roots[0] / name
        shutil.copytree(top, top / ".snapshots" / label, ignore=shutil.ignore_patterns(".snapshots"))

    def remove_snapshot(self, name, label):
        shutil.rmtree(self._roots[0] / name / ".snapshots" / label)


class Mounted(Side):
    def pause(self, milliseconds):
        time.sleep(milliseconds / 1000)

    def event(self):
        self._stage.disturb()

    def crash(self, mount):
        self._stage.crash(mount, lambda: self.close_all(mount))

    def quota(self, name, size):
        self._stage.command("quota", "set", self._roots[0] / name, "--size", size)

    def snapshot(self, name, label):
        self._stage.command("snapshot", "create", self._roots[0] / name, label)

    def remove_snapshot(self, name, label):
        self._stage.command("snapshot", "remove", label)
