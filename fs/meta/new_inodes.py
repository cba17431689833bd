"""The attributes of inodes that a mount makes before the leader knows them. Pure."""

import stat

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import TIME_NS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import acl_after_chmod, rights_in
from shoalfs.mds.messages.new_files import blank_file, new_file


def new_inode(directory: m.Inode, who: m.Credentials, ino: InodeId, mode: int, umask: int, now_ns: int) -> m.Inode:
    """The inode as the leader would make it (`mds/model/inode.py`). No set-id bit may be set."""
    rights = rights_in(directory, who, mode, umask)
    return m.new_inode(
        directory,
        ino=ino,
        mode=rights.mode,
        uid=who.uid,
        gid=rights.gid,
        now_ns=now_ns,
        pool=directory.pool,
        acl=rights.acl,
        default_acl=rights.default_acl,
    )


def empty_file(directory: m.Inode, request: m.Create, born_ns: int) -> m.Inode:
    """A file whose request has no content yet, with the attributes that were set since its creation."""
    return new_file(blank_file(directory, directory.pool), directory, request, born_ns, TIME_NS_MAX)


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
