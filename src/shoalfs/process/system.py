"""What processes ask of their machine: which boot this is, locks on files, and files in memory."""

import ctypes
import fcntl
import os
import time
from collections.abc import Sequence
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.libc import checked, libc

_BOOT_ID: Final = "/proc/sys/kernel/random/boot_id"
_POLL_S: Final = 0.01
_RWF_NOWAIT: Final = 8


def boot_id() -> str:
    """The id of this boot, new after each start of the machine. Raises OSError."""
    with open(_BOOT_ID, encoding="ascii") as file:
        return file.read().strip()


def memory_file(name: str) -> int:
    """As memfd_create(2) with MFD_CLOEXEC, for which conda's Pythons have no function. Raises OSError."""
    return checked(libc.memfd_create(name.encode(), 1))


def read_from_memory(descriptor: int, buffers: Sequence[Buffer], offset: int) -> int:
    """As preadv2(2) with RWF_NOWAIT. Raises OSError."""
    if hasattr(os, "RWF_NOWAIT"):
        return os.preadv(descriptor, buffers, offset, os.RWF_NOWAIT)
    # conda's Pythons lack it. The call by ctypes takes a few microseconds more.
    vector: list[int] = []
    for buffer in filter(len, buffers):
        vector += ctypes.addressof(ctypes.c_char.from_buffer(buffer)), memoryview(buffer).nbytes
    parts = (ctypes.c_size_t * len(vector))(*vector)
    return checked(libc.preadv2(descriptor, parts, len(vector) // 2, ctypes.c_int64(offset), _RWF_NOWAIT))


def lock(descriptor: int) -> bool:
    """Lock an open file or directory (flock(2)) until the descriptor and its duplicates are closed. False: another
    process has the lock. Raises OSError where files cannot be locked."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def lock_within(descriptor: int, timeout_s: float) -> bool:
    """As :func:`lock`, but waits this long for the lock."""
    deadline = time.monotonic() + timeout_s
    while not lock(descriptor):
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True
