"""A program that uses files of a mount on behalf of the mount's process, of which no thread may do that itself.

    python page_helper.py load MOUNTPOINT MAJOR:MINOR INODE THREAD ROOM_BYTES

reads one file into the page cache, in order, for `fs/fuse/mapped_files.py`. It ends early when the process of that
thread does not map the file, or the file changes. It uses a clone of the mount that is attached nowhere, so the mount
can be unmounted meanwhile.

    python page_helper.py touch MOUNTPOINT MAJOR:MINOR

reads lines with the number of an inode, makes the kernel send a SETATTR for each, and writes the outcome as one byte,
for `fs/fuse/written_pages.py`. In between it holds nothing of the mount.

It starts in a few milliseconds, because it imports nothing of the package.
"""

import ctypes
import errno
import os
import sys

DONE, NOT_NEEDED, NO_ROOM, NOT_ALLOWED, FAILED = 0, 3, 4, 5, 6  # outcomes; exit codes 1 and 2 are the interpreter's
TOUCH_ATIME_NS = -(10**19) - 50  # marks the SETATTR of a touch: no file can have this time
FOR_THREAD_IOCTL = 0xD502  # _IO(0xD5, 2)

_STEP_BYTES = 1 << 20  # Linux takes no more advice at a time than it reads ahead
_AHEAD_BYTES = 16 << 20
_LOOK_BYTES = 64 << 20
_OPEN_TREE, _OPEN_TREE_CLONE, _AT_FDCWD = 428, 1, -100  # open_tree(2); glibc has it from 2.36 on only
_FILEID_INO64_GEN = 0x81  # the upper and lower half of the inode's number, and its generation (fs/fuse/inode.c)
_AT_EMPTY_PATH, _UTIME_OMIT = 0x1000, (1 << 30) - 2  # utimensat(2)

_libc = ctypes.CDLL(None, use_errno=True)


def command(action: str, mountpoint: str, device: str, *numbers: int) -> list[str]:
    """The command line that runs this program."""
    return [sys.executable, "-I", "-S", __file__, action, mountpoint, device, *map(str, numbers)]


def work_for(fd: int, thread: int) -> None:
    """Have the mount of this file count the next requests of the calling thread for the job of another. It forgets that
    after some idle seconds. The call always fails, also where it has that effect (`fs/native/core/load.h`)."""
    _libc.ioctl(fd, ctypes.c_ulong(FOR_THREAD_IOCTL), ctypes.c_ulong(thread))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _open(root: str | int, device: int, ino: int, flags: int) -> int:
    """Open a file of the mount at ``root``, without a look at its attributes. Raises OSError."""
    os.chdir(root)
    try:
        if os.stat(".").st_dev != device:
            raise FileNotFoundError("another filesystem is mounted there")
        handle = (ctypes.c_uint32 * 5)(12, _FILEID_INO64_GEN, ino >> 32, ino & 0xFFFFFFFF, 0)
        return _checked(_libc.open_by_handle_at(_AT_FDCWD, handle, flags))
    finally:
        os.chdir("/")


def _lines(path: str) -> list[list[str]]:
    """The words of each line; none if the file cannot be read."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return [line.split() for line in file]
    except OSError:
        return []


def _number(path: str, name: str) -> int:
    return next((int(words[1]) for words in _lines(path) if words[:1] == [name]), 0)


def _is_mapped(process: int, device: int, ino: int) -> bool:
    wanted = [f"{os.major(device):02x}:{os.minor(device):02x}", str(ino)]
    return any(words[3:5] == wanted for words in _lines(f"/proc/{process}/maps"))


def load(mountpoint: str, device: int, ino: int, thread: int, room_bytes: int) -> int:
    """Returns the exit code. ``thread`` 0: it is in another namespace, and is taken to map the file. Raises OSError."""
    process = _number(f"/proc/{thread}/status", "Tgid:")
    if thread and not _is_mapped(process, device, ino):
        return NOT_NEEDED
    tree = _checked(_libc.syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(mountpoint), _OPEN_TREE_CLONE))
    fd = _open(tree, device, ino, os.O_RDONLY | os.O_NOATIME)
    before = os.fstat(fd)
    if 2 * before.st_size > room_bytes:  # the program needs as much again, if it copies what it loads
        return NO_ROOM
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
    for offset in range(0, before.st_size + _AHEAD_BYTES, _STEP_BYTES):
        work_for(fd, thread)
        os.posix_fadvise(fd, offset, _STEP_BYTES, os.POSIX_FADV_WILLNEED)
        if offset >= _AHEAD_BYTES:
            os.pread(fd, 1, offset - _AHEAD_BYTES)  # waits for that step
        if offset % _LOOK_BYTES == _AHEAD_BYTES and offset < before.st_size:
            is_unmapped = thread and not _is_mapped(process, device, ino)
            if is_unmapped or os.fstat(fd).st_mtime_ns != before.st_mtime_ns:
                return NOT_NEEDED
    return DONE


def touch(mountpoint: str, device: int, ino: int) -> int:
    """Set the access time alone: for a change of the owner, even to the same, the kernel would remove capabilities, and
    for one of the mtime it would notify watchers of a write. Raises OSError."""
    fd = _open(mountpoint, device, ino, os.O_PATH)
    try:
        times = (ctypes.c_long * 4)(*divmod(TOUCH_ATIME_NS, 10**9), 0, _UTIME_OMIT)
        _checked(_libc.utimensat(fd, b"", times, _AT_EMPTY_PATH))
    finally:
        os.close(fd)
    return DONE


def _outcome(action: str, mountpoint: str, device: str, *numbers: str) -> int:
    try:
        where = mountpoint, os.makedev(*map(int, device.split(":")))
        return load(*where, *map(int, numbers)) if action == "load" else touch(*where, int(numbers[0]))
    except OSError as error:  # a program that uses the file meets the file's errors too, and the mount logs them
        return NOT_ALLOWED if error.errno in (errno.EPERM, errno.ENOSYS) else FAILED


def main(action: str, *arguments: str) -> int:
    if action == "load":
        return _outcome(action, *arguments)
    for line in sys.stdin:
        try:
            os.write(sys.stdout.fileno(), bytes([_outcome(action, *arguments, line)]))
        except BrokenPipeError:
            break  # the mount's process was killed
    return DONE


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
