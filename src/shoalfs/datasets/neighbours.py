"""A process that moves the neighbours of each file that is read into the page cache of a mounted version.

The mount fetches whole runs (fs/fuse/image_memory.py), and frees one when the kernel has asked for all of it. In a
shuffled epoch that would be near the end, so the version would be in memory twice. With this process the mount reuses a
few buffers, and programs find most files in the page cache. It only gives advice: all works without it.
What it loads counts for the job of the thread that read the file.

It learns of reads by fanotify(7), and opens files in a clone of the mount, so that it never makes umount(8) fail.
"""

import ctypes
import os
import select
import struct
import subprocess
import sys
from array import array
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

from shoalfs.base.libc import checked, libc
from shoalfs.base.limits import KIB, MIB
from shoalfs.datasets.erofs import ROOT_SLOT, InodeTable
from shoalfs.fs.fuse.page_helper import work_for

RUN_BYTES: Final = 2 * MIB  # cache_keep_neighbours() of fs/engine/cache.c
_STEP_BYTES: Final = 128 * KIB  # Linux takes no more advice at a time than it reads ahead
_HITS_MAX: Final = 10_000  # reads in a row; then the events cost programs more than they save

# linux/fanotify.h, linux/mount.h, linux/exportfs.h
_FAN_ACCESS, _FAN_REPORT_TID_FID, _FAN_MARK_ADD_FILESYSTEM = 1, 0x300, 0x101
_OPEN_TREE, _OPEN_TREE_CLONE, _AT_FDCWD = 428, 1, -100
_FILEID_INO64_GEN: Final = 0x81
_HANDLE: Final = struct.Struct("=II4xI4x")  # size, type, slot
_EVENT: Final = struct.Struct("=20xI24xI4x")  # the thread; it ends with such a handle


class Runs:
    """The runs whose files were not loaded yet. Files larger than a run are left to readahead. Pure."""

    def __init__(self, inodes: InodeTable) -> None:
        self._inodes = inodes
        self._slots: dict[int, array[int]] = defaultdict(lambda: array("I"))
        self._hits = 0  # since a run was last loaded
        for slot in inodes.slots:
            for run in self._runs_of(slot):
                self._slots[run].append(slot)

    @property
    def is_done(self) -> bool:
        return not self._slots or self._hits >= _HITS_MAX

    def take_around(self, slot: int) -> Iterator[tuple[int, range]]:
        """The files, and the bytes of each, that came with this one. The last is first: the mount would take the other
        order for a stream, and fetch the runs after it again."""
        self._hits += 1
        for run in self._runs_of(slot):
            for other in sorted(self._slots.pop(run, ()), key=self._inodes.place, reverse=True):
                self._hits = 0
                start, size_bytes = self._inodes.place(other)
                yield other, range(max(0, run * RUN_BYTES - start), min(size_bytes, (run + 1) * RUN_BYTES - start))

    def _runs_of(self, slot: int) -> range:
        start, size_bytes = self._inodes.place(slot)
        if not 0 < size_bytes <= RUN_BYTES:
            return range(0)
        return range(start // RUN_BYTES, (start + size_bytes - 1) // RUN_BYTES + 1)


def start(image: int, point: str) -> None:
    """Start the process for an image that is mounted at ``point``.

    Raises OSError if the kernel lacks something that the process needs.
    """
    with ExitStack() as stack:

        def opened(descriptor: int) -> int:
            stack.callback(os.close, checked(descriptor))
            return descriptor

        tree = opened(libc.syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(point), _OPEN_TREE_CLONE))
        root = opened(os.open(".", os.O_RDONLY, dir_fd=tree))
        events = opened(libc.fanotify_init(_FAN_REPORT_TID_FID, 0))
        opened(_open(root, ROOT_SLOT))  # older kernels have other handles
        checked(libc.fanotify_mark(events, _FAN_MARK_ADD_FILESYSTEM, ctypes.c_uint64(_FAN_ACCESS), root, None))
        passed, nothing = (image, root, events), subprocess.DEVNULL
        command = [sys.executable, "-P", "-m", __name__, *map(str, passed)]
        done = subprocess.run(command, stdin=nothing, capture_output=True, pass_fds=passed, text=True, check=False)
    if done.returncode:
        raise OSError(done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}")


def _open(root: int, slot: int) -> int:
    return checked(libc.open_by_handle_at(root, _HANDLE.pack(12, _FILEID_INO64_GEN, slot), os.O_RDONLY))


def _reads(root: int, events: int) -> Iterator[tuple[int, int]]:
    """The threads of programs, and the slots of the files that they read, until the version is unmounted."""
    device = os.fstat(root).st_dev
    name, poll = b"%d:%d" % (os.major(device), os.minor(device)), select.poll()
    with open("/proc/self/mountinfo", "rb", buffering=0) as mounts:
        poll.register(mounts, select.POLLPRI)
        poll.register(events, select.POLLIN)
        while any(line.split()[2] == name for line in mounts.readall().split(b"\n")[:-1]):
            while mounts.fileno() not in dict(poll.poll()):
                data = os.read(events, 256 * _EVENT.size)
                if not len(data) % _EVENT.size:  # or a shorter event says that the queue has overflowed
                    yield from _EVENT.iter_unpack(data)
            mounts.seek(0)


def main(image: int, root: int, events: int) -> None:
    with open(image, "rb", closefd=False) as file:
        runs = Runs(InodeTable(file))
    checked(libc.daemon(0, 0))
    for thread, read in _reads(root, events):
        if parts := list(runs.take_around(read)):
            work_for(image, thread)
        for slot, part in parts:
            descriptor = _open(root, slot)
            for offset in part[::_STEP_BYTES][::-1]:
                os.posix_fadvise(descriptor, offset, min(_STEP_BYTES, part.stop - offset), os.POSIX_FADV_WILLNEED)
            os.close(descriptor)
        if runs.is_done:
            return


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
