"""Upgrades a metadata store of an older release to the present format when the store is opened.

Format 1 to 2: inodes count their extents (``Inode.extents``). A store of format 1 has no row ``C``, because older
programs removed all extents of a truncation at once.

Format 2 to 3: long values may be stored in pieces (:mod:`shoalfs.mds.store.long_values`). Existing ones stay as they
are.

Format 3 to 4: files know their parent (:mod:`shoalfs.mds.model.links`), and directories, users and groups their usage
(:mod:`shoalfs.mds.model.usage`). A damaged record is left out of these sums, and to fsck.

The upgrade takes many transactions, so that its memory is bounded; the last one records the new format. After a crash
in between, the store still has its old format, and the next start begins again. The result depends on nothing but the
store, so the nodes of a group stay the same, whenever each is upgraded. An older program refuses a newer format.
"""

import logging
import stat
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from itertools import islice
from typing import Final, Protocol

from msgspec.structs import replace

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Storage
from shoalfs.mds.model import links, usage
from shoalfs.mds.model.store_format import FORMAT_VERSION
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn, readable_rows

log = logging.getLogger("shoal.mds.upgrade")

_INODES_PER_STEP: Final = 1_000  # or other rows
_STEPS_PER_CHECKPOINT: Final = 20
_STEPS_PER_LINE: Final = 1_000
_WITHOUT_COUNTS: Final = 1

Rows = list[tuple[bytes, bytes]]


class Upgradable(Protocol):
    """What this module needs of a store."""

    def read(self) -> AbstractContextManager[ReadTxn]: ...

    def write(self) -> AbstractContextManager[Txn]: ...


def upgrade(store: Upgradable, checkpoint: Callable[[], None] = lambda: None) -> None:
    """Does nothing if the store is empty, up to date, or of an unknown format. ``checkpoint`` is called now and then,
    so that the store can use the pages again that were replaced."""
    with store.read() as txn:
        made = records.FORMAT.load(txn, keys.FORMAT)
    if made is None or not _WITHOUT_COUNTS <= made.version < FORMAT_VERSION:
        return
    log.warning("the metadata store has format %d: upgrading it to format %d", made.version, FORMAT_VERSION)
    passes = [(b"H", _delete), (b"V", _delete), (b"D", _note_parents), (b"I", _add_up)]
    if made.version == _WITHOUT_COUNTS:
        passes.insert(0, (b"I", _count_extents))
    for number, (prefix, change) in enumerate(passes, 1):
        for steps, _ in enumerate(_in_steps(store, prefix, change), 1):
            if steps % _STEPS_PER_CHECKPOINT == 0:
                checkpoint()
            if steps % _STEPS_PER_LINE == 0:
                log.warning("upgrading: pass %d of %d, %d rows", number, len(passes), steps * _INODES_PER_STEP)
    with store.write() as txn:
        records.FORMAT.store(txn, keys.FORMAT, replace(made, version=FORMAT_VERSION))


def _in_steps(store: Upgradable, prefix: bytes, change: Callable[[Txn, Rows], None]) -> Iterator[None]:
    """Have all rows with this prefix changed, and pause between two transactions."""
    first, end = keys.all_of(prefix)
    while True:
        with store.write() as txn:
            rows = list(islice(readable_rows(txn, first, end, _log_skipped), _INODES_PER_STEP))
            change(txn, rows)
        if len(rows) < _INODES_PER_STEP:
            return
        first = rows[-1][0] + b"\0"
        yield


def _log_skipped(error: DamagedRecord) -> None:
    log.error("the upgrade skips a damaged record: %s; run `shoal fsck` afterwards", error)


def _count_extents(txn: Txn, rows: Rows) -> None:
    for key, value in rows:
        with suppress(DamagedRecord):
            inode = records.INODE.decode(key, value)
            if inode.storage is Storage.EXTENTS:
                counted = sum(1 for _ in txn.range(*keys.under(b"X", inode.ino)))
                records.INODE.store(txn, key, replace(inode, extents=counted))


def _delete(txn: Txn, rows: Rows) -> None:
    """What an upgrade has left that did not end."""
    for key, _ in rows:
        txn.delete(key)


def _note_parents(txn: Txn, rows: Rows) -> None:
    """Entries come in the order of their directories, so the first name of a file is the one in its parent."""
    for key, value in rows:
        with suppress(DamagedRecord):
            entry, directory = records.DENTRY.decode(key, value), InodeId(keys.first_field(key))
            if entry.kind == stat.S_IFDIR or not 0 < entry.ino <= keys.U64_MAX:
                continue
            inode = records.INODE.require(txn, keys.inode(entry.ino))
            if inode.is_dir:
                continue
            if inode.nlink < 2 or next(txn.range(*keys.under(b"H", entry.ino)), None) is None:
                records.INODE.store(txn, keys.inode(entry.ino), replace(inode, parent=directory))
            if inode.nlink > 1:
                links.count(txn, entry.ino, directory, 1)


def _add_up(txn: Txn, rows: Rows) -> None:
    """Add each inode's own weight to its accounts. Neighbours mostly share them, so the way up is gone once for all."""
    alike: dict[tuple[InodeId, int, int], usage.Sums] = {}
    for key, value in rows:
        with suppress(DamagedRecord):
            inode = records.INODE.decode(key, value)
            if usage.counts(inode):
                place = inode.parent, inode.uid, inode.gid
                alike[place] = usage.added(alike.get(place, usage.ZERO), usage.weight(inode))
    parts = []
    for (parent, uid, gid), sums in alike.items():
        parts.append(dict.fromkeys(usage.of_owners(uid, gid), sums))
        with suppress(DamagedRecord):
            parts.append(dict.fromkeys(usage.upwards(txn, parent), sums))
    with suppress(DamagedRecord):
        usage.apply(txn, usage.joined(*parts), 0)
