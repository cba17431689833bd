"""What root may do in directories that another user can change, such as those of the servers.

That user can replace any name there by a symbolic link, at any time. So root follows no such link, and works through
descriptors; or it does the work with that user's rights.
"""

import errno
import os
import pwd
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_LINKS_MAX: Final = 40  # as in the kernel


@contextmanager
def opened_directory(path: str, follows: Callable[[int], bool] = lambda owner: owner == 0) -> Iterator[int]:
    """An O_PATH descriptor of the directory. A link on the way is followed only if ``follows`` accepts its
    owner. Raises OSError."""
    names, links = list(Path(path).absolute().parts), 0
    fd = os.open("/", os.O_PATH | os.O_CLOEXEC)
    try:
        while names:
            inner = os.open(names.pop(0), os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=fd)
            found = os.fstat(inner)
            if stat.S_ISLNK(found.st_mode):
                target, links = os.readlink("", dir_fd=inner), links + 1
                os.close(inner)
                if links > _LINKS_MAX or not follows(found.st_uid):
                    raise OSError(errno.ELOOP, "leads through a link that another user may have made", path)
                names[:0] = Path(target).parts
                continue
            os.close(fd)
            fd = inner
            if not stat.S_ISDIR(found.st_mode):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        yield fd
    finally:
        os.close(fd)


def give(directory: str, user: pwd.struct_passwd) -> None:
    """Give the user a directory with all that is in it, unless it is that user's already. The directory itself comes
    last, so an interrupted call can be repeated. The change is on disk on return. Raises OSError."""

    def fail(error: OSError) -> None:
        raise error

    with opened_directory(directory) as top:
        if os.fstat(top).st_uid == user.pw_uid:
            return
        for path, _, names, fd in os.fwalk(".", topdown=False, onerror=fail, dir_fd=top):
            for name in names:
                os.chown(name, user.pw_uid, user.pw_gid, dir_fd=fd, follow_symlinks=False)
            os.fchown(fd, user.pw_uid, user.pw_gid)
            if path == ".":
                os.fsync(fd)


@contextmanager
def acting_as(user: pwd.struct_passwd) -> Iterator[None]:
    """Give all threads of the process only the rights of that user, within the block. Needs root."""
    gid, groups = os.getegid(), os.getgroups()
    try:
        os.setgroups(os.getgrouplist(user.pw_name, user.pw_gid))
        os.setegid(user.pw_gid)
        os.seteuid(user.pw_uid)
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)
