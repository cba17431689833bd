"""DeferredCloses: commits files a moment after their close, many at a time.

In a directory under a write lease (`fs/pending/local_create.py`) other clients cannot see a file before the lease is
recalled. So close(2) of a new file need not wait for its commit. The commits of all files that are closed meanwhile are
sent in one request and become one log entry. Files that do not fit into their inodes are stored on the chunkservers
first, all at the same time, and are committed with their extents. If another client accesses a file, it is committed
first. A stat on this mount returns times that the commit will keep. fsync, also of the directory, waits for the commit
(docs/internals/steps.md, docs/decisions/0013-local-changes.md).

With `close = "ordered"` the same holds for small changes of older files that cannot be steps. Each is committed by its
own command, at the same time as the others of its batch.

Steps of a batch, and what remains if this mount dies before the next step:

1. ``PUT`` the chunks of all files that have any. *Remains: chunks that no file uses, which are deleted as garbage. No
   file.*
2. ``CREATE`` each file with its bytes, or with its extents and receipts, in one request. *Remains: the files whose
   command was in a log entry, complete. A file that is rejected because of its chunks (StaleReceipt) is not created. It
   is then created without content, and its chunks are stored again and committed separately.*
3. Release the bytes. *Nothing is left to do.*

`fs/pending/step_list.py` says what is repeated when a reply is lost. Batches follow one another in the order of the
closes. So after a crash of this mount a directory has the files that were closed first, except for those of one batch
that wait for chunkservers. Lost files were closed at most CLOSE_MS (where names are ordered, STEPS_MS) and the time of
two batches before the crash; or one more batch, if they were left to fill a PUT_MANY.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

import trio

from shoalfs.base.errors import ChunkNotReserved, LayoutConflict, PosixError, ShoalError, StaleReceipt
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CHANGES_TOGETHER_MAX, CLOSE_MS, CLOSED_BYTES_MAX, MIB, PUT_MANY_BYTES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.committer import WholeFile
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.data.pending_writes import Held
from shoalfs.fs.data.plain_files import PlainFile
from shoalfs.fs.pending.step_list import STEPS_MS, StepList
from shoalfs.mds.messages import Created, Inode

CLOSED_FILES_MAX: Final = 256  # of one mount, closed and not committed; further closes wait for a batch
CLOSED_WAITING_BYTES_MAX: Final = 16 * MIB  # likewise; chunkservers with two cores store it in some tenths of a second

log = logging.getLogger("shoal.fs.deferred_close")

_PAUSE_S: Final = CLOSE_MS / 1000
# Where names are ordered, few files wait longer: a batch costs as much processor time as ten files in it.
_LONGER_S: Final = (STEPS_MS - CLOSE_MS) / 1000
_ENOUGH_FILES: Final = CHANGES_TOGETHER_MAX
_GROUP_FILES: Final = CLOSED_FILES_MAX // 2  # one group is stored while the other is committed
_AHEAD_BYTES_MIN: Final = MIB  # less is not worth requests of its own, and is stored with its batch
_AGAIN_S: Final = 1.0  # between attempts while commits fail
_TRIED_ALONE: Final = (LayoutConflict, StaleReceipt, ChunkNotReserved)
"""Errors after which a file is committed alone: that commit fetches what has changed, and stores the chunks again."""


@dataclass(slots=True)
class _Closed:
    content: FileData | PlainFile
    handles: int = 0  # released handles, which count as open until the commit is done
    tries: int = 0  # attempts that have ended
    error: ShoalError | None = None  # the error of the last attempt

    @property
    def file(self) -> FileData | None:
        return self.content.file if isinstance(self.content, PlainFile) else self.content


def _by_kind(files: Iterable[_Closed]) -> tuple[list[FileData], list[PlainFile]]:
    """One that has got its FileData after its PUT began is still committed as a plain file."""
    others, plain = [], []
    for closed in files:
        if isinstance(content := closed.content, FileData):
            others.append(content)
        elif content.file is not None and content.storing is None:
            others.append(content.file)
        else:
            plain.append(content)
    return others, plain


def _fits_inode(file: FileData | PlainFile) -> bool:
    return file.fits_inode if isinstance(file, PlainFile) else file.size_bytes <= file.committed_inode.inline_bytes_max


class DeferredCloses:
    """``commit`` commits one file and its creation; ``released`` is called afterwards, once for each handle that was
    released meanwhile. ``make_step`` may take a new file at its release, and then does both in its own way.

    A file whose commit fails stays and is tried again; until then it counts as open and written to.
    Bounds: CLOSED_FILES_MAX files or CLOSED_WAITING_BYTES_MAX bytes wait, besides files whose closes wait too, and as
    many are being committed; the limit on dirty bytes bounds those that failed. :meth:`run` must be running."""

    def __init__(
        self,
        steps: StepList,
        files: FileTable,
        commit: Callable[[FileData], Awaitable[None]],
        released: Callable[[InodeId, FileData | None], None],
        make_step: Callable[[FileData], bool],
    ) -> None:
        self._steps = steps
        self._files = files
        self._plain = files.plain
        self._commit = commit
        self._released = released
        self._make_step = make_step
        # In the order of the closes. Only an older file that is closed during its commit is in both.
        self._waiting: dict[InodeId, _Closed] = {}
        self._under_way: dict[InodeId, _Closed] = {}
        self._waiting_bytes = 0  # of the files added since the last batch began
        self.batches = 0  # that have begun
        self.landed = trio.Event()  # set when the current batch has ended
        self._unstored: dict[InodeId, _Closed] = {}  # of both: those that wait behind a commit, in their order
        self._has_unstored = trio.Event()
        self._filling: dict[InodeId, _Closed] = {}  # the last that wait, from a plain one on, until they fill a PUT
        self._filling_bytes = 0
        self._work = trio.Event()
        self._hurry = trio.Event()
        self.ended = False
        """No more commits here: each close waits for its own, and the end of the mount commits the rest."""
        # A commit failed, and none has succeeded since. Closes wait for their commits, so that they can return the
        # error.
        self._failing = False

    @property
    def _is_full(self) -> bool:
        return len(self._waiting) >= CLOSED_FILES_MAX or self._waiting_bytes >= CLOSED_WAITING_BYTES_MAX

    def takes(self, file: FileData) -> bool:
        """Whether the close of this file may be left to :meth:`add`."""
        is_small = file.size_bytes <= CLOSED_BYTES_MAX and file.ino not in self._under_way
        return not self.is_failing and (is_small or (file.ino not in self._steps.files and file.may_commit_later))

    @property
    def is_failing(self) -> bool:
        """Whether closes wait for their commits and return the errors."""
        return self._failing or self.ended

    @property
    def room(self) -> int:
        """The number of closes that need not wait."""
        return 0 if self._is_full else CLOSED_FILES_MAX - len(self._waiting)

    @property
    def can_wait(self) -> bool:
        """Whether the waiting files are too few to be worth a batch before their time is over. One that fits into its
        inode does not wait, or later files that are steps would overtake it, and be listed before it. A shared
        directory has no such files."""
        if (
            not self._steps.is_ordered
            or len(self._waiting) >= _ENOUGH_FILES
            or self._waiting_bytes > PUT_MANY_BYTES_MAX
        ):
            return False
        files = self._steps.files
        unclaimed = (closed for ino, closed in self._waiting.items() if ino not in files or not files[ino].has_claim)
        return not any(_fits_inode(closed.file or closed.content) for closed in unclaimed)

    def hurry(self) -> None:
        """Commit the waiting files now."""
        self._hurry.set()

    async def add(self, file: FileData) -> None:
        """The file is closed: commit it soon. If too many files wait already, this waits until a batch has made
        room: waiting for its own, behind all others, would leave the chunkservers without work. If that batch fails,
        this waits for its own commit after all, and raises its error."""
        was_full = self._is_full
        self._put(file)
        if self._is_full:
            self._hurry.set()
        if not was_full:
            return
        closed = self._waiting[file.ino]
        await self.landed.wait()
        if self._failing and (error := closed.error or await self.settle((file.ino,))) is not None:
            raise error

    def adopt(self, file: FileData) -> None:
        """Add a file that was closed, and whose handle was released, in the native extension."""
        if self.takes(file):
            self._put(file)
            self.take_over(file.ino)
        else:
            self.failed(file)

    def add_plain(self, inode: Inode, data: bytes) -> None:
        """As :meth:`adopt`, for a file without a FileData. Not while :attr:`is_failing`."""
        plain = self._plain.add(inode, data)
        self._append(inode.ino, _Closed(plain, 1), len(data), fills=bool(self._filling) or not plain.fits_inode)

    def _put(self, file: FileData) -> None:
        if file.ino not in self._waiting:
            size_bytes = min(file.size_bytes, CLOSED_BYTES_MAX)
            self._append(file.ino, _Closed(file), size_bytes, fills=bool(self._filling))
        self._work.set()

    def _append(self, ino: InodeId, closed: _Closed, size_bytes: int, *, fills: bool) -> None:
        if fills:
            if self._filling_bytes + size_bytes > PUT_MANY_BYTES_MAX or len(self._filling) == _GROUP_FILES:
                self._store_soon(self._filling.items())
                self._filling, self._filling_bytes = {}, 0
            self._filling[ino] = closed
            self._filling_bytes += size_bytes
        if not self._waiting:
            self._work.set()
        self._waiting[ino] = closed
        self._waiting_bytes += size_bytes
        self._steps.place(ino)

    def take_over(self, ino: InodeId) -> bool:
        """A handle on the file is released. True if the file waits here: then the handle counts as open until the
        commit."""
        closed = self.find(ino)
        if closed is None or self.ended:
            return False
        is_first = ino in self._waiting and ino not in self._filling and not (closed.handles or closed.tries)
        if is_first and isinstance(file := closed.content, FileData) and self._make_step(file):
            del self._waiting[ino]
            self._waiting_bytes = max(0, self._waiting_bytes - file.size_bytes)
            return True
        closed.handles += 1
        if self._under_way and ino in self._waiting and ino not in self._filling and not self._failing:
            self._unstored[ino] = closed
            if self._waiting_bytes >= _AHEAD_BYTES_MIN:
                self._has_unstored.set()
        return True

    def failed(self, file: FileData) -> None:
        """The commit in close(2) has failed, and now the handle is released: it counts as open until a commit
        succeeds."""
        closed = self.find(file.ino)
        if closed is None:
            closed = self._waiting[file.ino] = _Closed(file)
        closed.handles += 1
        self._failing = True
        self._work.set()

    def committed(self) -> None:
        """A commit in close(2) has succeeded, so the failed ones are tried again now."""
        if self._failing:
            self._failing = False
            self._hurry.set()

    def __contains__(self, ino: InodeId) -> bool:
        return self.find(ino) is not None

    def is_due(self, ino: InodeId) -> bool:
        """Whether the file is about to be committed for the first time."""
        closed = self.find(ino)
        return closed is not None and not closed.tries and not self.ended

    def find(self, ino: InodeId) -> _Closed | None:
        return self._waiting.get(ino) or self._under_way.get(ino)

    async def settle(self, inos: Iterable[InodeId] | None = None) -> ShoalError | None:
        """Wait until these files (None: all), as far as they are closed now, are committed, or an attempt has failed.
        Returns one of the errors, if any."""
        if inos is None:
            inos = (*self._under_way, *self._waiting)
        failure = None
        for ino in inos:
            closed = self.find(ino)
            if closed is None:
                continue
            tries = closed.tries
            while self.find(ino) is closed and closed.tries == tries and not self.ended:
                self._hurry.set()
                await self.landed.wait()
            failure = closed.error or failure
        return failure

    async def run(self) -> None:
        """Commit until cancelled. Other files then stay dirty, with their handles open, and no task waits for them."""
        try:
            async with trio.open_nursery() as nursery:
                for _ in range(2):  # one sends while the other waits for the disk
                    nursery.start_soon(self._store_ahead)
                await self._commit_batches()
        finally:
            self.ended = True
            for ino in tuple(self._steps.rewritten):
                self._steps.let_pass(ino)
            self._plain.abandon(_by_kind(self._waiting.values())[1])
            self.landed.set()

    async def _commit_batches(self) -> None:
        while True:
            await self._work.wait()
            self._work = trio.Event()
            while self._waiting:
                with trio.move_on_after(_AGAIN_S if self._failing else _PAUSE_S):
                    await self._hurry.wait()
                if self.can_wait:
                    with trio.move_on_after(_LONGER_S):
                        await self._hurry.wait()
                await self._commit_waiting()

    async def _commit_waiting(self) -> None:
        self._hurry, self.batches = trio.Event(), self.batches + 1
        if self._waiting_bytes <= PUT_MANY_BYTES_MAX:  # else programs are quick, and will fill the last request soon
            self._filling, self._filling_bytes = {}, 0
        done = self._under_way = {ino: closed for ino, closed in self._waiting.items() if ino not in self._filling}
        self._waiting, self._waiting_bytes = self._filling.copy(), self._filling_bytes
        try:
            failures = dict(await self._commit_all([*done.items()]))
            self._failing = bool(failures)
        except BaseException:
            self._plain.abandon(_by_kind(done.values())[1])
            raise
        finally:
            self._under_way = {}
            landed, self.landed = self.landed, trio.Event()
            landed.set()
        for ino, closed in done.items():
            file = closed.file or self._files.find(ino)  # a plain file may have been opened since its commit
            closed.content = file or closed.content
            closed.tries, closed.error = closed.tries + 1, None if file is None else failures.get(file)
            if closed.error is not None:
                log.error("inode %d: closed, cannot be committed yet: %s", ino, closed.error)
            # Only dirty files are tried again: the others are lost, refused or empty. A file can be dirty without a
            # failure if pages of a mapping were written before its last handle was released.
            if file is not None and file.is_dirty and file.committed_inode.nlink and (closed.handles or closed.error):
                if (again := self._waiting.setdefault(ino, closed)) is not closed:
                    again.handles += closed.handles
                continue
            if file is not None and file.is_lost:  # its close may have returned no error
                self._steps.losses.note((ino, file.committed_inode.parent))
            for _ in range(closed.handles):
                self._released(ino, file)

    async def _commit_all(self, files: Sequence[tuple[InodeId, _Closed]]) -> list[tuple[FileData, ShoalError]]:
        """Commit files in groups, and return the failures."""
        failures: list[tuple[FileData, ShoalError]] = []
        if later := files[_GROUP_FILES:]:
            self._store_soon(later)
        for start in range(0, len(files), _GROUP_FILES):
            group = dict(files[start : start + _GROUP_FILES])
            for ino in group:
                self._unstored.pop(ino, None)
            await self._commit_group(*_by_kind(group.values()), failures)
        return failures

    def _store_soon(self, files: Iterable[tuple[InodeId, _Closed]]) -> None:
        self._unstored.update(files)
        self._has_unstored.set()

    async def _store_ahead(self) -> None:
        """Store the chunks of files that wait behind a commit, so that chunkservers and metadata service work at the
        same time. What fails here is tried again by the file's commit, which reports the error."""
        while True:
            await self._has_unstored.wait()
            if self._has_unstored.is_set():
                self._has_unstored = trio.Event()
            while inos := list(islice(self._unstored, CLOSED_FILES_MAX)):
                taken = {ino: self._unstored.pop(ino) for ino in inos}
                files, plain = _by_kind(closed for ino, closed in taken.items() if self._steps.can_fill(ino))
                try:
                    wholes = [file.take_closed() for file in files if not _fits_inode(file)]
                    plain = [one for one in plain if one.storing is None and not one.fits_inode]
                    await self._plain.store(plain, wholes)
                except Exception as fault:
                    errno_of("storing closed files", f"{len(inos)} inodes", fault)

    async def _commit_group(
        self, files: Sequence[FileData], plain: Sequence[PlainFile], failures: list[tuple[FileData, ShoalError]]
    ) -> None:
        """Commit files together, and one by one those that cannot be sent whole. None waits here for another, because a
        step between them may wait for either."""
        wholes = {
            file: whole
            for file in files
            if self._steps.can_fill(file.ino) and (whole := file.begin_whole()) is not None
        }
        async with trio.open_nursery() as nursery:
            for file in files:
                if file not in wholes:
                    nursery.start_soon(self._commit_alone, file, failures)
            for file, error in await self._commit_wholes(wholes, plain):
                if error is None or isinstance(error, _TRIED_ALONE):
                    nursery.start_soon(self._commit_alone, file, failures)
                else:
                    failures.append((file, error))

    async def _commit_alone(self, file: FileData, failures: list[tuple[FileData, ShoalError]]) -> None:
        try:
            # Bytes that are not kept are left to their calls, whose commits may wait for other clients.
            if file.committed_inode.nlink and (file.kept or not file.kept.pauses or file.ino in self._steps.files):
                await self._commit(file)
        except ShoalError as error:
            failures.append((file, error))
        except Exception as error:
            failures.append((file, PosixError(errno_of("committing a closed file", f"inode {file.ino}", error))))
        self._steps.let_pass(file.ino, self.batches)

    async def _commit_wholes(
        self, wholes: Mapping[FileData, WholeFile], plain: Sequence[PlainFile]
    ) -> list[tuple[FileData, ShoalError | None]]:
        """Commit plain files, and those for which :meth:`FileData.begin_whole` was called. Returns those that are not
        committed, with the error. None: another task has committed it meanwhile, or an exception has ended the request
        for all."""
        results: dict[InodeId, Created | ShoalError] = {}
        try:
            await self._commit_small_first(wholes, plain, results)
        except Exception as fault:
            errno_of("committing closed files", f"{len(wholes) + len(plain)} inodes", fault)
        finally:
            for file, whole in wholes.items():
                result = results.get(file.ino)
                file.end_whole(whole, result.inode if isinstance(result, Created) else result)
            for one in plain:
                result = results.get(one.inode.ino)
                self._plain.end(one, result.inode if isinstance(result, Created) else result)
        found = [(file, results.get(file.ino)) for file in (*wholes, *(one.file for one in plain if one.file))]
        return [(file, result) for file, result in found if result is None or isinstance(result, ShoalError)]

    async def _commit_small_first(
        self,
        wholes: Mapping[FileData, WholeFile],
        plain: Sequence[PlainFile],
        results: dict[InodeId, Created | ShoalError],
    ) -> None:
        """Commit the files that fit into their inodes, which wait for no chunkserver, while the others are stored,
        and note in ``results`` what became of each."""
        small = {file.ino: Held(whole.data) for file, whole in wholes.items() if whole.data is not None}
        large = {file: whole for file, whole in wholes.items() if whole.data is None}
        inline = [one for one in plain if one.fits_inode and one.file is None and self._steps.can_fill(one.inode.ino)]
        small |= self._plain.take_inline(inline)
        plain = [one for one in plain if not one.fits_inode]

        async def commit_large() -> None:
            results.update(await self._store_and_commit(large, plain))

        async with trio.open_nursery() as nursery:
            if large or plain:
                nursery.start_soon(commit_large)
            if small:
                results.update(await self._steps.create(small))

    async def _store_and_commit(
        self, wholes: Mapping[FileData, WholeFile], plain: Sequence[PlainFile]
    ) -> dict[InodeId, Created | ShoalError]:
        """Store the chunks of all files, then commit the files with one request. Returns the results, without files
        that another task has committed meanwhile."""
        results: dict[InodeId, Created | ShoalError] = {}
        held: dict[InodeId, Held] = {}
        errors = await self._plain.store(plain, [*wholes.values()])
        for (file, whole), error in zip(wholes.items(), errors, strict=True):
            if error is not None:
                results[file.ino] = error
            elif self._steps.can_fill(file.ino):
                held[file.ino] = whole.linked()
        for one in plain:
            if isinstance(one.stored, ShoalError):
                results[one.inode.ino] = one.stored
            elif one.stored is not None and self._steps.can_fill(one.inode.ino):
                held[one.inode.ino] = one.linked()
        return results | await self._steps.create(held) if held else results
