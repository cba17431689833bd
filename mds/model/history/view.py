"""WithSnapshots: a view of the store that also has rows for the inode numbers of snapshots. Pure.

Such rows are made when they are read (`base/snapshot_numbers.py`), from kept and live rows. So every read, lease and
check of a grant works on snapshots as it does on other files.
"""

import heapq
import math
import stat
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, islice
from operator import itemgetter
from typing import Final, cast

from msgspec.structs import replace

from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.errors import DamagedRecord, Overloaded
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.snapshot_numbers import ALL_NAME, SNAPSHOTS_NAME
from shoalfs.mds.messages import Inode, Snapshot
from shoalfs.mds.model.history import kept_rows
from shoalfs.mds.model.history.coverage import History, bound, is_listed
from shoalfs.mds.model.inode import FIRST_COOKIE
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.records import Dentry, ListingRow
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

Rows = Iterator[tuple[bytes, bytes]]

_DENTRY, _LISTING, _INODE, _EXTENT = b"DEIX"
_STARTS: Final = frozenset(bytes([table, byte]) for table in keys.KEPT_TABLES for byte in range(0x40, 0x80))
"""The first two bytes of the keys of snapshots' inodes."""
_ALL: Final = InodeId(0)  # in place of a directory
_EVERYTHING: Final = 1 << 63  # above all cookies and offsets
_KEPT_PER_KEY_MAX: Final = 4  # on average among the keys of one request; beyond it each key is searched by itself
_GAP_KEYS_MIN: Final = 32
_GAPS_MAX: Final = 50_000
_SKIPS_PER_REQUEST: Final = 20_000  # about 40 ms


def with_snapshots(history: History, txn: BulkTxn) -> BulkTxn:
    """A view of the store that includes the snapshots, for a request to the leader.

    Its ranges raise Overloaded rather than keep the leader busy.
    """
    return WithSnapshots(history, txn, _SKIPS_PER_REQUEST) if history.shown else txn


class WithSnapshots:
    """A BulkTxn, if ``below`` is one. A range that begins in an inode of a snapshot ends with that inode's rows."""

    decoded: Final = None

    def __init__(self, history: History, below: ReadTxn, skips_max: float = math.inf) -> None:
        self._skips_left = skips_max
        self._history = history
        self._below = cast("BulkTxn", below)
        self._bounds: dict[int, int] = {}  # of the inodes that were read, by their numbers in the snapshots

    def get(self, key: bytes) -> bytes | None:
        if key[:2] in _STARTS:
            view, ino = numbers.parts(keys.first_field(key))
            if not view:
                return self._of_list(ino, key)
            if (snapshot := self._history.by_way(view)) is None:
                return None
            return self._shown(snapshot, key, kept_rows.seen_by(self._below, _original(key), snapshot.generation))
        value = self._below.get(key)
        if value is None and key[0] == _DENTRY and keys.name_of(key) == SNAPSHOTS_NAME:
            directory = InodeId(keys.first_field(key))
            if self._listed(directory) or directory == ROOT_INODE:
                return records.DENTRY.encode(Dentry(numbers.shown(0, directory), stat.S_IFDIR, 0))
        return value

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Rows:
        if first[:2] not in _STARTS:
            return self._below.range(first, end, reverse=reverse)
        view, ino = numbers.parts(keys.first_field(first))
        if not view:
            rows = [row for row in self._listing_rows(ino) if first <= row[0] < end]
            return reversed(rows) if reverse else iter(rows)
        snapshot = self._history.by_way(view)
        return iter(()) if snapshot is None else self._range(snapshot, first, end, reverse=reverse)

    def page(self, first: bytes, end: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        if first[:2] not in _STARTS:
            return self._below.page(first, end, count)
        rows = dict(islice(self.range(first, end), count))
        return list(rows), list(rows.values())

    def get_many(self, keys_: Sequence[bytes], /) -> Sequence[bytes | None]:
        if not keys_ or max(map(itemgetter(1), keys_)) < 0x40:
            return self._below.get_many(keys_)
        with suppress(DamagedRecord):
            if (found := self._get_together(keys_)) is not None:
                return found
        return list(map(self._get_intact, keys_))

    def read_ahead(self, keys_: Sequence[bytes], /) -> None:
        self._below.read_ahead([_original(key) if key[:2] in _STARTS else key for key in keys_])

    def snapshot_of(self, ino: InodeId) -> Snapshot | None:
        """Return the snapshot of an inode, with the view of the way by which it was reached; None for a live one."""
        return self._history.by_way(numbers.parts(ino)[0]) if numbers.is_shown(ino) else None

    def _get_intact(self, key: bytes) -> bytes | None:
        with suppress(DamagedRecord):
            return self.get(key)
        return None

    def _get_together(self, wanted: Sequence[bytes]) -> list[bytes | None] | None:
        """Rows of one table and snapshot, of which few are kept, as in a data set. None: these are others."""
        low, high = min(wanted), max(wanted)
        if low[:2] not in _STARTS or low[0] != high[0] or high[:2] not in _STARTS:
            return None
        view, other = (numbers.parts(keys.first_field(key))[0] for key in (low, high))
        if view != other or (snapshot := self._history.by_way(view)) is None:
            return None
        first, end, count = keys.kept(_original(low), 0), keys.behind_kept(_original(high)), len(wanted)
        kept = list(islice(self._below.range(first, end), _KEPT_PER_KEY_MAX * count + 1))
        if len(kept) > _KEPT_PER_KEY_MAX * count:
            return None
        originals = list(map(_original, wanted))
        seen = {key: value for key, is_seen, value in _seen(iter(kept), snapshot.generation) if is_seen}
        values = map(seen.get, originals, self._below.get_many(originals), strict=True)
        return [self._shown(snapshot, key, value) for key, value in zip(wanted, values, strict=True)]

    # --- the rows of a snapshot --------------------------------------------------------------------------------------

    def _range(self, snapshot: Snapshot, first: bytes, end: bytes, *, reverse: bool) -> Rows:
        table, number = first[:1], keys.first_field(first)
        behind = keys.under(table, numbers.parts(number)[1])[1]
        low, high = _original(first), _original(end) if end[:9] == first[:9] else behind
        if first[0] in (_LISTING, _EXTENT):
            high = min(high, low[:9] + min(self._bound(number), _EVERYTHING).to_bytes(8, "big"))
        while (low_and_high := (yield from self._until_gap(snapshot, first[:9], low, high, reverse))) is not None:
            low, high = low_and_high

    def _until_gap(
        self, snapshot: Snapshot, prefix: bytes, low: bytes, high: bytes, reverse: bool
    ) -> Generator[tuple[bytes, bytes], None, tuple[bytes, bytes] | None]:
        """Yield a snapshot's rows in a range, up to a gap.

        Returns what is left of the range behind a known *gap*: many keys in a row that the snapshot does not have, as
        when other snapshots keep a million removed names. A gap never changes, so it is remembered.
        """
        gaps, skipped = self._history.gaps, 0
        start = (snapshot.generation, high if reverse else low, reverse)
        if start in gaps:
            low, high = (low, min(high, gaps[start])) if reverse else (max(low, gaps[start]), high)
        for original, value in self._versions(snapshot, low, high, reverse):
            key = prefix + original[9:]
            if (shown := self._shown(snapshot, key, value)) is not None:
                yield key, shown
                start, skipped = (snapshot.generation, original if reverse else original + b"\0", reverse), 0
                if start in gaps:
                    return (low, start[1]) if reverse else (start[1], high)
            elif (skipped := skipped + 1) > _GAP_KEYS_MIN:
                if len(gaps) >= _GAPS_MAX:
                    gaps.clear()
                gaps[start] = original
                self._skips_left -= 1
                if self._skips_left < 0:
                    raise Overloaded("many removed rows lie between those of the snapshot: the next try gets further")
        return None

    def _versions(
        self, snapshot: Snapshot, low: bytes, high: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Each key with a kept or a live row, and the value that the snapshot sees."""
        kept = _seen(self._below.range(*keys.kept_between(low, high), reverse=reverse), snapshot.generation)
        live = ((key, True, value) for key, value in self._below.range(low, high, reverse=reverse))
        for key, rows in groupby(heapq.merge(kept, live, key=itemgetter(0), reverse=reverse), itemgetter(0)):
            yield key, next((value for _, is_seen, value in rows if is_seen), None)

    def _bound(self, number: int) -> int:
        if number not in self._bounds:
            self.get(keys.inode(InodeId(number)))
        return self._bounds.get(number, 0)

    def _shown(self, snapshot: Snapshot, key: bytes, value: bytes | None) -> bytes | None:
        """The value with the snapshot's inode numbers; None for a row that was made after it."""
        if value is None:
            return None
        table = key[0]
        if table == _INODE:
            return self._shown_inode(snapshot, records.INODE.decode(key, value))
        if table == _LISTING:
            row = records.LISTING.decode(key, value)
            value = records.LISTING.encode(ListingRow(row.name, numbers.shown(snapshot.view, row.ino), row.kind))
        if table in (_LISTING, _EXTENT):
            return value if keys.second_field(key) < self._bound(keys.first_field(key)) else None
        if table == _DENTRY:
            entry = records.DENTRY.decode(key, value)
            if entry.cookie >= self._bound(keys.first_field(key)):
                return None
            return records.DENTRY.encode(replace(entry, ino=numbers.shown(snapshot.view, entry.ino)))
        return value

    def _shown_inode(self, snapshot: Snapshot, inode: Inode) -> bytes | None:
        if inode.ino >= snapshot.next_ino or not inode.nlink:
            return None
        number = numbers.shown(snapshot.view, inode.ino)
        if inode.is_dir and snapshot.omits(inode):
            inode = replace(inode, size_bytes=0, nlink=2, in_cache=False)
        self._bounds[number] = bound(inode)
        parent = numbers.shown(snapshot.view, inode.parent)
        if inode.is_dir and self._history.is_top(self._below, snapshot, inode.ino):
            parent = numbers.shown(0, _ALL if snapshot.view // numbers.VIEWS_MAX == numbers.WAY_OF_ALL else inode.ino)
        return records.INODE.encode(replace(inode, ino=number, parent=parent, atime_ns=snapshot.created_ns))

    # --- the directories that list snapshots -------------------------------------------------------------------------

    def _all(self) -> Iterator[Snapshot]:
        for one in self._history.shown.values():
            yield replace(one, view=numbers.WAY_OF_ALL * numbers.VIEWS_MAX + one.view)

    def _listed(self, directory: InodeId) -> list[Snapshot]:
        if directory == _ALL:
            return list(filter(is_listed, self._all()))
        return self._history.listed_in(self._below, directory)

    def _of_list(self, directory: InodeId, key: bytes) -> bytes | None:
        if key[0] == _INODE:
            return self._list_inode(directory)
        if key[0] != _DENTRY:
            return None
        name = keys.name_of(key)
        if (directory, name) == (ROOT_INODE, ALL_NAME):
            return records.DENTRY.encode(Dentry(numbers.shown(0, _ALL), stat.S_IFDIR, 0))
        for one in self._all() if directory == _ALL else self._listed(directory):
            if one.name.encode() == name:
                return records.DENTRY.encode(Dentry(_top(one, directory), stat.S_IFDIR, FIRST_COOKIE + one.generation))
        return None

    def _listing_rows(self, directory: InodeId) -> Rows:
        for one in self._listed(directory):
            row = ListingRow(one.name.encode(), _top(one, directory), stat.S_IFDIR)
            yield keys.listing(numbers.shown(0, directory), FIRST_COOKIE + one.generation), records.LISTING.encode(row)

    def _list_inode(self, directory: InodeId) -> bytes | None:
        """Return the inode of a list of snapshots.

        Only root may enter the list of all snapshots, because it bypasses the directories above their roots.
        """
        live = records.INODE.load(self._below, keys.inode(directory or ROOT_INODE))
        if live is None or not live.is_dir:
            return None
        listed = self._listed(directory)
        version = records.HISTORY.require(self._below, keys.HISTORY).changes
        at_ns = max((one.created_ns for one in listed), default=live.btime_ns)
        inode = Inode(
            numbers.shown(0, directory), stat.S_IFDIR | (0o555 if directory else 0o500), 2 + len(listed), 0, 0, 0,
            len(listed), 0, at_ns, at_ns, at_ns, live.btime_ns, version, version, pool=live.pool,
            parent=directory or numbers.shown(0, ROOT_INODE), realm=live.realm,
        )  # fmt: skip
        return records.INODE.encode(inode)


def _top(snapshot: Snapshot, directory: InodeId) -> InodeId:
    return numbers.shown(snapshot.view, directory or snapshot.root)


def _original(key: bytes) -> bytes:
    """The key of the live row: without the top 24 bits of the inode number."""
    return b"%b\0\0\0%b" % (key[:1], key[4:])


def _seen(kept: Rows, generation: int) -> Iterator[tuple[bytes, bool, bytes | None]]:
    """For each key among these rows ``b``, in either order: whether a snapshot sees one of them, and its value."""
    label_min = generation.to_bytes(8, "big")
    for key, rows in groupby(kept, lambda row: keys.kept_key(row[0])):
        row = min((row for row in rows if row[0][-8:] >= label_min), default=None)
        yield key, row is not None, None if row is None else kept_rows.value_of(*row)
