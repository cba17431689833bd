"""What is recorded for mirrors' snapshots, so that comparing two of them walks no tree. Pure.

A *mark* (row ``d``) says that a row of one snapshot has changed since. Kept rows cannot serve for that, because their
labels mix the changes of all trees. What is newer than the snapshot needs no mark: it is found from its directory. So
a snapshot never has more marks than about twice its rows.

========================= ================================================================
inode, 0, 0               its row ``I`` has changed
inode, 0, position + 1    so has its row ``X`` at this offset, or its row ``E`` at this cookie
inode, directory, cookie  it has lost this name
========================= ================================================================

An inode does not know its names, so there is also an *index* (rows ``e``) with the live ones, in the form of the last
line. It has the directories that a comparison has needed (INDEX_NAMES). Each of these has a row (directory, 0, 0): the
cookie from which on its entries are yet to be indexed, or empty. Names in a snapshot are among those in the index and
in its marks. All mirrors share the index, which ends with their last snapshot. Its number is the generation of their
first one, so what is left of an earlier index is never taken for a part of it.
"""

from collections.abc import Callable
from itertools import chain, islice
from typing import Any, Final

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Snapshot
from shoalfs.mds.model.history.coverage import History
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn

_LISTING, _INODE, _EXTENT = b"EIX"
WHOLE: Final = b""


def mark(txn: Txn, history: History, key: bytes, mask: int) -> None:
    """The row is about to change for the first time since these snapshots of mirrors, which need it."""
    ino, position = InodeId(keys.first_field(key)), keys.second_field(key)
    marks: list[tuple[int, int, int]] = []
    if key[0] == _INODE:
        mask &= history.covering(txn, ino)
        marks.append((ino, 0, 0))
    elif key[0] in (_LISTING, _EXTENT):
        marks.append((ino, 0, position + 1))
        if key[0] == _LISTING and (row := records.LISTING.load(txn, key)) is not None:
            marks.append((row.ino, ino, position))
    txn.write_many({keys.mark(one.generation, *fields): b"" for one in history.members(mask) for fields in marks})


def keep_index(txn: Txn, index: int, key: bytes, new: Any, encode: Callable[[Any], bytes] | None) -> None:
    """Any row is about to change, as for :meth:`Watcher.before_write`."""
    if key[0] != _LISTING and (key[0] != _INODE or new is not None):
        return
    directory, cookie = keys.first_field(key), keys.second_field(key)
    if txn.get(keys.indexed(index, directory)) is None:
        return
    if key[0] == _INODE:
        txn.delete(keys.indexed(index, directory))
        return
    if (old := records.LISTING.load(txn, key)) is not None:
        txn.delete(keys.indexed(index, old.ino, directory, cookie))
    if new is not None:
        row = new if encode is not None else records.LISTING.decode(key, new)
        txn.put(keys.indexed(index, row.ino, directory, cookie), b"")


def is_indexed(txn: ReadTxn, index: int, directory: InodeId) -> bool:
    """Whether the index has all live names in the directory."""
    if txn.get(keys.indexed(index, directory)) == WHOLE:
        return True
    live = records.INODE.load(txn, keys.inode(directory))
    return live is None or not live.size_bytes


def sweep(txn: Txn, history: History, removed: Snapshot, count: int) -> bool:
    """Drop up to ``count`` marks of a removed snapshot, then of the index if that has ended. Returns whether that was
    all."""
    index = removed.name_index or removed.generation  # a repair has made the record, if it was lost
    ranges = [keys.under(b"d", removed.generation), *[keys.under(b"e", index)] * (index != history.name_index)]
    found = [key for key, _ in islice(chain.from_iterable(txn.range(*one) for one in ranges), count + 1)]
    txn.write_many(dict.fromkeys(found[:count]))
    return len(found) <= count
