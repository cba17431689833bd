"""Finds the paths of inodes. Pure.

An inode does not know its names. So while the change log is on, each name also has a row ``p`` that begins with its
inode. Such a row may be left from a time when the log was on before, so it counts only if the name still leads there.
"""

import stat
from itertools import islice
from typing import Final

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.mds.messages.change_log import Directory, LogState
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

PLACE_BYTES_MAX: Final = 16 << 10
UNKNOWN: Final = Directory(InodeId(0), b"...", stat.S_IFDIR, 0, 0, b"")
"""Stands for the end of a path that is too long, or for what damage has cut off. Only root may list it."""

_DIRECTORY_BYTES: Final = 32  # encoded, at most, without the name and the access control list
_OFF: Final = LogState()

Place = tuple[Directory, ...]


def load_state(txn: ReadTxn) -> LogState:
    return records.CHANGE_LOG.load(txn, keys.CHANGE_LOG) or _OFF


def names_of(txn: ReadTxn, ino: InodeId, count_max: int) -> list[tuple[InodeId, bytes]]:
    """The names of an inode, each with its directory."""

    def is_current(name: tuple[InodeId, bytes]) -> bool:
        entry = records.DENTRY.load(txn, keys.dentry(*name))
        return entry is not None and entry.ino == ino

    indexed = (keys.indexed_name(key) for key, _ in txn.range(*keys.under(b"p", ino)))
    return list(islice(filter(is_current, indexed), count_max))


def size_of(place: Place) -> int:
    return sum([_DIRECTORY_BYTES + len(one.name) + len(one.acl) for one in place])


def place_of(txn: ReadTxn, ino: InodeId, known: dict[InodeId, Place]) -> Place:
    """The directories from the root down to this one. ``known`` is a cache, on which the result does not depend."""
    below: dict[InodeId, Directory] = {}
    while ino not in known:
        inode = records.INODE.load(txn, keys.inode(ino))
        names = [(ino, b"")] if ino == ROOT_INODE else names_of(txn, ino, 1)
        if inode is None or not names or ino in below:
            return (UNKNOWN,) if ino == ROOT_INODE else (*place_of(txn, ROOT_INODE, known), UNKNOWN)
        ((parent, name),) = names
        directory = Directory(ino, name, inode.mode, inode.uid, inode.gid, inode.acl)
        if ino == ROOT_INODE:
            known[ino] = (directory,)
        else:
            below[ino], ino = directory, parent
    place = known[ino]
    size_bytes = size_of(place) if below else 0
    for directory in reversed(below.values()):
        size_bytes += size_of((directory,))
        if place[-1] is not UNKNOWN:
            place = (*place, directory if size_bytes <= PLACE_BYTES_MAX else UNKNOWN)
        known[directory.ino] = place
    return place
