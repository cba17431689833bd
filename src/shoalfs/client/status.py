"""The metadata that the client returns: :class:`FileStatus`, and :class:`Entry` for a name in a directory."""

import os
import stat
from typing import NamedTuple

from shoalfs.mds.messages import Inode


class FileStatus(NamedTuple):
    """As the result of stat(2). ``version`` rises with every change of the inode, ``data_version`` with every change of
    a file's bytes or of a directory's names. ``xattr_bytes``: 0 if it has no extended attributes."""

    ino: int
    mode: int
    nlink: int
    uid: int
    gid: int
    size_bytes: int
    used_bytes: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    version: int
    data_version: int
    btime_ns: int
    xattr_bytes: int

    @classmethod
    def of(cls, inode: Status) -> FileStatus:
        return cls(
            inode.ino,
            inode.mode,
            inode.nlink,
            inode.uid,
            inode.gid,
            inode.size_bytes,
            inode.used_bytes,
            inode.atime_ns,
            inode.mtime_ns,
            inode.ctime_ns,
            inode.version,
            inode.data_version,
            inode.btime_ns,
            inode.xattr_bytes,
        )

    @property
    def is_dir(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def is_symlink(self) -> bool:
        return stat.S_ISLNK(self.mode)


Status = FileStatus | Inode  # an inode has all the same fields, and many are quicker to use than to convert


class Entry(NamedTuple):
    """A name in a directory. ``status`` is that of the name itself: of a symlink, not of its target."""

    raw_name: bytes
    status: FileStatus

    @property
    def name(self) -> str:
        return os.fsdecode(self.raw_name)
