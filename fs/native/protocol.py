"""The FUSE messages that pyfuse3 does not know, between bytes and values. Pure.

Layouts are those of Linux's include/uapi/linux/fuse.h, protocol 7.47, in the machine's byte order. Requests may be
longer than what is read of them here (the kernel adds at the end); shorter ones are refused.
"""

import enum
import struct
import sys
from typing import Final, NamedTuple

from shoalfs.base.errors import BadMessage
from shoalfs.base.limits import NAME_BYTES_MAX
from shoalfs.mds.messages import FsStat, Inode

SECTOR_BYTES: Final = 512
BLOCK_SIZE_BYTES: Final = 64 * 1024  # st_blksize: what stdio and cp read and write at a time
IOCTL_DONE: Final = bytes(16)  # struct fuse_ioctl_out with the result 0


class Opcode(enum.IntEnum):
    """enum fuse_opcode, as far as it is spoken here."""

    SETATTR = 4
    UNLINK = 10
    RMDIR = 11
    RENAME = 12
    WRITE = 16
    STATFS = 17
    SETXATTR = 21
    RELEASE = 18
    FLUSH = 25
    OPENDIR = 27
    READDIR = 28
    RELEASEDIR = 29
    GETLK = 31
    SETLK = 32
    SETLKW = 33
    CREATE = 35
    INTERRUPT = 36
    IOCTL = 39
    FALLOCATE = 43
    READDIRPLUS = 44
    LSEEK = 46
    COPY_FILE_RANGE = 47
    SYNCFS = 50
    TMPFILE = 51
    STATX = 52
    COPY_FILE_RANGE_64 = 53


class InitFlags(enum.IntFlag):
    """Flags of FUSE_INIT."""

    POSIX_LOCKS = 1 << 1
    DONT_MASK = 1 << 6
    FLOCK_LOCKS = 1 << 10
    AUTO_INVAL_DATA = 1 << 12
    READDIRPLUS_AUTO = 1 << 14
    PARALLEL_DIROPS = 1 << 18
    HANDLE_KILLPRIV_V2 = 1 << 28
    DIRECT_IO_ALLOW_MMAP = 1 << 36
    REQUEST_TIMEOUT = 1 << 42  # the extension asks for FUSE_TIMEOUT_S_MAX
    HAS_SYNCFS = 1 << 44  # offered only to a process with CAP_SYS_ADMIN


class Request(NamedTuple):
    """A request as it came: who asks for what on which inode."""

    opcode: int
    unique: int
    ino: int
    uid: int
    gid: int
    pid: int
    body: bytes


def _unpack(layout: struct.Struct, body: bytes) -> tuple[int, ...]:
    if len(body) < layout.size:
        raise BadMessage(f"a FUSE request of {len(body)} bytes, {layout.size} expected")
    return layout.unpack_from(body)


# --- requests --------------------------------------------------------------------------------------------------------

_FALLOCATE = struct.Struct("=QQQII")
_STATFS = struct.Struct("=5Q3I28x")
_FRAGMENT_BYTES = 4096  # f_frsize
_LSEEK = struct.Struct("=QQII")
_READ = struct.Struct("=QQI")
_READ_TAIL = struct.Struct("=20xI12xI")  # read_flags, and the padding
_READ_LOCKOWNER = 2  # the kernel sets it on direct reads only
_COPY = struct.Struct("=QQQQQQQ")
_CREATE = struct.Struct("=IIII")
_LOCK = struct.Struct("=QQQQIIII")
_SETATTR_VALID = struct.Struct("=I")
_SETXATTR = struct.Struct("=II")
_INTERRUPT = struct.Struct("=Q")
_IOCTL = struct.Struct("=QIIQII")
_WRITE_TAIL = struct.Struct("=20xI8xI")  # write_flags, and flags
_WRITE_CACHE, _WRITE_LOCKOWNER = 1, 2  # the kernel sets the second on direct writes only
_WRITE_KILL_SUIDGID = 4
_FLUSH = struct.Struct("=QIIQ")
_RELEASE = struct.Struct("=QIIQ")

_RELEASE_FLOCK_UNLOCK = 1 << 1
_LK_FLOCK = 1 << 0
_ATIME_NOW, _MTIME_NOW = 1 << 7, 1 << 8


class Fallocate(NamedTuple):
    handle: int
    offset_bytes: int
    length_bytes: int
    mode: int


class Lseek(NamedTuple):
    handle: int
    offset_bytes: int
    whence: int


class ReadDirPlus(NamedTuple):
    handle: int
    cookie: int
    size_bytes: int


class Copy(NamedTuple):
    handle: int
    offset_bytes: int
    target_ino: int
    target_handle: int
    target_offset_bytes: int
    length_bytes: int


class Tmpfile(NamedTuple):
    flags: int
    mode: int
    umask: int


class SetXattr(NamedTuple):
    name: bytes
    value: bytes
    flags: int


class Lock(NamedTuple):
    """The kernel's request for a lock. ``end_bytes`` is the last byte of the range, as in struct file_lock."""

    handle: int
    owner: int
    start_bytes: int
    end_bytes: int
    kind: int  # F_RDLCK, F_WRLCK or F_UNLCK
    pid: int
    is_flock: bool


def fallocate(body: bytes) -> Fallocate:
    return Fallocate(*_unpack(_FALLOCATE, body)[:4])


def lseek(body: bytes) -> Lseek:
    return Lseek(*_unpack(_LSEEK, body)[:3])


def readdirplus(body: bytes) -> ReadDirPlus:
    return ReadDirPlus(*_unpack(_READ, body))


def copy_file_range(body: bytes) -> Copy:
    return Copy(*_unpack(_COPY, body)[:6])


def tmpfile(body: bytes) -> Tmpfile:
    flags, mode, umask, _ = _unpack(_CREATE, body)
    return Tmpfile(flags, mode & 0o7777, umask & 0o777)


def lock(body: bytes) -> Lock:
    handle, owner, start, end, kind, pid, flags, _ = _unpack(_LOCK, body)
    return Lock(handle, owner, start, end, kind, pid, bool(flags & _LK_FLOCK))


def present_times(body: bytes) -> tuple[bool, bool]:
    """Whether a SETATTR sets the access time, and the modification time, to the present. The value that it carries is
    the clock of the caller's kernel, up to a tick behind."""
    (valid,) = _unpack(_SETATTR_VALID, body)
    return bool(valid & _ATIME_NOW), bool(valid & _MTIME_NOW)


def setxattr(body: bytes) -> SetXattr:
    size, flags = _unpack(_SETXATTR, body)
    name, end, value = body[_SETXATTR.size :].partition(b"\0")
    if not end or len(value) < size:
        raise BadMessage(f"a FUSE request to set an attribute of {size} bytes brings {len(value)}")
    return SetXattr(name, value[:size], flags)


def ioctl_argument(body: bytes) -> bytes:
    size = _unpack(_IOCTL, body)[4]
    return body[_IOCTL.size : _IOCTL.size + size]


def interrupted(body: bytes) -> int:
    """Which request is to be given up."""
    return _unpack(_INTERRUPT, body)[0]


def write_flags(body: bytes) -> int | None:
    """The present flags of the descriptor, with O_DSYNC if this call is to be durable (fuse_write_flags() in Linux's
    fs/fuse/file.c). None: the kernel writes one of its pages, and not what a program has just given to write(2)."""
    kind, flags = _unpack(_WRITE_TAIL, body)
    return None if kind & _WRITE_CACHE else flags


def is_direct_write(body: bytes) -> bool:
    """Whether this WRITE has bypassed the page cache."""
    return bool(_unpack(_WRITE_TAIL, body)[0] & _WRITE_LOCKOWNER)


def keeps_set_id(body: bytes) -> bool:
    """Whether the caller of this WRITE has CAP_FSETID."""
    return not _unpack(_WRITE_TAIL, body)[0] & _WRITE_KILL_SUIDGID


def write_range(body: bytes) -> tuple[int, int]:
    """The offset and the length of a WRITE, which begins as a READ does."""
    _, offset_bytes, length_bytes = _unpack(_READ, body)
    return offset_bytes, length_bytes


def fills_pages(body: bytes) -> bool:
    """Whether the reply to this READ goes into the page cache."""
    return not _unpack(_READ_TAIL, body)[0] & _READ_LOCKOWNER


def expected_bytes(body: bytes) -> int:
    """How long the reply to a READ would have been that the read engine has returned; 0 for any other READ."""
    return _unpack(_READ_TAIL, body)[1]


def is_of_a_handle(body: bytes) -> bool:
    """Whether this GETATTR has FUSE_GETATTR_FH: it is for a read or a seek, and not for a permission check."""
    return bool(int.from_bytes(body[:4], sys.byteorder) & 1)


def open_flags(body: bytes) -> int:
    """The flags of an OPEN or an OPENDIR."""
    return int.from_bytes(body[:4], sys.byteorder)


def old_name(rename: Request) -> bytes:
    """The first name of a RENAME, or of a RENAME2, whose struct is twice as long."""
    return rename.body[8 if rename.opcode == Opcode.RENAME else 16 :].partition(b"\0")[0]


def flush_owner(body: bytes) -> int:
    """Whose fcntl locks end with this close."""
    return _unpack(_FLUSH, body)[3]


def flock_owner_released(body: bytes) -> int | None:
    """Whose flock ends with this last close, if it held one."""
    _, _, flags, owner = _unpack(_RELEASE, body)
    return owner if flags & _RELEASE_FLOCK_UNLOCK else None


# --- replies ---------------------------------------------------------------------------------------------------------

_ENTRY = struct.Struct("=QQQQII")
_HANDLE: Final = struct.Struct("=Q8x")  # fuse_open_out without flags, and the beginning of fuse_release_in
ATTR = struct.Struct("=QQQQQQIIIIIIIIII")
_OPEN = struct.Struct("=QII")
_OFFSET = struct.Struct("=Q")
_WRITTEN = struct.Struct("=II")
_LOCKED = struct.Struct("=QQII")
_STATX_REPLY = struct.Struct("=QII16x" + "IIQIIIH2xQQQQ" + 4 * "qI4x" + "IIII112x")

_STATX_BASIC_AND_BIRTH = 0xFFF  # STATX_BASIC_STATS | STATX_BTIME
_OPEN_DIRECT_IO, _OPEN_KEEP_CACHE = 1 << 0, 1 << 1
_NS = 1_000_000_000
_DIRENTPLUS_BYTES = 152  # the size of an entry without the name
_U64 = (1 << 64) - 1


def _seconds(timeout_s: float) -> tuple[int, int]:
    return divmod(int(timeout_s * _NS), _NS)


def _device(rdev: int) -> tuple[int, int]:
    """Major and minor number of what MKNOD brought: new_decode_dev() of Linux."""
    return (rdev >> 8) & 0xFFF, (rdev & 0xFF) | ((rdev >> 12) & 0xFFF00)


def attributes(inode: Inode) -> bytes:
    """struct fuse_attr."""
    return ATTR.pack(
        inode.ino,
        inode.size_bytes,
        -(-inode.used_bytes // SECTOR_BYTES),
        inode.atime_ns // _NS & _U64,
        inode.mtime_ns // _NS & _U64,
        inode.ctime_ns // _NS & _U64,
        inode.atime_ns % _NS,
        inode.mtime_ns % _NS,
        inode.ctime_ns % _NS,
        inode.mode,
        inode.nlink,
        inode.uid,
        inode.gid,
        inode.rdev,
        BLOCK_SIZE_BYTES,
        0,
    )


def handle(body: bytes) -> int:
    """The handle of a RELEASEDIR."""
    number: int = _HANDLE.unpack_from(body)[0]
    return number


def opened(number: int) -> bytes:
    """The reply to OPENDIR."""
    return _HANDLE.pack(number)


def created(
    inode: Inode, handle: int, *, entry_timeout_s: float, attr_timeout_s: float, keep: bool, direct: bool
) -> bytes:
    """The reply to CREATE and TMPFILE."""
    entry_s, entry_ns = _seconds(entry_timeout_s)
    attr_s, attr_ns = _seconds(attr_timeout_s)
    flags = _OPEN_DIRECT_IO * direct | _OPEN_KEEP_CACHE * keep
    entry = _ENTRY.pack(inode.ino, 0, entry_s, attr_s, entry_ns, attr_ns)
    return entry + attributes(inode) + _OPEN.pack(handle, flags, 0)


def statx(inode: Inode, attr_timeout_s: float) -> bytes:
    """The reply to STATX: all that stat(2) returns, and the time of birth."""
    times = (inode.atime_ns, inode.btime_ns, inode.ctime_ns, inode.mtime_ns)
    return _STATX_REPLY.pack(
        *_seconds(attr_timeout_s),
        0,
        _STATX_BASIC_AND_BIRTH,
        BLOCK_SIZE_BYTES,
        0,
        inode.nlink,
        inode.uid,
        inode.gid,
        inode.mode,
        inode.ino,
        inode.size_bytes,
        -(-inode.used_bytes // SECTOR_BYTES),
        0,
        *(part for time in times for part in divmod(time, _NS)),
        *_device(inode.rdev),
        0,
        0,
    )


def entry_bytes(name: bytes) -> int:
    """How much of a reply to READDIRPLUS an entry takes: struct fuse_direntplus, the name, and up to the next eight."""
    return (_DIRENTPLUS_BYTES + len(name) + 7) & ~7


def statfs(found: FsStat) -> bytes:
    """The reply to STATFS: a struct fuse_kstatfs."""
    sizes_bytes = (found.capacity_bytes, found.free_bytes + found.withheld_bytes, found.free_bytes)
    blocks, free, available = (size_bytes // _FRAGMENT_BYTES for size_bytes in sizes_bytes)
    files = found.inodes + found.inodes_free
    sizes = BLOCK_SIZE_BYTES, NAME_BYTES_MAX, _FRAGMENT_BYTES
    return _STATFS.pack(blocks, free, available, files, found.inodes_free, *sizes)


def offset(offset_bytes: int) -> bytes:
    """The reply to LSEEK and to COPY_FILE_RANGE_64."""
    return _OFFSET.pack(offset_bytes)


def written(size_bytes: int) -> bytes:
    """The reply to COPY_FILE_RANGE."""
    return _WRITTEN.pack(size_bytes, 0)


def locked(start_bytes: int, end_bytes: int, kind: int, pid: int) -> bytes:
    """The reply to GETLK; ``end_bytes`` is the last byte."""
    return _LOCKED.pack(start_bytes, end_bytes, kind, pid)
