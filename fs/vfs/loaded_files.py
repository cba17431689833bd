"""LoadedFiles: loads files into the native extension, for `fs/vfs/directory_loader.py`.

From then on the extension looks them up, opens and reads them without Python (fs/native/cache/loaded.h), and Python
keeps nothing of them. The leader keeps one bit for the lease on each (`mds/leases/compact_leases.py`), and recalls it
as any other. A file is unloaded in the step in which Python invalidates or uses it (`fs/meta/invalidation.py`).
The extension parses the replies. Python decodes only the files of which it knows something, those for which a lookup
waits, and those with holes, fragments or times before 1970.

When memory is short, directories that are in use stay: evicting the least recently used would leave a shuffled epoch
with no hits at all. A further file is loaded from the reply to its lookup, just for the open and the reads that follow.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, Never

import msgspec
import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX
from shoalfs.base.machine_memory import room_bytes
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Asking
from shoalfs.fs.native.interface import Loading, Part
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs import packed_replies
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.named_files import NamedFile
from shoalfs.fs.vfs.packed_replies import Files
from shoalfs.fs.vfs.repeated_answers import RepeatedAnswers
from shoalfs.fs.vfs.scan_misses import PAGE_FILES, Directory, Rounds
from shoalfs.mds import messages as m

Waiting = dict[bytes, trio.Event]
"""Lookups that wait for their directory, by name."""

_IDLE_S: Final = 60.0  # a directory that was not used for so long, and for a round, may be unloaded
_BOUND_S: Final = 5.0  # between two looks at the free memory
_DIRECTORY_FILES_MAX: Final = 1_500_000  # a recall unloads them in one step
_PASSING_MAX: Final = 512  # files that are loaded beyond the bound
_FETCHED: Final = msgspec.msgpack.Decoder(m.Fetched)
_NAMES: Final = msgspec.msgpack.Decoder(list[tuple[int, bytes, InodeId]])


class _Names(NamedTuple):
    """Of files to load. ``directories``: by the kernel's numbers. ``batch``: how many files one request may name."""

    packed: bytes
    directories: dict[int, InodeId]
    waiting: Waiting
    batch: int = FETCH_BATCH_MAX


class LoadedFiles:
    """``pack``: as :meth:`ReadEngine.pack`. ``bytes_max``: as :meth:`Budget.loaded_bytes`.
    ``admit``: where the kernel reports no opens, decides in their place whether a file may be loaded."""

    FIRST_MISSES: Final = 2

    def __init__(
        self,
        core: Core,
        pending: PendingChanges,
        attributes: Attributes,
        native: Loading,
        pack: Callable[[Iterable[m.Extent], int, int], bytes],
        bytes_max: Callable[[int], int],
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
        self._bound_bytes, self._bound_s = 0, -math.inf
        self._is_evicting = False
        self._rounds = Rounds()
        self._passing: list[InodeId] = []

    def opens(self) -> int:
        """How many loaded files have been opened."""
        return self._native.loaded_counts()[1]

    def prefetch(self, parent: InodeId, name: bytes) -> bool:
        """Fetch the chunks of a small file that is about to be read. False: it is not loaded."""
        return self._native.prefetch_loaded(self._core.handles.node_of(parent), name)

    def offer_directory(self, parent: InodeId, name: bytes, ino: InodeId) -> None:
        """In a tree of small directories their lookups are as many as those of the files."""
        if (directory := self._core.metadata.known(ino)) is not None:
            access_times = self._access_times
            self._repeats.name(parent, name, directory if access_times is None else access_times.shown(directory))

    # --- memory ------------------------------------------------------------------------------------------------------

    def is_full(self, share: float = 15 / 16) -> bool:
        """``share``: of the bound. The rest is for files that programs name, and for pages that have been begun."""
        return self._native.loaded_bytes() > self._bound() * share

    def _bound(self) -> int:
        """It falls when programs take the machine's memory."""
        if (now_s := trio.current_time()) > self._bound_s + _BOUND_S:
            # Without opens, Python takes over each file that the kernel knows when the leases end.
            free_bytes = 0 if self._admit else room_bytes() + self._native.loaded_bytes()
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

    async def evict_idle(self) -> Never:
        while True:
            await trio.sleep(_IDLE_S)
            self._rounds.advance(self.opens(), self._native.loaded_bytes(), trio.current_time())
            await self.make_room(1)

    # --- loading -----------------------------------------------------------------------------------------------------

    def load_briefly(self, directory: InodeId, name: bytes, inode: m.Inode, content: m.Content) -> bool:
        """Call this in the step that has cached the reply to the lookup. False: Python has to open the file."""
        core = self._core
        if (
            self._admit
            or core.cache.inode(inode.ino) is None
            or not core.metadata.keeps_name(directory, name, inode.ino)
        ):
            return False
        if len(self._passing) >= _PASSING_MAX:
            core.handles.invalidator.invalidate(self._passing[: _PASSING_MAX // 2], (), Part.LOADED)
            del self._passing[: _PASSING_MAX // 2]
        self._passing.append(inode.ino)
        with core.cache.asking() as asking:
            item = m.Fetched(inode, len(content.data), content.extents, leased=True)
            return self._add(asking, directory, name, item, content.data, is_awaited=False)

    async def load_named(self, files: Sequence[NamedFile]) -> None:
        """Those whose names are cached. Raises ShoalError."""
        leased = [one for one in files if self._core.metadata.keeps_name(one.directory, one.name, one.ino)]
        node_of = self._core.handles.node_of
        packed = msgspec.msgpack.encode([(node_of(one.directory), one.name, one.ino) for one in leased])
        names = _Names(packed, {node_of(one.directory): one.directory for one in leased}, {})
        with self._core.cache.asking() as asking:
            await self._load(asking, names, [one.ino for one in leased])

    async def load_page(self, ino: InodeId, directory: Directory, waiting: Waiting) -> bool:
        """Returns whether more pages follow. Raises ShoalError."""
        metadata, directories = self._core.metadata, {self._core.handles.node_of(ino): ino}
        with self._core.cache.asking() as asking:
            request = m.ReadDir(m.MOUNT_CREDENTIALS, ino, directory.cookie, PAGE_FILES, metadata.session, True)
            request = msgspec.structs.replace(request, with_files=not directory.has_pass)
            page, payload = await metadata.read(m.READDIR, request)
            packed = bytes(packed_replies.names_of(page, payload))
            inos, listed, cookie = self._native.not_loaded(packed, directory.lacks_data)
            if page.leased:
                names = _Names(packed, directories, waiting, max(FETCH_BATCH_MAX, page.fetch_max))
                first = packed_replies.files_of(page, payload) if len(inos) == listed else None
                directory.added += await self._load(asking, names, inos, first)
        directory.listed += listed
        directory.cookie = cookie
        return bool(page.leased and listed and not page.eof) and directory.listed < _DIRECTORY_FILES_MAX

    async def _load(self, asking: Asking, names: _Names, inos: list[InodeId], first: Files | None = None) -> int:
        """The names must have been leased since ``asking`` began. ``first`` replaces the first request. Returns how
        many files were added."""
        metadata, counters, added = self._core.metadata, self._core.files.counters, 0
        directories, waiting = names.directories, names.waiting
        parent = min(directories) if len(directories) == 1 else 0
        while inos and await self.make_room(1):
            request = m.FetchFiles(metadata.session, tuple(inos[: names.batch]), is_compact=True, may_relay=True)
            (fetched, payload), first = await self._fetch(request, first), None
            counters["scanned_requests"] += 1
            if asking.everything or not metadata.left_s():
                break
            self._core.handles.native.believe_until(self._core.session.leased_until)  # its timer may not have yet
            recalled = asking.directories.union(directory for directory, _ in asking.names)
            are_names_current = recalled.isdisjoint(directories.values())
            answered = request.inos[: packed_replies.count_of(fetched)]
            left_out = {ino for ino in answered if not (are_names_current and self._is_unknown(asking, ino))}
            if waiting:
                left_out.update(ino for _, name, ino in _NAMES.decode(names.packed) if name in waiting)
            count, others = self._native.load_fetched(
                parent, names.packed, request.inos, left_out, bytes(fetched.items), payload
            )
            added += count - len(others)
            for node, name, packed, data in others:
                item = _FETCHED.decode(packed)
                if (came := waiting.pop(name, None)) is not None:
                    came.set()
                added += self._add(asking, directories[node], name, item, data, is_awaited=came is not None)
            counters["scanned_files"] += count
            counters["scanned_decoded"] += len(others)
            del inos[: max(1, count)]
        return added

    async def _fetch(self, request: m.FetchFiles, known: Files | None) -> Files:
        fetched, payload = known or await self._core.metadata.read(packed_replies.FETCH_FILES, request)
        if not fetched.relayed:
            return fetched, payload
        if (data := await self._core.session.relays.read(fetched.relayed)) is not None:
            return fetched, memoryview(data)
        direct = msgspec.structs.replace(request, may_relay=False)
        return await self._core.metadata.read(packed_replies.FETCH_FILES, direct)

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

    def _add(
        self, asking: Asking, directory: InodeId, name: bytes, item: m.Fetched, data: bytes, *, is_awaited: bool
    ) -> bool:
        inode, extents = item.inode, item.extents
        if not (item.leased and inode and asking.may_learn_name(directory, name) and self._is_current(asking, inode)):
            return False
        if is_awaited:  # Python answers that lookup
            self._core.cache.learn_name(asking, directory, name, inode.ino)
            self._core.cache.learn_inode(asking, inode)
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
