"""Journal: the append-only log of a mount, in memory that outlives its server.

It has all that calls have changed since the last checkpoint (`fs/handover/records.py`), in two kinds of entries:

* Python appends **commits** of rows: steps, closes, open handles, and the outcomes of requests.
* The native extension appends the **state of a new file** after each call (`fs/native/create/journal.h`).

Only the main thread appends. An entry counts once the journal's length includes it, and that changes in one store.
"""

import mmap
import os
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId

JOURNAL_BYTES: Final = 2 << 20
_WORD_BYTES: Final = 8  # the journal begins with its length, and so does each entry
_OF_EXTENSION: Final = 1 << 56  # in the length of an entry
_KEY: Final = struct.Struct("=QQ")


class FileEntry(NamedTuple):
    """An entry of the extension. It replaces the earlier ones of this version of the file."""

    ino: InodeId
    version: int
    state: bytes

    def packed(self) -> bytes:
        body = _KEY.pack(self.ino, self.version) + self.state
        return (_OF_EXTENSION | len(body)).to_bytes(_WORD_BYTES) + body


def entries_in(log: Buffer) -> Iterator[bytes | FileEntry]:
    """Yield each commit of Python, and each entry of the extension."""
    at = 0
    while at < len(log):
        start = at + _WORD_BYTES
        is_of_extension, length_bytes = divmod(int.from_bytes(log[at:start]), _OF_EXTENSION)
        at = start + length_bytes
        body = bytes(log[start:at])
        yield FileEntry._make((*_KEY.unpack_from(body), body[_KEY.size :])) if is_of_extension else body


class Journal:
    """The journal at this offset of a memfd. ``memory`` is for the extension."""

    def __init__(self, fd: int, offset_bytes: int) -> None:
        os.ftruncate(fd, offset_bytes + _WORD_BYTES + JOURNAL_BYTES)
        self.memory = mmap.mmap(fd, _WORD_BYTES + JOURNAL_BYTES, offset=offset_bytes)
        self._length = memoryview(self.memory)[:_WORD_BYTES].cast("Q")  # its one item changes in one store
        self._log = memoryview(self.memory)[_WORD_BYTES:]

    def __iter__(self) -> Iterator[bytes | FileEntry]:
        return entries_in(bytes(self._log[: self._length[0]]))

    @property
    def is_half_full(self) -> bool:
        return 2 * self._length[0] > len(self._log)

    def append(self, commit: bytes) -> bool:
        """Append a commit of Python. Returns False if there is no room."""
        at = self._length[0]
        if (end := at + _WORD_BYTES + len(commit)) > len(self._log):
            return False
        self._log[at : at + _WORD_BYTES] = len(commit).to_bytes(_WORD_BYTES)
        self._log[at + _WORD_BYTES : end] = commit
        self._length[0] = end
        return True

    def clear(self) -> None:
        self._length[0] = 0

    def close(self) -> None:
        self._length.release()
        self._log.release()
        self.memory.close()
