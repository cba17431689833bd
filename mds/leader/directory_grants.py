"""Grants directory leases (`mds/leases/directory_leases.py`), and reads for them where inodes have their names."""

from collections.abc import Collection, Sequence

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.directory_leases import ANYWHERE
from shoalfs.mds.messages.readers import LEASED_TOGETHER_MAX, DirectoriesLeased, LeaseDirectories
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import BulkTxn, ReadTxn


def lease_directories(state: LeaderState, txn: BulkTxn, request: LeaseDirectories) -> DirectoriesLeased:
    coherence, applied = state.coherence, records.APPLIED.load(txn, keys.APPLIED)
    if coherence is None or applied is None or state.sessions.in_grace(request.session):
        return DirectoriesLeased(0, (), (), ())
    live = filter(_is_live, request.inos[:LEASED_TOGETHER_MAX])
    asked = [ino for ino in live if not coherence.holds.against(request.session, ino)]
    rows = txn.get_many(keys.inodes(asked))
    calm = [ino for ino, row in zip(asked, rows, strict=True) if row and not coherence.conflicts.is_contended(ino)]
    granted, busy = coherence.table.lease_directories(request.session, calm)
    coherence.relieve(request.session)
    return DirectoriesLeased(applied.index, tuple(granted), tuple(busy), state.readers())


def _is_live(ino: InodeId) -> bool:
    return 0 < ino <= keys.U64_MAX and not is_shown(ino)


class StoredTree:
    """A :class:`~shoalfs.mds.leases.directory_leases.Tree`."""

    def __init__(self, store: LmdbStore) -> None:
        self._store = store

    def directories_of(self, inos: Sequence[InodeId]) -> list[Collection[InodeId]]:
        with self._store.read() as txn:
            return [_directories_of(txn, ino) if _is_live(ino) else () for ino in inos]

    def entries(self, directory: InodeId, cookie: int, count: int) -> list[tuple[int, InodeId]] | None:
        try:
            with self._store.read() as txn:
                found, values = txn.page(keys.listing(directory, cookie + 1), keys.under(b"E", directory)[1], count)
                inos = [row.ino for row in records.LISTING.decode_all(found, values)]
                return list(zip(keys.second_fields(found), inos, strict=True))
        except DamagedRecord:
            return None


def _directories_of(txn: ReadTxn, ino: InodeId) -> Collection[InodeId]:
    """See `mds/model/links.py`."""
    try:
        inode = records.INODE.load(txn, keys.inode(ino))
        if inode is None or not inode.nlink:
            return ()
        if inode.is_dir or inode.nlink == 1:
            return (inode.parent,)
        return [InodeId(keys.second_field(key)) for key, _ in txn.range(*keys.under(b"H", ino))] or (ANYWHERE,)
    except DamagedRecord:
        return (ANYWHERE,)
