"""DirectoryLoader: loads the files of directories that programs read into the native extension, in bulk.

From then on the extension looks them up, opens and reads them without Python (fs/native/cache/loaded.h), and Python
keeps nothing of them. The leader keeps one bit for the lease on each (`mds/leases/compact_leases.py`), and recalls it
as any other. A file is unloaded in the step in which Python invalidates or uses it (`fs/meta/invalidation.py`).
The extension parses the replies. Python decodes only the files of which it knows something, and those with holes,
fragments or times before 1970.

Directories that are too small for this are loaded as a tree (`fs/vfs/tree_loader.py`).

**Waste is bounded.** Each open that needs Python pays for _FILES_PER_MISS files of its directory, rounded up to a
page, which cost a few times as much as that open. A directory that was loaded to its end is loaded again only after
many more such opens, and less and less often if that adds little. When memory is short, directories that are in use
stay: evicting the least recently used would leave a shuffled epoch with no hits at all.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Never

import msgspec
import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Asking
from shoalfs.fs.native.interface import Loading
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs import packed_replies
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.named_files import NamedFile, find_files
from shoalfs.fs.vfs.repeated_answers import RepeatedAnswers
from shoalfs.fs.vfs.scan_prefetch import FileScans
from shoalfs.fs.vfs.tree_loader import TreeLoader
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.directory_loader")

_FIRST_MISSES: Final = 2
_FILES_PER_MISS: Final = 256
_PAGE_FILES: Final = 2 * _FILES_PER_MISS  # the same for all mounts, so that the leader builds a page once
_AGAIN_SHARE: Final = 64  # one in this many files must miss before a directory is loaded again
_IDLE_S: Final = 60.0  # a directory that was not used for so long may be unloaded
_DIRECTORIES_MAX: Final = 65_536
_FETCHED: Final = msgspec.msgpack.Decoder(m.Fetched)
_AT_ONCE: Final = 4  # so that the leader, the network and this mount all have work


@dataclass(slots=True)
class _Directory:
    """A pass goes through it once. ``misses``: those that have not paid for a page yet."""

    misses: int = 0
    threshold: int = _FIRST_MISSES  # to begin a pass
    missed_s: float = 0.0
    lacks_data: bool = False  # the kernel has dropped pages of a loaded file
    is_queued: bool = False
    cookie: int = 0
    listed: int = 0  # in this pass
    added: int = 0


class DirectoryLoader(FileScans):
    """``pack``: as :meth:`ReadEngine.pack`. ``bytes_max``: of the extension's table. ``admit``: where the kernel
    reports no opens, decides in their place whether a file may be loaded. :meth:`run` must be running."""

    def __init__(
        self,
        core: Core,
        pending: PendingChanges,
        attributes: Attributes,
        native: Loading,
        pack: Callable[[Iterable[m.Extent], int, int], bytes],
        bytes_max: int,
        admit: Callable[[m.Inode], bool] | None,
    ) -> None:
        self._admit = admit
        self._core = core
        self._pending = pending
        self._access_times = attributes.access_times
        self._repeats = RepeatedAnswers(core.handles, attributes)
        self._native = native
        self._pack = pack
        self._bytes_max = bytes_max
        self._directories: OrderedDict[InodeId, _Directory] = OrderedDict()  # the one that missed last at the end
        self._queued = trio.lowlevel.ParkingLot()
        self._queue: dict[InodeId, _Directory] = {}
        self._trees = TreeLoader(
            core, self._load_named, self._offer_directory, lambda: self._make_room(bytes_max * 15 // 16)
        )

    def brings_names(self, directory: InodeId) -> bool:
        found = self._directories.get(directory)
        return found is not None and (found.is_queued or trio.current_time() < found.missed_s + 1)

    def missed(self, ino: InodeId, *, is_open: bool = False) -> None:
        inode = self._core.cache.inode(ino)
        if inode is None or not inode.parent or not inode.nlink:
            return
        directory = self._directories.get(inode.parent) or self._directories.setdefault(inode.parent, _Directory())
        self._directories.move_to_end(inode.parent)
        if len(self._directories) > _DIRECTORIES_MAX * self._core.cache.share:
            self._queue.pop(self._directories.popitem(last=False)[0], None)
        directory.misses += 1
        directory.missed_s = trio.current_time()
        directory.lacks_data |= is_open and not inode.extents
        if not directory.lacks_data and self._trees.missed(inode.parent) and directory.misses <= _FIRST_MISSES:
            return  # the tree will probably bring the rest
        if not directory.is_queued and (directory.cookie or directory.misses >= directory.threshold):
            directory.is_queued = True
            self._queue[inode.parent] = directory
            self._queued.unpark()

    async def fetch_named(self, who: m.Credentials, directory: InodeId, paths: Iterable[bytes]) -> None:
        def prefetch(parent: InodeId, name: bytes) -> bool:
            return self._native.prefetch_loaded(self._core.handles.node_of(parent), name)

        files = await find_files(self._core.metadata, who, directory, paths, prefetch)
        await self._load_named(files)
        for file in files:
            prefetch(file.directory, file.name)

    async def _load_named(self, files: Sequence[NamedFile]) -> None:
        leased = [one for one in files if self._core.metadata.keeps_name(one.directory, one.name, one.ino)]
        node_of = self._core.handles.node_of
        names = msgspec.msgpack.encode([(node_of(one.directory), one.name, one.ino) for one in leased])
        directories = {node_of(one.directory): one.directory for one in leased}
        with self._core.cache.asking() as asking:
            await self._load(asking, directories, names, [one.ino for one in leased])

    def _offer_directory(self, parent: InodeId, name: bytes, ino: InodeId) -> None:
        """In a tree of small directories their lookups are as many as those of the files."""
        if (directory := self._core.metadata.known(ino)) is not None:
            access_times = self._access_times
            self._repeats.name(parent, name, directory if access_times is None else access_times.shown(directory))

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(self._work)
            nursery.start_soon(self._trees.run)
            while True:
                await trio.sleep(_IDLE_S)
                self._make_room(self._bytes_max)

    async def _work(self) -> Never:
        while True:
            if not self._queue:
                await self._queued.park()
                continue
            number = next(iter(self._queue))
            directory = self._queue.pop(number)
            try:
                while directory.misses > 0 and self._make_room(self._bytes_max * 15 // 16):
                    await self._load_page(number, directory)
            except ShoalError as error:
                log.debug("directory %d was not loaded: %s", number, error)  # the next open gets the error
                _end_pass(directory)
            except Exception as error:
                errno_of("a prefetch", f"inode {number}", error)  # logs it; the next open sends its own request
                _end_pass(directory)
            directory.is_queued = False

    def _make_room(self, bytes_max: int) -> bool:
        """Evict idle files. Returns whether the rest fits."""
        self._core.handles.invalidator.evict_loaded(self._native.idle_files(_IDLE_S, bytes_max))
        return self._native.loaded_bytes() <= bytes_max

    async def _load_page(self, number: InodeId, directory: _Directory) -> None:
        """As root: the kernel checks permissions before it looks a name up, and nothing else shows these names."""
        metadata = self._core.metadata
        directory.misses = max(0, directory.misses - _PAGE_FILES // _FILES_PER_MISS)
        with self._core.cache.asking() as asking:
            request = m.ReadDir(
                m.MOUNT_CREDENTIALS, number, directory.cookie, _PAGE_FILES, metadata.session, names_only=True
            )
            page, payload = await metadata.read(m.READDIR, request)
            names = bytes(packed_replies.names_of(page, payload))
            inos, listed, cookie = self._native.not_loaded(names, directory.lacks_data)
            if page.leased:
                directory.added += await self._load(asking, {self._core.handles.node_of(number): number}, names, inos)
        directory.listed += listed
        if page.eof or not page.leased or not listed:
            _end_pass(directory)
        else:
            directory.cookie = cookie

    async def _load(self, asking: Asking, directories: dict[int, InodeId], names: bytes, inos: list[InodeId]) -> int:
        """``directories``: by the kernel's numbers. The names must have been leased since ``asking`` began. Returns
        how many files were added."""
        metadata, counters, added = self._core.metadata, self._core.files.counters, 0
        parent = min(directories) if len(directories) == 1 else 0
        while inos and self._make_room(self._bytes_max):
            request = m.FetchFiles(metadata.session, tuple(inos[:FETCH_BATCH_MAX]), is_compact=True)
            fetched, payload = await metadata.read(packed_replies.FETCH_FILES, request)
            counters["scanned_requests"] += 1
            if asking.everything or not metadata.left_s():
                break
            self._core.handles.native.believe_until(self._core.session.leased_until)  # its timer may not have yet
            recalled = asking.directories.union(directory for directory, _ in asking.names)
            are_names_current = recalled.isdisjoint(directories.values())
            left_out = {ino for ino in request.inos if not (are_names_current and self._is_unknown(asking, ino))}
            count, others = self._native.load_fetched(
                parent, names, request.inos, left_out, bytes(fetched.items), payload
            )
            added += count - len(others) + sum(self._add(asking, directories[one[0]], *one[1:]) for one in others)
            counters["scanned_files"] += count
            counters["scanned_decoded"] += len(others)
            del inos[: max(1, count)]
        return added

    def _is_busy(self, asking: Asking, ino: InodeId) -> bool:
        """Whether the inode has changed since the request, or an open needs Python."""
        core, handles = self._core, self._core.handles
        if ino in asking.inodes or ino in handles.registered or ino in handles.unlinking or ino in core.releases:
            return True
        return ino in self._pending or self._pending.has_changed(ino) or core.kernel.is_forgetting(ino)

    def _is_unknown(self, asking: Asking, ino: InodeId) -> bool:
        """Whether there is nothing here to compare the reply with."""
        core = self._core
        if ino in core.pages or core.cache.inode(ino) is not None or core.files.find(ino) is not None:
            return False
        if self._access_times is not None and self._access_times.is_unsent(ino):
            return False
        return not core.handles.is_held(ino) and not self._is_busy(asking, ino)

    def _is_current(self, asking: Asking, inode: m.Inode) -> bool:
        """Whether the reply is what programs here have to see, and an open needs nothing of Python."""
        core, handles, ino = self._core, self._core.handles, inode.ino
        if not inode.nlink or self._is_busy(asking, ino):
            return False
        known, file = core.cache.inode(ino), core.files.find(ino)
        if file is not None and (file.is_dirty or file.is_mixed or file.is_lost):
            return False
        if known is not None and known.version != inode.version:
            return False
        if self._admit is None:
            return not handles.is_held(ino)
        return not core.pages.are_older(inode) and self._admit(inode)

    def _add(self, asking: Asking, directory: InodeId, name: bytes, packed: bytes, data: bytes) -> bool:
        item = _FETCHED.decode(packed)
        inode, extents = item.inode, item.extents
        if not (item.leased and inode and asking.may_learn_name(directory, name) and self._is_current(asking, inode)):
            return False
        self._core.session.permits.learn(m.FetchedMany((item,)))
        self._native.load(
            self._core.handles.node_of(directory),
            name,
            inode if self._access_times is None else self._access_times.shown(inode),
            inode.data_version,
            self._core.pages.still_good(inode),
            inode.is_bare,
            inode.in_cache,
            data,
            self._pack(extents, 0, inode.size_bytes) if extents else b"",
        )
        return True


def _end_pass(directory: _Directory) -> None:
    least = max(_FIRST_MISSES, directory.listed // _AGAIN_SHARE)
    was_worth_it = directory.added > 2 * directory.threshold
    directory.threshold = least if was_worth_it else min(max(least, 2 * directory.threshold), 16 * least)
    directory.misses = directory.cookie = directory.listed = directory.added = 0
    directory.lacks_data = False
