"""CacheCheck: a test mode that compares all records of the native extension with Python's state after each recall.

``SHOAL_CHECK_CACHES=1`` turns it on. A difference ends the mount with an exception. Each recall then takes time in
proportion to all that is cached.
"""

import logging
from collections.abc import Callable, Iterator
from typing import Final

import trio

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Part
from shoalfs.mds.messages import Inode, Invalidate

log = logging.getLogger("shoal.fs.cache_check")

SWITCH: Final = "SHOAL_CHECK_CACHES"


class CacheCheck:
    """Compares the extension's records with Python's state.

    ``view`` returns an inode as Python would show it. :meth:`run` must be running.
    """

    def __init__(self, core: Core, view: Callable[[Inode], Inode]) -> None:
        self._core = core
        self._view = view
        self._difference = ""
        self._failed = trio.Event()

    async def run(self) -> None:
        """Wait for a difference, and raise AssertionError. The handler of a recall could only return an error."""
        await self._failed.wait()
        raise AssertionError(f"{SWITCH}: {self._difference}")

    def compare(self, recalled: Invalidate | None) -> None:
        """Check the extension's copies. ``recalled``: what was invalidated in this step; None: everything."""
        for difference in self.differences(recalled):
            log.error("%s: %s", SWITCH, difference)
            self._difference = difference
            self._failed.set()

    def differences(self, recalled: Invalidate | None) -> Iterator[str]:
        core, inode_of = self._core, self._core.handles.inode_of
        inodes, names = core.handles.native.copies()
        for node, parts, attributes, size_bytes in inodes:
            ino = inode_of(node)
            if recalled is None or ino in recalled.inodes:
                yield f"inode {ino}: {Part(parts).name} has outlasted its recall"
            elif problem := self._compare_inode(ino, Part(parts), attributes, size_bytes):
                yield f"inode {ino}: {Part(parts).name}: {problem}"
        for parent, name, node, is_loaded in names:
            directory = inode_of(parent)
            cached = core.cache.shared.name(directory, name) or core.cache.name(directory, name)
            if recalled is None or directory in recalled.directories or (directory, name) in recalled.names:
                yield f"name {name!r} in {directory} has outlasted its recall"
            elif cached is UNKNOWN and not is_loaded:
                yield f"name {name!r} in {directory} is not in the lease cache"
            elif cached not in (UNKNOWN, node or None):
                yield f"name {name!r} in {directory} leads to {node or None}, but in Python to {cached}"

    def _compare_inode(self, ino: InodeId, parts: Part, attributes: bytes, size_bytes: int) -> str:
        handles, cached = self._core.handles, self._core.cache.inode(ino)
        if Part.OPENS in parts and Part.LOADED not in parts and handles.is_held(ino):
            return "Python counts its opens, too"
        if Part.EXTENTS in parts and not handles.is_only_read(ino):
            return "it is open for writing"
        if cached is None:
            return "" if Part.LOADED in parts else "it is not in the lease cache"
        shown = self._view(cached)
        if Part.XATTRS in parts and not shown.is_bare:
            return "it has extended attributes"
        if Part.EXTENTS in parts and size_bytes != shown.size_bytes:
            return f"its size is {size_bytes}, but in Python {shown.size_bytes}"
        if parts & (Part.ATTRIBUTES | Part.GRANTED):
            native, own = _compared(attributes, parts), _compared(wire.attributes(shown), parts)
            if native != own:
                return f"its attributes are {native}, but in Python {own}"
        return ""


def _compared(attributes: bytes, parts: Part) -> tuple[int, ...]:
    """The fields to compare.

    Access times change without a recall. A granted directory has files that Python has yet to take over.
    """
    ino, size, blocks, _, mtime, ctime, _, mtime_ns, ctime_ns, *rest = wire.ATTR.unpack(attributes)
    return (ino, *rest) if Part.GRANTED in parts else (ino, size, blocks, mtime, mtime_ns, ctime, ctime_ns, *rest)
