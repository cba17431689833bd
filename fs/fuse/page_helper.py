"""A program that uses files of a mount on behalf of the mount's process, of which no thread may do that itself.

    python page_helper.py MOUNTPOINT MAJOR:MINOR

reads lines with the number of an inode, makes the kernel send a SETATTR for each, and writes the outcome as one byte,
for `fs/fuse/written_pages.py`. In between it holds nothing of the mount.

It starts in a few milliseconds, because it imports nothing of the package.
"""

import ctypes
import errno
import os
import sys

DONE, NOT_ALLOWED, FAILED = range(3)  # the outcomes of a touch
TOUCH_ATIME_NS = -(10**19) - 50  # marks the SETATTR of a touch: no file can have this time
FOR_THREAD_IOCTL = 0xD502  # _IO(0xD5, 2)

_AT_FDCWD = -100
_FILEID_INO64_GEN = 0x81  # the upper and lower half of the inode's number, and its generation (fs/fuse/inode.c)
_AT_EMPTY_PATH, _UTIME_OMIT = 0x1000, (1 << 30) - 2  # utimensat(2)

_libc = ctypes.CDLL(None, use_errno=True)


def command(mountpoint: str, device: str) -> list[str]:
    """The command line that runs this program."""
    return [sys.executable, "-I", "-S", __file__, mountpoint, device]


def work_for(fd: int, thread: int) -> None:
    """Have the mount of this file count the next requests of the calling thread for the job of another. It forgets that
    after some idle seconds. The call always fails, also where it has that effect (`fs/native/core/load.h`)."""
    _libc.ioctl(fd, ctypes.c_ulong(FOR_THREAD_IOCTL), ctypes.c_ulong(thread))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _open(root: str, device: int, ino: int) -> int:
    """Open a file of the mount at ``root``, without a look at its attributes. Raises OSError."""
    os.chdir(root)
    try:
        if os.stat(".").st_dev != device:
            raise FileNotFoundError("another filesystem is mounted there")
        handle = (ctypes.c_uint32 * 5)(12, _FILEID_INO64_GEN, ino >> 32, ino & 0xFFFFFFFF, 0)
        return _checked(_libc.open_by_handle_at(_AT_FDCWD, handle, os.O_PATH))
    finally:
        os.chdir("/")


def touch(mountpoint: str, device: int, ino: int) -> int:
    """Set the access time alone: for a change of the owner, even to the same, the kernel would remove capabilities, and
    for one of the mtime it would notify watchers of a write. Raises OSError."""
    fd = _open(mountpoint, device, ino)
    try:
        times = (ctypes.c_long * 4)(*divmod(TOUCH_ATIME_NS, 10**9), 0, _UTIME_OMIT)
        _checked(_libc.utimensat(fd, b"", times, _AT_EMPTY_PATH))
    finally:
        os.close(fd)
    return DONE


def _outcome(mountpoint: str, device: int, ino: int) -> int:
    try:
        return touch(mountpoint, device, ino)
    except OSError as error:  # a program that uses the file meets the file's errors too, and the mount logs them
        return NOT_ALLOWED if error.errno in (errno.EPERM, errno.ENOSYS) else FAILED


def main(mountpoint: str, major_minor: str) -> int:
    device = os.makedev(*map(int, major_minor.split(":")))
    for line in sys.stdin:
        try:
            os.write(sys.stdout.fileno(), bytes([_outcome(mountpoint, device, int(line))]))
        except BrokenPipeError:
            break  # the mount's process was killed
    return DONE


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
