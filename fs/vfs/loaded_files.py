"""LoadedFiles: loads files into the native extension, for `fs/vfs/directory_loader.py`.

From then on the extension looks them up, opens and reads them without Python (fs/native/cache/loaded.h), and Python
keeps nothing of them. The leader recalls them as any other file. A file is unloaded in the step in which Python
invalidates or uses it (`fs/meta/invalidation.py`). The extension parses the replies. Python decodes only the files of
which it knows something, and those with holes, fragments or times before 1970.

When memory is short, directories that are in use stay: evicting the least recently used would leave a shuffled epoch
with no hits at all. A further file is loaded from the reply to its lookup, just for the open and the reads that follow.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple, Never

import msgspec
import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, FETCH_EXTENTS_MAX
from shoalfs.base.machine_memory import room_bytes
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Asking
from shoalfs.fs.native.interface import Loading, Part
from shoalfs.fs.native.miss_interface import Known, Miss
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs import packed_replies
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.named_files import NamedFile
from shoalfs.fs.vfs.packed_replies import PackedFiles
from shoalfs.fs.vfs.repeated_answers import RepeatedAnswers
from shoalfs.fs.vfs.scan_misses import ENTRIES_PER_MISS, Directory, Rounds
from shoalfs.mds import messages as m
from shoalfs.mds.messages.readers import ReaderFetch
from shoalfs.transport.rpc.connection import Reply

_IDLE_S: Final = 60.0  # a directory that was not used for so long, and for a round, may be unloaded
_BOUND_S: Final = 5.0  # the pause between two looks at the free memory
_DIRECTORY_FILES_MAX: Final = 1_500_000  # a recall unloads them in one step
_PASSING_MAX: Final = 512  # files that are loaded beyond the bound
_FETCHED: Final = msgspec.msgpack.Decoder(m.Fetched)


class _Names(NamedTuple):
    """The names of files to load. ``directories``: by the kernel's numbers."""

    packed: bytes
    directories: dict[int, InodeId]


class LoadedFiles:
    """Fetches files in bulk, and hands them to the extension.

    ``pack``: as :meth:`ReadEngine.pack`. ``bytes_max``: as :meth:`Budget.loaded_bytes`.
    """

    FIRST_MISSES: Final = 2
    PAGE_FILES: Final = 1_024
    MISS_FILES: Final = 256  # files that are prefetched for the cost of a miss that Python serves
    MISS_ENTRIES: Final = ENTRIES_PER_MISS  # the same for the entries of a tree
    NATIVE_MISS_FILES: Final = 64

    def __init__(
        self,
        core: Core,
        pending: PendingChanges,
        attributes: Attributes,
        native: Loading,
        pack: Callable[[Iterable[m.Extent], int, int], bytes],
        bytes_max: Callable[[int], int],
    ) -> None:
        self._core = core
        self._pending = pending
        self._access_times = attributes.access_times
        self._repeats = RepeatedAnswers(core.handles, attributes)
        self._native = native
        self._pack = pack
        self._bytes_max = bytes_max
        self._bound_bytes, self._bound_s = 0, -math.inf
        self._is_evicting = False
        self._rounds = Rounds()
        self._passing: list[InodeId] = []
        self._unnamed: deque[InodeId] = deque()
        self.all_opens = native.opened
        self.expect_opens = native.expect_opens
        native.share_known(self._known())

    def _known(self) -> Known:
        """The tables of Python's state that the extension reads.

        ``inodes`` has all those of which :meth:`_add` would learn anything from Python's state.
        """
        core, cache, handles = self._core, self._core.cache, self._core.handles
        unsent = () if self._access_times is None else self._access_times.unsent
        inodes = (cache.cached, cache.writes, handles.held, handles.registered, handles.unlinking, unsent)
        return Known(
            cache.directories.leases,
            cache.directories.invalidated,
            cache.all_names,
            core.pages.versions,
            (cache.complete, cache.writes, *self._pending.tables),
            (*inodes, *self._pending.tables, *core.files.tables, *core.releases.tables, *core.kernel.stale_tables),
        )

    def opens(self) -> int:
        """How many loaded files have been opened."""
        return self._native.loaded_counts()[1]

    def prefetch(self, parent: InodeId, name: bytes) -> bool:
        """Fetch the chunks of a small file that is about to be read. False: it is not loaded."""
        return self._native.prefetch_loaded(self._core.handles.node_of(parent), name)

    def offer_directory(self, parent: InodeId, name: bytes, ino: InodeId) -> None:
        """Offer a directory's name to the extension: small directories are looked up as often as their files."""
        if (directory := self._core.metadata.known(ino)) is not None:
            access_times = self._access_times
            self._repeats.name(parent, name, directory if access_times is None else access_times.shown(directory))

    # --- memory ------------------------------------------------------------------------------------------------------

    def is_full(self, share: float = 15 / 16) -> bool:
        """Whether the loaded files take more than this share of the bound.

        The rest is for files that programs name, and for pages that have been begun.
        """
        return self._native.loaded_bytes() > self._bound() * share

    def _is_crowded(self, directory: InodeId) -> bool:
        return self._native.loaded_in(self._core.handles.node_of(directory)) >= _DIRECTORY_FILES_MAX

    def _bound(self) -> int:
        """The bound falls when programs take the machine's memory."""
        if (now_s := trio.current_time()) > self._bound_s + _BOUND_S:
            free_bytes = room_bytes() + self._native.loaded_bytes()
            self._bound_bytes, self._bound_s = self._bytes_max(free_bytes), now_s
        return self._bound_bytes

    async def make_room(self, share: float = 15 / 16) -> bool:
        """Evict idle files. Returns whether the rest fits."""
        if not self._is_evicting:
            self._is_evicting = True
            try:
                # Far above the bound, programs need the memory.
                round_s = 0.0 if self.is_full(9 / 8) else trio.current_time() - self._rounds.last_began_s
                idle = self._native.idle_files(max(_IDLE_S, round_s), int(self._bound() * share))
                for _ in self._core.handles.invalidator.evict_in_steps(idle):
                    await trio.lowlevel.checkpoint()
            finally:
                self._is_evicting = False
        return not self.is_full(share)

    def make_room_for(self, missed: Sequence[Miss]) -> None:
        """Misses have loaded these. Beyond the bound they replace the earlier ones."""
        is_full = self.is_full()
        self._passing += [ino for directory, ino, _ in missed if is_full or self._is_crowded(directory)]
        if len(self._passing) > _PASSING_MAX:
            if self._access_times is not None:
                self._access_times.opened_natively()
            self._core.handles.invalidator.invalidate(self._passing[: -_PASSING_MAX // 2], (), Part.LOADED)
            del self._passing[: -_PASSING_MAX // 2]

    async def evict_idle(self) -> Never:
        while True:
            await trio.sleep(_IDLE_S)
            self._rounds.advance(self.opens(), self._native.loaded_bytes(), trio.current_time())
            await self.make_room(1)

    # --- loading -----------------------------------------------------------------------------------------------------

    def load_missed(self, directory: InodeId, name: bytes, inode: m.Inode, content: m.Content, in_tree: bool) -> bool:
        """Call this in the step that has cached the reply to the lookup. ``in_tree``: a job reads the directories
        beside this one, too. False: Python has to open the file."""
        core = self._core
        if not (in_tree or self.is_full() or core.metadata.readers.lease_of(directory)):
            return False
        if core.cache.inode(inode.ino) is None or not core.metadata.keeps_name(directory, name, inode.ino):
            return False
        self.make_room_for([(directory, inode.ino, len(content.data))])
        with core.cache.ask() as asking:
            item = m.Fetched(inode, len(content.data), content.extents, leased=True)
            return self._add(asking, directory, name, item, content.data)

    def offer_unnamed(self, inode: m.Inode, content: m.Content) -> bool:
        """As :meth:`load_missed`, in a shared directory: the extension opens and reads the file, but must not give its
        name to the kernel. Only the newest such files stay there."""
        core, ino = self._core, inode.ino
        if core.cache.inode(ino) is not inode or not core.session.ids.may_all_read(inode):
            return False
        if ino in core.pages.versions or core.files.find(ino) is not None or not self._is_current(Asking(), inode):
            return False  # Python knows what the kernel has of it
        if content.extents:
            if not self._native.offer_pieces(ino, inode.size_bytes, self._pack(content.extents, 0, inode.size_bytes)):
                return False
        elif len(content.data) != inode.size_bytes:
            return False
        if len(self._unnamed) >= _PASSING_MAX:
            core.handles.invalidator.opens(self._unnamed.popleft())
        self._unnamed.append(ino)
        return not core.handles.holders(ino) and core.handles.offer(
            ino, is_watched=bool(inode.watched_ns), keep=False, data=None if content.extents else content.data
        )

    async def load_named(self, files: Sequence[NamedFile]) -> None:
        """Load the files whose names are cached. Raises ShoalError."""
        leased = [one for one in files if self._core.metadata.keeps_name(one.directory, one.name, one.ino)]
        node_of = self._core.handles.node_of
        packed = msgspec.msgpack.encode([(node_of(one.directory), one.name, one.ino) for one in leased])
        names = _Names(packed, {node_of(one.directory): one.directory for one in leased})
        with self._core.cache.ask() as asking:
            await self._load(asking, names, [one.ino for one in leased])

    async def load_page(self, ino: InodeId, directory: Directory) -> bool:
        """Load the next page of a directory's files. Returns whether more pages follow. Raises ShoalError."""
        if self._is_crowded(ino):
            return False
        metadata, node = self._core.metadata, self._core.handles.node_of(ino)
        with self._core.cache.ask() as asking:
            request = m.ReadDir(m.MOUNT_CREDENTIALS, ino, directory.cookie, self.PAGE_FILES, metadata.session, True)
            page, payload = await metadata.read_in_session(m.READDIR, request)
            packed = bytes(packed_replies.names_of(page, payload))
            inos, listed, directory.cookie = self._native.not_loaded(packed, directory.lacks_data)
            if page.leased:
                await self._load(asking, _Names(packed, {node: ino}), inos)
        return bool(page.leased and listed and not page.eof)

    async def _load(self, asking: Asking, names: _Names, inos: list[InodeId]) -> None:
        """The names must have been leased since ``asking`` began."""
        metadata, counters, directories = self._core.metadata, self._core.files.counters, names.directories
        parent = min(directories) if len(directories) == 1 else 0
        while inos and await self.make_room(1):
            asked = tuple(inos[:FETCH_BATCH_MAX])
            reply = await self._from_reader(asking, directories.values(), asked)
            if reply is None:
                request = m.FetchFiles(metadata.session, asked, is_compact=True)
                reply = await metadata.read(packed_replies.FETCH_FILES, request)
            counters["scanned_requests"] += 1
            if asking.everything or not metadata.left_s():
                break
            recalled = asking.directories.union(directory for directory, _ in asking.names)
            left_out = asking.inodes if recalled.isdisjoint(directories.values()) else set(asked)
            self._core.handles.native.believe_until(self._core.session.leased_until)  # its timer may not have yet
            count, others = self._native.load_fetched(
                parent, names.packed, asked, left_out, bytes(reply.body.items), reply.payload
            )
            for node, name, packed, data in others:
                self._add(asking, directories[node], name, _FETCHED.decode(packed), data)
            counters["scanned_files"] += count
            counters["scanned_decoded"] += len(others)
            del inos[: max(1, count)]

    async def _from_reader(
        self, asking: Asking, directories: Collection[InodeId], inos: tuple[InodeId, ...]
    ) -> Reply[PackedFiles] | None:
        """Fetch the files from a reader.

        None: ask the leader. Files that the leases do not cover count as invalidated.
        """
        readers = self._core.metadata.readers
        held = [*map(readers.lease_of, directories)]
        if not all(held):
            return None
        leases = set(filter(None, held))
        request = ReaderFetch(max(lease.index for lease in leases), inos)
        reply = await self._core.session.readers.call(packed_replies.READER_FETCH, request)
        if reply is None or held != [*map(readers.lease_of, directories)]:
            return None
        for lease in leases:
            asking.inodes.update(readers.not_covered(lease, inos))
        return reply

    def _is_busy(self, asking: Asking, ino: InodeId) -> bool:
        """Whether the inode has changed since the request, or an open needs Python."""
        core, handles = self._core, self._core.handles
        if ino in asking.inodes or ino in handles.registered or ino in handles.unlinking or ino in core.releases:
            return True
        return ino in self._pending or self._pending.has_changed(ino) or core.kernel.is_forgetting(ino)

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
        return not handles.is_held(ino)

    def _add(self, asking: Asking, directory: InodeId, name: bytes, item: m.Fetched, data: bytes) -> bool:
        inode, extents = item.inode, item.extents
        if not (item.leased and inode and asking.may_learn_name(directory, name) and self._is_current(asking, inode)):
            return False
        if inode.is_sealed and len(extents) > FETCH_EXTENTS_MAX:
            return False  # `fs/fuse/image_memory.py` has to see the first read of an image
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
