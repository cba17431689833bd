"""Fills a metadata store directly with files of one chunk each, many times faster than a mount could."""

import stat

from msgspec.structs import replace

from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.mds import messages as m
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records

CHUNK_BYTES = 1 << 20
FIRST_SEQUENCE = 1 << 32  # above what sessions have reserved
_TOGETHER = 50_000


def name_of(number):
    return b"%012d" % number


def hash_of(chunk):
    return chunk.to_bytes(16, "big")


def chunks_of(group, groups, files):
    """Those of a group, if ``files`` are spread over the groups 1 to ``groups``: file after file, group after group."""
    first, end = (-(-files * number // groups) for number in (group - 1, group))
    return range(chunk_id(group, FIRST_SEQUENCE + first), chunk_id(group, FIRST_SEQUENCE + end))


def fill(store, groups, files):
    """Into the root directory."""
    with store.read() as txn:
        root, counters = inodes.load(txn, ROOT_INODE), inodes.load_counters(txn)
    model = m.new_inode(root, ino=0, mode=stat.S_IFREG | 0o644, uid=0, gid=0, now_ns=0, pool=root.pool)
    model = replace(model, size_bytes=CHUNK_BYTES, used_bytes=CHUNK_BYTES, storage=m.Storage.EXTENTS, extents=1)
    for first in range(0, files, _TOGETHER):
        with store.write() as txn:
            for number in range(first, min(first + _TOGETHER, files)):
                inode = replace(model, ino=counters.next_ino + number)
                chunk = chunk_id(number * groups // files + 1, FIRST_SEQUENCE + number)
                inodes.store(txn, inode)
                dentry.put_rows(txn, root, name_of(number), inode, root.next_cookie + number)
                extent = m.Extent(0, CHUNK_BYTES, chunk, 0, CHUNK_BYTES, hash_of(chunk))
                records.EXTENT.store(txn, keys.extent(inode.ino, 0), extent)
                records.CHUNK_USE.store(txn, keys.chunk_use(chunk), records.ChunkUse(1, CHUNK_BYTES, hash_of(chunk)))
    with store.write() as txn:
        inodes.store(txn, replace(root, size_bytes=root.size_bytes + files, next_cookie=root.next_cookie + files))
        grown = {"next_ino": counters.next_ino + files, "inodes": counters.inodes + files}
        inodes.store_counters(txn, replace(counters, next_sequence=FIRST_SEQUENCE + files, **grown))
