"""The view of the store from which repairs are planned, and the changes that they make. Pure.

Names are stored by directory and needed by inode, extents by file and by chunk, and counters depend on all rows. So
``View`` first says that something is not read yet (:class:`Unread`), then reads it for all plans at once: one pass
through all rows, and memory for what the plans need.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.mds.check import cross_references
from shoalfs.mds.check.findings import TICK_ROWS, Findings
from shoalfs.mds.check.usage import shares
from shoalfs.mds.messages import Account, Extent, Inode, Usage
from shoalfs.mds.model.history import kept_rows
from shoalfs.mds.model.usage import ZERO, Shifts, Sums, added
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


@dataclass(slots=True)
class Change:
    """The rows that one repair changes.

    ``text`` says what the repair does, or why there is none. ``seen`` has rows as they were, including every row that
    is changed.
    """

    text: str
    seen: dict[bytes, bytes | None] = field(default_factory=dict)
    put: dict[bytes, bytes] = field(default_factory=dict)
    delete: list[bytes] = field(default_factory=list)
    nameless: list[InodeId] = field(default_factory=list)
    counters: dict[str, int] = field(default_factory=dict)
    usage: list[tuple[Account, Usage]] = field(default_factory=list)

    @property
    def is_repair(self) -> bool:
        return bool(self.put or self.delete or self.nameless or self.counters or self.usage)


def unrepaired(why: str) -> Change:
    return Change(why)


def gone() -> Change:
    """What was found is not true any more."""
    return Change("it no longer exists: check again")


class Name(NamedTuple):
    parent: InodeId
    name: bytes
    entry: records.Dentry


class Unread(Exception):
    """Call :meth:`View.read`, then repeat the call that raised this."""


class View:
    """The view of one transaction."""

    def __init__(self, txn: ReadTxn) -> None:
        self.txn = txn
        self._names: dict[InodeId, list[Name]] = {}
        self._extents: dict[ChunkId, list[Extent]] = {}
        self.kept: Counter[ChunkId] = Counter()  # how many of those are kept rows of snapshots
        self._counted: Counter[str] | None = None
        self._usage: Shifts = {}
        self._usage_wanted: set[bytes] = set()
        self._inodes_wanted: set[InodeId] = set()
        self._chunks_wanted: set[ChunkId] = set()
        self._counting_wanted = False

    def names(self, ino: InodeId) -> list[Name]:
        """All entries that lead to the inode. Raises Unread."""
        if ino not in self._names:
            self._inodes_wanted.add(ino)
            raise Unread
        return self._names[ino]

    def extents(self, chunk: ChunkId) -> list[Extent]:
        """All extents that use the chunk. Raises Unread."""
        if chunk not in self._extents:
            self._chunks_wanted.add(chunk)
            raise Unread
        return self._extents[chunk]

    def counted(self) -> Counter[str]:
        """What the counters should be. Raises Unread."""
        if self._counted is None:
            self._counting_wanted = True
            raise Unread
        return self._counted

    def usage(self, key: bytes) -> Sums:
        """What this row ``V`` should be, by the rows right below it. Raises Unread."""
        if key not in self._usage:
            self._usage_wanted.add(key)
            raise Unread
        return self._usage[key]

    def read(self) -> Iterator[None]:
        """Read what is needed, with pauses. Raises DamagedRecord."""
        if self._inodes_wanted:
            self._names |= {ino: [] for ino in self._inodes_wanted}
            for number, (key, value) in enumerate(self.txn.range(*keys.all_of(b"D")), 1):
                entry = records.DENTRY.decode(key, value)
                if entry.ino in self._inodes_wanted:
                    self._names[entry.ino].append(Name(InodeId(keys.first_field(key)), keys.name_of(key), entry))
                if number % TICK_ROWS == 0:
                    yield
        if self._chunks_wanted:
            self._extents |= {chunk: [] for chunk in self._chunks_wanted}
            for number, (key, value) in enumerate(self.txn.range(*keys.all_of(b"X")), 1):
                extent = records.EXTENT.decode(key, value)
                if extent.chunk in self._chunks_wanted:
                    self._extents[extent.chunk].append(extent)
                if number % TICK_ROWS == 0:
                    yield
            yield from self._read_kept_extents()
        if self._counting_wanted:
            self._counted = yield from cross_references.counted(self.txn, Findings())
        if self._usage_wanted:
            self._usage |= dict.fromkeys(self._usage_wanted, ZERO)
            for share in shares(self.txn, Findings()):
                if share is None:
                    yield
                elif share[0] in self._usage_wanted:
                    self._usage[share[0]] = added(self._usage[share[0]], share[1])
        self._usage_wanted.clear()
        self._inodes_wanted.clear()
        self._chunks_wanted.clear()
        self._counting_wanted = False

    def _read_kept_extents(self) -> Iterator[None]:
        for number, row in enumerate(self.txn.range(*keys.kept_between(*keys.all_of(b"X"))), 1):
            extent = kept_rows.extent_in(*row)
            if extent is not None and extent.chunk in self._chunks_wanted:
                self._extents[extent.chunk].append(extent)
                self.kept[extent.chunk] += 1
            if number % TICK_ROWS == 0:
                yield

    def inode(self, ino: InodeId) -> Inode | None:
        return records.INODE.load(self.txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None

    # --- making a change --------------------------------------------------------------------------------------------

    def put(self, change: Change, key: bytes, value: bytes) -> None:
        change.seen[key] = self.txn.get(key)
        change.put[key] = value

    def drop(self, change: Change, key: bytes) -> None:
        value = self.txn.get(key)
        if value is not None:
            change.seen[key] = value
            change.delete.append(key)

    def see(self, change: Change, key: bytes) -> None:
        change.seen[key] = self.txn.get(key)

    def set_inode(self, text: str, inode: Inode, **fields: object) -> Change:
        """Give the inode other fields. Its versions rise, so that no client keeps the old ones."""
        change = Change(text)
        new = msgspec.structs.replace(inode, version=inode.version + 1, data_version=inode.data_version + 1, **fields)
        self.put(change, keys.inode(inode.ino), records.INODE.encode(new))
        return change
