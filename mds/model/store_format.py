"""The empty filesystem, the format of the store, and the last log entry applied to it. Pure."""

from collections.abc import Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import StorageFailed, WrongCluster
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import (
    CHUNK_BYTES_DEFAULT,
    CHUNK_BYTES_MAX,
    CHUNK_BYTES_MIN,
    INLINE_BYTES_DEFAULT,
    INLINE_BYTES_MAX,
)
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import Inode, Pool
from shoalfs.mds.messages.membership import Members
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.records import Applied
from shoalfs.mds.store.txn import ReadTxn, Store

FORMAT_VERSION: Final = 4
_NOTHING_APPLIED: Final = Applied(0, 0, 0)


class Layout(msgspec.Struct, frozen=True):
    """How files are stored unless a directory says otherwise; inherited from the root."""

    chunk_bytes: int = CHUNK_BYTES_DEFAULT
    inline_bytes_max: int = INLINE_BYTES_DEFAULT

    def __post_init__(self) -> None:
        assert CHUNK_BYTES_MIN <= self.chunk_bytes <= CHUNK_BYTES_MAX, self.chunk_bytes
        assert 0 <= self.inline_bytes_max <= INLINE_BYTES_MAX, self.inline_bytes_max


def format_store(
    store: Store,
    cluster_id: bytes,
    pools: Sequence[Pool],
    layout: Layout,
    *,
    created_ns: int = 0,
    members: Members | None = None,
) -> None:
    """Create the empty filesystem, unless the store has it already. Raises WrongCluster if it has another cluster's.

    Every node of a group formats its own store before its first entry, so all arguments must be the same on all nodes.
    ``created_ns``: the time on the root directory; ``members``: the founders of the group.
    """
    assert pools, "a filesystem has at least one pool"
    assert all(1 <= pool.data <= pool.min_ack <= pool.replicas for pool in pools), pools
    with store.read() as reader:
        before = records.FORMAT.load(reader, keys.FORMAT)
    if before is not None:
        if before.cluster_id != cluster_id:
            raise WrongCluster(f"this store belongs to cluster {before.cluster_id.hex()}")
        return
    with store.write() as txn:
        records.FORMAT.store(txn, keys.FORMAT, records.Format(cluster_id, FORMAT_VERSION, NEWEST_VERSION))
        for pool in pools:
            records.POOL.store(txn, keys.pool(pool.id), pool)
        map_store.store_epoch(txn, 1)
        inodes.store_counters(txn, records.Counters(next_ino=ROOT_INODE + 1, inodes=1))
        inodes.store(txn, _root(pools[0], layout, created_ns))
        if members is not None:
            records.MEMBERS.store(txn, keys.MEMBERS, members)
        records.APPLIED.store(txn, keys.APPLIED, _NOTHING_APPLIED)


def _root(pool: Pool, layout: Layout, created_ns: int) -> Inode:
    return Inode(
        ino=ROOT_INODE,
        mode=0o040755,
        nlink=2,
        uid=0,
        gid=0,
        rdev=0,
        size_bytes=0,
        used_bytes=0,
        atime_ns=created_ns,
        mtime_ns=created_ns,
        ctime_ns=created_ns,
        btime_ns=created_ns,
        version=1,
        data_version=1,
        pool=pool.id,
        chunk_bytes=layout.chunk_bytes,
        inline_bytes_max=layout.inline_bytes_max,
        parent=InodeId(ROOT_INODE),
        next_cookie=inodes.FIRST_COOKIE,
    )


def check_format(txn: ReadTxn) -> None:
    """Raise StorageFailed if the store is not formatted, or has a format that this program does not know."""
    made = records.FORMAT.load(txn, keys.FORMAT)
    if made is None:
        raise StorageFailed("the metadata store is empty: it was never formatted")
    if made.version != FORMAT_VERSION:
        raise StorageFailed(f"the metadata store has format {made.version}, this program reads {FORMAT_VERSION}")
    if made.cluster_version > NEWEST_VERSION:
        raise StorageFailed(
            f"the cluster was upgraded to version {made.cluster_version}, and this release knows {NEWEST_VERSION} at "
            "most: install the release of the other nodes"
        )


def load_applied(txn: ReadTxn) -> Applied:
    return records.APPLIED.load(txn, keys.APPLIED) or _NOTHING_APPLIED
