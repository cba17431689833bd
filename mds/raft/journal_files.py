"""Creates and writes the log's files.

`mds/raft/journal_format.py` has their content; `mds/raft/journal.py` says what a crash leaves.
"""

import contextlib
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Protocol, cast

from shoalfs.mds.raft.journal_format import SegmentHeader, encode_header
from shoalfs.process.new_file import sync_directory
from shoalfs.transport.native import loading

File = int | Callable[[], int]
"""A descriptor, or a function that the writing thread calls to get one."""
Sync = Callable[[int], None]


class Appender(Protocol):
    """Writes and syncs records of the journal (`mds/raft/appender.c`).

    One write at a time, and none after one that has failed.
    """

    def write(self, file: File, data: bytes, offset: int, zero_bytes: int, /) -> None:
        """Write the data, then the zeros if the disk has room for them, and sync. Raises OSError."""

    def submit(self, file: File, data: bytes, offset: int, zero_bytes: int, /) -> None:
        """Leave the same to the thread in :meth:`serve`."""

    def serve(self) -> None:
        """Do what is submitted until :meth:`stop`. Raises OSError."""

    def stop(self) -> None:
        """What was submitted is still written."""

    def fileno(self) -> int:
        """Readable while :meth:`take_written` would return True."""

    def take_written(self) -> bool:
        """Whether a submitted write has become durable. It is True once for each write."""


@cache
def appender_class() -> Callable[[Sync | None], Appender]:
    """Load the native class that appends to the log. Its argument replaces fdatasync. Raises UserError."""
    return cast("Callable[[Sync | None], Appender]", loading.load("shoalfs.mds.raft._appender", object).Appender)


def segment_name(first_number: int) -> str:
    return f"{first_number:020d}.log"


def begin_segment(path: Path, header: SegmentHeader) -> int:
    """Create a segment with its header, and return its descriptor. The durable steps are listed in journal.py."""
    return make_segment(path, encode_header(header))


def make_segment(path: Path, content: bytes) -> int:
    """Create a segment with this content, durably; it replaces one that may exist. Returns its descriptor."""
    temporary = path.with_suffix(".tmp")
    descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with contextlib.ExitStack() as undo:
        undo.callback(os.close, descriptor)
        _write_all(descriptor, content, 0)
        os.fsync(descriptor)
        temporary.rename(path)
        sync_directory(path.parent)
        undo.pop_all()
    return descriptor


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, offset)
        view = view[written:]
        offset += written
