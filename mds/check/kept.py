"""The part of the check that concerns the rows which snapshots keep (`mds/model/history/kept_rows.py`). Pure."""

from collections.abc import Generator, Iterator
from typing import Any, Final

from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.mds.check.findings import TICK_ROWS, Findings
from shoalfs.mds.messages import Extent, Snapshot, SnapshotState
from shoalfs.mds.model.history import kept_rows
from shoalfs.mds.model.history.coverage import History
from shoalfs.mds.model.history.view import WithSnapshots
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_NONE: Final = InodeId(0)
_CODECS: Final[dict[bytes, records.Codec[Any]]] = {
    b"D": records.DENTRY,
    b"E": records.LISTING,
    b"H": records.LINKS,
    b"I": records.INODE,
}
_DEPTH_MAX: Final = 4096


def _snapshots(txn: ReadTxn, findings: Findings) -> list[Snapshot]:
    rows = findings.rows(txn, *keys.all_of(b"Y"), _NONE)
    return [one for row in rows if (one := findings.decoded(records.SNAPSHOT, *row, _NONE)) is not None]


def _values(txn: ReadTxn, findings: Findings, first: bytes, end: bytes) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the ``b`` rows of a range with the values that they keep, and report those that are damaged."""
    for key, stored in findings.rows(txn, first, end, _NONE):
        try:
            value = kept_rows.value_of(key, stored)
        except DamagedRecord as error:
            findings.add_damage(error, _NONE)
        else:
            yield key, value


def extents(txn: ReadTxn, findings: Findings) -> Iterator[tuple[InodeId, Extent | None]]:
    """One for each kept row ``X``, with the file's number in the newest snapshot that has it. None: no extent."""
    views = {one.generation: one.view for one in _snapshots(txn, findings) if one.state is SnapshotState.READY}
    for key, value in _values(txn, findings, *keys.kept_between(*keys.all_of(b"X"))):
        ino, view = InodeId(keys.first_field(keys.kept_key(key))), views.get(keys.label_of(key))
        ino = ino if view is None else numbers.shown(view, ino)
        yield ino, None if value is None else findings.decoded(records.EXTENT, key, value, ino)


def inline_bytes(txn: ReadTxn, findings: Findings) -> Generator[None, None, int]:
    """The data in kept rows."""
    total_bytes = 0
    for number, (_, value) in enumerate(_values(txn, findings, *keys.kept_between(*keys.all_of(b"L"))), 1):
        total_bytes += len(value or b"")
        if number % TICK_ROWS == 0:
            yield
    for number, (_, extent) in enumerate(extents(txn, findings), 1):
        total_bytes += 0 if extent is None else len(extent.data)
        if number % TICK_ROWS == 0:
            yield
    return total_bytes


def check(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    """The rows by key and by label agree, each label is a snapshot's, and all records decode."""
    snapshots = _snapshots(txn, findings)
    labels = {one.generation for one in snapshots}
    for prefix, known in ((b"d", set(labels)), (b"e", {one.name_index or one.generation for one in snapshots})):
        for number, (key, _) in enumerate(findings.rows(txn, *keys.all_of(prefix), _NONE), 1):
            if (label := keys.first_field(key)) not in known:
                known.add(label)
                text = f"changes or names are recorded for snapshot {label}, which does not exist"
                findings.add("wrong-kept-row", _NONE, text, keys.snapshot(label))
            if number % TICK_ROWS == 0:
                yield
    for prefix, record in ((b"y", records.SCHEDULE), (b"J", records.OFF_SITE)):
        for key, stored in findings.rows(txn, *keys.all_of(prefix), _NONE):
            findings.decoded(record, key, stored, _NONE)  # type: ignore[misc]
    for number, (key, value) in enumerate(_values(txn, findings, *keys.all_of(b"b")), 1):
        original, label = keys.kept_key(key), keys.label_of(key)
        if value is not None and (codec := _CODECS.get(original[:1])) is not None:
            findings.decoded(codec, key, value, _NONE)
        if findings.get(txn, keys.kept_by_label(label, original), _NONE) is None:
            findings.add("wrong-kept-row", _NONE, f"a row of snapshot {label} would stay after its removal", key)
        if label not in labels and findings.get(txn, keys.snapshot(label), _NONE) is None:
            labels.add(label)
            text = f"rows are kept for snapshot {label}, which does not exist"
            findings.add("wrong-kept-row", _NONE, text, keys.snapshot(label))
        if number % TICK_ROWS == 0:
            yield
    for number, (key, _) in enumerate(findings.rows(txn, *keys.all_of(b"B"), _NONE), 1):
        if findings.get(txn, keys.kept(keys.name_of(key), keys.first_field(key)), _NONE) is None:
            findings.add("wrong-kept-row", _NONE, f"a row that snapshot {keys.first_field(key)} kept is lost", key)
        if number % TICK_ROWS == 0:
            yield


def path_of(txn: ReadTxn, ino: InodeId) -> Generator[None, None, bytes | None]:
    """Find the path of a file in a snapshot. A part that cannot be found is shown by its number, as in /a/#17."""
    history = History(_snapshots(txn, damage := Findings()))
    if (snapshot := history.shown.get(numbers.parts(ino)[0])) is None:
        return None
    shown, names = WithSnapshots(history, txn), list[bytes]()
    while numbers.original(ino) != snapshot.root and len(names) < _DEPTH_MAX:
        names.append(b"#%d" % numbers.original(ino))
        inode = damage.load(records.INODE, shown, keys.inode(ino), ino)
        if inode is None or not history.covering(txn, numbers.original(inode.parent)):
            break
        try:
            for number, row in enumerate(shown.range(*keys.under(b"E", inode.parent)), 1):
                if (listed := records.LISTING.decode(*row)).ino == ino:
                    names[-1] = listed.name
                    break
                if number % TICK_ROWS == 0:
                    yield
        except DamagedRecord:
            break
        ino = inode.parent
    return b"/".join((numbers.path_of(snapshot.name).encode(), *reversed(names)))
