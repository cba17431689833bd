"""The attributes of inodes that a mount makes before the leader knows them. Pure."""

import stat

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import acl_after_chmod, rights_in


def new_inode(directory: m.Inode, who: m.Credentials, ino: InodeId, mode: int, umask: int, now_ns: int) -> m.Inode:
    """The inode as the leader would make it (`mds/model/inode.py`). No set-id bit may be set."""
    mode, gid, acl, default_acl = rights_in(directory, who, mode, umask)
    return m.new_inode(
        directory,
        ino=ino,
        mode=mode,
        uid=who.uid,
        gid=gid,
        now_ns=now_ns,
        pool=directory.pool,
        acl=acl,
        default_acl=default_acl,
    )


def empty_file(directory: m.Inode, request: m.Create, now_ns: int) -> m.Inode:
    """As :func:`new_inode`, with the attributes that were set since."""
    inode = new_inode(directory, request.who, request.ino, stat.S_IFREG | request.mode & 0o7777, request.umask, now_ns)
    return inode if request.attributes is None else with_attributes(inode, request.attributes, now_ns)


def with_attributes(inode: m.Inode, asked: m.NewAttributes, now_ns: int) -> m.Inode:
    """The inode of a new file with these attributes."""
    return msgspec.structs.replace(
        inode,
        mode=inode.mode if asked.mode is None else stat.S_IFMT(inode.mode) | asked.mode,
        acl=inode.acl if asked.mode is None else acl_after_chmod(inode.acl, asked.mode),
        uid=inode.uid if asked.uid is None else asked.uid,
        gid=inode.gid if asked.gid is None else asked.gid,
        atime_ns=inode.atime_ns if asked.atime_ns is None else asked.atime_ns,
        mtime_ns=inode.mtime_ns if asked.mtime_ns is None else asked.mtime_ns,
        ctime_ns=max(inode.ctime_ns, now_ns, asked.ctime_ns or 0),
    )
