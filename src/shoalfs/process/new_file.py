"""Creates a file that appears under its name only when it is complete, also in a directory that others can write to.

The file is written beside its place, under a name that cannot be guessed, and never through a file or link that exists.
A crash leaves this partial file, and the next writer with the same label removes it. Each writer locks its partial
file, so that two writers at one time do not remove each other's.
"""

import fcntl
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

_SUFFIX: Final = re.compile(r"\.[0-9a-f]{16}\.part")


class NewFile:
    """Made by :func:`new_file`."""

    def __init__(self, file: BinaryIO, part: Path) -> None:
        self.file = file
        self._part = part

    def finish(self, path: Path, *, durable: bool = True) -> None:
        """Move the complete file to ``path``, in the same directory. If ``durable``, it is on disk then. Raises
        OSError."""
        self.file.flush()
        if durable:
            os.fsync(self.file.fileno())
        self._part.rename(path)
        if durable:
            sync_directory(path.parent)


@contextmanager
def new_file(directory: Path, label: str) -> Iterator[NewFile]:
    """A new file in ``directory``, for its owner only. The end of the ``with`` block removes it unless it was finished.
    Until then its name begins with ``label``. Raises OSError."""
    _remove_left(directory, label)
    part = directory / f"{label}.{secrets.token_hex(8)}.part"
    descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    with open(descriptor, "wb") as file:
        try:
            with suppress(OSError):  # where files cannot be locked, partial files of a crash stay
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield NewFile(file, part)
        finally:
            part.unlink(missing_ok=True)


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _remove_left(directory: Path, label: str) -> None:
    """Remove the partial files of writers that were killed."""
    for name in os.listdir(directory):
        if not name.startswith(label) or not _SUFFIX.fullmatch(name, len(label)):
            continue
        with suppress(OSError):  # a link, a file of another user, or one that is being written
            descriptor = os.open(directory / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.unlink(directory / name)
            finally:
                os.close(descriptor)
