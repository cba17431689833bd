"""ChangeWriter: adds what a command has changed to the change log, in the command's transaction. Pure.

So a change is in the log exactly if it was applied, and all nodes have the same log. A commit does not say whether more
will follow. It only leaves a row ``w``, which becomes a change when the session has closed the file (FINISH_WRITES).
"""

import stat
from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.messages.change_log import ChangeRow, Kind, Phase, StoredChange, Unfinished
from shoalfs.mds.model.changes.names import Place, load_state, names_of, place_of, size_of
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.replay import Rules
from shoalfs.mds.store.txn import Txn

LINKS_LISTED_MAX: Final = 16  # names under which one write or change of permissions is recorded

_ROW_BYTES: Final = 24 << 10  # a row ends with the change that exceeds this, which may add two places
_CHANGE_BYTES: Final = 44  # encoded, at most, without its names
_PLACES_KEPT: Final = 4_096
_MACHINE_CHARS_MAX: Final = 100
_COMMITS: Final = frozenset(m.requests_with(m.Effect.CONTENTS))
_WHOLE_FILE: Final = Kind.WHOLE_FILE
_NOWHERE: Final = InodeId(0), b""


def _may_add_readers(before: m.Inode, after: m.Inode) -> bool:
    bits = 0o555 if before.is_dir else 0o444
    if before.mode & bits == bits and not before.acl:
        return False
    is_same = (before.uid, before.gid, before.acl) == (after.uid, after.gid, after.acl)
    return not is_same or bool(after.mode & ~before.mode & bits)


class ChangeWriter:
    """Adds one command's changes to the change log.

    The command ends with :meth:`save`. ``known`` is the cache of :func:`place_of`: it lasts from command to command,
    and is emptied here when a directory changes.
    """

    def __init__(self, txn: Txn, now_ns: int, session: SessionId, known: dict[InodeId, Place]) -> None:
        self._txn = txn
        self._now_ns = now_ns
        self._session = session
        self._known = known
        self._is_on = load_state(txn).phase is Phase.ON  # otherwise only the index is kept
        row = records.SESSION.load(txn, keys.session(session)) if 0 < session <= keys.U64_MAX else None
        self._machine = "" if row is None else row.client.partition(":")[0][:_MACHINE_CHARS_MAX]
        self._numbers: dict[InodeId, int] = {}  # of directories, in ``_places``
        self._places: list[Place] = []
        self._changes: list[StoredChange] = []
        self._size_bytes = 0
        self._before: m.Inode | None = None
        if len(known) > _PLACES_KEPT:
            known.clear()

    def replied(self, request: Any, reply: Any) -> None:
        """As :meth:`applied`, for any command."""
        if type(reply) is m.Renamed:
            self.applied(request, (reply.moved,) if reply.other is None else (reply.moved, reply.other))
        elif type(request) is m.ApplyRepair:
            self._repaired(request)
        elif hasattr(reply, "inode") and getattr(reply, "created", True):
            self.applied(request, (reply.inode,))

    def changing(self, inode: m.Inode, rules: Rules) -> None:
        """The next request may set the permissions of this inode."""
        self._before = inode if rules.new_readers else None

    def applied(self, request: Any, inodes: Sequence[m.Inode]) -> None:
        """Log the change that a request has made.

        ``inodes`` has the inode that it changed, as it is now, and then any that had its new name.
        """
        kind, inode = type(request), inodes[0]
        if kind in _COMMITS:
            self._written(inode, request.writer)
        elif kind is m.Unlink or kind is m.Rmdir:
            self._removed(request.parent, request.name, inode, request.who.uid)
        elif kind is m.Create:
            if self._txn.get(keys.name_index(inode.ino, request.parent, request.name)) is None:
                self.created(request, inode)
            else:  # it is repeated, and may bring the content
                self._written(inode, request.who.uid)
        elif kind is m.PutFile:
            for replaced in inodes[1:]:
                self._removed(request.parent, request.name, replaced, request.who.uid)
            self._named(_WHOLE_FILE, request.parent, request.name, inode, request.who.uid)
        elif kind in (m.Mkdir, m.Mknod, m.Symlink, m.Link):
            self._named(Kind.CREATE, *m.names_of(request)[0], inode, request.who.uid)
            if kind is m.Link and inode.is_file and inode.nlink == 1:  # it was written without a name
                self._written(inode, request.who.uid)
        elif kind is m.Rename:
            self._renamed(request, *inodes)
        elif kind is m.SetAttr:
            self._forget(inode)
            if request.size_bytes is not None:
                self._written(inode, request.who.uid)
            if (request.mode, request.uid, request.gid) != (None, None, None):
                self._permissions_set(inode, request.who.uid)
        elif kind in (m.SetXattr, m.RemoveXattr) and request.name in m.ACL_NAMES:
            self._forget(inode)
            self._permissions_set(inode, request.who.uid)

    def created(self, request: m.Create, file: m.Inode) -> None:
        """As :meth:`applied`, for a file that is known to be new."""
        if request.attributes is not None and request.attributes.is_closed:
            self._named(_WHOLE_FILE, request.parent, request.name, file, request.who.uid)
        else:
            self._named(Kind.CREATE, request.parent, request.name, file, request.who.uid)
            self._written(file, request.who.uid)

    def finished(self, file: m.Inode, write: Unfinished) -> None:
        """All calls in one command are for the same machine."""
        self._machine = write.machine
        self._changed(Kind.WRITE, file, write.uid)

    def save(self) -> None:
        """Store the changes so far as one row."""
        if not self._changes:
            return
        state = load_state(self._txn)
        first = max(state.last + 1, self._now_ns)
        last = first - 1 + len(self._changes) + [one.kind for one in self._changes].count(_WHOLE_FILE)
        value = records.CHANGES.encode(ChangeRow(first, self._machine, tuple(self._places), tuple(self._changes)))
        self._txn.put(keys.changes(last, len(value)), value)
        state = replace(state, last=last, size_bytes=state.size_bytes + len(value))
        records.CHANGE_LOG.store(self._txn, keys.CHANGE_LOG, state)
        self._numbers, self._places, self._changes, self._size_bytes = {}, [], [], 0

    def _named(self, kind: Kind, parent: InodeId, name: bytes, inode: m.Inode, uid: int) -> None:
        self._txn.put(keys.name_index(inode.ino, parent, name), b"")
        self._add(kind, parent, name, inode, uid)

    def _removed(self, parent: InodeId, name: bytes, inode: m.Inode, uid: int) -> None:
        self._txn.write_many({keys.name_index(inode.ino, parent, name): None})
        self._known.pop(inode.ino, None)  # a directory was empty, so it is in no other place
        self._add(Kind.REMOVE, parent, name, inode, uid)

    def _renamed(self, request: m.Rename, moved: m.Inode, other: m.Inode | None = None) -> None:
        old, new = m.names_of(request)
        if other is not None and other.ino == moved.ino:
            return
        kind = Kind.EXCHANGE if request.flags & m.RenameFlags.EXCHANGE else Kind.RENAME
        if other is not None and kind is Kind.EXCHANGE:
            self._move(other, new, old)
        elif other is not None:
            self._removed(*new, other, request.who.uid)
        self._move(moved, old, new)
        self._add(kind, *old, moved, request.who.uid, new)
        if request.flags & m.RenameFlags.WHITEOUT:
            ino = records.DENTRY.require(self._txn, keys.dentry(*old)).ino
            self._named(Kind.CREATE, *old, records.INODE.require(self._txn, keys.inode(ino)), request.who.uid)

    def _move(self, inode: m.Inode, old: tuple[InodeId, bytes], new: tuple[InodeId, bytes]) -> None:
        self._txn.write_many({keys.name_index(inode.ino, *old): None, keys.name_index(inode.ino, *new): b""})
        self._forget(inode)

    def _forget(self, inode: m.Inode) -> None:
        if stat.S_ISDIR(inode.mode):
            self._known.clear()
            self._numbers.clear()

    def _written(self, file: m.Inode, uid: int | None) -> None:
        """Record that a file is being written in this session.

        If ``uid`` is None, the writer is the user who created it in this session, or else its owner.
        """
        if not file.nlink:
            return
        key = keys.unfinished(self._session, file.ino)
        if uid is None:
            uid = (records.UNFINISHED.load(self._txn, key) or file).uid
        records.UNFINISHED.store(self._txn, key, Unfinished(uid, self._machine, self._now_ns))

    def _permissions_set(self, inode: m.Inode, uid: int) -> None:
        before, self._before = self._before, None
        is_idle = before is not None and before.ino == inode.ino and not _may_add_readers(before, inode)
        self._changed(Kind.NO_NEW_READER if is_idle else Kind.PERMISSIONS, inode, uid)

    def _changed(self, kind: Kind, inode: m.Inode, uid: int) -> None:
        if inode.ino == ROOT_INODE:
            self._add(kind, *_NOWHERE, inode, uid)
        for parent, name in names_of(self._txn, inode.ino, min(inode.nlink, LINKS_LISTED_MAX)):
            self._add(kind, parent, name, inode, uid)

    def _repaired(self, request: m.ApplyRepair) -> None:
        """A repair writes rows, not changes. If it concerns names, the log begins again, and readers get an error."""
        self._known.clear()
        if request.nameless or any(key[:1] == b"D" for key in (*request.delete, *dict(request.put))):
            state = replace(load_state(self._txn), phase=Phase.INDEXING, index_from=b"")
            records.CHANGE_LOG.store(self._txn, keys.CHANGE_LOG, state)

    def _add(
        self, kind: Kind, parent: InodeId, name: bytes, inode: m.Inode, uid: int, new: tuple[InodeId, bytes] = _NOWHERE
    ) -> None:
        if not self._is_on:
            return
        place, new_place = self._number(parent), self._number(new[0]) if new[0] else -1
        change = StoredChange(kind, place, name, inode.ino, inode.mode, inode.size_bytes, uid, new_place, new[1])
        self._changes.append(change)
        self._size_bytes += _CHANGE_BYTES + len(name) + len(new[1])
        if self._size_bytes > _ROW_BYTES:
            self.save()

    def _number(self, directory: InodeId) -> int:
        number = self._numbers.get(directory)
        if number is None:
            number = self._numbers[directory] = len(self._places)
            self._places.append(place_of(self._txn, directory, self._known) if directory else ())
            self._size_bytes += size_of(self._places[-1])
        return number
