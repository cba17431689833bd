"""Committer: makes written bytes part of their file. Callers must hold the file's lock.

Bytes come here as **units**, each the payload of one chunk, in the file's **backlog** (`fs/data/pending_writes.py`).
The main rule: **a chunk is on the disks of ``min_ack`` targets before its commit is sent**. So the metadata never
refers to bytes that a power cut can take, and whatever is committed is durable.

Steps of a commit, and what remains if this client dies before the next step:

1. ``PUT`` each unit to its group. *Remains: chunks that no file uses, which are deleted as garbage. The file is
   unchanged.*
2. ``SYNC`` the units that were streamed while the file was being written, with one request to each target. The others
   were synced by their ``PUT``. *Remains: as after 1.*
3. ``COMMIT_EXTENTS`` (or ``COMMIT_INLINE``), in the order of writing, at most EXTENTS_PER_COMMIT_MAX at a time, fewer
   if they replace very many extents. *Remains: the file with the commits up to then; each applies completely or not at
   all.*
4. Release the bytes. *Nothing is left to do.*

A file that was created locally, and that the metadata service does not know yet, is sent together with its content,
many files in one request (`fs/pending/closing/closed_files.py`). Step 3 is then ``CREATE``.
*Remains before it: the chunks, as after 1, and no file.*

A small append, or a small synced write at the end of the file, skips steps 1 and 2: its commit has the bytes
(`fs/data/merging/tail.py`).

The truncation of a small file at its open travels with the commit of the new bytes, if these fit into the inode too,
and else precedes step 1. *Remains before it: the old file.*

A commit without a reply may have happened. The next flush repeats it: linking the same chunk to the same place again
changes nothing, because later writes to the file are still behind it in the backlog.

Every command names :attr:`Committer.session`, so none is applied once that has ended, however long step 1 has taken.
"""

import errno
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Final

import msgspec
import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ChunkNotReserved, LayoutConflict, PosixError, ShoalError, StaleReceipt
from shoalfs.base.ids import NO_SESSION
from shoalfs.base.limits import CLOSED_BYTES_MAX, FILE_SIZE_BYTES_MAX
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.base.interfaces import Metadata, Stored
from shoalfs.fs.chunks.chunk_writer import ChunkWriter, Write
from shoalfs.fs.chunks.refused_chunks import RefusedChunks
from shoalfs.fs.chunks.store_queue import StoreQueue
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.extent_fetcher import ExtentFetcher
from shoalfs.fs.data.merging.merger import Merger
from shoalfs.fs.data.pending_writes import (
    Backlog,
    ClosedBytes,
    Unit,
    commits_of,
    fit_in_create,
    give_up_refused,
    patches_of,
    receipts_of,
)
from shoalfs.fs.data.reservation import Reservation
from shoalfs.mds.messages import (
    CommitExtents,
    CommitInline,
    Committed,
    Entry,
    Inode,
    Op,
    Patch,
    Progress,
    Reserved,
    SetAttr,
)

COMMIT_ATTEMPTS_MAX: Final = 8  # a flush fails after so many refusals that no other client's change explains


@dataclass(slots=True)
class Opener:
    """Who has opened a file for writing here."""

    uid: int | None = None  # the last one, for the change log. None: its creator
    users: frozenset[int] = frozenset()  # all since it was last closed and committed; a loss fences them
    keeps_set_id: bool = False  # only root or mappings have written the uncommitted bytes
    allocated_bytes: int = 0  # a fallocate up to here has returned without a request (`fs/vfs/preallocation.py`)
    reserved: Reserved | None = None  # the ranges that fallocate had reserved, and what may be stored there again


class Committer:
    """Stores the units of one file as chunks, and has the leader link them into the file."""

    def __init__(
        self,
        metadata: Metadata,
        writer: ChunkWriter,
        contents: CommittedState,
        backlog: Backlog,
        fetcher: ExtentFetcher,
        merger: Merger,
        refused: RefusedChunks,
        reservation: Reservation,
    ) -> None:
        # The task that has the file's lock sets these two.
        self.session = NO_SESSION  # the session under which the bytes were written
        self.is_promised = False  # the writes have returned, so they may use the reserves
        self.opener = Opener()
        self.refused = refused
        self._reservation = reservation
        self.truncation: SetAttr | None = None  # to no bytes; it precedes all written bytes, and is not committed
        self.may_have_landed = False  # the last append has sent a commit that the metadata service did not refuse
        self.is_landing = False  # the commit of an append is being sent
        self._sent_units = 0  # how many of the backlog are in the last command
        self._metadata = metadata
        self._writer = writer
        self._contents = contents
        self._backlog = backlog
        self._fetcher = fetcher
        self._merger = merger
        self._in_flight: dict[Unit, trio.Event] = {}
        self._is_over_quota = False  # the last commit of extents was refused with EDQUOT
        self._has_no_room = False  # the last attempt to store written bytes failed for lack of free space

    @property
    def leaves_units(self) -> bool:
        """Whether the backlog has more than the command that is being sent."""
        return len(self._backlog) > self._sent_units

    async def store(self, unit: Unit, *, shift_bytes: int = 0) -> None:
        """Store the unit durably, unless it is stored already. A second caller waits for the first. Cancelled or
        failed: the unit is unchanged."""
        while (landed := self._in_flight.get(unit)) is not None:
            await landed.wait()
        unit.stored = unit.stored or self.refused.take(unit.payload)
        if unit.stored is not None:
            return
        self._in_flight[unit] = landed = trio.Event()
        try:
            unit.stored = await self._store(unit.offset_bytes + shift_bytes, unit.payload)
        finally:
            del self._in_flight[unit]
            landed.set()

    async def _store(self, offset_bytes: int, payload: Sequence[memoryview]) -> Stored:
        """Store a payload durably, in the pool's reserves if it is promised and nothing else has room.

        The reserves are used only once the reservation has ended, so that no more is accepted than they hold. Promised
        bytes go there without a wait: recalls, and removals that would free space, queue behind them.
        """
        inode = self._contents.inode
        store = partial(self._writer.store, inode, offset_bytes, payload, durable=True)
        try:
            stored = await store()
        except ShoalError as error:
            if error.errno != errno.ENOSPC:
                raise
            self._reservation.refused(inode.pool)
            if self.is_promised or self._is_allocated(offset_bytes, offset_bytes + sum(map(len, payload))):
                store = partial(self._writer.in_reserves.store, inode, offset_bytes, payload, durable=True)
                return await self._writer.in_reserves.room.run(inode.pool, sum(map(len, payload)), store)
            stored = await self._writer.room.retry(inode.pool, sum(map(len, payload)), error, store)
        self._reservation.stored(inode.pool)
        return stored

    def _is_allocated(self, start: int, end: int) -> bool:
        """Whether a fallocate has promised room for this range. That outlasts the reserved bytes by a little: a mapped
        page that was written back while its program was filling it comes a second time."""
        opener = self.opener
        if (reserved := self._contents.inode.reserved) is not None:
            opener.reserved = Reserved(reserved.ranges, CLOSED_BYTES_MAX)
        if end <= opener.allocated_bytes or (reserved is not None and reserved.has(start, end)):
            return True
        if (last := opener.reserved) is None or end - start > last.left_bytes or not last.has(start, end):
            return False
        opener.reserved = Reserved(last.ranges, last.left_bytes - (end - start))
        return True

    async def store_closed(self, closed: ClosedBytes, *, is_stale: bool) -> None:
        """Store the units of a close that are not stored yet. ``is_stale``: the leader has refused its chunks."""
        if is_stale:
            await self._give_up_refused(closed.units)
        await self._store_all([*closed.units])

    async def _give_up_refused(self, units: Iterable[Unit]) -> None:
        """Discard the chunks whose receipts the leader would refuse, so that their units are stored again."""
        epochs = {target.id: target.epoch for target in (await self._metadata.refresh_map()).targets}
        chunks = {unit: unit.stored.chunk for unit in units if unit.stored is not None}
        give_up_refused(chunks, epochs)
        self._writer.discards.add(chunk for unit, chunk in chunks.items() if unit.stored is None)

    def store_later(self, unit: Unit, queue: StoreQueue, ended: Callable[[Exception | None], None]) -> None:
        """Store a unit that was just taken in the background, without a sync. ``ended`` gets the error, if any."""
        self._in_flight[unit] = landed = trio.Event()

        def done(result: Stored | Exception | None) -> None:
            del self._in_flight[unit]
            landed.set()
            if isinstance(result, ShoalError) and result.errno == errno.ENOSPC:
                self._reservation.refused(self._contents.inode.pool)  # the commit waits for room
            elif isinstance(result, Exception):
                ended(result)
            elif result is not None and not self._backlog.has(unit):
                self._writer.discards.add([result.chunk])
            elif result is not None:
                self._backlog.streamed(unit, result)
                ended(None)

        queue.add(Write(self._contents.inode, unit.offset_bytes, unit.payload), unit.payload_bytes, done)

    async def commit(self, *, for_fsync: bool = False, is_stored: bool = False) -> None:
        """Commit everything that is in the backlog now. After a ShoalError the uncommitted bytes are still there.

        With ``is_stored``, commit only its first units that are stored, if there are any. ``for_fsync``: more small
        commits are likely to follow, so a few bytes at the end go inline.
        """
        if not (self._backlog or self.truncation):
            return

        def attempt() -> Awaitable[None]:
            units = self._backlog.stored if is_stored else ()
            return self._commit_backlog(units or self._backlog.units, for_fsync=for_fsync)

        await self._until_current(attempt, lambda: self._backlog.units)

    async def commit_first(self, units: tuple[Unit, ...]) -> None:
        """As :meth:`commit`, for these units at the beginning of the backlog."""

        def left() -> tuple[Unit, ...]:
            return tuple(filter(self._backlog.has, units))

        await self._until_current(lambda: self._commit_backlog(left(), for_fsync=False), left)

    async def lengthen(self, size_bytes: int) -> None:
        """Give the file at least this size. Raises ShoalError."""
        request = CommitExtents(self._contents.inode.ino, (), (), size_bytes=size_bytes)
        reply = await self._until_current(partial(self._send, Op.COMMIT_EXTENTS, request, Progress), tuple)
        result = reply.result(request)
        assert isinstance(result, Committed), "a commit without extents leaves none"
        self._contents.lengthened(result)

    def whole(self, closed: ClosedBytes) -> ClosedBytes:
        """Return ``closed``, the backlog of a new file, marked as whole if the file's CREATE can carry it."""
        inode, units = self._contents.inode, closed.units
        if self._contents.inline != b"" or inode.data_version != 1 or inode.size_bytes:
            return closed
        if not self._fits_inline(self._backlog.end_bytes):
            fits = all(unit.parts for unit in units) and fit_in_create([part for unit in units for part in unit.parts])
            return msgspec.structs.replace(closed, is_whole=fits)
        if self._in_flight:
            return closed
        data = bytearray(self._backlog.end_bytes)
        for offset, view in self._backlog.read(0, len(data)):
            data[offset : offset + len(view)] = view
        return msgspec.structs.replace(closed, is_whole=True, data=bytes(data))

    async def wait_streamed(self, units: Iterable[Unit]) -> None:
        """Wait for the units that are being stored in the background."""
        for unit in units:
            while (landed := self._in_flight.get(unit)) is not None:
                await landed.wait()

    def committed_whole(self, closed: ClosedBytes, created: Inode) -> None:
        """Record that the leader has created the file with the content of ``closed``, and release those bytes."""
        reply = Committed(created, 0, previous_data_version=1)
        if closed.data is None:
            self._contents.committed_extents(reply, closed.held().extents)
            self._report(closed.units)
        elif closed.data or closed.hole_end_bytes:
            self._contents.committed_inline(reply, (Patch(0, closed.data),))
        else:
            self._contents.learn(created)
        self._backlog.drop(closed.units)  # bytes taken since then are newer, and stay

    async def append(self, data: Buffer) -> int:
        """Append ``data`` to the file in a commit of its own, and return its offset. Raises ShoalError. Failed or
        cancelled: see :attr:`may_have_landed`."""
        self.may_have_landed = False
        size = self._contents.inode.chunk_bytes
        view = memoryview(data).cast("B")
        units = [Unit([(start, view[start : start + size])]) for start in range(0, len(view), size)]

        def attempt() -> Awaitable[int]:
            if self._fits_inline(self._contents.inode.size_bytes + len(view)):
                return self._append_inline(view)
            return self._append_extents(units)

        return await self._until_current(attempt, lambda: units)

    async def _until_current[T](self, attempt: Callable[[], Awaitable[T]], units: Callable[[], Iterable[Unit]]) -> T:
        """Repeat a commit that is rejected because its view of the file or of the targets was outdated. An attempt that
        has lost against another client's change does not count: the leader lets a later one win
        (`mds/leases/layout_turns.py`)."""
        attempts_left = COMMIT_ATTEMPTS_MAX
        while True:
            data_version = self._contents.inode.data_version
            try:
                return await attempt()
            except (LayoutConflict, StaleReceipt, ChunkNotReserved) as error:
                is_conflict = isinstance(error, LayoutConflict)
                if is_conflict:
                    await self._fetcher.refetch()
                else:
                    await self._give_up_refused(units())
                attempts_left -= not is_conflict or self._contents.inode.data_version == data_version
                if not attempts_left:
                    raise

    def _fits_inline(self, end_bytes: int) -> bool:
        """Whether the file is stored in its inode, and may stay there with bytes up to ``end_bytes``."""
        inode = self._contents.inode
        return self._contents.is_inline and max(inode.size_bytes, end_bytes) <= inode.inline_bytes_max

    async def _commit_backlog(self, units: tuple[Unit, ...], *, for_fsync: bool) -> None:
        """Commit ``units``, the first ones of the backlog: inline if the file is small, else as extents."""
        for unit in units:
            # It was truncated away while being stored, or will be committed inline: wait only for its memory.
            if unit in self._in_flight and (not unit.parts or self._fits_inline(self._backlog.end_bytes)):
                await self._in_flight[unit].wait()
        if empty := [unit for unit in units if not unit.parts]:
            self._writer.discards.add_units(empty)
            self._backlog.drop(empty)
            units = tuple(unit for unit in units if unit.parts)
        if self.truncation is not None and not (units and self._fits_inline(self._backlog.end_bytes)):
            self._contents.reshaped(
                (await self._metadata.mutate(Op.SETATTR, self.truncation, Entry, self.session)).inode
            )
            self.truncation = None
        if not units:
            return
        if self._fits_inline(self._backlog.end_bytes):
            await self._commit_inline()
        else:
            await self._commit_what_fits(units, for_fsync=for_fsync)

    async def _commit_what_fits(self, units: tuple[Unit, ...], *, for_fsync: bool) -> None:
        """Commit the units.

        After a quota has refused them, commit them singly, so that the file is short, not empty.
        """
        if not self._is_over_quota:
            try:
                await self._commit_extents(units, for_fsync=for_fsync)
            except PosixError as error:
                if error.errno != errno.EDQUOT:
                    raise
            else:
                return
        self._is_over_quota = True
        with self._noting_refusal(units, are_cut_again=False):
            for unit in filter(self._backlog.has, units):
                await self._commit_extents((unit,), for_fsync=for_fsync)
        self._is_over_quota = False

    @contextmanager
    def _noting_refusal(self, units: Iterable[Unit], *, are_cut_again: bool) -> Iterator[None]:
        """Keep the units' chunks for another attempt if a quota refuses the commit in the block."""
        try:
            yield
        except PosixError as error:
            if error.errno == errno.EDQUOT:
                self.refused.add(units, are_cut_again=are_cut_again)
            raise

    async def _commit_inline(self) -> None:
        """Send the whole backlog in one COMMIT_INLINE, which stores it in the metadata."""
        units = self._backlog.units
        patches = tuple(patches_of(self._backlog.read(0, FILE_SIZE_BYTES_MAX)))
        request = CommitInline(self._contents.inode.ino, patches, replaces=self.truncation is not None)
        reply = await self._send(Op.COMMIT_INLINE, request, Committed, len(units))
        self._contents.committed_inline(reply, patches, replaces=request.replaces)
        self.truncation = None
        self._writer.discards.add_units(units)
        self._backlog.drop(units)

    async def _land[T](self, commit: Awaitable[T]) -> T:
        """Await the commit of an append, and record whether it may have been applied."""
        self.may_have_landed = self.is_landing = True
        try:
            return await commit
        except PosixError, LayoutConflict, StaleReceipt, ChunkNotReserved:
            self.may_have_landed = False
            raise
        finally:
            self.is_landing = False

    async def _append_inline(self, view: memoryview) -> int:
        patches = (Patch(0, bytes(view)),)
        request = CommitInline(self._contents.inode.ino, patches, append=True)
        reply = await self._land(self._send(Op.COMMIT_INLINE, request, Committed))
        self._contents.committed_inline(reply, (Patch(reply.offset_bytes, patches[0].data),))
        return reply.offset_bytes

    async def _commit_extents(self, units: tuple[Unit, ...], *, for_fsync: bool) -> None:
        """Store and sync the units, link them in the order of writing, and release them: steps 1 to 4 above."""
        if for_fsync and (extent := self._merger.as_inline(units, append=False)) is not None:
            await self._link(CommitExtents(self._contents.inode.ino, (extent,), ()), len(units))
            self._backlog.drop(units)
            return
        fill, version = await self._fill()
        await self._store_all(fill)
        refusal = await self._store_in_order(units)
        if refusal is not None:
            # Bytes written before are still committed, so that the file is short and not empty.
            await sync_units(self._writer, units)
            units = tuple(takewhile(lambda unit: unit.stored is not None and unit.stored.is_durable, units))
        batches = list(commits_of(units))
        for index, batch in enumerate(batches):
            linked = [*fill, *batch] if index == 0 else batch
            extents = [extent for unit in linked for extent in unit.extents()]
            request = CommitExtents(
                self._contents.inode.ino,
                tuple(extents),
                receipts_of(linked),
                inline_version=version if index == 0 else None,
                durable=True,
            )
            with self._noting_refusal(fill, are_cut_again=True):
                await self._link(request, len(batch))
            self._backlog.drop(batch)
            self._report(linked)
        if refusal is not None:
            raise refusal

    async def _store_in_order(self, units: Sequence[Unit]) -> PosixError | None:
        """Store all units. Returns the error if there is no free space for some. Raises other errors.

        After such an error only the first unit is tried: sending bytes to a full target is wasted.
        """
        try:
            if self._has_no_room:
                await self.store(units[0])
            await self._store_all([*units])
        except PosixError as error:
            self._has_no_room = True
            return error
        self._has_no_room = False
        return None

    async def _append_extents(self, units: list[Unit]) -> int:
        """Append units in one commit. It is rejected if the end of an inline file has changed; for other files the
        metadata service finds the end."""
        if (inlined := self._merger.as_inline(units, append=True)) is not None:
            return await self._land(self._link(CommitExtents(self._contents.inode.ino, (inlined,), (), append=True)))
        fill, version = await self._fill()
        inode = self._contents.inode
        promote = self._contents.is_inline
        base = inode.size_bytes if promote else 0
        version = inode.data_version if promote else version
        await self._store_all(fill)
        await self._store_all(units, shift_bytes=inode.size_bytes)
        linked = [*fill, *units]
        extents = [extent for unit in fill for extent in unit.extents()]
        extents += [extent for unit in units for extent in unit.extents(shift_bytes=base)]
        request = CommitExtents(
            inode.ino,
            tuple(extents),
            receipts_of(linked),
            append=not promote,
            inline_version=version,
            durable=True,
        )
        with self._noting_refusal(linked, are_cut_again=True):
            landed = await self._land(self._link(request))
        self._report(linked)
        return base if promote else landed

    async def _link(self, request: CommitExtents, units: int = 0) -> int:
        """Link extents, with one request unless they replace very many others. Returns where an append has landed."""
        while True:
            reply = await self._send(Op.COMMIT_EXTENTS, request, Progress, units)
            linked = reply.linked(request)
            self._contents.committed_extents(reply, linked)
            if linked:
                self._merger.linked(linked[-1])
            if isinstance(result := reply.result(request), Committed):
                return result.offset_bytes
            request = result.rest

    def _send[R: (Committed, Progress)](
        self, op: Op, request: CommitInline | CommitExtents, reply: type[R], units: int = 0
    ) -> Awaitable[R]:
        """Send a commit of so many ``units`` of the backlog, under the session in which its bytes were written."""
        self._sent_units = units
        is_promised, allocated_bytes = self.is_promised, self.opener.allocated_bytes
        if allocated_bytes and not is_promised:
            is_promised = _end_of(request) + request.append * self._contents.inode.size_bytes <= allocated_bytes
        writer, keeps_set_id = self.opener.uid, self.opener.keeps_set_id
        request = msgspec.structs.replace(request, is_promised=is_promised, writer=writer, keeps_set_id=keeps_set_id)
        return self._metadata.mutate(op, request, reply, self.session)

    async def _fill(self) -> tuple[list[Unit], int | None]:
        """Return the file's inline bytes as a unit, with their data version; nothing if it has extents or is empty.

        When the file outgrows its inode, that unit is linked below everything else.
        """
        if self._contents.inline == b"" or not (inline := await self._fetcher.inline()):
            return [], None
        return [Unit([(0, inline)])], self._contents.inode.data_version

    async def _store_all(self, units: list[Unit], *, shift_bytes: int = 0) -> None:
        """Store all units, durably, however they were stored before. The writer bounds how many at a time."""
        if not units:
            return
        store = partial(self.store, shift_bytes=shift_bytes)
        begun = [unit for unit in units if unit in self._in_flight]

        async def store_begun() -> None:
            """One task waits for all. The last is likely to end last."""
            for unit in reversed(begun):
                if (landed := self._in_flight.get(unit)) is not None:
                    await landed.wait()
            await all_of([partial(store, unit) for unit in begun if unit.stored is None])

        others = [partial(store, unit) for unit in units if unit.stored is None and unit not in self._in_flight]
        await all_of([store_begun, *others] if begun else others)
        await sync_units(self._writer, units)
        if lost := [partial(store, unit) for unit in units if unit.stored is None]:
            await all_of(lost)

    def _report(self, units: Iterable[Unit]) -> None:
        """Tell the writer that these units' chunks are linked."""
        for unit in units:
            if unit.stored:
                self._writer.committed(unit.stored)


def _end_of(request: CommitInline | CommitExtents) -> int:
    if isinstance(request, CommitExtents):
        return max((extent.end_bytes for extent in request.extents), default=0)
    return max((patch.offset_bytes + len(patch.data) for patch in request.patches), default=0)


async def sync_units(writer: ChunkWriter, units: Iterable[Unit]) -> None:
    """Sync the units that were stored without a sync. One that reaches too few disks no longer counts as stored."""
    volatile = {unit: unit.stored for unit in units if unit.stored is not None and not unit.stored.is_durable}
    if volatile:
        for (unit, before), synced in zip(
            volatile.items(), await writer.make_durable([*volatile.values()]), strict=True
        ):
            if unit.stored is before:  # a batch of closed files may have been quicker
                unit.stored = synced
                if synced is None:
                    writer.discards.add([before.chunk])
