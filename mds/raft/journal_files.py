"""Creates and writes the log's files.

`mds/raft/journal_format.py` has their content; `mds/raft/journal.py` says what a crash leaves.
"""

import contextlib
import errno
import os
from pathlib import Path

from shoalfs.mds.raft.journal_format import SegmentHeader, encode_header
from shoalfs.process.new_file import sync_directory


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
        write_all(descriptor, content, 0)
        os.fsync(descriptor)
        temporary.rename(path)
        sync_directory(path.parent)
        undo.pop_all()
    return descriptor


def write_room(descriptor: int, offset: int, size_bytes: int) -> int:
    """Write zeros from ``offset`` on. Returns where they end: at ``offset`` if the disk is full, because then the space
    is for the log itself."""
    try:
        write_all(descriptor, bytes(size_bytes), offset)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        os.ftruncate(descriptor, offset)
        return offset
    return offset + size_bytes


def write_all(descriptor: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, offset)
        view = view[written:]
        offset += written
