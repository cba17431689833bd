"""Invalidation: ends the copies of names and attributes (docs/internals/native.md has the table of them).

The order is that in which they are filled: Python's lease cache and the native extension's records in one step, and
then the kernel. :class:`LeaseCache` reports each of its changes to the :class:`Invalidator`, so a record never outlasts
its entry there.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import batched
from typing import Final, Protocol

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.meta.lease_table import LeaseCache, Name
from shoalfs.fs.meta.replies_in_flight import Overtaken, RepliesInFlight
from shoalfs.fs.native.interface import Part, Tables
from shoalfs.mds.messages import WHOLE_FILE, Inode, Invalidate

Names = Sequence[tuple[InodeId, bytes | None]]
"""Each with its directory. None: all names in it."""

_CONTENTS: Final = Part.ATTRIBUTES | Part.EXTENTS
_EVICTED_AT_ONCE: Final = 1_024  # while it invalidates more, the extension answers nothing


class _Handles(Protocol):
    """What this module needs of :class:`OpenHandles`."""

    native: Tables
    invalidator: Invalidator

    @property
    def node_of(self) -> Callable[[InodeId], int]: ...

    def add_native_opens(self, ino: InodeId, count: int) -> None: ...

    @property
    def held(self) -> Collection[InodeId]: ...

    def has_waiting_write(self, ino: InodeId) -> bool: ...

    def until_write_waits(self, inos: set[InodeId]) -> AbstractContextManager[None]: ...


class Invalidator:
    """Ends the native extension's copies. A loaded file ends as a whole with any of its parts, or with its name. When a
    method returns, all replies from those copies are written, and ``handles`` counts the opens that they counted."""

    def __init__(self, handles: _Handles) -> None:
        self._handles = handles

    def invalidate(self, inodes: Sequence[InodeId] | None, names: Names | None = (), parts: Part = Part.ALL) -> None:
        """As :meth:`Records.invalidate`, of which this is the only caller."""
        handles, node_of = self._handles, self._handles.node_of
        nodes: Sequence[int] | None = inodes
        entries: Sequence[tuple[int, bytes | None]] | None = names
        if node_of is not int:
            nodes = None if inodes is None else [node_of(ino) for ino in inodes]
            entries = None if names is None else [(node_of(directory), name) for directory, name in names]
        for node, count in handles.native.invalidate(nodes, entries, parts):
            handles.add_native_opens(InodeId(node), count)

    def opens(self, *inodes: InodeId) -> None:
        """Python needs to know how often the files are open, or has to see their next open."""
        self.invalidate(inodes, (), Part.OPENS)

    def attributes(self, ino: InodeId) -> None:
        """This mount is about to show other attributes, under the same lease."""
        self.invalidate((ino,), (), Part.ATTRIBUTES)

    def contents(self, ino: InodeId) -> None:
        """Python has to see the reads of the file, and to decide whether the kernel may cache its attributes."""
        self.invalidate((ino,), (), _CONTENTS)

    def evict_names(self, directory: InodeId) -> None:
        """The lease cache no longer has the names. Their lease goes on, so loaded files stay."""
        self.invalidate((), ((directory, None),), Part.ATTRIBUTES)

    def reduce_names(self, directory: InodeId) -> None:
        """End the names of the directory, except for those that exist and are under its lease."""
        self.invalidate((), ((directory, None),), Part.SPARING)

    def evict_loaded(self, packed: bytearray) -> None:
        """Evict loaded files in one go. ``packed`` comes from ``idle_files`` or ``unread_files`` of the extension."""
        for _ in self.evict_in_steps(packed):
            pass

    def evict_in_steps(self, packed: bytearray) -> Iterator[None]:
        """The same, for a caller that lets other tasks run in between: there may be millions."""
        nodes = memoryview(packed).cast("Q")
        for some in batched(nodes, _EVICTED_AT_ONCE, strict=False):
            self.invalidate([*map(InodeId, some)], (), Part.LOADED)
            yield


class Recalls:
    """Ends all copies, the kernel's included. ``on_open_file``: :meth:`ChangingFiles.recalled`. ``before`` and
    ``check``: see :class:`CacheCalls`. The results are for :meth:`RepliesInFlight.wait`."""

    def __init__(
        self,
        cache: LeaseCache,
        handles: _Handles,
        kernel: Kernel,
        replies: RepliesInFlight,
        on_open_file: Callable[[InodeId, Inode | None], None],
        before: Callable[[], None],
        check: Callable[[Invalidate | None], None],
    ) -> None:
        self._before = before
        self._check = check
        self._cache = cache
        self._handles = handles
        self._kernel = kernel
        self._replies = replies
        self._on_open_file = on_open_file

    async def recall(self, request: Invalidate, kept: Collection[InodeId] = ()) -> list[Overtaken]:
        """End what another client is about to change. In the directories of ``kept``, the names that exist stay."""
        self._before()
        cache, shared = self._cache, self._cache.shared.leased
        before = {ino: cache.inode(ino) for ino in request.inodes}
        # The kernel has no names of a shared directory but those of a reduced lease, and none of them is a missing one.
        reduced = {one for one in kept if one in cache.reduced or one in cache.all_names or one not in shared}
        directories = {directory for directory, name in request.names if name != WHOLE_FILE}
        directories.update(one for one in request.directories if not (one in reduced and one in cache.reduced))
        directories = {one for one in directories if one not in shared or one in cache.reduced or one in reduced}
        cache.shared.recalled(request.directories)
        for directory in reduced:
            cache.reduce(directory)
        if reduced:
            request = replace(request, directories=tuple(one for one in request.directories if one not in reduced))
        cache.drop(request.names, request.inodes, request.directories)
        self._check(request)
        held = [ino for ino in before if ino in self._handles.held]
        for ino in held:
            self._on_open_file(ino, before[ino])
        overtaken = self._replies.invalidate(request.inodes, directories)
        # A write that waits for the leader has pages locked, and may need an acknowledgement like this one. The kernel
        # locks them before it sends the write.
        unlocked = {ino for ino in held if not self._handles.has_waiting_write(ino)}
        while unlocked:
            with self._handles.until_write_waits(unlocked):
                await self._kernel.wait_for_recalled_pages([*unlocked])
                break
        return overtaken

    def drop_all(self) -> list[Overtaken]:
        """The leases have ended, or may have."""
        before = {ino: self._cache.inode(ino) for ino in self._cache.inodes()}
        self._cache.drop_all()
        self._check(None)
        for ino in tuple(self._handles.held):
            self._on_open_file(ino, before.get(ino))
        return self._replies.invalidate([*before, *map(InodeId, self._handles.native.take_shown())], None)

    def drop(self, names: Collection[Name], inodes: Collection[InodeId], *, keeps_kernel_names: bool) -> None:
        """A request of this mount may have changed these."""
        self._cache.drop(names, inodes)
        self._replies.invalidate(inodes, () if keeps_kernel_names else {directory for directory, _ in names})

    def drop_answers(self) -> None:
        """Names that this mount has shown may be wrong, although the lease cache is right."""
        self._handles.invalidator.invalidate(None, None, Part.ATTRIBUTES)
        self._replies.invalidate((), None)
