"""Recorder: keeps the value of a row before its first change after a snapshot that needs it. Pure.

A :class:`WriteBatch` calls it before each write, so no operation can forget it. That is before the reference counts of
a command are settled, and does not depend on how commands are batched.
"""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode
from shoalfs.mds.model.history import charges, kept_rows, tracking
from shoalfs.mds.model.history.coverage import NO_HISTORY, History, all_snapshots, gains_place
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn
from shoalfs.mds.store.write_batch import WriteBatch

_DENTRY, _LISTING, _INODE, _EXTENT, _LINKS = b"DEIXH"
_KNOWN_MAX: Final = 65_536


class Recorder:
    """Keeps the old values of the rows that one batch changes, for snapshots."""

    def __init__(self, history: History) -> None:
        self.history = history
        self._labels: dict[bytes, int] = {}  # the highest of each key, if it is known

    def before_write(self, txn: Txn, key: bytes, new: Any, encode: Callable[[Any], bytes] | None) -> None:
        history = self.history
        if history.name_index:
            tracking.keep_index(txn, history.name_index, key, new, encode)
        if keys.first_field(key) >= history.next_ino:
            return
        is_kept = self._labels.get(key, 0) >= history.living[-1].generation
        if is_kept and not history.of_users:
            return
        if key[0] == _INODE:
            after = new if encode is not None or new is None else records.INODE.decode(key, new)
            before = records.INODE.load(txn, key)
            if history.of_users and before is not None and before.nlink and not (after and after.nlink):
                charges.removed(txn, history, before)
            if not (is_kept or is_only_read(before, after)):
                self._keep(txn, key, _needing_inode(history, txn, key, before, after))
            return
        needing = _needing(history, txn, key, txn.get(key))
        has_added = self._keep(txn, key, needing)
        if new is None and needing & history.of_users and not has_added:
            self._drop_absence(txn, key)

    def _keep(self, txn: Txn, key: bytes, needing: int) -> bool:
        """Keep the row for these snapshots, unless they have it. Returns whether it was kept."""
        history = self.history
        if (label := history.newest(needing)) <= self._labels.get(key, 0):
            return False
        if len(self._labels) >= _KNOWN_MAX:
            self._labels.clear()
        self._labels[key] = label
        if next(kept_rows.of_key(txn, key, label), None) is not None:
            return False
        if needing & (history.of_mirrors | history.of_users):
            unchanged = needing & ~history.through(kept_rows.last_label(txn, key))
            if mirrors := unchanged & history.of_mirrors:
                tracking.mark(txn, history, key, mirrors)
            if users := unchanged & history.of_users:
                charges.replaced(txn, history, key, users)
        kept_rows.add(txn, key, label, txn.get(key))
        return True

    def _drop_absence(self, txn: Txn, key: bytes) -> None:
        """A row is being deleted: a last kept row that says it did not exist is needless now. No quota counts these,
        so attributes, links and extents that come and go would let a user fill the store."""
        label = kept_rows.last_label(txn, key)
        if next(kept_rows.of_key(txn, key, label), None) == (label, None):
            kept_rows.drop(txn, key, label, None, 0)
            self._labels.pop(key, None)

    def would_keep(self, txn: ReadTxn, ino: InodeId) -> bool:
        """Whether the next change of the inode is its first after a snapshot that covers it."""
        label = self.history.newest(self.history.covering(txn, ino)) if 0 < ino < self.history.next_ino else 0
        return bool(label) and next(kept_rows.of_key(txn, keys.inode(ino), label), None) is None

    def release(self, txn: Txn, key: bytes, label: int, now_ns: int) -> None:
        """Hand a kept row of a removed snapshot on to the next older one that needs it, or drop it."""
        self._labels.pop(key, None)
        stored = txn.get(keys.kept(key, label))
        if stored is None:
            txn.delete(keys.kept_by_label(label, key))  # a stray row, as fsck would find
            return
        history, value = self.history, kept_rows.value_of(keys.kept(key, label), stored)
        if key[0] == _INODE:
            versions = (value, kept_rows.seen_by(txn, key, label + 1))
            before, after = (None if one is None else records.INODE.decode(key, one) for one in versions)
            needing = _needing_inode(history, txn, key, before, after)
        else:
            needing = _needing(history, txn, key, value)
        older = history.newest(needing & history.through(label))
        if older and next(kept_rows.of_key(txn, key, older))[0] == label:
            kept_rows.relabel(txn, key, label, value, older)
        else:
            kept_rows.drop(txn, key, label, value, now_ns)


def recorder_of(txn: Txn) -> Recorder:
    """Return the batch's recorder, or an empty one.

    Without snapshots a batch has none, so that its writes pay nothing.
    """
    assert isinstance(txn, WriteBatch), "the state machine applies all commands in one"
    return txn.watcher if isinstance(txn.watcher, Recorder) else Recorder(NO_HISTORY)


def history_of(batch: WriteBatch) -> History:
    return batch.watcher.history if isinstance(batch.watcher, Recorder) else NO_HISTORY


def follow(batch: Txn, history: History | None = None) -> None:
    """Keep rows for these snapshots from now on; None: for those that the batch has now."""
    assert isinstance(batch, WriteBatch), "the state machine applies all commands in one"
    history = history or History(all_snapshots(batch))
    batch.watcher = Recorder(history) if history.living else None


def _needing(history: History, txn: ReadTxn, key: bytes, value: bytes | None) -> int:
    """The snapshots that need this value of a row other than ``I``."""
    ino = InodeId(keys.first_field(key))
    if key[0] == _LINKS:
        return history.after(ino)
    if key[0] in (_DENTRY, _LISTING) and value is None:
        return 0  # the new entry's cookie shows that it is later
    if key[0] == _DENTRY and value is not None:
        return history.covering(txn, ino, records.DENTRY.decode(key, value).cookie)
    return history.covering(txn, ino, keys.second_field(key) if key[0] in (_LISTING, _EXTENT) else -1)


def _needing_inode(history: History, txn: ReadTxn, key: bytes, before: Inode | None, after: Inode | None) -> int:
    ino = InodeId(keys.first_field(key))
    return history.after(ino) if gains_place(before, after) else history.covering(txn, ino)


def is_only_read(before: Inode | None, after: Inode | None) -> bool:
    """Snapshots have no access times, or each epoch of a job would copy every inode."""
    if before is None or after is None or before.version != after.version:
        return False
    return replace(before, atime_ns=after.atime_ns, watched_ns=after.watched_ns) == after
