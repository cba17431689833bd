"""REAP_MANY: remove small orphans together, with the same result as a REAP for each.

That takes regular files without extended attributes that count in no quota, and have at most one extent, at their
beginning. The reply names all others, which are left as they are.
"""

import stat
from typing import TypeGuard

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage
from shoalfs.base.limits import COMMAND_ITEMS_MAX
from shoalfs.mds.messages import NOT_CUT_OFF, Inode, ReapedMany, ReapMany
from shoalfs.mds.model import extents, trash
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn
from shoalfs.mds.store.write_batch import WriteBatch


def reap_many(txn: Txn, context: Context, request: ReapMany) -> ReapedMany:
    """Raises BadMessage if the list is too long, or has a number that no inode can have."""
    assert isinstance(txn, WriteBatch)  # the state machine applies all commands in one
    inos = list(dict.fromkeys(request.inos))
    if len(inos) > COMMAND_ITEMS_MAX or min(inos, default=1) <= 0:
        raise BadMessage(f"at most {COMMAND_ITEMS_MAX} inodes are removed together, with numbers from 1 on")
    files = {file.ino: file for file in records.INODE.load_many(txn, keys.inodes(inos)) if _is_small_orphan(file)}
    if txn.has_any(list(map(keys.trash, files))):
        files = {ino: file for ino, file in files.items() if trash.row_of(txn, ino) is None}
    in_chunks = [file for file in files.values() if file.extents]
    found = records.EXTENT.load_many(txn, keys.first_extents(file.ino for file in in_chunks))
    linked = []
    for file, extent in zip(in_chunks, found, strict=True):
        if extent is None:
            del files[file.ino]
        else:
            linked.append((file, extent))
    if not files:
        return ReapedMany(tuple(inos))
    inline = {ino: file.used_bytes for ino, file in files.items() if file.used_bytes and not file.extents}
    contents = *keys.first_extents(file.ino for file, _ in linked), *map(keys.inline, inline)
    txn.write_through(dict.fromkeys((*contents, *map(keys.orphan, files), *keys.inodes(files))))
    extents.release_removed(txn, linked, context.now_ns)  # only now: a snapshot may have kept the extents
    before = inodes.load_counters(txn)
    counters = replace(
        before,
        inodes=before.inodes - len(files),
        orphans=before.orphans - len(files),
        inline_files=before.inline_files - len(inline),
        inline_bytes=before.inline_bytes - sum(inline.values()),
    )
    inodes.store_counters(txn, counters)
    return ReapedMany(tuple([ino for ino in inos if ino not in files]))


def _is_small_orphan(file: Inode | None) -> TypeGuard[Inode]:
    if file is None or file.nlink or file.counts_until_close or file.xattr_bytes:
        return False
    return stat.S_ISREG(file.mode) and file.extents <= 1 and file.cut_off_bytes == NOT_CUT_OFF
