"""The largest, the smallest and the strangest values that a program can pass, beside a local filesystem."""

import errno
import os
import stat
import tempfile
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from harness.posix import libc

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="owners, devices and trusted attributes take root")

SECOND_NS = 10**9
# Around all bounds of what is stored and of what is counted in: 1677, 1901, 1970, 2038, 2262, 2446.
SECONDS = [-(1 << 40), -(1 << 31) - 1, -(1 << 31), -1, 0, 1 << 31, 9_223_372_036, 9_223_372_037, 0x3_7FFF_FFFF, 1 << 40]
MAKERS: dict[str, Callable[[Path], object]] = {
    "file": Path.touch,
    "directory": Path.mkdir,
    "symlink": lambda path: path.symlink_to("nowhere"),
    "fifo": os.mkfifo,
}


@pytest.fixture
def local() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="shoal-local-", dir="/var/tmp") as directory:
        yield Path(directory)


def outcome(call: Callable[[Path], object], path: Path) -> object:
    try:
        return call(path)
    except OSError as error:
        return errno.errorcode[error.errno or 0]


def differences(mnt: Path, local: Path, calls: dict[str, Callable[[Path], object]]) -> list[str]:
    """What of these calls has another outcome here; each gets a path that does not exist."""
    found = []
    for number, (name, call) in enumerate(calls.items()):
        expected, told = outcome(call, local / f"n{number}"), outcome(call, mnt / f"n{number}")
        if expected != told:
            found.append(f"{name}: {told!r}, and not {expected!r}")
    return found


def dated(path: Path, make: Callable[[Path], object], seconds: int) -> tuple[int, int]:
    make(path)
    os.utime(path, ns=(seconds * SECOND_NS, seconds * SECOND_NS), follow_symlinks=False)
    status = os.lstat(path)
    return status.st_atime_ns, status.st_mtime_ns


def dated_while_open(path: Path, seconds: int) -> tuple[int, int]:
    with open(path, "xb", buffering=0) as file:
        file.write(b"x")
        os.utime(file.fileno(), ns=(seconds * SECOND_NS, seconds * SECOND_NS))
    return path.stat().st_atime_ns, path.stat().st_mtime_ns


def listed(directory: Path) -> dict[str, int]:
    return {entry.name: entry.stat(follow_symlinks=False).st_mtime_ns for entry in os.scandir(directory)}


def test_every_time_comes_back_by_every_way(mnt: Path, there: Path, local: Path):
    calls: dict[str, Callable[[Path], object]] = {
        f"{seconds} of a {kind}": lambda path, make=make, seconds=seconds: dated(path, make, seconds)
        for seconds, (kind, make) in product(SECONDS, MAKERS.items())
    }
    calls |= {f"{s} of an open file": lambda path, seconds=s: dated_while_open(path, seconds) for s in SECONDS}
    assert not differences(mnt, local, calls)
    assert listed(mnt) == listed(there) == listed(local)


def owned(path: Path, uid: int, gid: int) -> tuple[int, int]:
    path.touch()
    os.chown(path, uid, gid)
    return path.stat().st_uid, path.stat().st_gid


def device(path: Path, kind: int, number: int) -> tuple[int, int]:
    os.mknod(path, kind | 0o644, number)
    return os.lstat(path).st_mode, os.lstat(path).st_rdev


def test_owners_and_devices(mnt: Path, local: Path):
    ids = [0, 65_535, 65_536, (1 << 31) - 1, 1 << 31, (1 << 32) - 2, -1]
    numbers = [0, os.makedev(255, 255), os.makedev(256, 256), os.makedev(4095, (1 << 20) - 1), (1 << 32) - 1]
    kinds = [stat.S_IFCHR, stat.S_IFBLK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFREG, stat.S_IFDIR, 0, 0o170000]
    calls: dict[str, Callable[[Path], object]] = {}
    for one in ids:
        calls[f"owner {one}"] = lambda path, one=one: owned(path, one, 5)
        calls[f"group {one}"] = lambda path, one=one: owned(path, 5, one)
    for kind, number in product(kinds, numbers):
        calls[f"device {kind:o} {number}"] = lambda path, kind=kind, number=number: device(path, kind, number)
    assert not differences(mnt, local, calls)
    assert len(listed(mnt)) == len(listed(local))


def test_names(mnt: Path, local: Path):
    names = [
        b"a" * 255,
        b"a" * 256,
        b"\xff" * 255,
        bytes({*range(1, 256)} - {ord("/")}),
        b"\n",
        b"...",
        b"\xed\xa0\x80",
    ]

    def made(path: Path, name: bytes) -> object:
        whole = os.fsencode(path.parent) + b"/" + name
        os.mkdir(whole)
        os.symlink(name, os.fsencode(path))
        told = name in os.listdir(os.fsencode(path.parent)), os.readlink(os.fsencode(path)) == name
        os.rename(whole, whole[:-1] + b"?")
        return told

    calls: dict[str, Callable[[Path], object]] = {
        f"{name[:9]!r}, {len(name)}": lambda path, name=name: made(path, name) for name in names
    }
    calls |= {
        f"a link to {length}": lambda path, length=length: path.symlink_to("t" * length) or os.lstat(path).st_size
        for length in (0, 1, 4095, 4096)
    }
    assert not differences(mnt, local, calls)


def test_offsets(mnt: Path, local: Path):
    """Up to what ext4 holds as well; beyond, docs/reference/posix.md has the limits."""

    def at(path: Path, offset: int, act: Callable[[int, int], Any]) -> tuple[object, int]:
        path.write_bytes(b"abc")
        with open(path, "r+b", buffering=0) as file:
            return act(file.fileno(), offset), os.fstat(file.fileno()).st_size

    acts: dict[str, Callable[[int, int], Any]] = {
        "write": lambda fd, offset: (os.pwrite(fd, b"ab", offset), os.fsync(fd)),
        "read": lambda fd, offset: os.pread(fd, 4, offset),
        "truncate": os.ftruncate,
        "allocate": lambda fd, offset: os.posix_fallocate(fd, offset, 1),
        "data": lambda fd, offset: os.lseek(fd, offset, os.SEEK_DATA),
        "lock": lambda fd, offset: os.lockf(fd, os.F_TLOCK, 0) or os.lseek(fd, min(offset, 1 << 40), os.SEEK_SET),
        "copy": lambda fd, offset: libc.copy_file_range(fd, fd, 2, 0, offset),
    }
    offsets = [3, (1 << 31) - 1, 1 << 31, 1 << 32, (1 << 43) + 1, 1 << 62, (1 << 63) - 1]
    calls: dict[str, Callable[[Path], object]] = {
        f"{name} at {offset}": lambda path, act=act, offset=offset: at(path, offset, act)
        for (name, act), offset in product(acts.items(), offsets)
    }
    assert not differences(mnt, local, calls)


def test_extended_attributes(mnt: Path, local: Path):
    def kept(path: Path, name: str, size: int, flags: int) -> object:
        path.touch()
        os.setxattr(path, name, b"v" * size, flags)
        told = len(os.getxattr(path, name)), os.listxattr(path)
        os.removexattr(path, name)
        return told, os.listxattr(path)

    names = ["user.", "user.a", "user." + "a" * 250, "user." + "a" * 251, "a", "", "trusted.x", "security.", "foo.bar"]
    calls: dict[str, Callable[[Path], object]] = {
        f"{name[:9]} {len(name)}, {size} bytes, {flags}": lambda path, args=(name, size, flags): kept(path, *args)
        for name, size, flags in product(names, (0, 3_000), (0, os.XATTR_CREATE, os.XATTR_REPLACE, 3))
    }
    assert not differences(mnt, local, calls)
