"""Appends: bytes that programs appended to one file under its write lease, until they are committed.

They have no fixed offset: they follow whatever is committed, and the metadata service finds the end. A mount can lose
the lease before its commit succeeds (docs/internals/leases.md), and bytes with an offset would then replace what others
have appended since. The price: a commit whose reply never comes cannot be repeated, or its records might be there
twice.
"""

from collections.abc import Callable, Iterator
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import DIRTY_RUN_COST_BYTES, MIB
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.committer import Committer

APPENDED_BYTES_MAX: Final = 4 * MIB  # per file; one commit links all these bytes, so that no record is torn


class Appends:
    """The uncommitted appends to one file.

    Invariant: these bytes are older than all other uncommitted bytes of the file, and are committed first.
    """

    __slots__ = ("_committer", "_contents", "_data", "_sent_at_bytes", "added_bytes", "cost_bytes")

    def __init__(self, contents: CommittedState, committer: Committer) -> None:
        self._contents = contents
        self._committer = committer
        self._data = bytearray()
        self.cost_bytes = 0
        self.added_bytes = 0  # all bytes that were ever appended here
        # The offset of the bytes during their commit: another reply may show the new size before the commit's does.
        self._sent_at_bytes: int | None = None

    def __len__(self) -> int:
        return len(self._data)

    @property
    def is_committing(self) -> bool:
        return self._sent_at_bytes is not None

    @property
    def end_bytes(self) -> int:
        """The end of the last byte; 0 if there is none."""
        offset_bytes = self._contents.inode.size_bytes if self._sent_at_bytes is None else self._sent_at_bytes
        return offset_bytes + len(self._data) if self._data else 0

    def add(self, data: Buffer) -> None:
        self._data += data
        self.added_bytes += len(data)
        self._count()

    def take(self) -> bytearray:
        """Remove them all, for a caller that knows their offset."""
        data = self._data
        self.clear()
        return data

    def clear(self) -> None:
        self._data = bytearray()  # a commit in progress keeps the old buffer
        self.cost_bytes = 0

    def _count(self) -> None:
        self.cost_bytes = len(self._data) + DIRTY_RUN_COST_BYTES if self._data else 0

    def read(self, start: int, end: int) -> Iterator[tuple[int, Buffer]]:
        """The part of [start, end) that is here, if any, as (file offset, bytes)."""
        offset = self.end_bytes - len(self._data)
        low, high = max(start, offset), min(end, offset + len(self._data))
        if low < high:
            yield low, self._data[low - offset : high - offset]

    async def commit(self, in_doubt: Callable[[], None], end_bytes: int | None = None) -> None:
        """Commit what is here now, or was when ``added_bytes`` had the value ``end_bytes``; more may be added
        meanwhile. The caller holds the file's lock. Failed or cancelled: the bytes stay, and ``in_doubt`` is called if
        they may have landed all the same."""
        data, count = self._data, len(self._data) - (0 if end_bytes is None else self.added_bytes - end_bytes)
        if count <= 0:
            return
        self._sent_at_bytes = expected = self._contents.inode.size_bytes
        try:
            if await self._committer.append(data[:count]) != expected:
                self._contents.mixed = True
        except BaseException:
            if self._committer.may_have_landed:
                in_doubt()
            raise
        finally:
            self._sent_at_bytes = None
        del data[:count]
        self._count()
