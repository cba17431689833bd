"""ChangeFeed: which names and inodes were written lately, and which files were read. Pure.

It is in the memory of one node, and has only keys: a reader gets the present state of their rows. So a key too many
does no harm, such as one of a transaction that was undone. Readers keep their own cursors, and any number may read.
"""

import struct
from contextlib import suppress
from typing import Final

from shoalfs.base.errors import BadMessage, DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.mds import messages as m
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

KEPT_MAX: Final = 2_000_000  # changes, and as many reads: 50 MB

_PAGE_KEYS: Final = 1_000
_KEY_BYTES: Final = len(keys.listing(InodeId(1), 1))
_INO: Final = struct.Struct(">q")
_LISTING, _INODE = b"EI"


class _Ring:
    """The last records of a sequence, all of one length. ``first``: the number of the oldest one that is kept."""

    def __init__(self, record_bytes: int, kept_max: int) -> None:
        self._record_bytes = record_bytes
        self._bytes_max = record_bytes * kept_max
        self._kept = bytearray()
        self.first = 0

    @property
    def end(self) -> int:
        return self.first + len(self._kept) // self._record_bytes

    def add(self, packed: bytes) -> None:
        self._kept += packed
        surplus_bytes = len(self._kept) - self._bytes_max
        if surplus_bytes > 0:
            del self._kept[:surplus_bytes]
            self.first += surplus_bytes // self._record_bytes

    def page(self, first: int, count_max: int) -> bytes:
        start = (first - self.first) * self._record_bytes
        return bytes(self._kept[start : start + count_max * self._record_bytes])


class ChangeFeed:
    """Keeps the latest writes of rows and reads of files in memory, for tiering policies.

    ``name`` distinguishes this feed from all others, also from those of earlier processes.
    """

    def __init__(self, name: bytes, kept_max: int = KEPT_MAX) -> None:
        self._name = name
        self._changes = _Ring(_KEY_BYTES, kept_max)
        self._reads = _Ring(_INO.size, kept_max)

    def written(self, key: bytes) -> None:
        """A row of the store is put or deleted."""
        if key[0] == _INODE or key[0] == _LISTING:
            self._changes.add(key.ljust(_KEY_BYTES, b"\0")[:_KEY_BYTES])

    def read(self, inos: tuple[InodeId, ...]) -> None:
        """Programs have read these files. Raises BadMessage."""
        try:
            self._reads.add(struct.pack(f">{len(inos)}q", *inos))
        except struct.error as error:
            raise BadMessage("a file that was read has no inode number") from error

    def after(self, txn: ReadTxn, cursor: m.FeedCursor) -> m.Changes:
        """The next page. Damaged rows are left out: fsck reports them, and their repair is a change."""
        end = m.FeedCursor(self._name, self._changes.end, self._reads.end)
        if cursor.feed != self._name or not self._changes.first <= cursor.changes <= end.changes:
            return m.Changes(end, has_gap=True)
        page = self._changes.page(cursor.changes, _PAGE_KEYS)
        names, files = [], []
        for key in dict.fromkeys(page[at : at + _KEY_BYTES] for at in range(0, len(page), _KEY_BYTES)):
            with suppress(DamagedRecord):
                if key[0] == _LISTING:
                    names.append(_name_at(txn, key))
                elif (file := _file(txn, InodeId(keys.first_field(key)))) is not None:
                    files.append(file)
        first_read = min(max(cursor.reads, self._reads.first), end.reads)
        reads = tuple(ino for (ino,) in _INO.iter_unpack(self._reads.page(first_read, m.INODES_LISTED_MAX)))
        reached = m.FeedCursor(self._name, cursor.changes + len(page) // _KEY_BYTES, first_read + len(reads))
        return m.Changes(reached, eof=reached == end, names=tuple(names), files=tuple(files), reads=reads)


def _name_at(txn: ReadTxn, key: bytes) -> m.NameAt:
    parent, cookie = InodeId(keys.first_field(key)), keys.second_field(key)
    row = records.LISTING.load(txn, key)
    inode = None if row is None else records.INODE.load(txn, keys.inode(row.ino))
    return m.NameAt(parent, cookie) if row is None or inode is None else m.NameAt.of(parent, cookie, row.name, inode)


def _file(txn: ReadTxn, ino: InodeId) -> m.ChunkedFile | None:
    inode = records.INODE.load(txn, keys.inode(ino))
    return None if inode is None else m.ChunkedFile.of(inode)
