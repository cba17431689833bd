"""Gives the mount of each backup the same device number.

restic stores that number with every entry, so with another one it stores all directories again. Only releases from 0.17
on can leave it out, and not for hard links. The kernel gives a new mount the lowest number that is free. So the lower
ones are taken meanwhile, by empty filesystems that are attached nowhere and end with this process.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from shoalfs.base.libc import libc

MINOR: Final = 700  # above those that most machines use, and below the usual limit of open files
_FSOPEN, _FSCONFIG, _FSMOUNT = 430, 431, 432  # on every architecture
_CLOEXEC: Final = 1
_CREATE: Final = 6


def _new_filesystem() -> int:
    """Make a tmpfs that is mounted nowhere, and return its descriptor; negative if the kernel refuses."""
    call = libc.syscall
    context: int = call(_FSOPEN, b"tmpfs", _CLOEXEC)
    if context < 0:
        return context
    try:
        return int(call(_FSCONFIG, context, _CREATE, None, None, 0) or call(_FSMOUNT, context, _CLOEXEC, 0))
    finally:
        os.close(context)


@contextmanager
def usual_device() -> Iterator[None]:
    """Take the lower device numbers, so that a mount that the block makes gets its usual one.

    If that gets another number, the backup is as good, and only larger.
    """
    with ExitStack() as stack:
        for _ in range(MINOR):
            if (taken := _new_filesystem()) < 0:
                break
            if os.minor(os.fstat(taken).st_dev) >= MINOR:
                os.close(taken)
                break
            stack.callback(os.close, taken)
        yield
