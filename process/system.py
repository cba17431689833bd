"""What processes ask of their machine: which boot this is, locks on files, and files in memory."""

import ctypes
import fcntl
import os
import time
from typing import Final

_BOOT_ID: Final = "/proc/sys/kernel/random/boot_id"
_POLL_S: Final = 0.01


def boot_id() -> str:
    """The id of this boot, new after each start of the machine. Raises OSError."""
    with open(_BOOT_ID, encoding="ascii") as file:
        return file.read().strip()


def memory_file(name: str) -> int:
    """As memfd_create(2) with MFD_CLOEXEC, for which conda's Pythons have no function. Raises OSError."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), 1)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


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
