"""Prefetches files of a mount before a program reads them. Errors are left to the program's own reads."""

import fcntl
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from shoalfs.base.limits import GET_MANY_CHUNK_BYTES_MAX, MIB
from shoalfs.fs.base import fetch_ioctl

Path = str | os.PathLike[str]

_THREADS: Final = 16  # that read files which the mount has not fetched


def fetch_in_mount(paths: Sequence[Path]) -> bool:
    """Have the mount fetch the small ones of these files, together. False: it did not, for instance because they are
    on another filesystem."""
    if not paths:
        return True
    whole = [b"/" + os.fsencode(os.path.abspath(path)).lstrip(b"/") for path in paths]
    above = os.path.commonpath(list({os.path.dirname(path) for path in whole})).rstrip(b"/") + b"/"
    try:
        directory = os.open(above, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for number, argument in fetch_ioctl.calls(path[len(above) :] for path in whole):
                fcntl.ioctl(directory, number, argument)
        finally:
            os.close(directory)
    except OSError:
        return False
    return True


def read_into_kernel(paths: Sequence[Path]) -> int:
    """Bring the files into the kernel's cache. Returns their total size."""
    size_bytes, slow = 0, list(paths)
    if fetch_in_mount(paths):
        sizes = [_ask_for_small(path) for path in paths]
        size_bytes, slow = sum(filter(None, sizes)), [p for p, size in zip(paths, sizes, strict=True) if size is None]
    if slow:
        with ThreadPoolExecutor(_THREADS) as threads:
            size_bytes += sum(threads.map(_read_through, slow))
    return size_bytes


def _ask_for_small(path: Path) -> int | None:
    """Have the kernel take a file from the mount's memory. Returns its size; None: it is too large to be there."""
    try:
        file = os.open(path, os.O_RDONLY)
        try:
            size_bytes = os.fstat(file).st_size
            if size_bytes > GET_MANY_CHUNK_BYTES_MAX:
                return None
            os.posix_fadvise(file, 0, size_bytes, os.POSIX_FADV_WILLNEED)
        finally:
            os.close(file)
    except OSError:
        return 0
    return size_bytes


def _read_through(path: Path) -> int:
    size_bytes = 0
    try:
        with open(path, "rb", buffering=0) as file:
            while count := len(file.read(MIB)):
                size_bytes += count
    except OSError:
        return 0
    return size_bytes
