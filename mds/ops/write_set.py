"""Which names and inodes a mutation will change, of those that clients may cache. Pure.

Computed from the command and the store when the leader admits the command. It is still true when the command is
applied: a second mutation of a name waits until the first is applied
(:class:`~shoalfs.mds.leases.lease_table.LeaseTable`), and the changed inodes depend only on the names.

A change too many costs a message; a missing one would leave a stale cache. So an operation that may be refused counts
as if it were applied.
"""

from collections.abc import Callable
from contextlib import suppress
from operator import itemgetter
from typing import Any, Final

from msgspec import Struct, field

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import LOST_FOUND, NAME_BYTES_MAX
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import MarkRealm
from shoalfs.mds.messages.mirrors import SetMirror
from shoalfs.mds.model import trash
from shoalfs.mds.model.step import changed_by
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

Name = tuple[InodeId, bytes]
"""A directory, and a name in it, whether the name exists or not."""

_CHANGED: Final = {kind: footprint.changed for kind, footprint in m.FOOTPRINT_OF.items()}


class WriteSet(Struct):
    """What a mutation changes, so that caches must drop it.

    Lookups of ``names`` will have other results. The attributes, contents or extended attributes of ``inodes`` change.
    Of ``directories``, all names are affected.
    """

    names: set[Name] = field(default_factory=set)
    inodes: set[InodeId] = field(default_factory=set)
    directories: set[InodeId] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.names or self.inodes or self.directories)

    @property
    def subject(self) -> InodeId:
        """The inode by which reports name it: a directory with a name in it, or else the oldest inode; 0 if empty."""
        return min({parent for parent, _ in self.names} or self.directories or self.inodes, default=InodeId(0))

    def add(self, other: WriteSet) -> None:
        self.names |= other.names
        self.inodes |= other.inodes
        self.directories |= other.directories


def entry_of(txn: ReadTxn, parent: InodeId, name: bytes) -> records.Dentry | None:
    """The stored entry of the name; None also for an invalid name."""
    if not 0 < parent <= keys.U64_MAX or not 0 < len(name) <= NAME_BYTES_MAX:
        return None
    return records.DENTRY.load(txn, keys.dentry(parent, name))


def child_of(txn: ReadTxn, parent: InodeId, name: bytes) -> InodeId | None:
    """The inode to which the name leads now; None also for an invalid name."""
    entry = entry_of(txn, parent, name)
    return None if entry is None else entry.ino


def create(txn: ReadTxn, request: m.Create, found: WriteSet) -> None:
    """An open with O_CREAT of an existing file changes nothing, but the name must not change before it is applied."""
    found.names.add((request.parent, request.name))
    child = child_of(txn, request.parent, request.name)
    if child is None:
        found.inodes.add(request.parent)
    elif child == request.ino:
        found.inodes.add(child)  # this may be the first request with the file's contents


def by_footprint(txn: ReadTxn, request: Message, found: WriteSet) -> None:
    footprint = m.FOOTPRINT_OF[type(request)]
    for changed in _CHANGED[type(request)]:
        found.inodes.add(getattr(request, changed))
    for name in m.names_of(request):
        found.names.add(name)
        if footprint.effect is m.Effect.REMOVES_NAMES:
            _add(found, child_of(txn, *name))


def steps(_: ReadTxn, request: m.Steps, found: WriteSet) -> None:
    """Add what steps change. Each names its inode itself, and is refused if it finds another."""
    names, inos = changed_by(request.steps[: m.STEPS_TOGETHER_MAX])
    found.names.update(names)
    found.inodes.update(inos, map(itemgetter(0), names))


def _add(found: WriteSet, ino: InodeId | None) -> None:
    if ino is not None:
        found.inodes.add(ino)


def restore(txn: ReadTxn, request: m.RestoreTrash, found: WriteSet) -> None:
    entry = trash.find(txn, request.deleted_ns, request.ino) or trash.find(txn, 0, request.ino)
    row = None if entry is None else entry.row
    parent, name = (request.parent, request.name) if request.parent or row is None else (row.parent, row.name)
    found.names.add((parent, name))
    found.inodes |= {parent, request.ino}


def apply_repair(txn: ReadTxn, request: m.ApplyRepair, found: WriteSet) -> None:
    for key in (*(key for key, _ in request.put), *request.delete):
        if key[:1] == b"D" and len(key) > 9:
            found.names.add(name := (InodeId(keys.first_field(key)), keys.name_of(key)))
            with suppress(DamagedRecord):  # such a row may be what is repaired
                _add(found, child_of(txn, *name))
        if key[:1] in b"DEILXCAO" and len(key) >= 9:
            found.inodes.add(InodeId(keys.first_field(key)))
    if request.nameless:
        lost = child_of(txn, ROOT_INODE, LOST_FOUND)
        found.names.add((ROOT_INODE, LOST_FOUND))
        found.inodes |= {ROOT_INODE, *request.nameless}
        if lost is not None:
            found.inodes.add(lost)
            found.directories.add(lost)


def mark_realm(txn: ReadTxn, request: MarkRealm, found: WriteSet) -> None:
    """The names count as changed, so that they lead to the same inodes when it is applied."""
    found.names.update(request.names)
    found.inodes.add(request.root)
    for parent, name in request.names:
        _add(found, child_of(txn, parent, name))


def set_scratch(_: ReadTxn, request: m.SetScratch | m.ScratchRule, found: WriteSet) -> None:
    found.inodes.add(request.ino)


def set_mirror(_: ReadTxn, request: SetMirror, found: WriteSet) -> None:
    found.inodes.update(mark.ino for mark in request.marks)


def watch_inodes(_: ReadTxn, request: m.WatchInodes, found: WriteSet) -> None:
    found.inodes.update(request.inos)


def evict_file(txn: ReadTxn, request: m.EvictFile | m.ExpireFile, found: WriteSet) -> None:
    by_footprint(txn, m.Unlink(m.ROOT_CREDENTIALS, request.parent, request.name), found)


COLLECTORS: Final[dict[type[Message], Callable[[ReadTxn, Any, WriteSet], None]]] = {
    **{footprint.request: by_footprint for footprint in m.FOOTPRINTS.values() if footprint.effect is not m.Effect.NONE},
    m.Create: create,
    m.Steps: steps,
    m.RestoreTrash: restore,
    m.ApplyRepair: apply_repair,
    MarkRealm: mark_realm,
    m.SetScratch: set_scratch,
    m.ScratchRule: set_scratch,
    SetMirror: set_mirror,
    m.WatchInodes: watch_inodes,
    m.EvictFile: evict_file,
    m.ExpireFile: evict_file,
}
"""For each type of request, the function that adds its changes to a write set. All others change nothing that a client
may cache under a lease. Of those that change inodes:

* REAP and REAP_MANY: the inode has no name, and no client has it open.
* TRIM: no client can read these bytes. The leader invalidates the inode afterwards, because it takes less space
  (mds/leader/background_plan.py).
"""
