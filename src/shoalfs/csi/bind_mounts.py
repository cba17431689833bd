"""Creates bind mounts, and unmounts.

mount(8) makes a read-only bind mount in two steps. A crash between them leaves it writable, and the second step does
not propagate from the driver's container to the host. So the mount is prepared while it is attached nowhere, by
open_tree(2) and mount_setattr(2) of Linux 5.12, and then appears in one step.
"""

import ctypes
import errno
import os
import struct
from contextlib import ExitStack
from typing import Final

from shoalfs.base.libc import libc
from shoalfs.csi.refusal import Code, Refusal

# These numbers are the same on all architectures but Alpha and MIPS.
_OPEN_TREE: Final = 428
_MOVE_MOUNT: Final = 429
_MOUNT_SETATTR: Final = 442

_AT_FDCWD: Final = -100
_AT_EMPTY_PATH: Final = 0x1000
_OPEN_TREE_CLONE: Final = 1
_MOUNT_ATTR_RDONLY: Final = 1
_MOVE_MOUNT_F_EMPTY_PATH: Final = 4
_MNT_DETACH: Final = 2
_UMOUNT_NOFOLLOW: Final = 8


def bind(source: str, below: str, target: str, *, read_only: bool, replaces: bool = False) -> None:
    """Mount the directory ``below`` of ``source`` at ``target``. No symlink in ``below`` is followed: pods have made
    them, and they may lead anywhere on the node. Raises Refusal, OSError.

    ``replaces``: the mount at ``target``, which is taken off only when the new one is ready. A container that starts
    while nothing is mounted there would write to the node's disk.
    """
    with ExitStack() as stack:
        directory = None
        for name in (source, *filter(None, below.split("/"))):
            try:
                directory = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
            except FileNotFoundError, NotADirectoryError:
                why = f"subPath {below!r}: not a directory of the volume, or behind a symlink: create it first"
                raise Refusal(Code.FAILED_PRECONDITION, why) from None
            stack.callback(os.close, directory)
        assert directory is not None
        tree = _call(target, _OPEN_TREE, directory, b"", _OPEN_TREE_CLONE | _AT_EMPTY_PATH | os.O_CLOEXEC)
        stack.callback(os.close, tree)
        if read_only:
            change = struct.pack("4Q", _MOUNT_ATTR_RDONLY, 0, 0, 0)  # struct mount_attr
            _call(target, _MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, change, len(change))
        if replaces:
            unmount(target, lazy=True)
        _call(target, _MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH)


def unmount(point: str, *, lazy: bool) -> None:
    """Unlike umount(8) this never looks into the mount, which may hang. Raises Refusal, OSError."""
    if libc.umount2(os.fsencode(point), _UMOUNT_NOFOLLOW | (_MNT_DETACH if lazy else 0)) == 0:
        return
    number = ctypes.get_errno()
    if number == errno.EBUSY:
        raise Refusal(
            Code.FAILED_PRECONDITION, f"{point}: busy: stop the processes that use it on the node (fuser -vm)"
        )
    raise OSError(number, os.strerror(number), point)


def _call(target: str, *arguments: int | bytes) -> int:
    result: int = libc.syscall(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result >= 0:
        return result
    number = ctypes.get_errno()
    if number == errno.ENOSYS:
        raise Refusal(Code.FAILED_PRECONDITION, f"{target}: this kernel lacks mount_setattr: nodes need Linux 5.12")
    raise OSError(number, os.strerror(number), target)
