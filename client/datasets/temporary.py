"""The local file that holds a version's list of files."""

import errno
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO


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
