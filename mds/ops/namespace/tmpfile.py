"""TMPFILE: create a regular file without a name, as open(2) with O_TMPFILE.

The file begins as an orphan that its session has open, and is removed after the last close. LINK may give it a name if
it was created ``linkable`` (without O_EXCL).
"""

import stat

import msgspec

from shoalfs.mds.messages import Entry, Tmpfile
from shoalfs.mds.model import dentry, links, usage
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def tmpfile(txn: Txn, context: Context, request: Tmpfile) -> Entry:
    who = request.who
    inodes.check_credentials(who)
    parent = dentry.search(txn, who, request.parent)
    dentry.check_insert(who, parent, subdirectory=False)
    mode = stat.S_IFREG | request.mode & make_entry.PERMISSION_BITS
    inode = make_entry.make_inode(txn, context, who, parent, mode, umask=request.umask)
    inode = msgspec.structs.replace(
        inode,
        nlink=0,
        linkable=request.linkable,
        parent=links.nearest_limited(txn, parent.ino),
        is_held=usage.has_quotas(txn),
    )
    inodes.store(txn, inode)
    inodes.add_orphan(txn, inode)
    return Entry(inode)
