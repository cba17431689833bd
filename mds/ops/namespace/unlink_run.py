"""A run of UNLINK steps (`mds/ops/namespace/file_run.py`). Pure."""

import stat
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from shoalfs.mds import messages as m
from shoalfs.mds.model import dentry, links, permission, scratch, trash
from shoalfs.mds.ops.namespace.create import times_after_late_step
from shoalfs.mds.ops.namespace.run_sums import DONE, UNUSUAL, Directory, RunSums, UnusualError
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.records import TrashRow

_ENCODED_DONE: Final = msgspec.msgpack.encode(DONE)
_DONE_BYTES: Final = len(DONE.body)
_unlink: Final = msgspec.msgpack.Decoder(m.Unlink).decode

_Removal = tuple[m.Unlink, Directory, bytes, bytes, records.Dentry, m.Inode]
"""With the keys of the name and the inode, and their rows."""


def unlink_run(sums: RunSums, steps: Sequence[m.Step]) -> bool:
    """Remove the only names of files. False: nothing was written."""
    txn, context, progress = sums.txn, sums.context, sums.progress
    try:
        removals, has_trash = _checked(sums, steps), trash.retention_ms(txn)
    except UNUSUAL:
        return False
    rows: dict[bytes, bytes | None] = {}
    listed: dict[bytes, None] = {}
    stored, orphans, trashed, logged = {}, {}, {}, []
    has_name = progress.has_name
    for at, (request, directory, name_key, inode_key, entry, file) in enumerate(removals):
        at_ns, ino = sums.time_of(steps[at].at_ns), file.ino
        removed_ns = context.now_ns if context.rules.late_steps else at_ns
        directory.removed += 1
        if at_ns < directory.times_ns[1] <= removed_ns:  # another client has changed it since
            directory.times_ns = times_after_late_step(directory.times_ns, at_ns, context.rules)
        else:
            directory.times_ns = at_ns, at_ns
        used = sums.usage[file.parent, file.uid, file.gid]
        used[0] -= file.counted_bytes
        used[1] -= 1
        is_scratch = directory.is_scratch or file.is_scratch
        after = replace(
            file, nlink=0, ctime_ns=at_ns, version=file.version + 1, parent=directory.limited, is_scratch=is_scratch
        )
        rows[name_key] = listed[keys.listing(request.parent, entry.cookie)] = None
        stored[inode_key] = records.INODE.encode(after)
        if has_trash and not directory.is_scratch:
            trashed[ino] = TrashRow(removed_ns, request.parent, request.name, request.who.uid, request.removal)
        else:
            orphans[keys.orphan(ino)] = b""
        has_name[request.parent], has_name[ino] = True, False
        logged.append((request, after))
    txn.write_through({**rows, **listed, **stored, **orphans})
    if trashed:
        trash.keep_unnamed(txn, context, trashed)
    sums.orphans += len(orphans)
    progress.outcomes += [_ENCODED_DONE] * len(steps)
    progress.size_bytes += len(steps) * _DONE_BYTES
    if context.changes is not None:
        for request, file in logged:
            context.changes.applied(request, (file,))
    return True


def _checked(sums: RunSums, steps: Sequence[m.Step]) -> list[_Removal]:
    """Raises UNUSUAL."""
    txn, asked, name_keys, inode_keys, removals = sums.txn, [], [], [], []
    for step in steps:
        request = _unlink(step.body)
        directory = sums.directory(request.parent, request.who)
        if directory.is_scratch is None:
            directory.is_scratch = scratch.covers(txn, request.parent)
            directory.limited = links.nearest_limited(txn, request.parent)
        dentry.check_name(request.name)
        if step.ino <= 0 or request.stays_open or request.name in dentry.DOTS:
            raise UnusualError
        asked.append((request, directory))
        name_keys.append(keys.dentry(request.parent, request.name))
        inode_keys.append(keys.inode(step.ino))
    if (more := len(steps) - 1) and (
        len(set(inode_keys)) <= more or sums.progress.is_spent(sums.context, more * _DONE_BYTES)
    ):
        raise UnusualError
    entries, files = records.DENTRY.require_many(txn, name_keys), records.INODE.require_many(txn, inode_keys)
    for at, (request, directory) in enumerate(asked):
        entry, file, margins = entries[at], files[at], sums.margins
        if entry.ino != file.ino or entry.kind == stat.S_IFDIR or file.is_dir or file.nlink != 1 or file.is_held:
            raise UnusualError
        permission.check_sticky(request.who, directory.inode, file)
        if margins and not margins.take((file.parent, file.uid, file.gid), file.counted_bytes, 1, grows=False):
            raise UnusualError
        removals.append((request, directory, name_keys[at], inode_keys[at], entry, file))
    return removals
