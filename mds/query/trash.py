"""The contents of the trash: for operators, for one user, and to find what is due. Pure.

A page reads a bounded number of rows, however few of them it lists.
"""

import errno
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import TRASH_DEPTH_MAX, TRASH_LIST_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds.messages import (
    LOST,
    ROOT_CREDENTIALS,
    Credentials,
    Inode,
    ListOwnTrash,
    ListTrash,
    Trashed,
    TrashKind,
    TrashListing,
    TrashPosition,
    TrashReach,
)
from shoalfs.mds.model import dentry, trash
from shoalfs.mds.model.access import own_trash, realm
from shoalfs.mds.query.directory_names import Budget, BudgetSpentError, DirectoryNames
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

PAGE_ROWS: Final = 4_000  # read for one page, and those for the directories above its last entry

_SEARCHES_MAX: Final = 10_000
_PATH_BYTES_MAX: Final = 4096
_REPLY_BYTES_MAX: Final = 512 << 10
_OWN_REPLY_BYTES_MAX: Final = 52 << 10  # with the entry that exceeds it, a page still fits into an extended attribute
_ENTRY_BYTES: Final = 310  # encoded, at most, without names, access control lists and directories


Position = tuple[int, int]
"""The time and the inode of an entry."""


class Searches:
    """How far the unfinished searches of users have come.

    A reply names only the position of the user's last entry: any other would give away another's removal. How far the
    page has read beyond it is kept here. A search that is forgotten, as by a new leader, reads that part again.
    """

    def __init__(self) -> None:
        self._read_up_to = BoundedDict[tuple[int, InodeId, int, Position], Position](_SEARCHES_MAX)

    def take(self, request: ListOwnTrash, named: Position) -> Position:
        return self._read_up_to.pop((request.who.uid, request.ino, request.query.search, named), named)

    def keep(self, request: ListOwnTrash, named: Position, read: Position) -> None:
        self._read_up_to[request.who.uid, request.ino, request.query.search, named] = read


def due(txn: ReadTxn, now_ns: int, count: int) -> tuple[InodeId, ...]:
    """Up to ``count`` inodes whose retention is over, the oldest first."""
    return tuple(ino for _, ino in islice(trash.positions(txn, (0, 0), _kept_since_ns(txn, now_ns), b"q"), count))


def due_entries(txn: ReadTxn, now_ns: int, count: int) -> tuple[TrashPosition, ...]:
    """As :func:`due`, for the entries that keep no inode."""
    return tuple(islice(trash.positions(txn, (0, 0), _kept_since_ns(txn, now_ns), b"u"), count))


def reach(txn: ReadTxn, now_ns: int) -> TrashReach:
    oldest_ns, _ = next(trash.positions(txn, (0, 0), keys.U64_MAX, b"q"), (0, 0))
    times, since_ns = trash.times(txn), _kept_since_ns(txn, now_ns)
    return TrashReach(oldest_ns, *(at_ns if at_ns > since_ns else 0 for at_ns in (times.purged_ns, times.dropped_ns)))


def _kept_since_ns(txn: ReadTxn, now_ns: int) -> int:
    return max(0, now_ns - trash.retention_ms(txn) * 1_000_000)


def list_trash(txn: ReadTxn, request: ListTrash, names: DirectoryNames | None = None) -> TrashListing:
    """A page for an operator. Where the way to a directory is unknown, a path begins with "?/" and its inode."""
    root, budget = records.INODE.require(txn, keys.inode(ROOT_INODE)), PAGE_ROWS if request.is_resumable else inf
    view = _View(txn, ROOT_CREDENTIALS, root, (), names or DirectoryNames(), Budget(budget), shows_lost=True)
    return view.page(request, _start(request), _REPLY_BYTES_MAX)


def list_own_trash(txn: ReadTxn, request: ListOwnTrash, names: DirectoryNames, searches: Searches) -> TrashListing:
    """A page for a user, as `mds/model/access/own_trash.py` allows. Raises PosixError."""
    if is_shown(request.ino):
        raise PosixError(errno.EROFS, "a snapshot has no trash")
    who = replace(request.who, is_checked=False)
    top = dentry.search(txn, who, request.ino)
    view = _View(txn, who, top, request.grants, names, Budget(PAGE_ROWS), shows_lost=False)
    start = _start(request.query)
    page = view.page(request.query, searches.take(request, start), _OWN_REPLY_BYTES_MAX)
    named = view.last_counted or start
    if not page.eof:
        searches.keep(request, named, page.reached)
    return replace(page, reached=named)


class _Place(NamedTuple):
    """A directory that exists or is in the trash. ``removed``: those of it and above it that are in the trash."""

    inode: Inode | None
    path: bytes
    removed: tuple[InodeId, ...] = ()
    depth: int = 0


class _View:
    """The trash below ``top`` as a user sees it. ``shows_lost``: also what was in directories that are not known to
    be below. ``last_counted``: the last entry that was listed or withheld."""

    def __init__(
        self,
        txn: ReadTxn,
        who: Credentials,
        top: Inode,
        grants: tuple[InodeId, ...],
        names: DirectoryNames,
        budget: Budget,
        *,
        shows_lost: bool,
    ) -> None:
        self._txn = txn
        self._who = who
        self._grants = grants
        self._names = names
        self._budget = budget
        self._shows_lost = shows_lost
        self._places: dict[InodeId, _Place | None] = {ROOT_INODE: None, top.ino: _Place(top, b"")}
        self._covered: dict[InodeId, bool] = {}
        self._withheld = 0
        self.last_counted: Position | None = None

    def page(self, query: ListTrash, after: Position, bytes_max: int) -> TrashListing:
        reached, is_last = after, False
        until_ns = _clamped(keys.U64_MAX if query.until_ns is None else query.until_ns)
        count, size_bytes, items = max(1, min(query.count, TRASH_LIST_MAX)), 0, list[Trashed]()
        for position in trash.positions(self._txn, after, until_ns):
            if len(items) == count or size_bytes > bytes_max or self._budget.rows <= 0:
                break
            try:
                item = self._item(position, query)
            except BudgetSpentError:
                break
            reached = position
            if item is not None:
                items.append(item)
                size_bytes += _ENTRY_BYTES + len(item.path) + len(item.name) + 9 * len(item.removed_above)
        else:
            is_last = True
        return TrashListing(tuple(items), is_last, reached, self._withheld, trash.times(self._txn).dropped_ns)

    def _item(self, position: TrashPosition, query: ListTrash) -> Trashed | None:
        self._budget.rows -= 3
        if (entry := trash.find(self._txn, *position)) is None or query.uid not in (None, entry.inode.uid):
            return None
        inode, row = entry.inode, entry.row
        is_own, has_removed = own_trash.is_own(self._who, inode, row), row.remover == self._who.uid
        if not (is_own or has_removed) or not self._is_covered(inode):
            return None
        if (kind := self._present_kind(entry)) is None or (place := self._place(row.parent)) is None:
            return None
        path = place.path + b"/" + row.name
        if query.below and path != query.below and not path.startswith(query.below + b"/"):
            return None
        is_listed = is_own and (place.inode is None or own_trash.may_take(self._who, place.inode, inode))
        is_listed = is_listed and (query.has_kinds or kind is TrashKind.INODE)
        if is_listed or (has_removed and kind in (TrashKind.INODE, TrashKind.LINK)):
            self.last_counted = position
            self._withheld += not is_listed
        if not is_listed:
            return None
        shown = replace(inode, acl=b"", default_acl=b"")  # they might not fit into a page
        where = row.parent, row.name, path, bool(place.removed), place.removed
        return Trashed(shown, row.deleted_ns, *where, row.remover, row.removal, kind)

    def _present_kind(self, entry: records.TrashEntry) -> TrashKind | None:
        """A link is lost with its file. None: a restored directory has left its place, so the entry means nothing."""
        if entry.kind is TrashKind.LINK:
            file, row = self._load(entry.inode.ino)
            return TrashKind.LINK if file is not None and (file.nlink or row) else TrashKind.PURGED
        if entry.kind is TrashKind.RESTORED:
            self._budget.rows -= 1
            named = records.DENTRY.load(self._txn, keys.dentry(entry.row.parent, entry.row.name))
            return entry.kind if named is not None and named.ino == entry.inode.ino else None
        return entry.kind

    def _load(self, ino: InodeId) -> tuple[Inode | None, records.TrashRow | None]:
        self._budget.rows -= 3
        inode = records.INODE.load(self._txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
        return inode, None if inode is None or inode.nlink else trash.row_of(self._txn, ino)

    def _place(self, directory: InodeId) -> _Place | None:
        """Find where a directory is or was, also through removed directories above it. Raises BudgetSpentError."""
        chain: list[tuple[Inode, records.TrashRow | None]] = []
        at = directory
        while at not in self._places:
            inode, row = self._load(at)
            if inode is None or not inode.is_dir or not (inode.nlink or row) or len(chain) == TRASH_DEPTH_MAX:
                place = self._lost(at)
                break
            chain.append((inode, row))
            at = inode.parent if row is None else row.parent
        else:
            place = self._places[at]
        is_cut = at not in self._places and len(chain) == TRASH_DEPTH_MAX  # those higher up may be within reach
        for inode, row in reversed(chain):
            place = place and self._below(place, inode, row)
            if not is_cut:
                self._places[inode.ino] = place
        self._places[directory] = place
        return place

    def _below(self, parent: _Place, directory: Inode, row: records.TrashRow | None) -> _Place | None:
        if parent.inode is not None and not own_trash.may_name(self._who, parent.inode, directory, row):
            return None
        if not self._is_covered(directory):
            return None
        name = row.name if row is not None else self._find_name(directory)
        if name is None or parent.depth == TRASH_DEPTH_MAX or len(parent.path) + len(name) >= _PATH_BYTES_MAX:
            return self._lost(directory.ino)
        removed = () if row is None else (*parent.removed, directory.ino)
        return _Place(directory, parent.path + b"/" + name, removed, parent.depth + 1)

    def _lost(self, directory: InodeId) -> _Place | None:
        return _Place(None, LOST + b"/%d" % directory) if self._shows_lost else None

    def _find_name(self, directory: Inode) -> bytes | None:
        self._budget.rows -= 1
        return self._names.find(self._txn, directory, self._budget)

    def _is_covered(self, inode: Inode) -> bool:
        """Whether it is under the grant that is listed. What was removed before a directory was granted is not."""
        if self._grants and inode.realm not in self._covered:
            nearest = next((root for root in realm.enclosing(self._txn, inode.realm) if root in self._grants), None)
            self._covered[inode.realm] = nearest == self._grants[0]
        return self._covered.get(inode.realm, True)


def _start(query: ListTrash) -> Position:
    return _clamped(query.after_ns), _clamped(query.after_ino)


def _clamped(number: int) -> int:
    return min(max(0, number), keys.U64_MAX)
