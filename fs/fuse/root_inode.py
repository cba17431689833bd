"""Finds the directory that the option ``subdir`` makes the root of a mount (`fs/base/root.py`)."""

import errno

from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME
from shoalfs.fs.base.root import Root
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.messages import ROOT_CREDENTIALS


async def find_root(vfs: Vfs, subdir: str) -> Root:
    """The directory ``subdir``, a path from the cluster's root; symlinks are not followed.

    Raises UserError if there is no such directory, ShoalError if the metadata service does not respond.
    """
    ino = ROOT_INODE
    try:
        for name in filter(None, subdir.encode(errors="surrogateescape").split(b"/")):
            inode = await vfs.lookup(ROOT_CREDENTIALS, ino, name)
            if not inode.is_dir:
                raise UserError(f"mount: subdir={subdir}: not a directory in the cluster: name a directory")
            ino = inode.ino
    except PosixError as error:
        remedy = "mount without subdir and make the directory first"
        if error.errno == errno.EACCES:
            remedy = "name a directory that this client may use"
        if f"/{SNAPSHOTS_NAME.decode()}/" in subdir:
            remedy = "see `shoal snapshot versions DIR`; a restricted client also gives subdir=DIR"
        raise UserError(f"mount: subdir={subdir}: {error}: {remedy}") from error
    return Root(ino)
