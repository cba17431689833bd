"""Mounts a version as EROFS, from its image in a read-only mount of the cluster. Needs root.

The kernel trusts what it mounts, and any user can make a file with the name of an image. So the open file is checked
first: it is sealed, and its index is what the writer produces. The kernel gets that same open file.
"""

import ctypes
import errno
import logging
import mmap
import os
import stat
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.libc import libc
from shoalfs.base.limits import IMAGE_MEMORY_SHARE, MIB, READ_CACHE_BYTES_DEFAULT
from shoalfs.base.machine_memory import room_bytes, total_bytes
from shoalfs.client.connect import own_user
from shoalfs.client.mounted.client import MountClient
from shoalfs.client.mounted.file import MountFile, open_regular
from shoalfs.client.mounted.system_calls import closed_after, path_of
from shoalfs.client.mounted.tree import MountedTree
from shoalfs.datasets import catalog, loop_device, neighbours
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.image import Image, load_manifest
from shoalfs.datasets.manifest import BLOCK, Header
from shoalfs.datasets.order import GROUP_BYTES
from shoalfs.host import mountinfo

log = logging.getLogger("shoal.dataset")

# linux/mount.h, linux/sched.h
_MS_RDONLY_NOSUID_NODEV: Final = 7
_FLAGS: Final = {"noexec": 8, "nosymfollow": 256}
_CLONE_FS: Final = 0x200

_LARGE_FILE_BYTES: Final = MIB  # on average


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
    if found.st_blocks * 512 > total_bytes() // 2:
        raise OSError(errno.ENOMEM, "preload: the version exceeds half of the memory here: use cache=DIR instead")
    buffer = memoryview(bytearray(GROUP_BYTES))
    while end < found.st_size:
        start = os.lseek(image, end, os.SEEK_DATA)
        end = os.lseek(image, start, os.SEEK_HOLE)
        for offset in range(start, end, GROUP_BYTES):
            advance(os.preadv(image, [buffer[: end - offset]], offset))


def mount_image(
    image: int, version: Reference, point: str, source: mountinfo.Mount, *, direct: bool = True, o_direct: bool = False
) -> None:
    """Mount an image as EROFS at ``point``.

    ``image`` comes from :func:`open_checked` in ``source``. ``direct``: the kernel caches pages of the files only, and
    not those of the image too. ``o_direct``: programs must be able to use O_DIRECT. Raises OSError.

    EROFS allows O_DIRECT only on a block device. A loop device adds a step to each request, so by default it is for
    large files, such as the weights and shards that programs read in that way.
    """
    name = f"{mountinfo.SOURCE_PREFIX}{version.directory}@{version.digest}"
    flags = _MS_RDONLY_NOSUID_NODEV | sum(flag for option, flag in _FLAGS.items() if option in source.options)

    def from_device() -> int:
        with closed_after(loop_device.attach(image, direct=direct)) as device:
            return _mount(device, name, point, flags, b"")

    def from_file() -> int:
        code = _mount(image, name, point, flags, b"directio") if direct else errno.EINVAL
        if code == errno.EINVAL:  # a kernel without that option
            code = _mount(image, name, point, flags, b"")
        return from_device() if code == errno.ENOTBLK else code  # before Linux 6.12

    header = Header.decode(os.pread(image, BLOCK, 0), os.fstat(image).st_size)
    if o_direct:
        code = from_device()
    elif header.size_bytes < header.files * _LARGE_FILE_BYTES:
        code = from_file()
    else:
        try:
            code = from_device()
        except OSError as error:
            code = from_file()
            log.warning("%s: O_DIRECT will fail there: %s", point, error.strerror)
    if code == errno.EINVAL and mmap.PAGESIZE != BLOCK:
        remedy = "upgrade to Linux 6.4, or use shoalfs.open_dataset"
        raise OSError(code, f"{point}: this kernel's EROFS needs blocks as large as its pages: {remedy}")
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
    """Call mount(2), and return its errno.

    The kernel opens the source of a mount as a path, and shows it as it was given. So ``name`` is made a relative path
    to the file, in a thread that has a working directory of its own.
    """

    def call(directory: str) -> int:
        if libc.unshare(_CLONE_FS):
            return ctypes.get_errno()
        os.chdir(directory)
        os.makedirs(os.path.dirname(name))
        os.symlink(path_of(descriptor), name)
        failed = libc.mount(os.fsencode(name), os.fsencode(point), b"erofs", ctypes.c_ulong(flags), options)
        return ctypes.get_errno() if failed else 0

    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(1) as thread:
        return thread.submit(call, directory).result()
