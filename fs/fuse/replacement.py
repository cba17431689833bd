"""How a new mount replaces a dead one, so that no path leads to the directory below in between.

Programs would write there with success, and the new mount would hide their files. So the new mount **covers** the dead
one, which stays until both are unmounted. libfuse and fusermount3 refuse a mount point that does not answer, so that
takes mount(2), and root. Only over a placeholder (`host/placeholder.py`) is the dead mount unmounted first.
"""

import ctypes
import os
from collections.abc import Collection, Sequence
from typing import Final

from shoalfs.base.libc import checked, libc
from shoalfs.host.mountinfo import Mount

_FLAGS: Final = {"ro": 1, "nosuid": 2, "nodev": 4, "noexec": 8, "noatime": 1024}  # MS_* of mount(2)
_OF_FUSE: Final = ("default_permissions", "allow_other")


def obstacle(here: Sequence[Mount]) -> str:
    """Why the topmost of these mounts at one point has to stay dead; empty if it can be replaced."""
    if any(one.is_on_demand for one in here):
        return "only the automounter may mount there"
    return "" if os.geteuid() == 0 else "only root can mount over a dead mount"


def cover(source: str, point: str, fstype: str, options: Collection[str]) -> int:
    """Mount on top of what is at ``point``, with these options of libfuse. Returns /dev/fuse. Raises OSError."""
    fd = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    data = [f"fd={fd}", "rootmode=40000", f"user_id={os.getuid()}", f"group_id={os.getgid()}"]
    data += [one for one in _OF_FUSE if one in options]
    flags = ctypes.c_ulong(sum(flag for name, flag in _FLAGS.items() if name in options))
    try:
        checked(libc.mount(*map(os.fsencode, (source, point, f"fuse.{fstype}")), flags, ",".join(data).encode()), point)
    except OSError:
        os.close(fd)
        raise
    return fd
