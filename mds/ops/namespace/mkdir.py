"""MKDIR: create a directory, as mkdir(2).

A mount with the write leases applies it locally first: `fs/pending/queue/step_effects.py` must give the same result.
"""

import stat

from shoalfs.mds.messages import Entry, Mkdir
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def mkdir(txn: Txn, context: Context, request: Mkdir, ino: int = 0) -> Entry:
    """Ignores set-id bits in the mode, as Linux does. A set-group-id parent passes its bit on. ``ino``: the number
    that the session has chosen, if any."""
    parent = make_entry.check_new(txn, request.who, request.parent, request.name, subdirectory=True)
    make_entry.check_number(txn, context, ino)
    mode = stat.S_IFDIR | request.mode & (0o777 | stat.S_ISVTX)
    child = make_entry.make(txn, context, request.who, parent, request.name, mode, umask=request.umask, ino=ino)
    return Entry(child)
