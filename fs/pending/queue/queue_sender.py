"""QueueSender: sends the queue (`fs/pending/queue/change_queue.py`) in batches, and lets calls wait for it.

One batch is in flight at a time, STEPS_MS after the one before, or as soon as a batch is full or a task waits. A task
that finds none in flight makes the first attempt itself, so the reply wakes it directly.

* A batch without a reply is sent again as it is, under the same number, until there is one: it is applied once.
* An entry that is refused for now holds up all behind it, and is tried again. Tasks that wait for it get the error.
* An entry that is refused for good is sent as plain commands (`fs/pending/queue/plain_commits.py`). If these fail too,
  and it is promised, it is lost with all others, as if the mount had died there.
"""

import errno
import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import LayoutConflict, PosixError, SessionGone, ShoalError, from_wire
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NEW_FILE_MS
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.data.pending_writes import NOTHING, Held
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.queue.batches import Batches
from shoalfs.fs.pending.queue.change_queue import Batch, ChangeQueue
from shoalfs.fs.pending.queue.file_record import (
    DONE,
    OPEN,
    REQUESTED,
    STORING,
    Entry,
    FileRecord,
    NativeEntry,
    Result,
    is_final,
)
from shoalfs.fs.pending.queue.kept_times import KeptTimes
from shoalfs.fs.pending.queue.losses import Losses
from shoalfs.fs.pending.queue.plain_commits import PlainCommits
from shoalfs.mds import messages as m
from shoalfs.transport.waiting import wait_for

STEPS_MS: Final = 50  # steps and closed files of this time are sent together, unless a batch is full sooner
AGAIN_S: Final = 1.0  # the pause after a failed attempt

log = logging.getLogger("shoal.fs.queue_sender")

_PAUSE_S: Final = STEPS_MS / 1000
_OPEN_S: Final = NEW_FILE_MS / 1000
_code_of: Final = attrgetter("code")
_created: Final = msgspec.msgpack.Decoder(m.Created).decode
_progress_of: Final = msgspec.msgpack.Decoder(m.Progress).decode


class SenderCalls(NamedTuple):
    """What the sender needs of the parts above it."""

    take_closed: Callable[[], None]  # appends the further entries of the native extension
    take_all: Callable[[], None]  # adopts all its files, and stops it from creating more
    adopt: Callable[[InodeId], None]  # adopts one
    end_applied: Callable[[Sequence[NativeEntry]], None]  # these two are those of `NativeFiles`
    committed: Callable[[Sequence[NativeEntry]], None]
    hurry_closes: Callable[[], None]  # the closed files are needed soon
    begin_closes: Callable[[], object]  # a task is about to send the closed files
    close_answered: Callable[[FileRecord, Result], None]  # gets each outcome of a record with content, and its loss
    each_round: Callable[[], None]  # is called regularly while the queue is not empty


class QueueSender:
    """Sends the queue of changes in batches, and lets calls wait for it.

    :meth:`run` must be running while anything is in the queue.
    """

    def __init__(self, core: Core, above: SenderCalls) -> None:
        self.queue = ChangeQueue(core.records, self._added, above.take_closed)
        self.losses = Losses(core)
        self.times = KeptTimes(core, self.queue)
        self.batches = 0
        self.has_ended = False
        self.progressed_s = 0.0  # when an entry last left the queue
        self._batches = Batches(core, self.queue)
        self._plain = PlainCommits(core)
        self._records = core.records
        self._files = core.files
        self._above = above
        self.adopt = above.adopt
        self._awaited: dict[FileRecord, tuple[Held, list[Result]]] = {}  # the open files that :meth:`_create` waits for
        self._batch: Batch | None = None  # the batch that was sent and has no reply yet
        self._is_sending = False  # a task is in :meth:`_attempt`
        self._must_pause = False  # the last attempt has failed
        self._rejected: tuple[Entry, ShoalError] | None = None  # the entry to send by plain commands, and its refusal
        self._fault: Exception | None = None  # a bug that another task has met; :meth:`run` raises it
        self._failure: tuple[ShoalError, int] | None = None  # the last error, and the first entry that it held up
        self._work = trio.Event()
        self._hurry = trio.Event()
        self.progress = trio.Event()  # is set and replaced by :meth:`wake`

    def _added(self, is_urgent: bool) -> None:
        self._work.set()
        if is_urgent:
            self._hurry.set()
            self._above.hurry_closes()

    def send_soon(self) -> None:
        """Entries have become ready."""
        self._hurry.set()

    # --- open files --------------------------------------------------------------------------------------------------

    def add_file(self, request: m.Create, directory_ns: int | None, age_s: float, acl_bytes: int) -> None:
        """As :meth:`ChangeQueue.add_file`."""
        self.queue.add_file(request, directory_ns, trio.current_time() + _OPEN_S - age_s, acl_bytes)

    def offer_empty(self, file: FileRecord) -> None:
        """Let a file that has a place be created without content."""
        self.times.keep_date(file.ino)  # or the leader would date it now, and an mtime never goes back
        self.queue.offer(file, NOTHING)

    async def commit(self, file: FileData, *, durable: bool) -> None:
        """Commit what was written to the file, and its creation: for a small new file that is one command."""
        await file.flush(durable=durable)
        if file.ino in self.queue.files:
            await self.create((file.ino,))
            await file.flush(durable=False)  # raises if the leader has refused it

    async def create(self, inos: Collection[InodeId]) -> None:
        """Return when none of these files is pending. Open ones are created without content. One that the leader
        refuses for good is lost, and calls on it fail. Raises other errors, and as :meth:`wait_committed`."""
        while files := [file for ino in inos if (file := self.queue.files.get(ino)) is not None]:
            for result in await self._create(files, NOTHING):
                if isinstance(result, ShoalError) and not is_final(result):
                    raise result

    async def create_with(self, ino: InodeId, held: Held) -> m.Created | None:
        """Create an open, pending file with this content. None: an earlier request has created it. Raises ShoalError;
        then it may still be created, with that content. Likewise if this is cancelled."""
        while (file := self.queue.files.get(ino)) is not None:
            for result in await self._create([file], held):
                if isinstance(result, ShoalError):
                    raise result
                assert isinstance(result, m.Created)
                return result
        return None

    async def _create(self, files: Sequence[FileRecord], held: Held) -> list[Result]:
        """Have pending files committed, and wait for that. Returns the results for the files that were still open."""
        results: list[Result] = []
        awaited = held, results
        for file in files:
            if file.state is OPEN:
                self._request(file, held)
                self._awaited[file] = awaited
        try:
            await self.wait_committed(max(map(attrgetter("number"), files)))
        finally:
            for file in files:
                if self._awaited.get(file) is awaited:
                    del self._awaited[file]
        return results

    def _report(self, file: FileRecord, result: Result) -> None:
        """Pass an outcome, or the error of a loss, to the close or the call that waits for it."""
        if file.content is not None:
            self._above.close_answered(file, result)
        elif (awaited := self._awaited.pop(file, None)) is not None:
            held, results = awaited
            results.append(result)
            if isinstance(result, m.Created) and held is NOTHING:
                self._files.created(result.inode)

    def _request(self, file: FileRecord, held: Held) -> None:
        if held is NOTHING:
            self.times.keep_date(file.ino)
        self.queue.place(file, held)

    # --- waiting -----------------------------------------------------------------------------------------------------

    async def wait_committed(self, last: int, may_pass: Callable[[], bool] = lambda: False) -> None:
        """Return when the entries up to this number are on the disks of a quorum, or lost. Raises ShoalError if an
        attempt to get there fails; the next one follows by itself. ``may_pass`` ends the wait sooner."""
        queue, failure = self.queue, self._failure
        if not queue.has_up_to(last):
            return
        if not (self._batch or self._is_sending or self._must_pause or self.has_ended):
            await self._send_own(last)
        if queue.entries and queue.has_up_to(last):
            await self._until(lambda: not queue.has_up_to(last) or may_pass(), last, failure)

    async def _send_own(self, last: int) -> None:
        """One attempt, if a batch has all entries up to this number. Failed or cancelled: :meth:`run` repeats it."""
        self._above.begin_closes()
        batch, has_more = self.queue.next_batch(self._batches.steps_max)
        if not batch or (batch[-1][-1].number < last and sum(map(len, batch)) < len(self.queue.entries)):
            return
        self._begin(batch, has_more=has_more)
        try:
            await self._attempt(batch)
        except Exception as fault:  # the queue may be inconsistent, so this must end more than one request
            self._fault, self._must_pause = fault, True
            raise
        finally:
            if self._batch or self._must_pause:
                self._added(True)

    async def until(self, is_done: Callable[[], bool], last: int) -> None:
        """Send the queue at once, until ``is_done``. Raises what holds up the entries up to the number ``last``."""
        await self._until(is_done, last, self._failure)

    async def _until(self, is_done: Callable[[], bool], last: int, failure: object) -> None:
        """Keep the queue being sent until ``is_done``. Raises a new failure of an entry up to number ``last``.

        ``failure`` is the last failure from before the call, which is not raised.
        """
        while not is_done():
            if self.has_ended:
                raise PosixError(errno.EIO, "the mount is ending")
            if self._failure is not failure and self._failure is not None and self._failure[1] <= last:
                raise self._failure[0]
            self._added(True)
            await self.progress.wait()

    def wake(self) -> None:
        """What tasks wait for may have happened."""
        if self.progress.statistics().tasks_waiting:
            progress, self.progress = self.progress, trio.Event()
            progress.set()

    def fail(self, error: ShoalError, first: int) -> None:
        """The entries from this number on cannot be applied yet."""
        self._failure = error, first
        self.wake()

    @property
    def is_in_flight(self) -> bool:
        """Whether a batch was sent and has no reply yet."""
        return self._batch is not None

    async def wait_reply(self) -> None:
        """Wait until the batch that is in flight has its reply, or an attempt to send it has failed."""
        batch = self._batch
        while batch is not None and self._batch is batch and self._is_sending:
            await self.progress.wait()

    @property
    def failure(self) -> ShoalError | None:
        """The error of the last attempt, while the entry that it concerns is still there."""
        return self._failure[0] if self._failure is not None and self.queue.has_up_to(self._failure[1]) else None

    def is_holding_up(self, error: ShoalError) -> bool:
        """Whether a wait has raised this error on behalf of the entries before it."""
        return self._failure is not None and self._failure[0] is error

    def remove(self, entry: Entry) -> None:
        """The first entry was committed by a command of its own."""
        self.queue.remove(entry)
        self._records.commit()
        self.progressed_s = trio.current_time()
        self.send_soon()
        self.wake()

    # --- sending -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send batches until cancelled."""
        queue = self.queue
        try:
            while True:
                await self._work.wait()
                while queue.entries or queue.files or self._must_pause:
                    await wait_for(self._hurry, trio.current_time() + _PAUSE_S)
                    self._above.each_round()
                    now_s = trio.current_time()
                    for file in [one for one in queue.files.values() if one.state is OPEN and one.due_s <= now_s]:
                        self._request(file, NOTHING)
                    if self._hurry.is_set() or not self._is_sending:
                        await self._send_batch()
                self._work, self._hurry = trio.Event(), trio.Event()
        finally:
            self.has_ended = True
            self.wake()

    async def _send_batch(self) -> None:
        """Send all that fits into one request. Returns when that has a reply, or is lost."""
        while self._is_sending:
            await self.progress.wait()
        if self._fault is not None:
            raise self._fault
        if not (self._batch or self._must_pause):
            self._hurry = trio.Event()
            batch, has_more = self.queue.next_batch(self._batches.steps_max)
            if not batch:
                if isinstance(first := next(iter(self.queue.entries), None), NativeEntry) and first.error is not None:
                    self.lose_all(first.error)
                return
            self._begin(batch, has_more=has_more)
        while self._batch or self._must_pause:
            if self._must_pause:
                if self._rejected is None or not await self._send_plainly(*self._rejected):
                    await trio.sleep(AGAIN_S)
                self._must_pause = False
            if self._batch:
                await self._attempt(self._batch)

    async def _send_plainly(self, entry: Entry, refusal: ShoalError) -> bool:
        """Apply a refused step by ordinary commands. Returns whether the entry has left the queue."""
        outcome: m.Outcome | ShoalError
        try:
            outcome = await self._plain.apply(entry, refusal)
        except Exception as fault:
            outcome = fault if isinstance(fault, ShoalError) else _reported(fault, self.batches)
        if self._rejected is None:
            return True  # the entry was lost meanwhile
        self._rejected = None
        if isinstance(outcome, ShoalError):
            self._failed(entry, outcome)
        else:
            log.error(
                "inode %d: the leader refused a step because of a bug in shoalfs, and plain commands have committed "
                "it: %s; please report it",
                entry.ino,
                refusal,
            )
            self._applied(entry, outcome)
            self.progressed_s = trio.current_time()
        self._records.commit()
        self.send_soon()
        self.wake()
        return not self.queue.has_up_to(entry.number)

    def _begin(self, batch: Batch, *, has_more: bool) -> None:
        self._batch = batch
        self.queue.last_sent = max(self.queue.last_sent, batch[-1][-1].number)
        self.batches += 1
        if has_more:
            self._hurry.set()

    async def _attempt(self, batch: Batch) -> None:
        self._is_sending = True
        try:
            answers = await self._batches.send(self.batches, batch, partial(self._answered, batch))
        except Exception as fault:  # a bug would end the queue, and the mount with it
            error = fault if isinstance(fault, ShoalError) else _reported(fault, self.batches)
            if not is_final(error):
                log.warning("cannot commit changes of names yet: %s", error)
                self._failure, self._must_pause = (error, batch[0][0].number), True
                return
            self._answered(batch, answers := [error] * len(batch), False)
        finally:
            self._is_sending = False
            self.wake()
        if self._batch is batch:
            self._batch, failure = None, self._failure
            self._take_in(batch, answers)
            self._must_pause = bool(self._rejected or (self._failure is not failure and self.failure))

    def _answered(self, batch: Batch, answers: Sequence[m.Stepped | ShoalError], is_granted: bool) -> None:
        """Of the extension's entries, leave in the batch only those that need no more than :meth:`_take_in`."""
        entries = [*chain.from_iterable(batch)]
        if self._batch is not batch or NativeEntry not in map(type, entries):
            return
        outcomes = [one for answer in answers if isinstance(answer, m.Stepped) for one in answer.outcomes]
        is_clean = is_granted and set(map(type, answers)) == {m.Stepped} and not any(map(_code_of, outcomes))
        tried = islice(entries, len(outcomes)) if is_clean else entries
        native = [entry for entry in tried if isinstance(entry, NativeEntry) and entry.state is not DONE]
        if is_clean and native:
            self._above.end_applied(native)
        for entry in () if is_clean else native:
            self._above.adopt(entry.ino)
        for some in batch:
            some[:] = [(entry.adopted or entry) if isinstance(entry, NativeEntry) else entry for entry in some]

    def _take_in(self, batch: Batch, answers: Sequence[m.Stepped | ShoalError]) -> None:
        """Steps without an outcome were not tried, and stay ready."""
        losses = self.losses.count
        if native := [
            entry
            for entries, answer in zip(batch, answers, strict=True)
            for entry, outcome in zip(entries, answer.outcomes if isinstance(answer, m.Stepped) else (), strict=False)
            if isinstance(entry, NativeEntry) and not outcome.code
        ]:
            self._above.committed(native)
        for entries, answer in zip(batch, answers, strict=True):
            for at, entry in enumerate(entries if isinstance(answer, ShoalError) else entries[: len(answer.outcomes)]):
                if self.losses.count != losses:
                    break
                if isinstance(answer, ShoalError):
                    self._refused(entry, answer)
                elif (outcome := answer.outcomes[at]).code:
                    self._refused(entry, from_wire(outcome.code, outcome.text))
                elif not isinstance(entry, NativeEntry):
                    self._applied(entry, outcome)
            if not isinstance(answer, ShoalError) and len(answer.outcomes) < len(entries):
                self._hurry.set()
        self.progressed_s = trio.current_time()
        self._records.commit()

    def _applied(self, file: Entry, outcome: m.Outcome) -> None:
        if not isinstance(file, FileRecord):
            self.queue.remove(file)
            return
        result: Result
        if file.is_pending:
            result = m.Created(self.queue.created(file, _created(outcome.body).inode), created=True)
            if file.content is None and file not in self._awaited:
                self._files.created(result.inode)
            self.times.created(file.request)
            self._batches.created(file)
        elif not (result := _progress_of(outcome.body)).is_done:
            file.move(STORING)
        else:
            self.queue.remove(file)
        self._report(file, result)

    def _refused(self, entry: Entry, error: ShoalError) -> None:
        """Handle a refusal.

        An entry that is refused for good stays ready unless it is the first: it will be refused again in its turn.
        """
        if isinstance(error, SessionGone) or not _is_for_good(entry, error):
            self._failed(entry, error)
        elif not self.queue.has_up_to(entry.number - 1):
            self._rejected = entry, error

    def _failed(self, entry: Entry, error: ShoalError) -> None:
        """The entry has to be tried again, or is lost."""
        is_for_good = _is_for_good(entry, error)
        if is_for_good and entry.state is not REQUESTED:
            self.lose_all(error)
            return
        if not isinstance(entry, FileRecord) or (entry.is_promised and entry.content is None):  # its step stays
            log.warning("inode %d: cannot commit a change yet, and later ones wait: %s", entry.ino, error)
            self.fail(error, entry.number)
            return
        if entry.is_promised:
            entry.move(STORING)
        else:
            self.queue.remove(entry)
            entry.due_s = trio.current_time() + AGAIN_S
            if is_for_good:
                self.queue.remove_file(entry)
                self.losses.refused(entry.request, error)
            else:
                log.warning("inode %d: cannot commit its create yet: %s", entry.ino, error)
        self._report(entry, error)

    def list_all(self) -> None:
        """Put all entries and pending files on the list of losses."""
        self.losses.list_lost(self.queue.entries, self.queue.files.values())

    def lose_all(self, error: ShoalError) -> None:
        """Empty the queue, and report its entries as lost. A batch without a reply may have been applied all the same.

        Open pending files are lost too: with the session, with a change of their directory or their claimed name, or
        with an earlier change of their user, since the open file may mark that change as complete.
        """
        queue, self._batch, self._rejected = self.queue, None, None
        self._above.take_all()  # the last files must not outlive earlier ones
        entries, is_all = list(queue.entries), isinstance(error, SessionGone)
        users = self.losses.users_of(entries)

        def is_lost(file: FileRecord) -> bool:
            is_later = bool(users & {file.request.who.uid, ANY_USER}) and file.number > entries[0].number
            builds_on_them = file.request.parent in queue or queue.last_claimed(file.request.parent, file.request.name)
            return is_all or is_later or file.state is not OPEN or bool(builds_on_them)

        files = [*filter(is_lost, queue.files.values())]
        if entries or files:
            self.losses.lost(entries, files, error)
        for file in files:
            queue.remove_file(file)
        for entry in entries:
            queue.remove(entry)
        for entry in entries:
            if isinstance(entry, FileRecord):
                self._report(entry, error)
        self._records.commit()
        self.wake()


def _is_for_good(entry: Entry, error: ShoalError) -> bool:
    """Whether its next step would be refused, too. Only a file's record can get other chunks."""
    if not isinstance(entry, FileRecord):
        return is_final(error) or not isinstance(error, PosixError)
    return is_final(error) or (isinstance(error, LayoutConflict) and entry.is_pending and entry.is_promised)


def _reported(fault: Exception, batch: int) -> PosixError:
    errno_of("committing steps", f"batch {batch}", fault)  # logs it
    return PosixError(errno.EIO, "a bug in shoalfs: see the mount's log")
