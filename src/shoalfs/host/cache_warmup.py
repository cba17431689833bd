"""Reads files past the kernel's cache, so that their mount puts their chunks into the cache on this machine's disk.

The mount may answer a read from its own memory. So it is then asked to add what the cache lacks, and for the result.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.host import mount_attributes, mountinfo
from shoalfs.host.mount_attributes import WARM, WARM_BYTES, Warmed

_THREADS: Final = 8
_LEADS_NOWHERE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


class CacheWarmup:
    """One warmup. It follows symlinks, and its memory grows with the number of directories."""

    def __init__(self) -> None:
        self.missing_bytes = 0  # that the cache did not take
        self.inline_bytes = 0  # that are in the metadata, and so are never cached
        self.unchecked_bytes = 0  # of mounts that cannot be asked: those of data sets
        self.left_out = 0  # symlinks and mount points that lead to no file of a cluster
        self.first_left_out = ""
        self._listed: set[tuple[int, int]] = set()
        own = (mount for mount in mountinfo.mounts() if mount.is_shoal or mount.dataset)
        self._devices = {os.makedev(*map(int, mount.device.split(":"))) for mount in own}

    def run(self, paths: Iterable[str], advance: Callable[[int], None]) -> None:
        """Bring the files at and below these paths into the node's cache.

        Raises OSError, and UserError for a path that is not of a cluster, or whose mount has no cache.
        """
        files = (file for path in paths for file in self._files(path))
        # An empty file is opened too, which keeps it from expiring.
        pieces = ((path, start) for path, size_bytes in files for start in range(0, size_bytes or 1, WARM_BYTES))
        with ThreadPoolExecutor(_THREADS) as threads:
            while batch := list(islice(pieces, 8 * _THREADS)):
                for read_bytes, warmed in threads.map(lambda piece: _warm(*piece), batch):
                    advance(read_bytes)
                    if warmed is None:
                        self.unchecked_bytes += read_bytes
                    else:
                        self.missing_bytes += warmed.missing_bytes
                        self.inline_bytes += warmed.inline_bytes

    def _files(self, top: str) -> Iterator[tuple[str, int]]:
        if os.stat(top).st_dev not in self._devices:
            raise UserError(f"warmup: {top}: not in a mount of a cluster or data set: name a path in one")
        directories: list[str] = []
        yield from self._visit(top, directories)
        while directories:
            with os.scandir(directories.pop()) as entries:
                for entry in entries:
                    yield from self._visit(entry.path, directories)

    def _visit(self, path: str, directories: list[str]) -> Iterator[tuple[str, int]]:
        """Yields a file with its size, and adds a new directory to ``directories``."""
        try:
            found = os.stat(path)
        except OSError as error:
            if error.errno not in _LEADS_NOWHERE:
                raise
            found = None
        if found is None or found.st_dev not in self._devices:
            self.left_out += 1
            self.first_left_out = self.first_left_out or path
        elif stat.S_ISREG(found.st_mode):
            yield path, found.st_size
        elif stat.S_ISDIR(found.st_mode) and (found.st_dev, found.st_ino) not in self._listed:
            self._listed.add((found.st_dev, found.st_ino))
            directories.append(path)


def _warm(path: str, start: int) -> tuple[int, Warmed | None]:
    with open(path, "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), start, WARM_BYTES, os.POSIX_FADV_DONTNEED)
        read_bytes = len(os.pread(file.fileno(), WARM_BYTES, start))
    try:
        warmed = mount_attributes.read(path, b"%s.%d" % (WARM, start), Warmed)
    except UserError:
        return read_bytes, None
    if not warmed.has_cache:
        raise UserError(f"warmup: {path}: its mount has no cache: mount with -o cache=DIR,cache_size=SIZE")
    return read_bytes, warmed
