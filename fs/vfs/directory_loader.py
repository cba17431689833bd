"""DirectoryLoader: leases the directories and trees that programs read, and prefetches their names and files.

`fs/vfs/scan_misses.py` decides what. A mount loads files into its extension (`fs/vfs/loaded_files.py`), and the Python
client into memory of its own (`fs/vfs/prefetched_files.py`). All of this is a hint, for which no program waits: a
lookup or open that misses sends its own request, and gets any error.

Files are loaded for all users: permissions are checked before a name is looked up, and nothing else shows these names.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

import trio

from shoalfs.base.errors import NotAllowed, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CONTENT_EXTENTS_MAX, LEASES_PER_SESSION_MAX, READDIR_ENTRIES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import NAMES_MAX
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.fs.meta.reader_leases import FEW_ENTRIES
from shoalfs.fs.native.miss_interface import UNOPENED_MAX, Miss
from shoalfs.fs.vfs.loaded_files import LoadedFiles
from shoalfs.fs.vfs.named_files import NamedFile, find_files
from shoalfs.fs.vfs.prefetched_files import PrefetchedFiles
from shoalfs.fs.vfs.scan_misses import SMALL_ENTRIES, Directory, ScanMisses, Tree
from shoalfs.mds import messages as m
from shoalfs.mds.messages.readers import LEASED_TOGETHER_MAX

log = logging.getLogger("shoal.fs.directory_loader")

# Concurrent requests, so that the leader, the network and this mount all have work, also beside a long listing.
_AT_ONCE: Final = 6
_QUEUED_MAX: Final = 1_024
_TREE_INODES_MAX: Final = LEASES_PER_SESSION_MAX * 3 // 4  # the inodes of a tree stay in the lease cache
_LISTED_MAX: Final = LEASES_PER_SESSION_MAX // 4
_NAMES_LISTED_MAX: Final = NAMES_MAX * 3 // 4
_ENTRIES_TOGETHER: Final = 512  # entries of one request for a tree
_STEP_ENTRIES: Final = 64  # the same while a single program opens files: see `_step_entries`
_DIRECTORY_ENTRIES: Final = 8  # so many entries take as long as a further directory in that request
_LEAF_FILES: Final = 4  # so many misses of the extension cost less than to list a directory and fetch its files
_WITHOUT_SUBDIRECTORIES: Final = 2  # the link count of such a directory


class DirectoryLoader:
    """Prefetches directories and their files when programs scan them.

    ``on_page`` gets each page of a directory that is listed for its names. :meth:`run` must be running.
    """

    def __init__(
        self,
        core: Core,
        files: LoadedFiles | PrefetchedFiles,
        on_page: Callable[[InodeId, Sequence[m.DirEntry]], None],
    ) -> None:
        self._core = core
        self._files = files
        self._native = files if isinstance(files, LoadedFiles) else None
        self._on_page = on_page
        self._misses = ScanMisses(core.cache.inode, files.FIRST_MISSES, core.cache.share)
        self._readers = core.metadata.readers
        self._together_max = m.LISTED_TOGETHER_MAX
        self._contents_left = 0  # lookups that may fetch a content; each open that misses pays for two
        self._opens = self._all_opens = 0
        self._send, self._receive = trio.open_memory_channel[Callable[[], Awaitable[None]]](_QUEUED_MAX)

    # --- what programs do --------------------------------------------------------------------------------------------

    @property
    def expects_opens(self) -> bool:
        """Whether programs open most of the files that they look up, so that the reply should have the content."""
        return self._contents_left > 0

    def looked_up(self, request: m.Lookup, found: m.LookedUp) -> None:
        """A name had to be requested."""
        who, parent, inode, native = request.who, request.parent, found.inode, self._native
        if inode is not None and found.content is not None:
            self._contents_left -= 1
            if native and found.is_shared:
                if native.offer_unnamed(inode, found.content) and (opens := native.all_opens()) > self._all_opens:
                    self._all_opens, self._contents_left = opens, UNOPENED_MAX
            elif native and native.load_missed(parent, request.name, inode, found.content, self._is_in_a_tree(parent)):
                if (opens := native.opens()) > self._opens:  # Python does not see these
                    self._opens, self._contents_left = opens, UNOPENED_MAX
                    self.missed(inode.ino)
                elif (known := self._core.cache.inode(parent)) is not None:
                    self._pay_tree(known)  # several programs have missed before any has opened its file
                return
            self._core.fetched.put(inode.ino, FetchedFile(inode, found.content.data, found.content.extents, True))
        if parent in self._core.cache.shared.claimable:
            return  # the listing of a shared directory would make all its writers commit, and could not be cached
        before, now_s = self._misses.find(parent), trio.current_time()
        if inode is not None and not inode.is_file and not (before is not None and before.has_bare_names):
            return  # a path leads through it
        is_read = found.content or (before is not None and (before.is_loading or now_s < before.opened_s + 1))
        if inode is not None and is_read and self._native is not None:
            return  # its names come with its files
        if native and inode is None and before is None and (known := self._core.cache.inode(parent)) is not None:
            self._pay_tree(known)  # as in a cache that is named by hashes
        self._name_missed(who, parent, exists=inode is not None)

    def _name_missed(self, who: m.Credentials, ino: InodeId, *, exists: bool) -> None:
        """Only a whole listing shows which names are missing. That of a large directory comes without attributes."""
        directory, cache = self._misses.directory(ino, trio.current_time()), self._core.cache
        entries = 0 if (known := cache.inode(ino)) is None else known.size_bytes
        if exists or entries <= _LISTED_MAX * cache.share:
            if directory.name_missed(exists=exists):
                directory.is_listing = self._ask(partial(self._list, who, ino, directory))
        elif entries <= _NAMES_LISTED_MAX * cache.share and directory.name_missed(exists=False, names=entries):
            directory.is_listing = self._ask(partial(self._list_names, who, ino, directory))

    def listed_in_part(self, ino: InodeId) -> None:
        """A program lists a directory of several pages."""
        self._misses.directory(ino, trio.current_time()).has_bare_names = True

    def offer_directories(self, parent: InodeId, entries: Sequence[m.DirEntry]) -> None:
        """Let the extension look up the directories among these entries, which were just listed."""
        if self._native is not None:
            for entry in entries:
                if entry.inode.is_dir:
                    self._native.offer_directory(parent, entry.name, entry.inode.ino)

    def missed(self, ino: InodeId, *, is_open: bool = False) -> bool:
        """An open needs a request. ``is_open``: it did not, but a read does. Returns whether a job reads many files
        there."""
        inode, now_s = self._core.cache.inode(ino), trio.current_time()
        if inode is None or not inode.parent or not inode.nlink:
            return False
        self._contents_left = min(max(self._contents_left, 0) + 2, UNOPENED_MAX)
        if inode.parent in self._core.cache.shared.claimable:
            return True
        if self._native is not None:
            self._native.expect_opens()
        directory, parent = self._misses.directory(inode.parent, now_s), self._core.cache.inode(inode.parent)
        was_opened = math.isfinite(directory.opened_s)
        directory.pay(self._files.MISS_FILES, 0 if inode.extents else inode.size_bytes)
        directory.lacks_data |= is_open and not inode.extents
        is_large = parent is None or parent.size_bytes > FEW_ENTRIES
        if self._readers.missed(inode.parent):
            self._ask(partial(self._readers.lease, (inode.parent,)))
        has_tree = parent is not None and not directory.lacks_data and self._pay_tree(parent, is_open=True)
        if is_large or not has_tree or directory.misses > directory.threshold:
            self._begin(inode.parent, directory)
        return (parent is not None and is_large and was_opened) or self._is_in_a_tree(inode.parent)

    def missed_natively(self, misses: Sequence[Miss]) -> None:
        """The extension has loaded these files from readers."""
        assert self._native is not None
        now_s = trio.current_time()
        self._core.files.counters["native_misses"] += len(misses)
        self._native.make_room_for(misses)
        for parent, _, inline_bytes in misses:
            if (known := self._core.cache.inode(parent)) is not None and known.size_bytes <= _LEAF_FILES:
                continue
            directory = self._misses.directory(parent, now_s)
            directory.pay(LoadedFiles.NATIVE_MISS_FILES, inline_bytes)
            self._begin(parent, directory)

    async def fetch_alone(self, ino: InodeId) -> None:
        """Fetch one file for :meth:`take`.

        This one request replaces OPEN, GET_EXTENTS and RELEASE. Raises ShoalError.
        """
        core, inode = self._core, self._core.metadata.known(ino)
        is_written = ino in core.cache.writes or core.files.is_dirty(ino)
        if inode is not None and inode.extents <= CONTENT_EXTENTS_MAX and not is_written:
            for file in await core.metadata.fetch_files((ino,)):
                if file.inode is not None:
                    core.fetched.put(ino, file)

    def take(self, inode: m.Inode) -> FetchedFile | None:
        """The content of ``inode``, which is leased, if Python has fetched it and it is still current. The next reader
        gets it from the file or the kernel."""
        file = self._core.fetched.get(inode)
        self._core.fetched.drop(inode.ino)
        if file is not None and file.came_with_name:
            self.missed(inode.ino)
        elif isinstance(self._files, PrefetchedFiles) and self._files.use(inode.ino) and file is not None:
            self._core.files.counters["scanned_used"] += 1
        return file

    def removed(self, ino: InodeId) -> None:
        self._core.fetched.drop(ino)
        if isinstance(self._files, PrefetchedFiles):
            self._files.forget(ino)

    async def fetch_named(self, who: m.Credentials, directory: InodeId, paths: Iterable[bytes]) -> None:
        """Fetch the files at these paths below ``directory`` into the extension, as far as there is memory. Raises
        ShoalError."""
        if self._native is not None:
            files = await find_files(self._core.metadata, who, directory, paths, self._native.prefetch)
            await self._native.load_named(files)
            for file in files:
                self._native.prefetch(file.directory, file.name)

    # --- in the background -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(self._work)
            if self._native is not None:
                await self._native.evict_idle()

    def _ask(self, work: Callable[[], Awaitable[None]]) -> bool:
        try:
            self._send.send_nowait(work)
        except trio.WouldBlock:
            return False
        return True

    async def _work(self) -> None:
        async for work in self._receive:
            try:
                await work()
            except ShoalError as error:
                log.debug("a directory was not loaded: %s", error)
            except Exception as error:
                errno_of("a prefetch", "a directory", error)  # logs the error

    async def _list(self, who: m.Credentials, ino: InodeId, directory: Directory) -> None:
        count_max, cookie = int(_LISTED_MAX * self._core.cache.share), 0
        start = directory.names_cookie if directory.has_bare_names else 0
        try:
            async with aclosing(self._core.metadata.list_all(who, ino, count_max, start)) as pages:
                async for page in pages:
                    self._on_page(ino, page.entries)
                    self._core.files.counters["scanned_pages"] += 1
                    cookie = page.entries[-1].cookie if page.leased and page.entries and not page.eof else 0
        finally:
            directory.listed_until(cookie if directory.has_bare_names else 0, count_max)

    async def _list_names(self, who: m.Credentials, ino: InodeId, directory: Directory) -> None:
        try:
            await self._core.metadata.list_names(who, ino, int(NAMES_MAX * self._core.cache.share))
        finally:
            directory.is_listing = False

    def _is_due(self, ino: InodeId, directory: Directory) -> bool:
        inode, page_files = self._core.cache.inode(ino), self._files.PAGE_FILES
        return directory.is_due(self._files.MISS_FILES if inode is None else min(inode.size_bytes, page_files))

    def _begin(self, ino: InodeId, directory: Directory) -> None:
        if not directory.is_loading and self._is_due(ino, directory):
            directory.is_loading = self._ask(partial(self._load_pages, ino, directory))

    async def _load_pages(self, ino: InodeId, directory: Directory) -> None:
        try:
            while self._is_due(ino, directory):
                directory.paid_files = max(0, directory.paid_files - self._files.PAGE_FILES)
                if not await self._files.make_room():
                    break
                if not await self._files.load_page(ino, directory):
                    directory.rewind()
        except Exception:
            directory.rewind()
            raise
        finally:
            directory.is_loading = False

    # --- trees -------------------------------------------------------------------------------------------------------

    def _is_in_a_tree(self, directory: InodeId) -> bool:
        inode = self._core.cache.inode(directory)
        return inode is not None and self._misses.is_in_a_tree(inode, trio.current_time())

    def _pay_tree(self, directory: m.Inode, *, is_open: bool = False) -> bool:
        """Count a miss towards prefetching the directory's tree. Returns whether it was counted."""
        if len(self._core.cache) > _TREE_INODES_MAX * self._core.cache.share:
            return False
        tree = self._misses.tree(directory, trio.current_time(), self._files.MISS_ENTRIES)
        if tree is None:
            return False
        tree.has_opens |= is_open
        if tree.paid_entries > 0 and not tree.is_loading:
            tree.is_loading = self._ask(partial(self._load_tree, tree))
        return True

    async def _load_tree(self, tree: Tree) -> None:
        try:
            while tree.left and tree.paid_entries > 0 and await self._files.make_room():
                await self._load_branches(tree)
        finally:
            tree.pause()

    async def _load_branches(self, tree: Tree) -> None:
        """Depth first, so that files come early."""
        files: list[NamedFile] = []
        found: list[tuple[m.Inode, int]] = []
        large: list[InodeId] = []
        tree.paid_entries -= 1
        if leaves := self._take_leaves(tree):
            await self._readers.lease(one.ino for one in leaves)
            tree.refused += [one for one in leaves if not self._readers.lease_of(one.ino)]
            return
        for directory, page in self._take_listed(tree) or await self._list_next(tree):
            tree.paid_entries -= len(page.entries)
            for entry in page.entries:
                inode = entry.inode
                if inode.is_file and not entry.damaged:
                    files.append(NamedFile(inode.ino, directory.ino, entry.name))
                elif inode.is_dir:
                    if inode.size_bytes <= FEW_ENTRIES or inode.nlink > _WITHOUT_SUBDIRECTORIES:
                        found.append((inode, 0))
                    if inode.size_bytes > FEW_ENTRIES and tree.has_opens:
                        large.append(inode.ino)
            self.offer_directories(directory.ino, page.entries)
            if page.entries and not page.eof:
                found.append((directory, page.entries[-1].cookie))
        tree.left.extendleft(reversed(found))
        self._core.files.counters["scanned_pages"] += 1
        await self._readers.lease(large)
        await self._files.load_named(files)

    def _take_leaves(self, tree: Tree) -> list[m.Inode]:
        """Take the next directories if they need only a lease, under which the extension requests their few files."""
        leaves: list[m.Inode] = []
        if tree.has_opens and self._readers.has_cheap_misses:
            while tree.left and len(leaves) < LEASED_TOGETHER_MAX and self._is_leaf(*tree.left[0]):
                leaves.append(tree.left.popleft()[0])
        return leaves

    def _is_leaf(self, directory: m.Inode, cookie: int) -> bool:
        """The extension leaves a directory to Python if that knows all its names."""
        is_small = directory.size_bytes <= _LEAF_FILES and directory.nlink == _WITHOUT_SUBDIRECTORIES
        return is_small and not cookie and not self._core.cache.is_complete(directory.ino)

    def _take_listed(self, tree: Tree) -> list[tuple[m.Inode, m.Listing]]:
        """Take the next directories if all their entries are cached, as after a program's walk of the tree."""
        cache, taken, room = self._core.cache, list[tuple[m.Inode, m.Listing]](), self._step_entries(tree)
        while tree.left and room > 0:
            directory, cookie = tree.left[0]
            if cookie or (count := cache.count_in(directory.ino)) is None or count > SMALL_ENTRIES:
                break
            names = cache.names(directory.ino).items()
            entries = [m.DirEntry(0, name, inode) for name, ino in names if ino and (inode := cache.inode(ino))]
            if len(entries) < count:
                break
            taken.append((tree.left.popleft()[0], m.Listing(tuple(entries), eof=True)))
            room -= count + 1
        return taken

    def _step_entries(self, tree: Tree) -> int:
        """How many entries to request at a time. A read that arrives while the leader or this mount works on them has
        to wait, so they take about as long as one miss. Programs that queue up anyway gain more from fewer requests.
        Missing names are known only from a listing of one page."""
        is_alone = self._core.cache.requests_in_flight <= 1
        return _STEP_ENTRIES if tree.has_opens and is_alone else READDIR_ENTRIES_MAX

    async def _list_next(self, tree: Tree) -> list[tuple[m.Inode, m.Listing]]:
        metadata, (first, cookie), count = self._core.metadata, tree.left.popleft(), self._step_entries(tree)
        if cookie or first.size_bytes > SMALL_ENTRIES:
            if tree.has_opens and self._readers.missed(first.ino):
                await self._readers.lease((first.ino,))
            request = m.ReadDir(m.MOUNT_CREDENTIALS, first.ino, cookie, count)
            return [(first, await metadata.readdir(request))]
        some, room = [first], min(tree.paid_entries, _ENTRIES_TOGETHER, count) - first.size_bytes
        together_max = min(self._together_max, count // _DIRECTORY_ENTRIES)
        while tree.left and len(some) < together_max and room > 0:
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
        tree.refused += [one for one, page in zip(some, pages, strict=False) if page is None]
        return [(one, page) for one, page in zip(some, pages, strict=False) if page is not None]
