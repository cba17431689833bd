"""Reads a page of the files that have arrived below a directory, for one user. Pure.

The change log only says where to look; the present tree says what is listed. A change counts if the user could see its
name then, and the name still has that path and that inode. It brings its file, or all files below its directory. A file
is left out while a session may be writing it, or the user may not read it.

Nothing is missed by that. Take the last change that gave a file its path, its content or its reader. From then on all
these conditions hold, so that change brings the file, whenever it is read.
"""

import stat
import zlib
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.messages import Inode
from shoalfs.mds.messages import change_log as c
from shoalfs.mds.model import permission
from shoalfs.mds.model.changes.names import UNKNOWN, Place, load_state, place_of
from shoalfs.mds.query.change_log import LIST, PAGE_BYTES, SCANNED_BYTES, listed_directory, position_of
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

NAMES_MAX: Final = 300  # looked at for one page: a few milliseconds

_FILE_BYTES: Final = 80  # encoded, at most, without its path
_FEW_WRITES: Final = 32  # of a session: reading them all is cheaper than asking for each file


class _Name(NamedTuple):
    """A name that a change has concerned. ``place`` begins at the requested directory; empty: it is that directory."""

    start: c.Mark
    place: Place
    name: bytes
    change: c.StoredChange


_Step = tuple[c.Mark, c.ArrivedFile | None]


def read_arrivals(txn: ReadTxn, request: c.ReadArrivals) -> c.ArrivalPage:
    """Return the page of arrivals after the request's mark. Raises PosixError, DamagedRecord."""
    state, mark = load_state(txn), request.mark
    if mark.after == c.OLDEST or mark.top not in (0, request.ino):
        mark = c.Mark(state.last, part=c.Part.WHOLE_TREE)
    mark = replace(mark, after=position_of(state, mark.after), top=request.ino)
    page = c.ArrivalPage(records.FORMAT.require(txn, keys.FORMAT).cluster_id, state.phase, state.kept_after, mark, mark)
    if state.phase is not c.Phase.ON or mark.after < state.kept_after:
        return page
    found, size_bytes = [], 0
    for reached, file in islice(_Tree(txn, request).steps(mark, state.last), NAMES_MAX):
        mark = reached
        if file is not None:
            found.append(file)
            if (size_bytes := size_bytes + _FILE_BYTES + len(file.path)) > PAGE_BYTES:
                break
    eof = mark.after >= state.last and mark.part is not c.Part.WHOLE_TREE
    return replace(page, reached=mark, eof=eof, files=tuple(found))


def _route(place: Place) -> list[tuple[InodeId, bytes]]:
    return [(one.ino, one.name) for one in place[1:]]


def _prefix(place: Place) -> bytes:
    return b"".join([one.name + b"/" for one in place[1:]])


class _Unfinished:
    """The files that some session may still be writing. Their rows are ordered by session."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._inos: set[int] = set()
        self._busy: list[SessionId] = []
        start, end = keys.all_of(b"w")
        while start < end and (first := next(iter(txn.range(start, end)), None)):
            session = SessionId(keys.first_field(first[0]))
            start = keys.under(b"w", session)[1]
            some = [keys.second_field(key) for key, _ in islice(txn.range(first[0], start), _FEW_WRITES)]
            self._inos.update(some)
            if len(some) == _FEW_WRITES:
                self._busy.append(session)

    def __contains__(self, ino: InodeId) -> bool:
        return ino in self._inos or any(self._txn.get(keys.unfinished(one, ino)) is not None for one in self._busy)


class _Tree:
    def __init__(self, txn: ReadTxn, request: c.ReadArrivals) -> None:
        self._txn = txn
        self._top, self._outside = request.ino, request.outside
        self._who = replace(request.who, is_checked=False)
        self._inode, _ = listed_directory(txn, self._who, request.ino)
        self._known: dict[InodeId, Place] = {}
        self._seen: dict[Place, Place] = {}
        self._unfinished: _Unfinished | None = None

    def steps(self, mark: c.Mark, last: int) -> Iterator[_Step]:
        """One for each name that is looked at, with the mark behind it."""
        if mark.part is c.Part.WHOLE_TREE:
            yield from self._walk(self._top, mark)
            yield c.Mark(mark.after, self._top), None
            return
        names, scanned = self._scan(mark, last)
        for one in names:
            after, part = one.start.after, one.start.part
            done = c.Mark(after + 1, self._top) if part is c.Part.NAME else replace(one.start, part=c.Part.NAME)
            inode = self._present(one)
            if inode is not None and inode.is_dir:
                yield from self._walk(inode.ino, mark if (after, part) == (mark.after, mark.part) else one.start)
            yield done, self._file(inode, _prefix(one.place) + one.name, done)
        yield c.Mark(scanned, self._top), None

    def _scan(self, mark: c.Mark, last: int) -> tuple[list[_Name], int]:
        """The names in the next rows, each with its last change there, and the position at which these rows end."""
        names, scanned_bytes = dict[bytes, _Name](), 0
        for key, value in self._txn.range(keys.changes(mark.after + 1, 0), keys.all_of(b"c")[1]):
            for one in self._names_in(records.CHANGES.decode(key, value)):
                if (one.start.after, one.start.part) >= (mark.after, mark.part):
                    names.pop(path := _prefix(one.place) + one.name, None)
                    names[path] = one
            if (scanned_bytes := scanned_bytes + len(value)) > SCANNED_BYTES or len(names) > NAMES_MAX:
                return list(names.values()), keys.first_field(key)
        return list(names.values()), max(mark.after, last)

    def _names_in(self, row: c.ChangeRow) -> Iterator[_Name]:
        places, position = [self._visible(place) for place in row.places], row.first - 1
        for one in row.changes:
            position += 2 if one.kind is c.Kind.WHOLE_FILE else 1
            place, name = (places[one.new_place], one.new_name) if one.new_name else (places[one.place], one.name)
            if one.kind is c.Kind.EXCHANGE and places[one.place]:
                yield _Name(c.Mark(position - 1, self._top, c.Part.OLD_NAME), places[one.place], one.name, one)
            if one.new_name and one.ino == self._top:
                yield _Name(c.Mark(position - 1, self._top, c.Part.NAME), (), b"", one)
            elif place and self._may_bring_files(one):
                yield _Name(c.Mark(position - 1, self._top, c.Part.NAME), place, name, one)

    def _may_bring_files(self, change: c.StoredChange) -> bool:
        if change.kind is c.Kind.PERMISSIONS:
            return not permission.may_all(self._who)
        if change.kind is c.Kind.CREATE:
            return stat.S_ISREG(change.mode)
        return change.kind not in (c.Kind.REMOVE, c.Kind.NO_NEW_READER)

    def _visible(self, place: Place) -> Place:
        """Return a path's part from the requested directory down; empty if it is elsewhere, or its permissions hide its
        names.
        """
        if (found := self._seen.get(place)) is None:
            found = next((place[at:] for at, one in enumerate(place) if one.ino == self._top), ())
            found = self._seen[place] = found if all(map(self._may_list, found[1:])) else ()
        return found

    def _may_list(self, one: c.Directory) -> bool:
        inode = replace(self._inode, mode=one.mode, uid=one.uid, gid=one.gid, acl=one.acl)
        return one != UNKNOWN and one.ino not in self._outside and permission.permits(self._who, inode, LIST)

    def _place(self, directory: InodeId) -> Place:
        return self._visible(place_of(self._txn, directory, self._known))

    def _present(self, one: _Name) -> Inode | None:
        """Return the inode that a logged name still leads to, or None if a later change brings it, or it is gone."""
        if not one.place:
            return self._inode
        entry = records.DENTRY.load(self._txn, keys.dentry(one.place[-1].ino, one.name))
        if entry is None or (entry.ino != one.change.ino and one.start.part is c.Part.NAME):
            return None
        if _route(self._place(one.place[-1].ino)) != _route(one.place):
            return None
        inode = records.INODE.require(self._txn, keys.inode(entry.ino))
        return None if one.change.kind is c.Kind.CREATE and inode.size_bytes != one.change.size_bytes else inode

    def _file(self, inode: Inode | None, path: bytes, mark: c.Mark) -> c.ArrivedFile | None:
        if inode is None or not inode.is_file or not permission.permits(self._who, inode, permission.READ):
            return None
        self._unfinished = self._unfinished or _Unfinished(self._txn)
        if inode.ino in self._unfinished:
            return None
        return c.ArrivedFile(mark, path, inode.ino, inode.size_bytes, inode.mtime_ns)

    def _walk(self, root: InodeId, mark: c.Mark) -> Iterator[_Step]:
        """Depth first, in the order of cookies, which a name keeps. Each level of ``trail`` is a directory with the
        last cookie that was passed in it."""
        trail = self._trail(root, mark)
        while trail:
            directory, cookie = trail.pop()
            if not (place := self._place(directory)):
                continue
            prefix, here = _prefix(place), replace(mark, directory=directory, check=_check(trail))
            yield replace(here, cookie=cookie), None
            for key, value in self._txn.range(keys.listing(directory, cookie + 1), keys.under(b"E", directory)[1]):
                entry, here = records.LISTING.decode(key, value), replace(here, cookie=keys.second_field(key))
                inode = records.INODE.require(self._txn, keys.inode(entry.ino))
                if inode.is_dir:
                    trail += [(directory, here.cookie), (inode.ino, 0)]
                    break
                yield here, self._file(inode, prefix + entry.name, here)

    def _trail(self, root: InodeId, mark: c.Mark) -> list[tuple[InodeId, int]]:
        """Where a walk goes on. It begins again if the directory that it had reached has moved or gone."""
        place = place_of(self._txn, mark.directory, self._known) if mark.directory else (UNKNOWN,)
        inos = [one.ino for one in place]
        if place[-1] is not UNKNOWN and root in inos:
            above = [
                (inos[at], records.DENTRY.require(self._txn, keys.dentry(inos[at], place[at + 1].name)).cookie)
                for at in range(inos.index(root), len(inos) - 1)
            ]
            if _check(above) == mark.check:
                return [*above, (mark.directory, mark.cookie)]
        return [(root, 0)]


def _check(trail: list[tuple[InodeId, int]]) -> int:
    return zlib.crc32(b"".join([keys.listing(*level) for level in trail]))
