"""Has the kernel write back what programs have stored through shared mappings.

Until then read(2) on this machine returns those bytes, but the file has its old times, and the servers its old bytes.
"""

import errno
import os
import time
from typing import Final

from shoalfs.client.mounted.system_calls import closed_after, syncfs
from shoalfs.host import mount_attributes, mountinfo

_ROUNDS_MAX: Final = 64  # a program may go on storing for ever
_LOOK_S: Final = 0.01
_WAIT_S: Final = 600.0  # in which no WRITE ends


def write_back_below(directory: str) -> None:
    """Write back all mounts of shoalfs that show a part of this tree. Blocks, and raises OSError."""
    top, mounts = os.path.realpath(directory), mountinfo.mounts()
    for path in (top, *(mount.point for mount in mountinfo.mounts_below(top, mounts))):
        mount = mountinfo.mount_of(path, mounts)
        if mount is not None and mount.is_shoal and os.access(path, os.R_OK):  # the copy reports what it cannot read
            write_back(path, mount)


def write_back(path: str, mount: mountinfo.Mount) -> None:
    """Write back the filesystem of a file or directory in ``mount``. Blocks, and raises OSError."""
    with closed_after(os.open(path, os.O_RDONLY | os.O_NONBLOCK)) as opened:
        try:
            syncfs(opened)
        except OSError as error:
            raise OSError(error.errno, f"cannot write back its filesystem: {error.strerror}: try again", path) from None
    if mount.is_shoal:
        _wait_for_writes(path)


def _wait_for_writes(path: str) -> None:
    """Wait until the mount has received the pages that the kernel is writing back.

    Before Linux 6.16, syncfs(2) only queues the WRITEs of FUSE. The kernel sends some hundred at a time, so its queue
    is empty once those have ended and no other has followed.
    """
    deadline = time.monotonic() + _WAIT_S
    begun, seen = _count_writes(path)
    for _ in range(_ROUNDS_MAX):
        while (ended := _count_writes(path)[1]) < begun:
            if ended > seen:
                seen, deadline = ended, time.monotonic() + _WAIT_S
            if time.monotonic() > deadline:
                raise OSError(errno.ETIMEDOUT, "the mount does not take mapped pages: see `shoal status`", path)
            time.sleep(_LOOK_S)
        before, (begun, _) = begun, _count_writes(path)
        if begun == before:
            return


def _count_writes(path: str) -> tuple[int, int]:
    return mount_attributes.read(path, mount_attributes.PAGE_WRITES, tuple[int, int])
