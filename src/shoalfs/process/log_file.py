"""Reopens the log file of a process after logrotate(8) has moved it away.

A server writes its log to stderr. The program that starts it decides where that leads: to a file, a terminal or the
journal. Only a file can be moved away. The kernel knows its path, so that it is not configured twice.

No link is followed when it is opened again: the directory may be one that another user can write to.
"""

import os
import stat
from typing import Final

from shoalfs.process.ownership import opened_directory

_DELETED: Final = " (deleted)"  # what the kernel adds to the path of a deleted file


class LogFile:
    """Where the process's output goes. ``path`` is empty if that is not a file."""

    def __init__(self, descriptor: int = 2) -> None:
        self._descriptor = descriptor
        self.path = _path_of(descriptor)

    def reopen(self) -> None:
        """Write to the file at the same path from now on, made with the same mode; stdout too, if it went there. Raises
        OSError; the old file stays in use then."""
        if not self.path:
            return
        old = os.fstat(self._descriptor)
        led_there = [fd for fd in (1, self._descriptor) if os.path.sameopenfile(fd, self._descriptor)]
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
        parent, name = os.path.split(self.path)
        with opened_directory(parent, follows=lambda owner: False) as directory:
            new = os.open(name, flags, stat.S_IMODE(old.st_mode), dir_fd=directory)
        try:
            for descriptor in led_there:
                os.dup2(new, descriptor)
        finally:
            os.close(new)


def _path_of(descriptor: int) -> str:
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            return ""
        return os.readlink(f"/proc/self/fd/{descriptor}").removesuffix(_DELETED)
    except OSError:  # closed, or no /proc
        return ""
