"""RemovedDirectories: a directory that no longer exists is empty, has no links, and takes no names, as on Linux.

The leader does not know of working directories, or of open ones. It soon deletes a removed directory, and answers
ESTALE from then on. The mount knows what it has last given the kernel of it (`fs/native/cache/given.h`), and answers
from that. ESTALE remains for the root of the mount, for snapshots, and for a directory that was looked up long ago.
"""

import errno
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.fuse.moved_inodes import described
from shoalfs.fs.fuse.raw_handlers import Handler
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.given_interface import GivenNames
from shoalfs.fs.native.protocol import Opcode
from shoalfs.mds.messages import Inode

# The handlers whose first argument is an inode, with the arguments that may be a directory.
_BY_NODE: Final = {
    **dict.fromkeys(("lookup", "getattr", "setattr", "readlink", "open", "getxattr", "listxattr", "removexattr"), (0,)),
    **dict.fromkeys(("create", "mknod", "mkdir", "symlink", "unlink", "rmdir"), (0,)),
    "link": (1,),
    "rename": (0, 2),
}
_NATIVE: Final = (Opcode.STATX, Opcode.STATFS, Opcode.SETXATTR, Opcode.READDIR, Opcode.READDIRPLUS, Opcode.TMPFILE)


def _packed(directory: Inode) -> pyfuse3.EntryAttributes:
    reply = pyfuse3.EntryAttributes()
    reply.st_ino, reply.st_mode, reply.st_nlink = pyfuse3.InodeT(directory.ino), pyfuse3.ModeT(directory.mode), 0
    reply.st_uid, reply.st_gid, reply.st_blksize = directory.uid, directory.gid, wire.BLOCK_SIZE_BYTES
    reply.st_atime_ns, reply.st_mtime_ns, reply.st_ctime_ns = directory.atime_ns, directory.mtime_ns, directory.ctime_ns
    reply.entry_timeout = reply.attr_timeout = 0.0
    return reply


class RemovedDirectories:
    """Wraps the handlers that the kernel may call for a directory. ``refused`` gets the inode of each ESTALE."""

    def __init__(self, given: GivenNames, metadata: MetadataCache, refused: Callable[[int], None]) -> None:
        self._given = given
        self._metadata = metadata
        self._refused = refused

    def watch(self, operations: pyfuse3.Operations, native: dict[int, Handler]) -> None:
        """Wrap the handlers."""
        for name in _BY_NODE:
            setattr(operations, name, self._of_pyfuse3(name, getattr(operations, name)))
        for opcode in _NATIVE:
            native[opcode] = self._of_native(native[opcode])

    def _of_pyfuse3(self, name: str, handler: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        has_attributes = name in ("getattr", "setattr")

        async def handle(*arguments: Any) -> Any:
            try:
                result = await handler(*arguments)
            except pyfuse3.FUSEError as error:
                if error.errno != errno.ESTALE:
                    raise
                return await self._instead(name, arguments)
            if has_attributes:
                self._given.describe_given(described(result))
            return result

        return handle

    async def _instead(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Return the result of a handler that has failed with ESTALE, or raise its error."""
        self._refused(arguments[0])
        try:
            found = [await self._removed(arguments[at]) for at in _BY_NODE[name]]
        except trio.Cancelled:  # as in `fs/fuse/handlers.py`
            raise pyfuse3.FUSEError(errno.EIO) from None
        directory = next(filter(None, found), None)
        if directory is None or (name == "lookup" and arguments[1] in (b".", b"..")):  # these are for file handles
            raise pyfuse3.FUSEError(errno.ESTALE)
        if name == "getattr":
            return _packed(directory)
        if name == "listxattr":
            return ()
        raise pyfuse3.FUSEError(errno.ENODATA if name in ("getxattr", "removexattr") else errno.ENOENT)

    def _of_native(self, handler: Handler) -> Handler:
        async def handle(request: wire.Request) -> bytes:
            try:
                return await handler(request)
            except PosixError as error:
                if error.errno != errno.ESTALE:
                    raise
                self._refused(request.ino)
                if (directory := await self._removed(request.ino)) is None:
                    raise
            if request.opcode == Opcode.STATX:
                return wire.statx(directory, 0.0)
            if request.opcode == Opcode.STATFS:
                return await handler(request._replace(ino=ROOT_INODE))
            raise PosixError(errno.ENOENT)  # also for a listing, as Linux has it; readdir(3) takes that for the end

        return handle

    async def _removed(self, node: int) -> Inode | None:
        """Return the last attributes of a directory that the leader has deleted; None for any other inode."""
        # failpoint: no_removed_directory
        if is_shown(node) or (last := self._given.given_directory(node)) is None:
            return None
        ino, mode, uid, gid, mtime_ns, ctime_ns = last
        try:
            await self._metadata.getattr(InodeId(ino))
        except ShoalError as error:
            if error.errno == errno.ESTALE:
                return Inode(InodeId(ino), mode, 0, uid, gid, 0, 0, 0, mtime_ns, mtime_ns, ctime_ns, mtime_ns, 0, 0)
        return None
