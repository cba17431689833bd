"""DirtyFile: tracks the uncommitted bytes of one file: their memory, their lock, and what a failure does to them.

The main rule: written bytes leave memory only when the commit that links them has succeeded, or when it is certain that
none may (`lose`). Each file has at most one commit or change of size at a time, under ``_lock``; reads and writes
continue meanwhile.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Self
from weakref import ref

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import NO_SESSION, ChunkId, SessionId
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.chunks.chunk_reader import ChunkReader
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.chunks.refused_chunks import RefusedChunks
from shoalfs.fs.data.chunk_growth import ChunkGrowth
from shoalfs.fs.data.commit_lock import CommitLock, Fault, HeldUp, concerns_one_file
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.committer import Committer
from shoalfs.fs.data.dirty_ranges import DirtyRanges
from shoalfs.fs.data.dirty_throttle import DirtyThrottle, Share
from shoalfs.fs.data.extent_fetcher import GONE, ExtentFetcher
from shoalfs.fs.data.file_view import FileView
from shoalfs.fs.data.kept_writes import KeptWrites
from shoalfs.fs.data.merging.merger import Merger
from shoalfs.fs.data.pending_writes import Backlog, Unit
from shoalfs.fs.data.reservation import Reservation
from shoalfs.mds.messages import (
    Inode,
)
from shoalfs.transport.waiting import Lock

log = logging.getLogger("shoal.fs.file_data")


@dataclass(frozen=True, slots=True)
class FileServices[F]:
    """What the files of one mount share. Callbacks: ``wrote`` after each write; ``cleaned`` when a file has no dirty
    bytes left; ``inline_kept`` with the change in bytes held of small files; ``read_ahead`` as
    :meth:`Readahead.note`; ``merge`` with a range that may have many small extents; ``watch_tail``
    before and after inline extents are committed, False if too many files have some; ``discard`` with chunks that no
    commit will link."""

    metadata: Metadata
    writer: ChunkWriter
    reader: ChunkReader
    budget: DirtyThrottle
    reservation: Reservation
    growth: ChunkGrowth
    counters: Counter[str]
    wrote: Callable[[F], None]
    cleaned: Callable[[F], None]
    inline_kept: Callable[[int], None]
    read_ahead: Callable[[F, int, int, int, int], None]
    merge: Callable[[F, int, int], None]
    watch_tail: Callable[[F], bool]
    discard: Callable[[Iterable[ChunkId]], None]
    lost: Callable[[F], None]  # is called when writes that have returned are lost


def _watch_tail[F](services: FileServices[F], weak: ref[F]) -> bool:
    """Have a file's tail watched, if the file still exists.

    With a strong reference, a file that is gone would stay in memory until the next full garbage collection.
    """
    return (file := weak()) is not None and services.watch_tail(file)


class DirtyFile(FileView):
    """Adds bytes to a file's layers, moves them and drops them. It starts no commit.

    **Refused.** A file without free space for its bytes (ENOSPC and the like), or with a fault, accepts no more until a
    commit succeeds. Other writers do not wait for the memory that it uses. Its bytes are kept until the last writer has
    got the error (:meth:`give_up`).

    **Faults.** Any other exception becomes PosixError(EIO), and is treated like ENOSPC. If it interrupts the tracking
    of written bytes, none of them is ever committed: this file is lost, as when the session ends, but no other
    (:meth:`break_off`).
    """

    def __init__(self, services: FileServices[Self], inode: Inode) -> None:
        contents, backlog = CommittedState(inode, kept=services.inline_kept), Backlog()
        self._fetcher = ExtentFetcher(services.metadata, contents)
        watch = partial(_watch_tail, services, ref(self))
        self.merger = Merger(services.metadata, services.writer, contents, self._fetcher, watch)
        refused = RefusedChunks(services.discard)
        committer = Committer(
            services.metadata,
            services.writer,
            contents,
            backlog,
            self._fetcher,
            self.merger,
            refused,
            services.reservation,
        )
        super().__init__(contents, backlog, committer)
        self.opener = self._committer.opener
        self.room = services.writer.room
        self.wait_streamed = committer.wait_streamed
        self._services: FileServices[Any] = services
        self._lock = Lock()
        self._closes = 0  # the closes that have the lock together, until their commits
        self.kept = KeptWrites()
        self.dropped: PosixError | None = None  # a new error whenever bytes that were not kept are dropped
        self._written_in = NO_SESSION  # the session under which the file became dirty
        self._share = Share(services.budget)  # Invariant: it has ``cost_bytes`` when a method here returns
        self._room_bytes = services.budget.bytes_max  # the room for the uncommitted bytes of all files
        self._lost: ShoalError | None = None  # once set, all calls fail with EIO or ESTALE, until the file is closed
        self._refused: ShoalError | None = None  # Invariant: None if nothing is dirty
        self._is_refusal_reported = False  # a close has returned the error, so the bytes may be dropped

    # --- uncommitted bytes -------------------------------------------------------------------------------------------

    def _put(
        self, offset_bytes: int, data: Buffer, written_ns: int, *, is_given: bool = False, is_kept: bool = True
    ) -> None:
        """Add bytes to the dirty ranges. A fault in doing so loses the file (:meth:`break_off`)."""
        try:
            self._dirty.write(offset_bytes, data, is_given=is_given)
            if self._hole.cost_bytes:
                self._hole.fill(self._dirty.end_bytes)
            self._wrote(written_ns, is_kept=is_kept)
        except Exception as error:
            raise self.break_off(error) from error

    def _wrote(self, written_ns: int, *, is_kept: bool = True) -> None:
        """Account for a write, and tell write-back that the file is dirty."""
        if was_clean := not self._share.cost_bytes:
            self._written_in = self._services.metadata.session
        if is_kept:
            self.kept.add()
        self._times.wrote(written_ns, self._contents.inode, was_clean=was_clean)
        self.recharge()
        self._services.wrote(self)

    def _take(self, taken: Callable[[], list[Unit]]) -> list[Unit]:
        """Move dirty bytes to the backlog. Raises PosixError(EIO)."""
        try:
            units = taken()
            for unit in units:
                self.backlog.add(unit)
            self.recharge()
        except Exception as error:
            raise self.break_off(error) from error
        return units

    def _cut(self, size_bytes: int) -> None:
        try:
            self._appends.clear()
            self._hole.clear()
            self._dirty.truncate(size_bytes)
            self.backlog.truncate(size_bytes)
        except Exception as error:
            raise self.break_off(error) from error

    def discard(self) -> None:
        """Drop uncommitted bytes that no program can read again, as when the file is unlinked and closed."""
        self.merger.tail.clear()
        self._drop_uncommitted()

    def _drop_uncommitted(self, *, is_stepped: bool = False) -> None:
        self._contents.mixed |= not is_stepped and self.is_dirty  # the kernel has pages that were never committed
        self._committer.truncation = None
        self._appends.clear()
        if self._hole.cost_bytes:
            self._hole.clear()
        if self._dirty.cost_bytes:
            self._dirty.truncate(0)
        if self.backlog and not self._closes:
            self._services.writer.discards.add_units(self.backlog.units)
        self.backlog.drop(self.backlog.units)
        self.recharge()

    def recharge(self) -> None:
        """Report to the budget what this file holds now."""
        cost = self.cost_bytes
        if not cost:
            self._refused, self._is_refusal_reported = None, False
            self.kept.ended(self.kept.count)
            self._committer.refused.clear()
            if self._share.cost_bytes:
                self._services.cleaned(self)
        is_kept = cost and self._refused is None and self.kept
        can_drain = is_kept and self._services.writer.can_store(self._contents.inode.pool)
        self._share.set(cost, self.backlog.streamed_bytes, aside=not can_drain)

    # --- the lock ----------------------------------------------------------------------------------------------------

    def _exclusive(self, session: SessionId = NO_SESSION, *, is_of_close: bool = False) -> CommitLock:
        """A context with exclusive access to the committed file: for one call that began under ``session``, or else for
        a commit of written bytes, whose failure concerns all handles. ``is_of_close``: that has the lock already."""
        committer = self._committer

        def begin() -> None:
            committer.session, committer.is_promised = session or self._written_in, not session and bool(self.kept)
            self._times.before_commit_ns = self._times.last_ns

        def failed(error: ShoalError) -> None:
            self._failed_under_lock(committer.session, error, of_all=not session)

        lock = Lock() if is_of_close else self._lock
        closes = partial(self._services.metadata.wait_closed, self.ino)
        return CommitLock(lock, self._raise_if_lost, begin, failed, self._fault, self.recharge, closes)

    def _failed_under_lock(self, session: SessionId, error: ShoalError, *, of_all: bool) -> None:
        """Handle a failure under the lock. ``of_all``: it was a commit of written bytes, and concerns all handles."""
        if isinstance(error, SessionGone) and self._written_in > session:
            return  # the bytes that are here now are of a later session
        if of_all:
            self._note_failure(error)
            if isinstance(error, PosixError) and error.errno in GONE:  # its bytes can never be committed
                self.lose(error)
                self.discard()
            elif self.is_dirty and not self.kept:
                self.dropped = PosixError(error.errno, str(error))
                self._drop_uncommitted()
                self._contents.forget()
        if isinstance(error, SessionGone):
            self.lose(error)

    def _note_failure(self, error: ShoalError) -> None:
        if concerns_one_file(error) and not isinstance(error, HeldUp):
            self._refused = error
        self._services.counters["write_backs_failed"] += 1
        log.warning("inode %d: write-back failed: %s: %s", self.ino, type(error).__name__, error)

    def _fault(self, error: Exception) -> PosixError:
        """Log an unexpected exception of a commit, and return the error to raise. Written bytes are kept."""
        self._contents.forget()
        return Fault(errno_of("a commit", f"inode {self.ino}", error), "a bug in shoalfs: see the mount's log")

    # --- refusals ----------------------------------------------------------------------------------------------------

    @property
    def is_refused(self) -> bool:
        """Whether this file cannot be committed while others can."""
        return self._refused is not None

    def mark_refusal_reported(self) -> None:
        """Record that a close has returned the error of the last commit."""
        self._is_refusal_reported = self._refused is not None

    def give_up(self) -> None:
        """Drop the bytes that cannot be committed, at the last close, if a close has returned their error.

        The file keeps its committed content.
        """
        if self._refused is None or not self._is_refusal_reported:
            return
        log.warning("inode %d: truncated, the rest could not be written: %s", self.ino, self._refused)
        self._drop_uncommitted()

    # --- losses ------------------------------------------------------------------------------------------------------

    @property
    def is_lost(self) -> bool:
        return self._lost is not None

    def _raise_if_lost(self) -> None:
        if self._lost is not None:
            raise PosixError(self._lost.errno, str(self._lost))

    def break_off(self, error: Exception) -> PosixError:
        """Lose the file after an exception in the tracking of its bytes. Returns the error of all further calls."""
        self._lost = lost = self._fault(error)
        if self.kept:
            self._services.lost(self)
        self._dirty = DirtyRanges(self._contents.inode.chunk_bytes)
        self.backlog.clear()
        self._committer.truncation = None
        self._appends.clear()
        self._hole.clear()
        self._contents.forget()
        self.recharge()
        return lost

    def lose(self, error: ShoalError) -> None:
        """Drop the uncommitted bytes, because the session, the lease or the inode no longer exists.

        All further calls on this file fail, because a reader would not get what was written.
        """
        if self.is_dirty:
            log.error("inode %d: uncommitted writes are lost: %s", self.ino, error)
            if self.kept and not self._closes:  # the queue reports the loss of closed bytes
                self._services.lost(self)
            self._lost = error
            self._drop_uncommitted()
        self._contents.forget()

    def lose_steps(self, error: ShoalError, *, is_open: bool) -> None:
        """Lose the file as :meth:`lose` does, because its steps will not be committed after all."""
        self.lose(error)
        self._contents.stepped_version, self._contents.mixed = 0, True
        self._lost = error if is_open else None

    def refuse(self, error: ShoalError) -> None:
        """Make all further calls fail, because the leader has rejected this file, which was created locally."""
        self._lost = error
        self.discard()
        self._contents.forget()

    def closed(self) -> None:
        """End a loss once all its writers have closed the file: the next open gets the committed content."""
        self._lost, self.opener.users, self.opener.allocated_bytes = None, frozenset(), 0
        self.opener.reserved = None
        self.opener.keeps_set_id &= self.is_dirty
