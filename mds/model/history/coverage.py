"""History: the snapshots that exist, and which of them need a row. Pure.

A snapshot *covers* the inodes that were below its root when it was taken, except those below a directory that it omits
(:meth:`Snapshot.omits`). No inode is marked for that: the way up is gone as it was then. That works because a change
which gives an inode another place is kept for all snapshots, and not only for those that cover it
(:func:`gains_place`). So whether a snapshot covers an inode never changes, and an answer may be cached or not with the
same result on every node.

Sets of snapshots are *masks*: bit i stands for ``History.living[i]``.
"""

import stat
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.snapshot_numbers import VIEWS_MAX, WAY_OF_ALL
from shoalfs.mds.messages import NOT_CUT_OFF, Inode, Snapshot, SnapshotState, UserRules
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.history import kept_rows
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_CACHED_MAX: Final = 100_000  # pairs of numbers, about 20 MB; then all are dropped
_SEARCHABLE: Final = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH

Bounds = tuple[tuple[int, int], ...]
"""The snapshots that cover an inode, as masks, each with the :func:`bound` that the inode has in them."""


def bound(inode: Inode) -> int:
    """Return the number from which on a directory has no cookie, or a file no extent.

    A snapshot ignores later rows, so nothing is kept when a file is created in a directory, or appended to.
    """
    if inode.is_dir:
        return inode.next_cookie if inode.size_bytes else 0
    return inode.size_bytes if inode.cut_off_bytes == NOT_CUT_OFF else min(inode.size_bytes, inode.cut_off_bytes)


def gains_place(before: Inode | None, after: Inode | None) -> bool:
    """Whether this change could make a snapshot seem to cover the inode, or those below it."""
    if after is None or not after.nlink:
        return False
    return before is None or not before.nlink or (before.parent, before.is_scratch) != (after.parent, after.is_scratch)


def all_snapshots(txn: ReadTxn, after: int = 0, containing: bytes = b"") -> Iterator[Snapshot]:
    """Yield all snapshots, also those that are pending or removed, the oldest first. ``containing``: only those whose
    stored records have these bytes, which saves decoding thousands."""
    rows = txn.range(keys.snapshot(after + 1), keys.all_of(b"Y")[1])
    return (records.SNAPSHOT.decode(key, value) for key, value in rows if containing in value)


def load_state(txn: ReadTxn) -> records.HistoryRow:
    return records.HISTORY.load(txn, keys.HISTORY) or records.HistoryRow()


def user_rules(txn: ReadTxn) -> UserRules:
    return load_state(txn).user_rules or UserRules()


class History:
    """One set of snapshots, and which rows each of them needs.

    Another set needs another History. ``living``: pending or ready, the oldest first. ``shown``: those that are ready,
    by view. ``of_mirrors`` and ``of_users`` are masks. Methods take any transaction in which these snapshots exist, and
    raise DamagedRecord.
    """

    def __init__(self, snapshots: Iterable[Snapshot]) -> None:
        self.living = [one for one in snapshots if one.state is not SnapshotState.REMOVED]
        self.shown = {one.view: one for one in self.living if one.state is SnapshotState.READY}
        self.next_ino = max((one.next_ino for one in self.living), default=0)
        self._generations = [one.generation for one in self.living]
        self._next_inos = [one.next_ino for one in self.living]
        self._roots: dict[InodeId, int] = defaultdict(int)
        self._caches: dict[InodeId, int] = defaultdict(int)
        self.of_mirrors = self.of_users = self.name_index = 0
        for at, one in enumerate(self.living):
            self._roots[one.root] |= 1 << at
            self.of_users |= (one.owner is not None) << at
            if one.mirror:
                self.of_mirrors |= 1 << at
                self.name_index = one.name_index
                for cache in one.caches:
                    self._caches[cache] |= 1 << at
        self._bounds: dict[InodeId, Bounds] = {}
        self._inside: dict[InodeId, int] = {}
        self._listed: dict[InodeId, tuple[int, ...]] = {}
        self._by_way: dict[int, Snapshot] = {}
        self._cached = 0
        self.gaps: dict[tuple[int, bytes, bool], bytes] = {}  # for `view.py`

    def changed(self, snapshot: Snapshot) -> History:
        """The History with this new record, which is that of a later snapshot or replaces one."""
        first, end = (find(self._generations, snapshot.generation) for find in (bisect_left, bisect_right))
        return History((*self.living[:first], snapshot, *self.living[end:]))

    def through(self, generation: int) -> int:
        """The snapshots up to this generation."""
        return (1 << bisect_right(self._generations, generation)) - 1

    def newest(self, mask: int) -> int:
        """Return the generation of the newest snapshot in ``mask``, or 0 if ``mask`` is empty."""
        return self._generations[mask.bit_length() - 1] if mask else 0

    def only(self, generation: int) -> int:
        return self.through(generation) ^ self.through(generation - 1)

    def members(self, mask: int) -> Iterator[Snapshot]:
        while mask:
            yield self.living[at := mask.bit_length() - 1]
            mask ^= 1 << at

    def after(self, ino: InodeId) -> int:
        """The snapshots that were taken after this number was given out."""
        return (1 << len(self.living)) - (1 << bisect_right(self._next_inos, ino))

    def covering(self, txn: ReadTxn, ino: InodeId, position: int = -1) -> int:
        """The snapshots that cover the inode, and have its rows at this cookie or offset."""
        bounds = self._bounds.get(ino)
        if bounds is None:
            bounds = self._find_bounds(txn, ino)
            self._make_room(1 + len(bounds))
            self._bounds[ino] = bounds
        return sum([mask for mask, end in bounds if position < end])

    def sees_extent(self, txn: ReadTxn, ino: InodeId, offset_bytes: int) -> bool:
        """Whether a snapshot sees the live row of the extent at this offset."""
        if ino >= self.next_ino:
            return False
        label = self.newest(self.covering(txn, ino, offset_bytes))
        return bool(label) and next(kept_rows.of_key(txn, keys.extent(ino, offset_bytes), label), None) is None

    def by_way(self, view: int) -> Snapshot | None:
        """The snapshot that has this view, which may be of any way."""
        if view not in self._by_way:
            if (found := self.shown.get(view % VIEWS_MAX)) is None:
                return None
            self._by_way[view] = replace(found, view=view)
        return self._by_way[view]

    def listed_in(self, txn: ReadTxn, directory: InodeId) -> list[Snapshot]:
        """What ``.snapshots`` of the directory has, each with the view of that way: the snapshots in which all users
        could reach it from their roots. Otherwise a directory that was moved, or whose parent was opened, would show
        what its users never could read."""
        found = [
            replace(one, view=way * VIEWS_MAX + one.view)
            for way, mask in enumerate(self._ways(txn, directory))
            for one in self.members(mask)
            if is_listed(one) and not (way and one.is_enclosed)
        ]
        return sorted(found, key=attrgetter("generation"))

    def is_top(self, txn: ReadTxn, snapshot: Snapshot, directory: InodeId) -> bool:
        """Whether the way of this view begins at the directory."""
        way = snapshot.view // VIEWS_MAX
        if way in (0, WAY_OF_ALL):
            return directory == snapshot.root
        mask = sum(self._ways(txn, directory)[way : way + 1])
        return bool(mask >> (bisect_right(self._generations, snapshot.generation) - 1) & 1)

    def _ways(self, txn: ReadTxn, directory: InodeId) -> tuple[int, ...]:
        if directory not in self._listed:
            self._make_room(WAY_OF_ALL)
            self._listed[directory] = tuple(islice(self._reaching(txn, directory, by_all_users=True), WAY_OF_ALL))
        return self._listed[directory]

    def _make_room(self, count: int) -> None:
        self._cached += count
        if self._cached > _CACHED_MAX:
            self._bounds, self._inside, self._listed, self._cached = {}, {}, {}, count

    def _find_bounds(self, txn: ReadTxn, ino: InodeId) -> Bounds:
        found: dict[int, int] = defaultdict(int)
        by_links: int | None = None
        for mask, inode in self._versions(txn, ino):
            covered = self._roots.get(ino, 0) | self.contents(txn, inode.parent)
            if inode.nlink > 1 and not inode.is_dir:
                by_links = self._by_links(txn, ino) if by_links is None else by_links
                covered |= by_links
            omitting = self._omitting(inode)
            found[0] |= mask & covered & omitting
            found[bound(inode)] |= mask & covered & ~omitting
        return tuple((mask, end) for end, mask in found.items() if mask)

    def _omitting(self, inode: Inode) -> int:
        """As :meth:`Snapshot.omits`, for all snapshots."""
        return self._caches.get(inode.ino, 0) | (~self.of_mirrors if inode.is_scratch and inode.is_dir else 0)

    def _versions(self, txn: ReadTxn, ino: InodeId) -> Iterator[tuple[int, Inode]]:
        """The records with which the inode had a name, each with the snapshots that see it."""
        if left := self.after(ino) if 0 < ino < self.next_ino else 0:
            key = keys.inode(ino)
            for mask, value in self._spans(left, [*kept_rows.of_key(txn, key)], txn.get(key)):
                if (inode := records.INODE.decode(key, value)).nlink:
                    yield mask, inode

    def _spans(
        self, left: int, kept: Iterable[tuple[int, bytes | None]], live: bytes | None
    ) -> Iterator[tuple[int, bytes]]:
        """The values of one row, each with those of the snapshots ``left`` that see it."""
        for label, value in (*kept, (keys.U64_MAX, live)):
            mask = left & self.through(label)
            left ^= mask
            if mask and value is not None:
                yield mask, value

    def _by_links(self, txn: ReadTxn, ino: InodeId) -> int:
        """The snapshots that cover one of the directories of a file with several names."""
        first, end = keys.under(b"H", ino)
        live = dict(txn.range(first, end))
        kept = {
            key: [(keys.label_of(row[0]), kept_rows.value_of(*row)) for row in rows]
            for key, rows in groupby(txn.range(*keys.kept_between(first, end)), lambda row: keys.kept_key(row[0]))
        }
        found = 0
        for key in live.keys() | kept.keys():
            for mask, _ in self._spans(self.after(ino), kept.get(key, ()), live.get(key)):
                found |= mask & self.contents(txn, InodeId(keys.second_field(key)))
        return found

    def contents(self, txn: ReadTxn, directory: InodeId) -> int:
        """The snapshots that cover the entries of the directory."""
        if directory not in self._inside:
            ordinary = sum([mask & ~self._omitting(inode) for mask, inode in self._versions(txn, directory)])
            self._make_room(1)
            self._inside[directory] = ordinary & sum(self._reaching(txn, directory, by_all_users=False))
        return self._inside[directory]

    def _reaching(self, txn: ReadTxn, directory: InodeId, *, by_all_users: bool) -> Iterator[int]:
        """For each depth from 0 on, the snapshots in which the directory lies so deep below the root. The paths of
        different snapshots may form a cycle together, so each directory is visited once for each snapshot."""
        seen: dict[InodeId, int] = defaultdict(int)
        level = {directory: self.after(directory)}
        is_start = True
        while level:
            above: dict[InodeId, int] = defaultdict(int)
            found = 0
            for ino, wanted in level.items():
                seen[ino] |= wanted
                for mask, inode in self._versions(txn, ino):
                    if inode.is_dir and (is_start or not by_all_users or _is_open(inode)):
                        passing = mask & wanted if is_start else mask & wanted & ~self._omitting(inode)
                        found |= passing & self._roots.get(ino, 0)
                        above[inode.parent] |= passing & ~found
            level = {ino: mask & ~seen[ino] for ino, mask in above.items() if mask & ~seen[ino]}
            is_start = False
            yield found


NO_HISTORY: Final = History(())


def is_listed(snapshot: Snapshot) -> bool:
    return snapshot.state is SnapshotState.READY and not snapshot.is_for_backup


def is_enclosed(txn: ReadTxn, root: InodeId) -> bool:
    """Whether a directory above this one is closed to some users now."""
    seen, inode = {root}, inodes.load(txn, root)
    while inode.parent not in seen:
        seen.add(inode.parent)
        inode = inodes.load(txn, inode.parent)
        if inode.is_scratch or not _is_open(inode):
            return True
    return False


def _is_open(directory: Inode) -> bool:
    return directory.mode & _SEARCHABLE == _SEARCHABLE and not directory.acl
