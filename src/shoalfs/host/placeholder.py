"""A placeholder: a mount on which everything but stat(2) fails with EHOSTDOWN, also for root.

It lies below the mount of a filesystem. So while that is not mounted, yet or any more, a program gets an error, and not
an empty directory from which `rsync --delete` would conclude that all files are gone. After its process has ended, the
kernel answers ENOTCONN.

It speaks FUSE by itself (linux/fuse.h), because pyfuse3 serves only one mount in a process.
"""

import ctypes
import errno
import os
import stat
import struct
import threading
from contextlib import suppress
from typing import Final

from shoalfs.base.libc import checked, libc
from shoalfs.host.mountinfo import PLACEHOLDER_TYPE

MS_RDONLY: Final = 1
MS_REMOUNT: Final = 32
_MS_NOSUID_NODEV_NOEXEC: Final = 2 | 4 | 8

_FORGET, _GETATTR, _INIT, _INTERRUPT, _BATCH_FORGET = 2, 3, 26, 36, 42
_REQUEST: Final = struct.Struct("=IIQ")  # length, operation, number
_REPLY: Final = struct.Struct("=IiQ")  # length, error, number
_READ_BYTES: Final = 128 * 1024  # a request may have an extended attribute of the largest size
_FOREVER_S: Final = 1 << 32  # the kernel then answers stat(2) also without this process, and libfuse needs that
_ANSWERS: Final = {
    _INIT: struct.pack("=4I2HI40x", 7, 31, 0, 0, 0, 0, 4096),  # the protocol's version; the largest write
    _GETATTR: struct.pack("=Q8xQ52x2I20x", _FOREVER_S, 1, stat.S_IFDIR | 0o555, 2),  # the inode, its mode and links
}


def mount(source: str, point: str, fstype: str, flags: int, options: str) -> None:
    """As mount(2), without devices and programs. Raises OSError."""
    words = os.fsencode(source), os.fsencode(point), fstype.encode()
    checked(libc.mount(*words, ctypes.c_ulong(flags | _MS_NOSUID_NODEV_NOEXEC), options.encode()), point)


def put(source: str, point: str) -> None:
    """Mount a placeholder, which a thread serves until it is unmounted. Needs root. Raises OSError."""
    fd = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    try:
        mount(source, point, PLACEHOLDER_TYPE, MS_RDONLY, f"fd={fd},rootmode=40000,user_id=0,group_id=0,allow_other")
    except OSError:
        os.close(fd)
        raise
    threading.Thread(target=_serve, args=(fd,), name="placeholder", daemon=True).start()
    os.stat(point)


def _serve(fd: int) -> None:
    with open(fd, "r+b", buffering=0) as device, suppress(OSError):  # ENODEV: it was unmounted
        while True:
            _, operation, number = _REQUEST.unpack_from(device.read(_READ_BYTES))
            if operation not in (_FORGET, _BATCH_FORGET, _INTERRUPT):
                answer = _ANSWERS.get(operation, b"")
                with suppress(FileNotFoundError):  # its caller was killed
                    device.write(
                        _REPLY.pack(_REPLY.size + len(answer), 0 if answer else -errno.EHOSTDOWN, number) + answer
                    )
