"""Fills a metadata store directly with large files. As with a real writer, no two extents share a chunk, and the chunks
of a file go round the placement groups, so that their rows lie in different pages."""

import stat
from itertools import chain, islice

from msgspec.structs import replace

from harness.scale.files import FIRST_SEQUENCE, hash_of
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT as CHUNK_BYTES
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.namespace.create import create
from shoalfs.mds.ops.namespace.mkdir import mkdir
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.row_checksum import seal_all
from shoalfs.mds.store.write_batch import WriteBatch

EXTENTS = 1_000  # of a shard
DIRECTORY = b"run"
_TOGETHER = 100_000


def name_of(shard):
    return b"%d" % shard


def extent_of(chunk, position):
    return m.Extent(position * CHUNK_BYTES, CHUNK_BYTES, chunk, 0, CHUNK_BYTES, hash_of(chunk))


def chunks_of(group, groups, shards):
    """Those that a range of shards has in one of the groups 1 to ``groups``."""
    base, first = chunk_id(group, FIRST_SEQUENCE), shards.start * EXTENTS
    return range(base + first + (group - 1 - first) % groups, base + shards.stop * EXTENTS, groups)


def fill(store, groups, count):
    bases = [chunk_id(group + 1, FIRST_SEQUENCE) for group in range(groups)]
    uses = (
        (keys.chunk_use(chunk), records.CHUNK_USE.encode(records.ChunkUse(1, CHUNK_BYTES, hash_of(chunk))))
        for group in range(groups)
        for chunk in chunks_of(group + 1, groups, range(count))
    )
    extents = (
        (keys.extent(ino, at * CHUNK_BYTES), records.EXTENT.encode(extent_of(bases[number % groups] + number, at)))
        for shard, ino in enumerate(_create(store, count))
        for at, number in enumerate(range(shard * EXTENTS, (shard + 1) * EXTENTS))
    )
    rows = chain(uses, extents)
    while some := dict(islice(rows, _TOGETHER)):
        with store.write() as txn:
            txn._txn.cursor().putmulti(seal_all(some))


def _create(store, count):
    """Returns their inodes."""
    context, size_bytes, made = Context(0, 0), EXTENTS * CHUNK_BYTES, []
    filled = {"size_bytes": size_bytes, "used_bytes": size_bytes, "storage": m.Storage.EXTENTS, "extents": EXTENTS}
    with store.write() as txn:
        batch = WriteBatch(txn)
        parent = mkdir(batch, context, m.Mkdir(m.ROOT_CREDENTIALS, ROOT_INODE, DIRECTORY, stat.S_IRWXU)).inode.ino
        for shard in range(count):
            file = create(batch, context, m.Create(m.ROOT_CREDENTIALS, parent, name_of(shard), 0o644, True)).inode
            inodes.store(batch, replace(file, **filled))
            made.append(file.ino)
        counters = inodes.load_counters(batch)
        inodes.store_counters(batch, replace(counters, next_sequence=FIRST_SEQUENCE + count * EXTENTS))
        batch.flush()
    return made
