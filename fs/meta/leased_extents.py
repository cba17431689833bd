"""The extents with which other threads may read an open file, without the event loop.

They hold while the inode is leased and no handle of this client can write to it. `fs/meta/invalidation.py` reports the
end of that in the same step, so a caller has to offer them before it waits again.
"""

from typing import NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.mds.messages import Inode


class Window(NamedTuple):
    """One of the equal parts of a file. ``extents``: as :meth:`ReadEngine.pack` gives them."""

    size_bytes: int  # of the file
    window_bytes: int
    extents: bytes


def unchanging(core: Core, ino: InodeId) -> Inode | None:
    """The inode, if its committed bytes are what programs have to get, until it is invalidated."""
    inode, file = core.metadata.known(ino), core.files.find(ino)
    if inode is None or file is None or file.is_dirty or file.is_lost or core.kernel.is_forgetting(ino):
        return None
    return inode if core.handles.is_only_read(ino) else None


async def leased_window(
    core: Core, ino: InodeId, offset_bytes: int, extents: int, *, may_ask: bool = True
) -> Window | None:
    """The part around this offset that has so many extents on average, if the file has any and is unchanging.
    ``may_ask``: the leader, for extents that are not known. Raises ShoalError."""
    file, inode = core.files.find(ino), unchanging(core, ino)
    if file is None or inode is None or not inode.extents or offset_bytes >= inode.size_bytes:
        return None
    window_bytes = inode.size_bytes * extents // inode.extents + 1
    start = offset_bytes - offset_bytes % window_bytes
    end = min(start + window_bytes, inode.size_bytes)
    if not may_ask and file.committed.known(start, end) is None:
        return None
    found = await file.committed.extents(start, end)
    now = unchanging(core, ino)
    if now is None or not inode.data_version == now.data_version == file.committed_inode.data_version:
        return None
    return Window(inode.size_bytes, window_bytes, core.files.engine.pack(found, start, end))
