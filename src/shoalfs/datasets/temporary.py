"""The local files that hold a version's list of files, and tables of its size."""

import errno
import mmap
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

from shoalfs.base.limits import MIB


@contextmanager
def list_file() -> Iterator[IO[bytes]]:
    """An unnamed file. If the block runs out of room, the error names this disk: users would suspect the cluster."""
    try:
        with tempfile.TemporaryFile() as file:
            yield file
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        problem = f"{tempfile.gettempdir()}: no room for the list of files: set TMPDIR to a disk with room"
        raise OSError(error.errno, problem) from None


def zeros(size_bytes: int) -> memoryview:
    """Memory that the kernel can take back."""
    with list_file() as file:
        # With holes, a full disk would end the process by SIGBUS.
        file.writelines(bytes(min(MIB, left)) for left in range(size_bytes, 0, -MIB))
        file.flush()
        return memoryview(mmap.mmap(file.fileno(), size_bytes))
