"""Makes a read-only block device of an open file, see loop(4). Needs root."""

import errno
import fcntl
import os
import stat
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoalfs.client.mounted.system_calls import closed_after

# linux/loop.h, linux/miscdevice.h
_CONFIGURE: Final = 0x4C0A
_GET_FREE: Final = 0x4C82
_READ_ONLY_AUTOCLEAR: Final = 5
_DIRECT_IO: Final = 16
_CONFIG: Final = struct.Struct("=II52xI240x")  # descriptor, block size, flags
_CONTROL: Final = os.makedev(10, 237)

_NODES = "/dev"
_TRIES: Final = 100


def attach(file: int, *, direct: bool) -> int:
    """A descriptor of a device that is released when it is neither open nor mounted. ``direct`` False: it reads through
    the file's page cache, and only one request at a time. Raises OSError."""
    try:
        return _attach(_CONFIG.pack(file, 0, _READ_ONLY_AUTOCLEAR | (_DIRECT_IO if direct else 0)))
    except OSError as error:
        remedy = "run `modprobe loop`, and see `losetup --list`; a container must be privileged"
        raise OSError(error.errno, f"no loop device: {error.strerror}: {remedy}") from None


def _attach(config: bytes) -> int:
    if not os.path.exists(path := f"{_NODES}/loop-control"):
        _make_node(path, stat.S_IFCHR, _CONTROL)
    with closed_after(os.open(path, os.O_RDWR)) as control:
        for _ in range(_TRIES):
            name = f"loop{fcntl.ioctl(control, _GET_FREE)}"
            if not os.path.exists(path := f"{_NODES}/{name}"):
                major, minor = map(int, Path(f"/sys/block/{name}/dev").read_bytes().split(b":"))
                _make_node(path, stat.S_IFBLK, os.makedev(major, minor))
            with closed_after(os.open(path, os.O_RDONLY)) as device:
                try:
                    fcntl.ioctl(device, _CONFIGURE, config)
                    return os.dup(device)
                except OSError as error:
                    if error.errno != errno.EBUSY:  # another program has taken it meanwhile
                        raise
    raise OSError(errno.EBUSY, "none is free")


def _make_node(path: str, kind: int, device: int) -> None:
    """A container's /dev has only the nodes that existed at its start."""
    with suppress(FileExistsError):
        os.mknod(path, kind | 0o600, device)
