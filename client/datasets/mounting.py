"""Mounts a version as EROFS, from its image in a read-only mount of the cluster. Needs root.

The kernel trusts what it mounts, and any user can make a file with the name of an image. So the open file is checked
first: it is sealed, and its index is what the writer produces. The kernel gets that same open file.
"""

import ctypes
import errno
import fcntl
import logging
import os
import stat
import struct
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.limits import IMAGE_MEMORY_SHARE, READ_CACHE_BYTES_DEFAULT
from shoalfs.client.connect import own_user
from shoalfs.client.datasets import catalog, neighbours
from shoalfs.client.datasets.catalog import Reference
from shoalfs.client.datasets.image import Image, load_manifest
from shoalfs.client.datasets.manifest import BLOCK, Header
from shoalfs.client.datasets.order import GROUP_BYTES
from shoalfs.client.mounted.client import MountClient
from shoalfs.client.mounted.file import MountFile, open_regular
from shoalfs.client.mounted.system_calls import closed_after, path_of
from shoalfs.client.mounted.tree import MountedTree
from shoalfs.fs.fuse.page_helper import room_bytes
from shoalfs.host import mountinfo

log = logging.getLogger("shoal.dataset")

# linux/mount.h, linux/sched.h, linux/loop.h
_MS_RDONLY_NOSUID_NODEV: Final = 7
_FLAGS: Final = {"noexec": 8, "nosymfollow": 256}
_CLONE_FS: Final = 0x200
_LOOP_CONFIGURE: Final = 0x4C0A
_LOOP_CTL_GET_FREE: Final = 0x4C82
_LO_FLAGS_READ_ONLY_AUTOCLEAR: Final = 5
_LOOP_CONFIG: Final = struct.Struct("=II52xI240x")  # descriptor, block size, flags
_LOOP_TRIES: Final = 100

_libc: Final = ctypes.CDLL(None, use_errno=True)


def open_checked(source: mountinfo.Mount, reference: Reference, *, for_all: bool = False) -> tuple[Reference, int]:
    """The version, and a descriptor of its image. ``source`` shows the directory of the data set. ``for_all``: all
    users will be able to read the files. Raises OSError."""
    assert source.is_read_only, "the pages of a file may differ from the sealed bytes where it is open for writing"
    tree = MountedTree.of_cluster([source])

    async def check() -> tuple[Reference, int]:
        client = MountClient(tree, own_user())
        version = await catalog.resolve(client, reference)
        if for_all and not await catalog.is_public(client, version):
            remedy = "mount it below a directory that only its readers can enter"
            raise PermissionError(errno.EACCES, f"{reference}: not all users may read it: {remedy}")
        descriptor, found = open_regular(tree, version.image_path, os.O_RDONLY)
        async with MountFile(tree, version.image_path, os.O_RDONLY, descriptor, found) as file:
            await Image(version, file, await load_manifest(file, version)).check_index()
            return version, os.dup(descriptor)

    return trio.run(check)


def is_open_to_all(point: str) -> bool:
    """Whether every user of this machine can reach this mount point."""
    return all(above.stat().st_mode & stat.S_IXOTH for above in Path(point).parents)


def preload(image: int, advance: Callable[[int], None]) -> None:
    """Read the image into the page cache, without its holes. Raises OSError."""
    found, end = os.fstat(image), 0
    if found.st_blocks * 512 > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2:
        raise OSError(errno.ENOMEM, "preload: the version exceeds half of this machine's memory: use cache=DIR instead")
    buffer = memoryview(bytearray(GROUP_BYTES))
    while end < found.st_size:
        start = os.lseek(image, end, os.SEEK_DATA)
        end = os.lseek(image, start, os.SEEK_HOLE)
        for offset in range(start, end, GROUP_BYTES):
            advance(os.preadv(image, [buffer[: end - offset]], offset))


def mount_image(image: int, version: Reference, point: str, source: mountinfo.Mount, *, direct: bool = True) -> None:
    """``image``: of :func:`open_checked` in ``source``. ``direct``: the kernel caches pages of the files only, and not
    those of the image too. Raises OSError."""
    name = f"{mountinfo.SOURCE_PREFIX}{version.directory}@{version.digest}"
    flags = _MS_RDONLY_NOSUID_NODEV | sum(flag for option, flag in _FLAGS.items() if option in source.options)
    code = _mount(image, name, point, flags, b"directio") if direct else errno.EINVAL
    if code == errno.EINVAL:  # a kernel without that option
        code = _mount(image, name, point, flags, b"")
    if code == errno.ENOTBLK:  # before Linux 6.12
        with closed_after(_loop_device(image)) as device:
            code = _mount(device, name, point, flags, b"")
    if code == errno.ENODEV:
        raise OSError(code, f"{point}: this kernel lacks EROFS: install its module erofs, or use shoalfs.open_dataset")
    if code:
        raise OSError(code, f"cannot mount {version}: {os.strerror(code)}", point)


def load_neighbours(image: int, point: str) -> None:
    """Start the process of neighbours.py, if the mount would otherwise keep more than its read cache. Equal files count
    separately, as they do in the page cache. Raises OSError."""
    found = os.fstat(image)
    size_bytes = max(found.st_blocks * 512, Header.decode(os.pread(image, BLOCK, 0), found.st_size).size_bytes)
    if READ_CACHE_BYTES_DEFAULT < size_bytes <= room_bytes() // IMAGE_MEMORY_SHARE:
        try:
            neighbours.start(image, point)
        except OSError as error:
            log.info("%s: cannot load the neighbours of files: %s: a first epoch takes more memory", point, error)


def _mount(descriptor: int, name: str, point: str, flags: int, options: bytes) -> int:
    """Returns the errno. The kernel opens the source of a mount as a path, and shows it as it was given. So ``name``
    is made a relative path to the file, in a thread that has a working directory of its own."""

    def call(directory: str) -> int:
        if _libc.unshare(_CLONE_FS):
            return ctypes.get_errno()
        os.chdir(directory)
        os.makedirs(os.path.dirname(name))
        os.symlink(path_of(descriptor), name)
        failed = _libc.mount(os.fsencode(name), os.fsencode(point), b"erofs", ctypes.c_ulong(flags), options)
        return ctypes.get_errno() if failed else 0

    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(1) as thread:
        return thread.submit(call, directory).result()


def _loop_device(image: int) -> int:
    """A descriptor of a loop device, which is released when it is neither open nor mounted."""
    with closed_after(os.open("/dev/loop-control", os.O_RDWR)) as control:
        for _ in range(_LOOP_TRIES):
            with closed_after(os.open(f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}", os.O_RDONLY)) as device:
                try:
                    fcntl.ioctl(device, _LOOP_CONFIGURE, _LOOP_CONFIG.pack(image, 0, _LO_FLAGS_READ_ONLY_AUTOCLEAR))
                    return os.dup(device)
                except OSError as error:
                    if error.errno != errno.EBUSY:  # another program has taken it meanwhile
                        raise
    raise OSError(errno.EBUSY, "no loop device is free: see `losetup --list`")
