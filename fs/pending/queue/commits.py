"""Commits: decides which uncommitted changes a request must follow, and waits until they are committed.

It also hands out inode numbers, because an old number has to be committed before a new range is reserved.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any, Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import INODE_RANGE_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN, Name
from shoalfs.fs.meta.op_effects import names_of
from shoalfs.fs.pending.queue.file_record import FileRecord, content_of
from shoalfs.fs.pending.queue.losses import Handle
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.commits")

_ALL_NUMBERS: Final = 1 << 64
_INODE_FIELDS: Final = ("ino", "source", "parent", "new_parent")
_CHANGES_DIRECTORY: Final = m.SetAttr | m.SetXattr | m.RemoveXattr
"""Requests that affect who may create files in a directory, or with which attributes."""
_WALKING: Final = m.Lookup | m.GetAttr | m.GetXattr | m.Access | m.StatFs
"""Requests that read at most one name of a directory."""


def _listed_by(request: object) -> tuple[InodeId, ...]:
    if type(request) is m.ReadDirMany:
        return request.inos
    return (request.ino,) if type(request) is m.ReadDir else ()


class Commits:
    """Waits, before a request or an fsync, for the uncommitted changes that must come first.

    ``retire_numbers`` and ``before_reading``: as in :class:`NativeCreates`.
    """

    def __init__(
        self,
        core: Core,
        sender: QueueSender,
        retire_numbers: Callable[[int], None],
        before_reading: Callable[[Iterable[InodeId | None] | None], None],
    ) -> None:
        self._before_reading = before_reading
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._sender = sender
        self._queue = sender.queue
        self._new_files = sender.queue.files
        self._retire_numbers = retire_numbers
        self._reserving = trio.Lock()

    async def settle(self, request: Any) -> None:
        """Commit all steps and pending files that matter to the request. Raises ShoalError."""
        if type(request) is m.Release:
            await self._session.locks.publish()
        self._before_reading(None if isinstance(request, m.Rename) else self._read_by(request))
        if self._queue.steps and (last := self._last_step_for(request)):
            await self._sender.wait_committed(last, partial(self._may_pass, request))
        if self._queue.claimed and (last := self._last_claimed_for(request)):
            await self._sender.wait_committed(last)
        if type(request) is m.GetAttr and self._metadata.shared.is_size_unsure(request):
            await self._sender.wait_reply()
        if self._new_files and (files := dict.fromkeys(self._files_for(request))):
            await self._sender.create(files)

    def _last_step_for(self, request: Any) -> int:
        """The commit of a close may read the file's extents, and the steps behind it wait for that commit. They change
        no bytes, so no such read waits for them."""
        last = self._queue.last_step_on(self._read_by(request))
        if not last or type(request) is not m.GetExtents:
            return last
        before = 0
        for entry in self._queue.entries:
            if isinstance(entry, FileRecord) and entry.ino == request.ino and not entry.is_pending:
                return before
            if request.ino in entry.inodes:
                before = entry.number
        return last

    def _last_claimed_for(self, request: Any) -> int:
        """Return the number of the last step on a claimed name that matters to the request, or 0."""
        last = self._queue.last_claimed
        whole = () if isinstance(request, _WALKING) else (*_listed_by(request), getattr(request, "ino", InodeId(0)))
        return max((*(last(*name) for name in names_of(request)), *map(last, whole)), default=0)

    def own_entries(self, directory: InodeId) -> int | None:
        """See :class:`~shoalfs.fs.meta.metadata_cache.Listener`."""
        if not self._queue.has_claimed_in(directory):
            return 0
        return None if self._sender.is_in_flight else self._queue.claimed_entries(directory)

    def _may_pass(self, request: Any) -> bool:
        """Whether the queue is stuck, and the request only walks through directories in which it has other names."""
        if not (isinstance(request, _WALKING) and self._cache.is_stuck()):
            return False
        asked = (request.parent, request.name) if isinstance(request, m.Lookup) else None
        for ino in filter(None, self._read_by(request)):
            if ino in self._queue:
                names = self._queue.names_in(ino)
                if not names or any((ino, name) == asked for name in names):
                    return False
        return True

    def _files_for(self, request: Any) -> Iterator[InodeId]:
        """The pending files that matter to the request."""
        for ino in (getattr(request, "ino", None), getattr(request, "source", None)):
            if ino is not None and ino in self._new_files:
                yield ino
            elif ino is not None and isinstance(request, _CHANGES_DIRECTORY):
                yield from self._queue.files.made_in(ino)
        for directory in _listed_by(request):
            yield from self._queue.files.made_in(directory)
        names = list(names_of(request))
        yield from filter(None, map(self._queue.files.named.get, names))
        if isinstance(request, m.Rmdir | m.Rename):  # the last name may be that of a directory, which has to be empty
            removed = self._cache.name(*names[-1])
            if removed is UNKNOWN:
                yield from self._new_files
            elif isinstance(removed, int):
                yield from self._queue.files.made_in(InodeId(removed))

    def _read_by(self, request: Any) -> Collection[InodeId | None]:
        """The inodes whose state at the leader matters to the request."""
        if isinstance(request, m.Lookup) and isinstance(ino := self._cache.name(request.parent, request.name), int):
            return (InodeId(ino),)  # a step that made the name lead there has changed that inode
        if isinstance(request, m.LookupMany):
            return {directory for directory, _ in request.items}
        return {*(getattr(request, field, None) for field in _INODE_FIELDS), *getattr(request, "inos", ())}

    async def commit_queue(self) -> None:
        """Wait for all closes and steps so far, as :meth:`QueueSender.wait_committed` does."""
        last = self._queue.end()
        if self._queue.entries:
            await self._sender.wait_committed(last)

    async def commit_steps(self) -> None:
        """Wait for all complete steps so far, but not for closes behind them. Raises ShoalError."""
        if last := self._queue.last_step_on(self._queue.inodes):
            await self._sender.until(lambda: not self._queue.has_up_to(last), last)

    async def sync(self, handle: Handle, ino: InodeId) -> None:
        """The part of fsync(2) that concerns names: all earlier steps and closed files are on disk, or it fails."""
        await self.commit_queue()
        self._sender.losses.report(handle, ino)

    async def wait_room(self) -> None:
        """Wait until the queue takes another step. Raises ShoalError."""
        await self._sender.until(lambda: self._queue.room > 0, self._queue.last)

    async def few_files(self) -> None:
        """Wait while the queue has many files among its steps. Raises ShoalError."""
        if self._queue.has_many_files:
            await self._sender.until(lambda: not self._queue.has_many_files, self._queue.last)

    async def commit_with_bytes(self, request: m.CommitInline | m.CommitExtents) -> m.Committed | m.Progress | None:
        """Commit a pending file together with the first bytes that are committed to it. None: that is not possible.
        Raises ShoalError."""
        if isinstance(request, m.CommitExtents) and self._cache.has_quotas and not request.is_promised:
            return None  # a CREATE may exceed a quota, and this caller can still be refused
        held = content_of(request)
        created = None if held is None else await self._sender.create_with(request.ino, held)
        if created is None:
            return None
        if isinstance(request, m.CommitInline):
            return m.Committed(created.inode, request.patches[0].offset_bytes, previous_data_version=1)
        return m.Progress(created.inode, request.extents[0].offset_bytes, previous_data_version=1)

    async def commit_all_in(self, ino: InodeId) -> bool:
        """Commit every step that has changed the inode before this call, and every file that was created in it. Returns
        whether that succeeded."""
        try:
            made = self._new_files.made_in(ino)
            # failpoint: recall_waits_for_claims
            last_claimed = self._queue.last_claimed(ino)
            await self._sender.wait_committed(max(self._queue.last_step_on((ino,)), last_claimed))
            await self.commit_these(made)
        except ShoalError as error:
            log.warning("cannot commit pending changes of inode %d: %s", ino, error)
            return False
        except Exception as error:
            errno_of("committing pending changes", f"inode {ino}", error)
            return False
        return True

    async def commit_claimed(self, name: Name) -> None:
        """Commit all that relies on a claim that has ended. Raises ShoalError."""
        await self._sender.wait_committed(self._queue.last_claimed(*name))
        await self.commit_these(filter(None, [self._new_files.named.get(name)]))

    async def commit_these(self, inos: Iterable[InodeId]) -> None:
        """As :meth:`QueueSender.create`."""
        if some := dict.fromkeys(inos):
            await self._sender.create(some)

    # --- inode numbers ------------------------------------------------------------------------------------------------

    async def prepare(self) -> bool:
        """Make sure that :meth:`number` has an inode number. The leader takes only those of the last two ranges, so all
        that has an older one is committed first. False: its store is full, so it has to decide. Raises ShoalError."""
        if self._session.room.is_store_full:
            return False
        while not self._session.has_inode_numbers:
            async with self._reserving:
                if not self._session.has_inode_numbers:
                    end = self._session.inode_range  # 0: all that is here is of a previous process
                    await self._commit_below(end - INODE_RANGE_MAX if end else _ALL_NUMBERS)
                    await self._session.reserve_inodes()
        return True

    async def _commit_below(self, first: int) -> None:
        """Commit all that has a lower inode number. Pending files come first: one may become a complete step."""
        # failpoint: retire_inode_numbers
        self._retire_numbers(first)
        await self.commit_these(ino for ino in self._new_files if ino < first)
        if self._queue.needs_number_below(first):
            await self.commit_queue()

    def has_new_number(self, ino: InodeId) -> bool:
        """Whether the number is of the newest range, which the leader takes for a step that is made now."""
        return 0 < self._session.inode_range - ino <= INODE_RANGE_MAX

    def number(self) -> InodeId:
        """A number for a new inode. Call :meth:`prepare` first, and do not wait in between."""
        first, count = self._session.take_inode_numbers(1)
        assert count == 1
        return InodeId(first)
