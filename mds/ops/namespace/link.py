"""LINK: give an inode another name, or its first one (O_TMPFILE), as linkat(2).

A mount with the write leases applies it locally first: `fs/pending/queue/step_effects.py` must give the same result.
"""

import errno

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import LINK_COUNT_MAX
from shoalfs.mds.messages import Entry, Link
from shoalfs.mds.model import dentry, links, quota
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import realm
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def link(txn: Txn, context: Context, request: Link) -> Entry:
    inode = inodes.load(txn, request.ino)
    parent = make_entry.check_new(txn, request.who, request.new_parent, request.new_name)
    if inode.is_dir:
        raise PosixError(errno.EPERM)
    realm.check_same(inode, parent)
    if inode.nlink == 0 and not inode.linkable:
        raise PosixError(errno.ENOENT, "the file was removed")
    if inode.nlink >= LINK_COUNT_MAX:
        raise PosixError(errno.EMLINK)
    if inode.nlink:
        links.check_same_tree(txn, context, inode.parent, parent.ino)
    context.check_growth()
    counted_in = links.parent_after(txn, inode, gained=parent.ino)
    linked = inodes.changed(
        inode, context.now_ns, nlink=inode.nlink + 1, parent=counted_in, linkable=False, is_held=False
    )
    quota.check(txn, context, (inode, linked))
    if inode.nlink == 0:
        inodes.adopt_orphan(txn, inode)
    links.move(txn, inode, gained=parent.ino)
    inodes.store(txn, linked)
    inodes.store(
        txn, dentry.insert(txn, parent, request.new_name, linked, context.now_ns, with_kind=context.rules.listed_kinds)
    )
    return Entry(linked)
