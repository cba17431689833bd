"""Reads files past the kernel's cache, so that their mount puts their chunks into the cache on this machine's disk."""

import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.limits import MIB
from shoalfs.host import mountinfo

_THREADS: Final = 8
_PIECE_BYTES: Final = 4 * MIB


def warm(paths: Iterable[str], advance: Callable[[int], None]) -> None:
    """Raises OSError, and UserError for a path that is not of a cluster."""
    pieces = ((file, start) for file in _files(paths) for start in range(0, os.stat(file).st_size, _PIECE_BYTES))
    with ThreadPoolExecutor(_THREADS) as threads:
        while batch := list(islice(pieces, 8 * _THREADS)):
            advance(sum(threads.map(lambda piece: _read(*piece), batch)))


def _files(paths: Iterable[str]) -> Iterator[str]:
    mounts = mountinfo.mounts()
    for path in paths:
        mount = mountinfo.mount_of(os.path.realpath(path, strict=True), mounts)
        if mount is None or not (mount.is_shoal or mount.dataset):
            raise UserError(f"warmup: {path}: not in a mount of a cluster or data set: name a path in one")
        left = [path] if os.path.isdir(path) else []
        yield from [path] if os.path.isfile(path) else []
        while left:
            with os.scandir(left.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        left.append(entry.path)
                    elif entry.is_file():
                        yield entry.path


def _read(path: str, start: int) -> int:
    with open(path, "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), start, _PIECE_BYTES, os.POSIX_FADV_DONTNEED)
        return len(os.pread(file.fileno(), _PIECE_BYTES, start))
