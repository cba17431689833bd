"""TreeLoader: lists the small directories of a tree that a job reads, many in a request, and has their files loaded.

`fs/vfs/tree_misses.py` decides which tree, and how much of it. The names and inodes stay in the lease cache, so this
stops before that is full.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Never

import trio

from shoalfs.base.errors import NotAllowed, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LEASES_PER_SESSION_MAX, READDIR_ENTRIES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.vfs.named_files import NamedFile
from shoalfs.fs.vfs.tree_misses import SMALL_ENTRIES, Tree, TreeMisses
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.tree_loader")

_INODES_MAX: Final = LEASES_PER_SESSION_MAX * 3 // 4
_ENTRIES_TOGETHER: Final = 512  # of one request
_AT_ONCE: Final = 2
_WITHOUT_SUBDIRECTORIES: Final = 2  # links


class TreeLoader:
    """``load`` gets files whose names were just listed, and raises ShoalError. ``offer`` gets each subdirectory with
    its parent and name. ``has_room``: whether there is memory for more. :meth:`run` must be running."""

    def __init__(
        self,
        core: Core,
        load: Callable[[Sequence[NamedFile]], Awaitable[None]],
        offer: Callable[[InodeId, bytes, InodeId], None],
        has_room: Callable[[], bool],
    ) -> None:
        self._core = core
        self._load = load
        self._offer = offer
        self._has_room = has_room
        self._misses = TreeMisses(core.cache.inode)
        self._queue: dict[Tree, None] = {}
        self._loading: set[Tree] = set()
        self._queued = trio.lowlevel.ParkingLot()
        self._together_max = m.LISTED_TOGETHER_MAX

    def missed(self, directory: InodeId) -> bool:
        """An open in the directory has needed the leader. Returns whether that pays for a tree."""
        if len(self._core.cache) > _INODES_MAX * self._core.cache.share:
            return False
        tree = self._misses.missed(directory, trio.current_time())
        if tree is not None and tree.credit > 0 and tree not in self._loading:
            self._queue[tree] = None
            self._queued.unpark()
        return tree is not None

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(self._work)

    async def _work(self) -> Never:
        while True:
            if not self._queue:
                await self._queued.park()
                continue
            del self._queue[tree := next(iter(self._queue))]
            self._loading.add(tree)
            try:
                while tree.left and tree.credit > 0 and self._has_room():
                    await self._load_next(tree)
            except ShoalError as error:
                log.debug("a tree was not loaded: %s", error)  # the next open gets the error
                tree.credit = 0
            except Exception as error:
                errno_of("a prefetch", "a tree", error)  # logs it; the next open sends its own request
                tree.left.clear()
            self._loading.remove(tree)

    async def _load_next(self, tree: Tree) -> None:
        """Depth first, so that files come early. As root, like all loading: nothing shows the names to a program."""
        files: list[NamedFile] = []
        found: list[tuple[m.Inode, int]] = []
        tree.credit -= 1
        for directory, page in await self._list_next(tree):
            tree.credit -= len(page.entries)
            for entry in page.entries:
                inode = entry.inode
                if inode.is_file and not entry.damaged:
                    files.append(NamedFile(inode.ino, directory.ino, entry.name))
                elif inode.is_dir and (0 < inode.size_bytes <= SMALL_ENTRIES or inode.nlink > _WITHOUT_SUBDIRECTORIES):
                    found.append((inode, 0))
                    self._offer(directory.ino, entry.name, inode.ino)
            if page.entries and not page.eof:
                found.append((directory, page.entries[-1].cookie))
        tree.left.extendleft(reversed(found))
        self._core.files.counters["scanned_pages"] += 1
        await self._load(files)

    async def _list_next(self, tree: Tree) -> list[tuple[m.Inode, m.Listing]]:
        metadata, (first, cookie) = self._core.metadata, tree.left.popleft()
        if cookie or first.size_bytes > SMALL_ENTRIES:
            return [
                (first, await metadata.readdir(m.ReadDir(m.MOUNT_CREDENTIALS, first.ino, cookie, READDIR_ENTRIES_MAX)))
            ]
        some, room = [first], min(tree.credit, _ENTRIES_TOGETHER) - first.size_bytes
        while tree.left and len(some) < self._together_max and room > 0:
            if tree.left[0][1] or tree.left[0][0].size_bytes > SMALL_ENTRIES:
                break
            some.append(tree.left.popleft()[0])
            room -= some[-1].size_bytes
        try:
            pages = await metadata.readdir_many(m.MOUNT_CREDENTIALS, [one.ino for one in some])
        except NotAllowed:
            if len(some) == 1:
                raise
            pages, self._together_max = (), 1
        tree.left.extendleft((one, 0) for one in reversed(some[len(pages) :]))
        return [(one, page) for one, page in zip(some, pages, strict=False) if page is not None]
