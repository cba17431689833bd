"""The differences between two mirrors' snapshots of one directory, in short steps. Pure.

An inode that both have, with different records, is found by its mark (`mds/model/history/tracking.py`). Every other
difference is a name that only one of them has. It is found in a directory that differs: among the marked and the later
cookies, or among all entries if the other snapshot has none. Neither rule depends on what has changed since the newer
snapshot, so each inode comes once, whenever the steps are made.
"""

import errno
import heapq
from collections import defaultdict
from collections.abc import Iterator
from itertools import batched, chain, groupby, islice
from typing import Final

from msgspec.structs import replace

from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.errors import BadMessage, DamagedRecord, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.model.history import kept_rows, tracking
from shoalfs.mds.model.history.coverage import History, bound
from shoalfs.mds.model.history.recorder import is_only_read
from shoalfs.mds.model.history.view import with_snapshots
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn

_STEP_ITEMS: Final = 128  # inodes and entries that one step looks at
_ITEM_BYTES: Final = 512  # paths and ranges of this size count as one more
_EXTENTS_MAX: Final = 1_024  # changed ones of a file; all behind them counts as changed
_ROOT_NAME: Final = m.Name(InodeId(0), b"")


class UnindexedError(Exception):
    """The leader has to propose ``request`` first."""

    def __init__(self, request: m.IndexNames) -> None:
        self.request = request


class _Side:
    """One snapshot, read by the numbers of live inodes. Raises ESTALE if it is gone, and EINVAL if no mirror's."""

    def __init__(self, txn: BulkTxn, history: History, generation: int) -> None:
        self._mask = history.only(generation)
        found = next(history.members(self._mask), None)
        if found is None or found.state is not m.SnapshotState.READY:
            raise PosixError(errno.ESTALE, "the snapshot was removed")
        if not found.mirror:
            raise PosixError(errno.EINVAL, f"snapshot {found.name} is not that of a mirror")
        self.snapshot, self._txn, self._history, self._shown = found, txn, history, with_snapshots(history, txn)
        self._paths = {found.root: b""}
        self._inodes: dict[InodeId, m.Inode | None] = {}

    def inode(self, ino: InodeId) -> m.Inode | None:
        if ino not in self._inodes:
            is_covered = ino < self.snapshot.next_ino and self._mask & self._history.covering(self._txn, ino)
            self._inodes[ino] = self.load(records.INODE, keys.inode(ino)) if is_covered else None
        return self._inodes[ino]

    def load[T: Message](self, codec: records.Codec[T], key: bytes) -> T | None:
        value = kept_rows.seen_by(self._txn, key, self.snapshot.generation)
        return None if value is None else codec.decode(key, value)

    def rows(self, table: bytes, ino: InodeId, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        first, end = keys.under(table, numbers.shown(self.snapshot.view, ino))
        return self._shown.range(first + start, end)

    def end_of(self, directory: InodeId) -> int:
        """The cookie from which on the directory has no entries here."""
        inode = self.inode(directory)
        return 0 if inode is None or self.snapshot.omits(inode) else bound(inode)

    def marked(self, ino: InodeId, first: int, end: int) -> Iterator[int]:
        """The offsets or cookies in a range whose rows have changed since."""
        generation = self.snapshot.generation
        found = self._txn.range(keys.mark(generation, ino, 0, first + 1), keys.mark(generation, ino, 0, end + 1))
        return (keys.last_field(key) - 1 for key, _ in found) if first < end else iter(())

    def name(self, parent: InodeId, name: bytes) -> m.Name:
        way, above = dict[InodeId, bytes](), parent
        while above not in self._paths:
            if above in way or (inode := self.inode(above)) is None:
                raise DamagedRecord(f"directory {parent} is not below the root of its snapshot", keys.inode(parent))
            way[above], above = next(self._entries(inode))[1], inode.parent
        for directory, last in reversed(way.items()):
            self._paths[directory], above = self._paths[above] + last + b"/", directory
        return m.Name(parent, self._paths[parent] + name)

    def names(self, inode: m.Inode | None) -> Iterator[m.Name]:
        """Always in the same order. Raises UnindexedError."""
        if inode is not None and inode.ino == self.snapshot.root:
            yield _ROOT_NAME
        elif inode is not None:
            yield from (self.name(*entry) for entry in self._entries(inode))

    def _entries(self, inode: m.Inode) -> Iterator[tuple[InodeId, bytes]]:
        ino, index, generation, count = inode.ino, self.snapshot.name_index, self.snapshot.generation, 0
        linked = (InodeId(keys.last_field(key)) for key, _ in self.rows(b"H", ino))
        for parent in linked if _has_links(inode) else (inode.parent,):
            if not self._mask & self._history.contents(self._txn, parent):
                continue
            if not tracking.is_indexed(self._txn, index, parent):
                raise UnindexedError(m.IndexNames(index, (parent,)))
            live = self._txn.range(keys.indexed(index, ino, parent), keys.indexed(index, ino, parent + 1))
            lost = self._txn.range(keys.mark(generation, ino, parent), keys.mark(generation, ino, parent + 1))
            end = self.end_of(parent)
            for cookie, _ in groupby(heapq.merge(*((keys.last_field(key) for key, _ in one) for one in (live, lost)))):
                row = self.load(records.LISTING, keys.listing(parent, cookie)) if cookie < end else None
                if row is not None and row.ino == ino:
                    count += 1
                    yield parent, row.name
        if not count:
            raise DamagedRecord(f"inode {ino} has no name in snapshot {self.snapshot.name}", keys.inode(ino))


class Step:
    """One bounded part of a comparison. It finds ``items``; ``spent`` measures its work and their size, in items."""

    def __init__(self, txn: BulkTxn, history: History, request: m.Comparison) -> None:
        numbered = (request.old, request.new, request.after or 0, *chain.from_iterable(request.unlisted))
        if min(numbered) < 0 or max(numbered) >= 1 << 62:
            raise BadMessage("a number of the comparison is out of range")
        self._txn, self._request = txn, request
        self._new = _Side(txn, history, request.new)
        self._old = _Side(txn, history, request.old) if request.old else None
        if request.old > request.new or (self._old or self._new).snapshot.root != self._new.snapshot.root:
            raise PosixError(errno.EINVAL, "only a later snapshot of the same directory can be compared")
        self._after, self._unlisted = request.after, list(request.unlisted)
        self.items: list[m.Difference] = []
        self.spent = 0

    def run(self) -> tuple[m.Comparison, m.IndexNames | None]:
        """Return what is left, and what the leader has to propose before the next step."""
        needed = None
        try:
            while self.spent < _STEP_ITEMS and (self._unlisted or self._after is not None):
                self.spent += 1
                if self._unlisted:
                    self._list()
                else:
                    self._next_marked()
        except UnindexedError as error:  # with the directories that come next, or each would cost a log entry
            coming = (ino for ino, _ in islice(reversed(self._unlisted), m.INDEXED_TOGETHER_MAX))
            needed = replace(error.request, directories=(*error.request.directories, *filter(self._new.end_of, coming)))
        return replace(self._request, after=self._after, unlisted=tuple(self._unlisted)), needed

    def _next_marked(self) -> None:
        if self._old is None:
            self._add(None, self._new.inode(self._new.snapshot.root))
            self._after = None
            return
        generation = self._request.old
        found = next(self._txn.range(keys.mark(generation, (self._after or 0) + 1), keys.mark(generation + 1, 0)), None)
        ino = None if found is None else InodeId(keys.second_field(found[0]))
        if ino is not None and _has_changed(old := self._old.inode(ino), new := self._new.inode(ino)):
            self._add(old, new)
        self._after = ino

    def _list(self) -> None:
        """Compare entries of the last directory. Its subdirectories come before its remaining entries, which bounds
        the list."""
        at, (directory, first) = len(self._unlisted) - 1, self._unlisted[-1]
        old, new, index = self._old, self._new, self._new.snapshot.name_index
        old_end, new_end = 0 if old is None else old.end_of(directory), new.end_of(directory)
        if new_end and not tracking.is_indexed(self._txn, index, directory):  # for the next comparisons
            raise UnindexedError(m.IndexNames(index, (directory,)))
        whole, start = (new, max(first, old_end)) if old is None or new_end else (old, first)
        listed = whole.rows(b"E", directory, start.to_bytes(8)) if old_end or new_end else ()
        marked = old.marked(directory, first, old_end) if old is not None and new_end else ()
        for cookie in chain(marked, (keys.last_field(key) for key, _ in listed)):
            self._unlisted[at] = directory, cookie
            if self.spent > _STEP_ITEMS:
                return
            self.spent += 1
            rows = [
                (side, side.load(records.LISTING, keys.listing(directory, cookie)))
                for side, end in ((old, old_end), (new, new_end))
                if side is not None and cookie < end
            ]
            # Both are found before one is added, because the step may end with an exception.
            for item in [self._by_name(side, directory, row) for side, row in rows if row is not None]:
                self._keep(item)
        del self._unlisted[at]

    def _by_name(self, side: _Side, directory: InodeId, row: records.ListingRow) -> m.Difference | None:
        """The difference that comes with this name. A file with several comes with the first that only one side has."""
        old, new = None if self._old is None else self._old.inode(row.ino), self._new.inode(row.ino)
        inode = new if side is self._new else old
        if inode is None:
            raise DamagedRecord(f"inode {row.ino} is not in snapshot {side.snapshot.name}", keys.inode(row.ino))
        is_in_both, name = old is not None and new is not None, side.name(directory, row.name)
        if _has_changed(old, new) or (is_in_both and not _has_links(inode)):
            return None
        if not _has_links(inode):
            return self._difference(old, new, (name,) if old else (), (name,) if new else ())
        # The names of an unchanged file are in the same directories, which have entered or left the tree.
        sides = (self._new, new, self._old), (self._old, old, self._new)
        own = (
            (one, found) for one, version, other in sides if one is not None for found in one.names(version)
            if not is_in_both or other is None or not other.end_of(found.parent)
        )  # fmt: skip
        return self._with_names(old, new) if next(own, None) == (side, name) else None

    def _add(self, old: m.Inode | None, new: m.Inode | None) -> None:
        self._keep(self._with_names(old, new))

    def _keep(self, item: m.Difference | None) -> None:
        if item is not None and (inode := item.new or item.old) is not None:
            self.items.append(item)
            size_bytes = sum(len(one.path) + 16 for one in (*item.old_names, *item.new_names)) + 16 * len(item.ranges)
            self.spent += (size_bytes + 2 * (len(inode.acl) + len(inode.default_acl))) // _ITEM_BYTES
            if inode.is_dir:
                self._unlisted.append((inode.ino, 0))

    def _with_names(self, old: m.Inode | None, new: m.Inode | None) -> m.Difference:
        old_names = () if self._old is None else tuple(self._old.names(old))
        return self._difference(old, new, old_names, tuple(self._new.names(new)))

    def _difference(
        self, old: m.Inode | None, new: m.Inode | None, old_names: tuple[m.Name, ...], new_names: tuple[m.Name, ...]
    ) -> m.Difference:
        has_other_xattrs = _xattrs(self._old, old) != _xattrs(self._new, new)
        ranges = self._ranges(old, new) if new is not None and new.is_file else ()
        return m.Difference(old, new, old_names, new_names, has_other_xattrs, ranges)

    def _ranges(self, old: m.Inode | None, new: m.Inode) -> tuple[tuple[int, int], ...]:
        """Bytes are the same where both have the same place of one chunk, or a hole. That is so wherever no extent is
        marked, up to the end of the shorter one."""
        if old is not None and old.data_version == new.data_version:
            return ()
        if self._old is None or old is None or m.Storage.INLINE in (old.storage, new.storage):
            return ((0, new.size_bytes),) if new.size_bytes else ()
        end = min(bound(old), bound(new))
        offsets = list(islice(self._old.marked(new.ino, 0, end), _EXTENTS_MAX + 1))
        end = offsets.pop() if len(offsets) > _EXTENTS_MAX else end
        self.spent += len(offsets) // 2
        edges = defaultdict[object, set[int]](set)  # by source; an edge that two extents share cancels out
        for side in (self._old, self._new):
            for one in filter(None, (side.load(records.EXTENT, keys.extent(new.ino, at)) for at in offsets)):
                source = one.chunk, one.offset_bytes - one.chunk_offset_bytes, one.data and (one.offset_bytes, one.data)
                edges[source] ^= {one.offset_bytes, one.end_bytes}
        changed = chain.from_iterable(batched(sorted(found), 2, strict=True) for found in edges.values())
        merged: list[tuple[int, int]] = []
        for first, last in sorted([*changed, (end, new.size_bytes)]):
            if merged and first <= merged[-1][1]:
                merged[-1] = merged[-1][0], min(max(merged[-1][1], last), new.size_bytes)
            elif first < min(last, new.size_bytes):
                merged.append((first, min(last, new.size_bytes)))
        return tuple(merged)


def caches(txn: BulkTxn, history: History, generation: int) -> tuple[bytes, ...]:
    """The paths of the caches whose contents a mirror's snapshot omits. Raises UnindexedError."""
    side = _Side(txn, history, generation)
    return tuple(sorted(name.path for ino in side.snapshot.caches for name in side.names(side.inode(ino))))


def _has_links(inode: m.Inode) -> bool:
    return inode.nlink > 1 and not inode.is_dir


def _has_changed(old: m.Inode | None, new: m.Inode | None) -> bool:
    """Whether both snapshots have the inode, with different records."""
    return old is not None and new is not None and not is_only_read(old, new)


def _xattrs(side: _Side | None, inode: m.Inode | None) -> dict[bytes, bytes]:
    if side is None or inode is None or not inode.xattr_bytes:
        return {}
    return {keys.name_of(key): value for key, value in side.rows(b"A", inode.ino)}
