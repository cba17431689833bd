"""Reads a page of the change log, for one user and one directory. Pure.

A user sees a name if find(1) would show it: each directory from the requested one down must be readable and searchable.
That must hold now, as far as the directories still exist, and it must have held at the time of the change. Programs
such as rsync open a directory to others only after they have filled it, so a name that find(1) shows now is shown too.
"""

import errno
from collections.abc import Iterator
from itertools import dropwhile, pairwise
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Credentials, Inode
from shoalfs.mds.messages import change_log as c
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import permission
from shoalfs.mds.model.changes.names import UNKNOWN, Place, load_state, place_of
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

PAGE_BYTES: Final = 28 << 10  # with the change that exceeds it, a page still fits into an extended attribute
SCANNED_BYTES: Final = 64 << 10  # of rows for one page: a few milliseconds
LIST: Final = permission.READ | permission.EXECUTE

_CHANGE_BYTES: Final = 56  # encoded, at most, without its texts
_LISTED_AS: Final = {c.Kind.WHOLE_FILE: (c.Kind.CREATE, c.Kind.WRITE), c.Kind.NO_NEW_READER: (c.Kind.PERMISSIONS,)}


def position_of(state: c.LogState, asked: int) -> int:
    return {c.OLDEST: state.kept_after, c.NEWEST: state.last}.get(asked, min(asked, c.POSITION_MAX))


def listed_directory(txn: ReadTxn, who: Credentials, ino: InodeId) -> tuple[Inode, Place]:
    """Return a directory with its path.

    Raises PosixError unless it is a directory with a path, which the user may list.
    """
    inode = inodes.load(txn, ino)
    if not inode.is_dir:
        raise PosixError(errno.ENOTDIR)
    permission.check(who, inode, LIST)
    if (place := place_of(txn, ino, {}))[-1] is UNKNOWN:
        raise PosixError(errno.ENAMETOOLONG if inode.nlink else errno.ENOENT)
    return inode, place


def read_page(txn: ReadTxn, request: c.ReadChangeLog) -> c.ChangePage:
    """Return the page of changes after the request's position. Raises PosixError, DamagedRecord."""
    state = load_state(txn)
    page = c.ChangePage(records.FORMAT.require(txn, keys.FORMAT).cluster_id, state.phase, state.kept_after)
    after = position_of(state, request.after)
    if state.phase is not c.Phase.ON or after < state.kept_after:
        return page
    view, found, size_bytes, scanned_bytes = _View(txn, request), [], 0, 0
    for key, value in txn.range(keys.changes(after + 1, 0), keys.all_of(b"c")[1]):
        for change in view.changes_in(records.CHANGES.decode(key, value), after):
            found.append(change)
            size_bytes += _CHANGE_BYTES + len(change.path or b"") + len(change.new_path or b"")
            size_bytes += len(change.machine.encode())
            if size_bytes > PAGE_BYTES:
                return replace(page, reached=change.position, eof=False, changes=tuple(found))
        scanned_bytes += len(value)
        if scanned_bytes > SCANNED_BYTES:
            return replace(page, reached=keys.first_field(key), eof=False, changes=tuple(found))
    return replace(page, reached=max(after, state.last), changes=tuple(found))


class _View:
    def __init__(self, txn: ReadTxn, request: c.ReadChangeLog) -> None:
        self._txn = txn
        self._request = request
        self._who = replace(request.who, is_checked=False)
        self._inode, self._top = listed_directory(txn, self._who, request.ino)
        self._prefixes: dict[Place, bytes | None] = {}
        self._hidden_then: dict[Place, Place] = {}
        self._still_there: dict[Place, bool] = {}
        self._present_places: dict[InodeId, Place] = {}

    def changes_in(self, row: c.ChangeRow, after: int) -> Iterator[c.ListedChange]:
        for place in row.places:
            if place not in self._prefixes:
                self._prefixes[place] = self._prefix(place)
        prefixes, depth = [self._prefixes[place] for place in row.places], len(self._top)

        def path_of(change: c.StoredChange, number: int, name: bytes) -> bytes | None:
            if number >= 0 and change.ino == self._request.ino and not change.new_name:
                return b""
            if number < 0 or (prefix := prefixes[number]) is None:
                return None
            if (level := len(place := row.places[number])) >= depth or prefix or self._level_in(place) is not None:
                return prefix + name if self._could_see(place, name, change.ino) else None
            # The directory itself is also concerned when one above it moves.
            return b"" if name == self._top[level].name and (level == depth - 1 or change.new_name) else None

        position, is_near = row.first, prefixes.count(None) < len(prefixes)
        for one in row.changes if is_near or any(one.ino == self._request.ino for one in row.changes) else ():
            paths = path_of(one, one.place, one.name), path_of(one, one.new_place, one.new_name)
            for kind in _LISTED_AS.get(one.kind, (one.kind,)):
                if position > after and paths != (None, None):
                    yield c.ListedChange(
                        position, kind, *paths, one.ino, one.mode, one.size_bytes, one.uid, row.machine
                    )
                position += 1

    def _level_in(self, place: Place) -> int | None:
        """Return the depth of the requested directory in a path, or None. It may have had another path then."""
        return next((level for level, one in enumerate(place) if one.ino == self._request.ino), None)

    def _prefix(self, place: Place) -> bytes | None:
        """What the paths in this directory begin with; empty also above the requested one. None: they are hidden."""
        if (level := self._level_in(place)) is None:
            for then, now in zip(place, self._top, strict=False):
                if then.name != now.name or (then.ino != now.ino and not self._permits(then, permission.EXECUTE)):
                    return None
            if len(place) <= (level := len(self._top) - 1):
                return b""
        if all(one.ino != self._request.within for one in place):
            return None
        listed = place[level:]
        if any(one.ino in self._request.outside or not self._permits(one, LIST) for one in listed):
            return None
        return b"".join([one.name + b"/" for one in listed[1:]])

    def _could_see(self, place: Place, name: bytes, ino: InodeId) -> bool:
        """Whether the user could list this name at the time of its change, or can now."""
        if permission.may_all(self._who):
            return True
        if place not in self._hidden_then:
            self._hidden_then[place] = self._closed_part(place)
        if not (hidden := self._hidden_then[place]):
            return True
        if hidden not in self._still_there:
            self._still_there[hidden] = self._is_listed_now(hidden)
        return self._still_there[hidden] and self._has_name(hidden[-1].ino, name, ino)

    def _closed_part(self, place: Place) -> Place:
        """The end of the path, from the first directory that the user could not list at the time of the change."""
        level = len(self._top) - 1 if (found := self._level_in(place)) is None else found
        above_now = {one.ino for one in self._top}
        for one in place[:level]:
            # A user who is below a closed directory has come another way, as through a mount of a subdirectory.
            is_bypassed = one.ino in above_now and not self._permits(one, permission.EXECUTE)
            if not (self._permitted(one, permission.EXECUTE) or is_bypassed):
                return place[level:]
        return tuple(dropwhile(lambda one: self._permitted(one, LIST), place[level:]))

    def _is_listed_now(self, directories: Place) -> bool:
        """Whether these are still one below the other, in a place that the user may list."""
        now = place_of(self._txn, directories[0].ino, self._present_places)
        is_reached = self._level_in(now) is not None and self._prefix(now) is not None
        return is_reached and all(self._has_name(up.ino, one.name, one.ino) for up, one in pairwise(directories))

    def _has_name(self, directory: InodeId, name: bytes, ino: InodeId) -> bool:
        entry = records.DENTRY.load(self._txn, keys.dentry(directory, name))
        return entry is not None and entry.ino == ino

    def _permits(self, directory: c.Directory, mask: int) -> bool:
        """Whether the directory allows that now; one that is gone, whether it did."""
        if permission.may_all(self._who):
            return True
        inode = records.INODE.load(self._txn, keys.inode(directory.ino))
        return self._permitted(directory, mask) if inode is None else permission.permits(self._who, inode, mask)

    def _permitted(self, directory: c.Directory, mask: int) -> bool:
        then = replace(self._inode, mode=directory.mode, uid=directory.uid, gid=directory.gid, acl=directory.acl)
        return permission.permits(self._who, then, mask)
