"""What create, mknod, mkdir and symlink share: check that a name is free, create an inode, link it."""

import errno
import stat

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Credentials, Inode
from shoalfs.mds.messages.inheritance import rights_in
from shoalfs.mds.model import dentry, quota
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

PERMISSION_BITS = 0o7777


def check_new(txn: ReadTxn, who: Credentials, parent: InodeId, name: bytes, *, subdirectory: bool = False) -> Inode:
    """The directory in which ``who`` may create ``name``, which is free. Raises what mkdir(2) raises."""
    inodes.check_credentials(who)
    directory = dentry.search(txn, who, parent)
    dentry.check_name(name)
    if name in dentry.DOTS or dentry.find(txn, directory, name) is not None:
        raise PosixError(errno.EEXIST)
    dentry.check_insert(who, directory, subdirectory=subdirectory)
    return directory


def is_reserved(txn: ReadTxn, context: Context, ino: int) -> bool:
    """Whether the inode number is in one of the session's ranges, used or not."""
    return bool(reserved_around(txn, context, ino))


def reserved_around(txn: ReadTxn, context: Context, ino: int) -> range:
    """The range of the session that has this inode number; empty if none has."""
    row = records.SESSION.load(txn, keys.session(context.session))
    for first, end in () if row is None else row.inodes:
        if first <= ino < end:
            return range(first, end)
    return range(0)


def check_number(txn: ReadTxn, context: Context, ino: int) -> None:
    """Raise unless a number that the session has chosen (0: none) is reserved for it, and free."""
    if not ino:
        return
    if not is_reserved(txn, context, ino):
        raise BadMessage(f"inode number {ino} is not reserved for this session")
    if records.INODE.load(txn, keys.inode(InodeId(ino))) is not None:
        raise PosixError(errno.EEXIST, f"inode {ino} exists under another name")


def make(
    txn: Txn,
    context: Context,
    who: Credentials,
    parent: Inode,
    name: bytes,
    mode: int,
    *,
    umask: int = 0,
    rdev: int = 0,
    size_bytes: int = 0,
    ino: int = 0,
) -> Inode:
    """As :func:`make_inode`, and link the inode under a name that was checked to be free."""
    child = make_inode(txn, context, who, parent, mode, umask=umask, rdev=rdev, size_bytes=size_bytes, ino=ino)
    inodes.store(txn, dentry.insert(txn, parent, name, child, context.now_ns, with_kind=context.rules.listed_kinds))
    return child


def make_inode(
    txn: Txn,
    context: Context,
    who: Credentials,
    parent: Inode,
    mode: int,
    *,
    umask: int = 0,
    rdev: int = 0,
    size_bytes: int = 0,
    ino: int = 0,
) -> Inode:
    """Create an inode with this type and these permission bits, to be linked in ``parent``. If the session chose the
    number (``ino``), a program has seen the file already, so it is created even if the store is full."""
    if not ino:
        context.check_growth()
    rights = rights_in(parent, who, stat.S_IFMT(mode) | mode & PERMISSION_BITS, umask)
    if quota.applies(txn, context):
        quota.check(txn, context, (None, quota.new_file(parent, who.uid, rights.gid)))
    return inodes.make(
        txn,
        parent,
        mode=rights.mode,
        uid=who.uid,
        gid=rights.gid,
        now_ns=context.now_ns,
        rdev=rdev,
        size_bytes=size_bytes,
        acl=rights.acl,
        default_acl=rights.default_acl,
        ino=ino,
    )
