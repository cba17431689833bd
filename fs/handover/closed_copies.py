"""ClosedCopies: the content of each file whose close has returned before its commit, outside of the process.

Unlike the recorder (`fs/handover/write_recorder.py`), this is written once, at the close. So writes to open files
cost nothing, and a successor never commits a file in part. It moves what is left here into its recorder.

The memory is filled **segment** by segment, and a segment is used again when no file has bytes in it. Files are
committed in the order of their closes, so that happens soon. Space is free only after the removal of its row is
committed.
"""

import errno
import mmap
import os
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import MIB
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.write_recorder import DATED, RESIZED, TRUNCATED, Entry
from shoalfs.mds.messages import Inode

SEGMENT_BYTES: Final = 2 * MIB  # more than the extension buffers of a file; the close of a larger change waits
RUNS_MAX: Final = 16_384  # beyond the first of each file; each takes a page or more of the recorder of a successor
_START_BYTES: Final = 1 << 30  # the beginning of the memfd is for `fs/handover/buffered.py`


class ClosedFile(msgspec.Struct, array_like=True, gc=False):
    """What a close has promised, without the bytes."""

    inode: Inode  # as it is committed
    mtime_ns: int
    ctime_ns: int
    is_truncated: bool = False  # before the writes
    hole_end_bytes: int = 0  # its size, if it ends with a hole that is not committed


class _Row(msgspec.Struct, array_like=True, gc=False):
    file: ClosedFile
    position: int
    runs: list[tuple[int, int]]  # the offset and the length of each; their bytes follow each other

    @property
    def segment(self) -> int:
        return (self.position - _START_BYTES) // SEGMENT_BYTES


class ClosedCopies:
    """The copies of closed files, in the memfd ``fd``. Changes take effect with the next commit of the records."""

    def __init__(self, records: Records, fd: int) -> None:
        self._table = Table[InodeId, _Row](records, "closed bytes", InodeId, _Row)
        self._fd = fd
        self._rows: dict[InodeId, _Row] = {}
        self.inodes: Collection[InodeId] = self._rows.keys()
        self._memory: list[mmap.mmap] = []  # by segment
        self._files_in: list[int] = []  # likewise
        self._free: list[int] = []
        self._leaving: list[int] = []  # the segment of each row whose removal is not committed yet
        self._segment = self._filled_bytes = self._further_runs = 0
        self._is_used = False

    def put(self, file: ClosedFile, pieces: Sequence[tuple[int, Buffer]]) -> None:
        """Copy a file, in the place of an earlier copy. Raises OSError, and has then changed nothing."""
        runs = [(offset_bytes, len(data)) for offset_bytes, data in pieces]
        if len(runs) > 1 and self._further_runs + len(runs) - 1 > RUNS_MAX:
            raise OSError(errno.ENOSPC, "the closed files have too many scattered writes")
        if sum(length_bytes for _, length_bytes in runs) > SEGMENT_BYTES:
            raise OSError(errno.ENOSPC, "the closed file has more new bytes than a segment")
        data = pieces[0][1] if len(pieces) == 1 else b"".join([data for _, data in pieces])
        if not self._memory or self._filled_bytes + max(1, len(data)) > SEGMENT_BYTES:
            self._begin_segment()
        position = _START_BYTES + self._segment * SEGMENT_BYTES + self._filled_bytes
        self._memory[self._segment][self._filled_bytes : self._filled_bytes + len(data)] = data
        self._filled_bytes += len(data)
        self._is_used = True
        self._files_in[self._segment] += 1
        if (ino := file.inode.ino) in self._rows:
            self._leave(self._rows[ino])
        self._further_runs += len(runs[1:])
        self._rows[ino] = row = _Row(file, position, runs)
        self._table.put(ino, row)

    def date(self, ino: InodeId, mtime_ns: int) -> None:
        """A program has set the mtime. A successor may write the bytes again after the leader has applied that."""
        if (row := self._rows.get(ino)) is not None and row.file.mtime_ns != mtime_ns:
            row.file.mtime_ns = mtime_ns
            self._table.put(ino, row)

    def _begin_segment(self) -> None:
        if not self._memory or self._files_in[self._segment]:
            if not self._free:
                start = _START_BYTES + len(self._memory) * SEGMENT_BYTES
                os.ftruncate(self._fd, start + SEGMENT_BYTES)
                self._memory.append(mmap.mmap(self._fd, SEGMENT_BYTES, offset=start))
                self._free.append(len(self._files_in))
                self._files_in.append(0)
            self._segment = self._free.pop()
        self._filled_bytes = 0

    def remove(self, ino: InodeId) -> None:
        """The file's closes are committed, or lost."""
        if (row := self._rows.pop(ino, None)) is not None:
            self._leave(row)
            self._table.remove(ino)

    def _leave(self, row: _Row) -> None:
        self._leaving.append(row.segment)
        self._further_runs -= len(row.runs[1:])

    def committed(self) -> None:
        """The records were committed."""
        while self._leaving:
            self._files_in[segment := self._leaving.pop()] -= 1
            if not self._files_in[segment] and segment != self._segment:
                self._free.append(segment)

    def give_back(self) -> None:
        """Free the memory, if it has no file and is unused since the last call. New pages cost more than the copy."""
        was_used, self._is_used = self._is_used, False
        if self._memory and not was_used and not any(self._files_in):
            self._memory, self._files_in, self._free = [], [], []
            os.ftruncate(self._fd, _START_BYTES)

    def take_left(self, queued: Collection[InodeId]) -> Iterator[tuple[Inode, list[tuple[Entry, bytes]]]]:
        """Remove the copies of a predecessor, and yield each with the entries for a recorder.

        Only those of ``queued`` files count: the others are committed, and may have changed since.
        """
        for ino, row in self._table.read().items():
            self._table.remove(ino)
            if ino not in queued:
                continue
            file, at = row.file, row.position
            entries = [(Entry(ino, TRUNCATED, 0, file.ctime_ns), b"")] * file.is_truncated
            for offset_bytes, length_bytes in row.runs:
                data, at = os.pread(self._fd, length_bytes, at), at + length_bytes
                entries.append((Entry(ino, offset_bytes, length_bytes, file.ctime_ns), data))
            if file.hole_end_bytes:
                entries.append((Entry(ino, RESIZED - file.hole_end_bytes, 0, file.ctime_ns), b""))
            if entries and file.mtime_ns != file.ctime_ns:
                entries.append((Entry(ino, DATED, 0, file.mtime_ns), b""))
            yield file.inode, entries
