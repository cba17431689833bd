"""StepList: what this mount has changed under write leases and the leader has yet to apply, in the order of the calls.

A **step** is a create, mkdir, symlink, link, unlink, rmdir, rename, change of attributes or write to a small file.
Most are complete when they are made (`local_names.py`, `data_steps.py`). That of a pending file (`new_file.py`) is
not sent before a task commits the file, or NEW_FILE_MS have passed. Where names are ordered it has its **place** from
the close on; until then it holds up nothing, and moves to the end of the list when it is sent.

The list is sent from its beginning, one batch at a time, STEPS_MS after the one before, or as soon as a batch is full
or a task waits.

* No step overtakes anything, and nothing overtakes a step. Only new files may overtake each other.
* An older file whose close has neither waited nor made a step is **rewritten**. It has a place, too, which nothing
  overtakes until the attempt to commit it has ended. That commit waits for no later place.
* A batch without a reply is sent again as it is, under the same number, until there is one: it is applied once.
* A place that holds up others for NEW_FILE_MS, because chunkservers do not answer, is filled with the empty file.
* With a step or file that the leader refuses, all later steps are lost, as if the mount had died there. A file for
  which there is no room is tried again, unless a recall waits for it.

**Invariant**: for each inode that a step here changes, and each directory of a pending file, the leader counts this
session as the holder of the write lease, or will with the step that makes the inode, or the file's name is claimed;
unless the session is lost.
"""

import errno
import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import ClassVar, Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import NotAllowed, PosixError, SessionGone, ShoalError, from_wire
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import COMMAND_BYTES_MAX, COMMAND_OVERHEAD_BYTES, MIB, NEW_FILE_MS, STEP_COMMANDS_MAX
from shoalfs.base.method import Message
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.pending_writes import NOTHING, Held
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.step_records import Inherited, RecordedStep, StepRecords
from shoalfs.fs.pending.lost_steps import LostSteps
from shoalfs.fs.pending.new_file import Attempt, NewFile, is_final
from shoalfs.mds import messages as m

STEPS_MS: Final = 50  # steps and closed files of this time are sent together, unless a batch is full sooner
STEPS_MAX: Final = 2_048  # of one mount; beyond, removals wait for room, and other calls go to the leader
FILE_STEPS_MAX: Final = 1_024  # of these may be files; creates wait at half of it, further files become pending
FILE_STEPS_BYTES_MAX: Final = 8 * MIB  # likewise

log = logging.getLogger("shoal.fs.step_list")

_PAUSE_S: Final = STEPS_MS / 1000
_FILES_SOON: Final = FILE_STEPS_MAX // 8  # this many are sent at once, well before creates have to wait
_BYTES_SOON: Final = (STEP_COMMANDS_MAX - 1) * COMMAND_BYTES_MAX
_OPEN_S: Final = NEW_FILE_MS / 1000
_HELD_UP_S: Final = NEW_FILE_MS / 1000
_AGAIN_S: Final = 1.0  # after the leader was not reached
_NUMBERED: Final = (m.Op.CREATE, m.Op.MKDIR, m.Op.SYMLINK, m.Op.LINK)  # they rely on a reserved inode number
_CREATE: Final = int(m.Op.CREATE)
_WRITE: Final = int(m.Op.COMMIT_INLINE)
_NONE: Final = InodeId(0)
_created: Final = msgspec.msgpack.Decoder(m.Created).decode
_encode: Final = msgspec.msgpack.Encoder().encode


class _Step(msgspec.Struct, eq=False, gc=False):
    step: m.Step
    inodes: tuple[InodeId, ...]
    number: int = 0
    has_place: ClassVar[bool] = True


class _Rewrite(msgspec.Struct, eq=False, gc=False):
    ino: InodeId
    batch: int  # of `fs/pending/deferred_close.py`: the first that can commit what the file had at its close
    number: int = 0
    has_place: ClassVar[bool] = True


_Entry = _Step | NewFile
_Command = tuple[list[_Entry], list[m.Step]]


def step_of(op: int, request: Message, ino: InodeId, at_ns: int | None = None, replaced: InodeId = _NONE) -> m.Step:
    return m.Step(op, msgspec.Raw(_encode(request)), ino, replaced, at_ns)


class Hooks(NamedTuple):
    """Calls to the parts that are built on the list. ``is_coming``: whether a task is about to commit the file with its
    content."""

    is_coming: Callable[[InodeId], bool]
    created: Callable[[m.Create], None]
    revoke_native: Callable[[], None]


class StepList:
    """:meth:`run` must be running while anything is in the list. Bounds: STEPS_MAX complete steps, and NEW_FILES_MAX
    pending files. ``is_ordered`` False: it has only pending files, and none gets a place."""

    def __init__(self, core: Core, hooks: Hooks, *, is_ordered: bool) -> None:
        self.is_ordered = is_ordered
        self._records = core.records
        self.losses = LostSteps(core.records)
        self._sender = Sender(core, self, self.losses, hooks)
        self._keep_date = core.files.keep_date
        self._is_coming = hooks.is_coming
        self._entries: OrderedDict[int, _Entry | _Rewrite] = OrderedDict()  # by numbers that rise
        self._last = self._last_step = 0  # of these numbers; the second is not that of a file
        # The pending files among them, by directory (none is empty), and the newest that is created with each name.
        self.files: dict[InodeId, NewFile] = {}
        self._in: dict[InodeId, dict[InodeId, NewFile]] = {}
        self.directories: Collection[InodeId] = self._in.keys()
        self.named: dict[tuple[InodeId, bytes], InodeId] = {}
        self.claimed: dict[InodeId, int] = {}  # how many of them are there under claims; no zero entries
        self._dated_ns: dict[InodeId, int] = {}  # when they last changed such a directory, unless a step has since
        self.places = 0  # how many of them have their places
        self.rewritten: dict[InodeId, list[_Rewrite]] = {}  # none is empty
        self.steps = 0  # how many of the entries are complete steps
        self._files = self._files_bytes = 0  # of those, the ones with the bytes of a file
        self.writes = 0  # and of these, the ones for an older file
        # The inodes that steps change: by how many, and as the last one has left them. Invariant: the same keys.
        self._changed: dict[InodeId, int] = {}
        self._shown: dict[InodeId, m.Inode] = {}
        self.inodes: Collection[InodeId] = self._shown.keys()
        self._batch: list[_Entry] | None = None  # that was sent and has no reply yet
        self.batches = 0
        self._awaited = 0  # the highest number that a task has waited for
        self._failure: tuple[ShoalError, int] | None = None  # the last one, and the number from which it held up
        self._has_ended = False
        self._work = trio.Event()
        self._hurry = trio.Event()
        self._progress = trio.Event()

    def __contains__(self, ino: object) -> bool:
        """Whether a complete step changes the inode, or names in it."""
        return ino in self._shown

    def shown(self, inode: m.Inode) -> m.Inode:
        """The inode as the steps have left it. Only the leader counts versions, so it keeps the higher one."""
        shown = self._shown.get(inode.ino, inode)
        if shown is not inode and inode.ino in self.files:  # steps change only its names, and its content may follow
            ctime_ns = max(inode.ctime_ns, shown.ctime_ns)
            return msgspec.structs.replace(inode, nlink=shown.nlink, parent=shown.parent, ctime_ns=ctime_ns)
        return shown if shown.version >= inode.version else msgspec.structs.replace(shown, version=inode.version)

    def needs_number_below(self, ino: int) -> bool:
        """Whether a step makes, or links, an inode with a lower number."""
        steps = (entry.step for entry in self._entries.values() if isinstance(entry, _Step))
        return any(step.op in _NUMBERED and step.ino < ino for step in steps)

    # --- steps -------------------------------------------------------------------------------------------------------

    @property
    def room(self) -> int:
        """For how many more steps."""
        return 0 if self._has_ended else max(0, STEPS_MAX - self.steps)

    @property
    def has_room_for_files(self) -> bool:
        return self._files < FILE_STEPS_MAX and self._files_bytes < FILE_STEPS_BYTES_MAX

    @property
    def has_many_files(self) -> bool:
        """Whether programs should wait before they create more."""
        return 2 * self._files >= FILE_STEPS_MAX or 2 * self._files_bytes >= FILE_STEPS_BYTES_MAX

    def add(self, step: m.Step, changed: Sequence[m.Inode]) -> None:
        """Append a step, with all inodes that it changes as they are afterwards."""
        self._append(_Step(step, tuple([inode.ino for inode in changed])))
        self._records.put(self._last, RecordedStep(step, tuple(changed)))
        self.steps += 1
        if step.op in (_CREATE, _WRITE):
            self._files += 1
            self._files_bytes += len(step.body)
            self.writes += step.op == _WRITE
        if step.op != _CREATE:
            self._last_step = self._last
        for inode in changed:
            self._changed[inode.ino] = self._changed.get(inode.ino, 0) + 1
            self._shown[inode.ino] = inode
            self._dated_ns.pop(inode.ino, None)
        are_many = self._files >= _FILES_SOON and not self.places  # else the list is sent when these are filled
        if self.steps >= m.STEPS_TOGETHER_MAX or self._files_bytes >= _BYTES_SOON or are_many:
            self._hurry.set()

    def add_unlinks(self, steps: Sequence[m.Step], files: Iterable[m.Inode], directory: m.Inode) -> None:
        """As :meth:`add`, each with its file. Only the last counts for the directory: it leaves the list last. Not
        for a mount that keeps records."""
        *others, (last_step, last_file) = zip(steps, files, strict=True)
        entries, changed, shown = self._entries, self._changed, self._shown
        for number, (step, file) in enumerate(others, self._last + 1):
            ino = file.ino
            entries[number] = _Step(step, (ino,), number)
            changed[ino] = changed.get(ino, 0) + 1
            shown[ino] = file
        self._last += len(others)
        self.steps += len(others)
        self.add(last_step, (last_file, directory))

    def _append(self, entry: _Entry | _Rewrite) -> None:
        """Put the entry at the end, wherever it was."""
        if self._entries.pop(entry.number, None) is not None:
            self._records.remove(entry.number)
        entry.number = self._last = self._last + 1
        self._entries[entry.number] = entry
        self._work.set()

    def remove(self, entry: _Entry | _Rewrite) -> None:
        del self._entries[entry.number]
        if isinstance(entry, _Rewrite):
            self.rewritten[entry.ino].remove(entry)
            if not self.rewritten[entry.ino]:
                del self.rewritten[entry.ino]
            return
        self._records.remove(entry.number)
        if isinstance(entry, NewFile):
            request = entry.request
            self.places -= entry.has_place
            del self.files[request.ino], self._in[request.parent][request.ino]
            if entry.has_claim and (left := self.claimed.pop(request.parent) - 1):
                self.claimed[request.parent] = left
            if self.named.get((request.parent, request.name)) == request.ino:
                del self.named[request.parent, request.name]
            if not self._in[request.parent]:
                del self._in[request.parent]
                self._dated_ns.pop(request.parent, None)
            return
        self.steps -= 1
        if entry.step.op in (_CREATE, _WRITE):
            self._files -= 1
            self._files_bytes -= len(entry.step.body)
            self.writes -= entry.step.op == _WRITE
        for ino in entry.inodes:
            if left := self._changed.pop(ino) - 1:
                self._changed[ino] = left
            else:
                del self._shown[ino]

    # --- pending files -----------------------------------------------------------------------------------------------

    def files_in(self, directory: InodeId) -> Mapping[InodeId, NewFile]:
        """Those that are created there. Valid until the list changes."""
        return self._in.get(directory, {})

    def made_in(self, directory: InodeId) -> list[InodeId]:
        """Its pending files."""
        return list(self.files_in(directory))

    def can_fill(self, ino: InodeId) -> bool:
        """Whether the file is pending, and can be committed with its content at once."""
        return (file := self.files.get(ino)) is not None and file.can_fill

    def with_files(self, directory: m.Inode, size_bytes: int) -> m.Inode:
        """The directory with this size, and with the times that its pending files give it."""
        dated_ns = self._dated_ns.get(directory.ino)
        if dated_ns is None or dated_ns <= directory.ctime_ns:
            return msgspec.structs.replace(directory, size_bytes=size_bytes)
        return msgspec.structs.replace(directory, size_bytes=size_bytes, mtime_ns=dated_ns, ctime_ns=dated_ns)

    def add_file(self, request: m.Create, directory_ns: int | None, age_s: float) -> None:
        """Append a pending file. ``request`` has its inode number. ``directory_ns``: the time that it gives its
        directory; None: it was created under a claim, and the leader dates the directory."""
        has_claim = directory_ns is None
        file = self.files[request.ino] = NewFile(request, trio.current_time() + _OPEN_S - age_s, has_claim)
        if has_claim:
            self.claimed[request.parent] = self.claimed.get(request.parent, 0) + 1
        self._append(file)
        self._name(file, directory_ns)
        self._records.leasing((request.ino,))

    def rename_file(self, ino: InodeId, name: bytes, directory_ns: int | None) -> bool:
        """Give a pending file a free name in its directory. False: the leader may know it by its old name, or a step
        behind its place may have freed the new one."""
        file = self.files.get(ino)
        if file is None or file.was_sent or self.has_steps_behind(file):
            return False
        del self.named[file.request.parent, file.request.name]
        file.request = msgspec.structs.replace(file.request, name=name)
        self._name(file, directory_ns)
        return True

    def _name(self, file: NewFile, at_ns: int | None) -> None:
        directory = file.request.parent
        self._in.setdefault(directory, {})[file.request.ino] = file
        self.named[directory, file.request.name] = file.request.ino
        file.directory_ns = at_ns
        file.record(self._records)
        if at_ns is None:
            return
        self._dated_ns[directory] = max(at_ns, self._dated_ns.get(directory, at_ns))
        if (shown := self._shown.get(directory)) is not None:  # it keeps the time also once the file is committed
            self._shown[directory] = self.with_files(shown, shown.size_bytes)

    def has_steps_behind(self, file: NewFile) -> bool:
        """Whether steps that may not overtake it came after the place of the file."""
        return file.has_place and file.number < self._last_step

    def place(self, ino: InodeId, *, batch: int = 0) -> None:
        """A program has closed the file. If it is pending, no later step is applied before it exists. If it
        is rewritten, none is before :meth:`let_pass` for this ``batch`` of closed files."""
        if batch and all(entry.batch != batch for entry in self.rewritten.get(ino, ())):
            self._append(entry := _Rewrite(ino, batch))
            self.rewritten.setdefault(ino, []).append(entry)
            self._last_step = self._last
        elif self.is_ordered and (file := self.files.get(ino)) is not None and not file.has_place:
            self._append(file)
            file.has_place, file.due_s = True, trio.current_time() + _HELD_UP_S
            file.record(self._records)
            self.places += 1

    def let_pass(self, ino: InodeId, batch: float = math.inf) -> None:
        """What the file had when this batch of closed files began is committed, or that has failed."""
        for entry in [entry for entry in self.rewritten.get(ino, ()) if entry.batch <= batch]:
            self.remove(entry)
            if self.steps or self.places:
                self._hurry.set()
            self._wake()

    def offer(self, file: NewFile, held: Held = NOTHING) -> Attempt:
        """Let the file be sent with this content, in a batch that is due anyway."""
        if not file.has_place:
            self._append(file)  # its name and attributes may be newer than steps behind it
            file.record(self._records)
        if held == NOTHING:  # or the leader would date it now, and an mtime never goes back
            self._keep_date(file.request.ino)
        return file.begin_attempt(held)

    # --- waiting -----------------------------------------------------------------------------------------------------

    async def create(self, contents: Mapping[InodeId, Held]) -> dict[InodeId, m.Created | ShoalError]:
        """Have pending files sent, each with this content, after attempts that are under way. Returns the results,
        without files that are no longer pending by then, or cannot take content. After an error a file may still be
        created, with that content; likewise if this is cancelled."""
        attempts: dict[InodeId, Attempt] = {}
        try:
            await self._until(lambda: all(self.files[ino].attempt is None for ino in contents if ino in self.files))
            for ino, held in contents.items():
                if (file := self.files.get(ino)) is not None and (held == NOTHING or file.can_fill):
                    attempts[ino] = self.offer(file, held)
                    attempts[ino].is_awaited = True
            await self._until(lambda: all(attempt.result is not None for attempt in attempts.values()))
        except ShoalError as error:
            results = {ino: attempt.result for ino, attempt in attempts.items()}
            return {ino: results.get(ino) or error for ino in contents if ino in attempts or ino in self.files}
        finally:
            for attempt in attempts.values():
                attempt.is_awaited = False
        return {ino: attempt.result for ino, attempt in attempts.items() if attempt.result is not None}

    async def wait_committed(self) -> None:
        """Return when all that has a place now is on the disks of a quorum, or lost. Raises ShoalError if an attempt
        to get there fails; the next one follows by itself."""
        last = self._awaited = self._last
        await self._until(lambda: next((n for n, one in self._entries.items() if one.has_place), math.inf) > last, last)

    async def wait_committed_for(self, ino: InodeId) -> None:
        """As :meth:`wait_committed`, only as far as steps change this inode."""
        await self._until(lambda: ino not in self._shown)

    async def wait_room(self) -> None:
        """Wait for :attr:`room`. Raises as :meth:`wait_committed`."""
        await self._until(lambda: self.steps < STEPS_MAX)

    async def few_files(self) -> None:
        """Wait while :attr:`has_many_files`. Raises as :meth:`wait_committed`."""
        if self.has_many_files:
            await self._until(lambda: not self.has_many_files)

    async def _until(self, is_done: Callable[[], bool], last: int = 0) -> None:
        """Raises what holds up the steps so far, or the entries up to the number ``last``."""
        failure, last = self._failure, max(last, self._last_step)
        while not is_done():
            if self._has_ended:
                raise PosixError(errno.EIO, "the mount is ending")
            if self._failure is not failure and self._failure is not None and self._failure[1] <= last:
                raise self._failure[0]
            self._hurry.set()
            await self._progress.wait()

    def _wake(self) -> None:
        progress, self._progress = self._progress, trio.Event()
        progress.set()

    def _fail(self, error: ShoalError, first: int = 0) -> None:
        """The entries from this number on cannot be applied yet."""
        self._failure = error, first
        self._wake()

    # --- sending -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send batches until cancelled."""
        try:
            while True:
                await self._work.wait()
                while self._entries:
                    if not self._hurry.is_set():
                        with trio.move_on_after(_PAUSE_S):
                            await self._hurry.wait()
                    self._hurry = trio.Event()
                    await self._send_steps()
                self._work, self._hurry = trio.Event(), trio.Event()
        finally:
            self._has_ended = True
            self._wake()

    def _ready(self, count_max: int) -> Iterator[_Entry]:
        """What may be sent now, in its order. Begins the attempts of files that are overdue."""
        is_held_up, now_s = False, trio.current_time()
        for entry in list(self._entries.values()):
            if isinstance(entry, _Rewrite):
                return
            if isinstance(entry, _Step):
                if is_held_up and entry.step.op != _CREATE:
                    return
            elif entry.attempt is None:
                is_in_the_way = entry.has_place and entry.number <= max(self._last_step, self._awaited)
                if entry.due_s <= now_s and (is_in_the_way or not self._is_coming(entry.request.ino)):
                    self.offer(entry)
                    self._hurry.set()
                is_held_up |= entry.has_place
                continue
            if not count_max:
                self._hurry.set()
                return
            count_max -= 1
            yield entry

    async def _send_steps(self) -> None:
        """Send all that fits into one request. Returns when that has a reply, or the session is lost."""
        if not (commands := _commands(self._ready(self._sender.steps_max), self._hurry.set)):
            await trio.lowlevel.checkpoint()
            return
        tried: list[_Entry] = []
        self._batch = tried
        self.batches += 1
        while self._batch is tried:
            try:
                answers = await self._sender.send_steps(self.batches, commands)
            except Exception as fault:  # a bug would end the list, and the mount with it
                error = fault if isinstance(fault, ShoalError) else _reported(fault, self.batches)
                if not (is_final(error) or isinstance(error, NotAllowed)):
                    log.warning("cannot commit changes of names yet: %s", error)
                    self._fail(error)
                    await trio.sleep(_AGAIN_S)
                    continue
                answers = [error] * len(commands)
            results: list[m.Created | ShoalError | None] = []
            for (entries, _), answer in zip(commands, answers, strict=True):
                if isinstance(answer, ShoalError):
                    results += [answer] * len(entries)
                else:
                    results += map(_result_of, entries, answer.outcomes)
                tried += entries[: len(results) - len(tried)]
            self._take_in(tried, results)

    def _take_in(self, batch: list[_Entry], results: Sequence[m.Created | ShoalError | None]) -> None:
        if self._batch is not batch:
            return  # it was lost with the session
        self._batch, earlier = None, self._failure
        for entry, result in zip(batch, results, strict=False):
            if isinstance(entry, NewFile):
                assert result is not None
                first = self._take_in_file(entry, result)
                if first is not None and isinstance(result, ShoalError) and self._failure is earlier:
                    self._fail(result, first)
            elif entry.number not in self._entries:
                continue  # it was lost with a step before it
            elif isinstance(result, ShoalError):
                self._lose_steps(entry.number, result)
            else:
                self.remove(entry)
        self._records.commit()
        self._wake()

    def _take_in_file(self, file: NewFile, result: m.Created | ShoalError) -> int | None:
        """Returns the number from which an error holds up the list, if it does."""
        attempt, file.attempt, request = file.attempt, None, file.request
        assert attempt is not None
        attempt.result = result
        if isinstance(result, m.Created):
            if request.ino in self._shown:
                inode = self._shown[request.ino] = self.shown(result.inode)
                attempt.result = result = m.Created(inode, created=True)
            self.remove(file)
            if (shown := self._shown.get(request.parent)) is not None:  # later steps build on a size with the file
                self._shown[request.parent] = msgspec.structs.replace(shown, size_bytes=shown.size_bytes + 1)
            self._sender.created(file, result.inode, has_waiter=attempt.has_content and attempt.is_awaited)
        elif is_final(result) or (file.is_recalled and not attempt.has_content and isinstance(result, PosixError)):
            self.remove(file)
            if file.has_place:
                self._lose_steps(file.number, result)
            self._sender.refused(request, result)
        else:
            log.warning("inode %d: cannot commit its create yet: %s", request.ino, result)
            file.due_s = -math.inf if attempt.has_content else trio.current_time() + _AGAIN_S
            if file.has_place and not attempt.has_content:
                return file.number
        return None

    # --- losing ------------------------------------------------------------------------------------------------------

    def _lose_steps(self, first: int, error: ShoalError) -> None:
        """Drop the complete steps from this number on."""
        lost = [entry for number, entry in self._entries.items() if number >= first and isinstance(entry, _Step)]
        for entry in lost:
            self.remove(entry)
        if lost:
            self._sender.lost({ino for entry in lost for ino in entry.inodes}, len(lost), error, lost)

    def lose_all(self, error: ShoalError) -> None:
        """The session has ended: nothing here can be applied any more. A batch without a reply may have been."""
        if self.files:
            log.error("%d pending creates are lost: the session has ended", len(self.files))
        self._batch = None
        if count := self.steps + len(self.files):
            self._sender.lost({*self._shown, *self._in}, count, error, [*self._entries.values()])
        for entry in list(self._entries.values()):
            if isinstance(entry, NewFile) and entry.attempt is not None:
                entry.attempt.result = error
            self.remove(entry)
        self._records.commit()
        self._wake()


class Sender:
    """Sends the batches of ``steps``, and corrects the caches after each result."""

    def __init__(self, core: Core, steps: StepList, losses: LostSteps, hooks: Hooks) -> None:
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._files = core.files
        self._handles = core.handles
        self._pages = core.pages
        self._releases = core.releases
        self._records = core.records
        self._steps = steps
        self._losses = losses
        self._hooks = hooks

    @property
    def steps_max(self) -> int:
        """Of the next batch."""
        return min(max(self._session.steps_max, 0) or m.STEPS_TOGETHER_MAX, m.STEPS_TOGETHER_MAX)

    async def send_steps(self, number: int, commands: Sequence[_Command]) -> Sequence[m.Stepped | ShoalError]:
        """As :meth:`MdsClient.take_steps`."""
        session = self._session.session
        await self._session.locks.publish()
        if self._session.session != session:  # they are lost, and other clients may have had their leases since
            return [SessionGone()] * len(commands)
        self._records.sending((entry.number for entry in entries) for entries, _ in commands)
        with self._cache.asking() as asking:
            answers, is_granted, leased = await self._session.take_steps(number, [steps for _, steps in commands])
        applied = [answer for answer in answers if isinstance(answer, m.Stepped)]
        changed = [ino for answer in applied for ino in answer.changed]
        shown = list(map(self._steps.shown, leased))
        named = [one for one, here in zip(leased, shown, strict=True) if one.nlink and here.nlink]
        unchanged = {one.ino for one in named if asking.may_learn_inode(one.ino) and self._was_predicted(one)}
        self._cache.drop(inodes=chain(changed, *(answer.removed for answer in applied)), unchanged=unchanged)
        self._cache.learn_inodes(asking, named)
        if unleased := [ino for ino in changed if self._cache.inode(ino) is None]:
            self._metadata.replies.invalidate(unleased, ())  # no recall would
        if kept := self._files.kept_among(changed) - self._steps.files.keys():
            for inode in shown:
                if inode.ino in kept:
                    self._files.created(inode)  # so that a reply from before the steps counts as older
        for answer in () if is_granted else applied:
            for ino, _ in answer.made:
                self._cache.drop_write(ino)
            self._cache.drop(directories=[ino for ino, is_dir in answer.made if is_dir])
            self._metadata.replies.invalidate((), None)
        return answers

    def _was_predicted(self, stored: m.Inode) -> bool:
        """Whether complete steps have shown exactly these attributes, apart from what only the leader counts."""
        steps, ino = self._steps, stored.ino
        if ino not in steps.inodes or ino in steps.files or ino in steps.directories:
            return False
        shown = steps.shown(stored)
        if stored.is_dir:
            shown = msgspec.structs.replace(shown, data_version=stored.data_version, next_cookie=stored.next_cookie)
        return shown == stored

    def lost(self, inodes: Collection[InodeId], count: int, error: ShoalError, entries: Iterable[object]) -> None:
        """This many steps or new files, which had changed these inodes, will never be applied."""
        log.error(
            "%d changes of names, attributes or small files are lost, the next fsync fails with EIO: %s", count, error
        )
        self._losses.add(inodes)
        self._metadata.drop_everything()
        for ino in inodes:
            self._cache.drop_write(ino)
        # Another mount's next commit gets the data version that a lost write had here.
        for ino in {entry.step.ino for entry in entries if isinstance(entry, _Step) and entry.step.op == _WRITE}:
            if (file := self._files.find(ino)) is not None:
                file.lose_steps(PosixError(errno.EIO, str(error)), is_open=self._handles.is_held(ino))
            self._pages.spoiled(ino)
        self._metadata.replies.invalidate(inodes, ())

    def created(self, file: NewFile, inode: m.Inode, *, has_waiter: bool) -> None:
        """The leader has the file. ``has_waiter``: it was sent with content, whose task waits for the reply."""
        request = file.request
        ino = request.ino
        if not has_waiter:
            self._files.created(inode)
        self._hooks.created(request)
        if not self._handles.holders(ino):
            self._cache.drop_write(ino)
            self._releases.add(ino)
            return
        self._handles.registered.add(ino)
        if self._cache.inode(ino) is None:
            self._cache.drop_write(ino)  # the leader has not leased the inode, so there is no write lease either
        elif not file.has_claim and self._session.takes_commit_times:  # older leaders recall nothing for a lock
            self._session.locks.delegate(ino)

    def refused(self, request: m.Create, error: ShoalError) -> None:
        """The leader will never have the file."""
        ino = request.ino
        log.error("inode %d: the metadata service rejected its local create, its programs get EIO: %s", ino, error)
        self._metadata.invalidate_doubtful(request, error)
        self._cache.drop_write(ino)
        self._hooks.revoke_native()  # the native extension may have attributes that include this file
        self._metadata.recalls.drop_answers()
        self._losses.note((request.parent,))
        self._files.refuse(ino, PosixError(errno.EIO, str(error)))


def inherit(steps: StepList, records: StepRecords, left: Inherited) -> None:
    """Fill a new list. The leader may know any of the files already, so their content follows separately."""
    steps.batches = left.batches
    for entry in left.entries:
        if isinstance(entry, RecordedStep):
            steps.add(*entry)
            continue
        steps.add_file(entry.request, entry.directory_ns, age_s=0)
        file = steps.files[entry.request.ino]
        file.has_place, file.was_sent, file.content_sent, file.due_s = entry.has_place, True, True, -math.inf
        file.record(records)
        steps.places += file.has_place
    steps.losses.note(left.lost)


def _commands(ready: Iterable[_Entry], on_full: Callable[[], None]) -> list[_Command]:
    """The leader applies a command even if it has refused steps of the one before. So a batch has several only if
    all its steps are new files."""
    commands: list[_Command] = []
    room_bytes, are_files = 0, True
    for entry in ready:
        step = entry.step if isinstance(entry, _Step) else step_of(_CREATE, _request_of(entry), entry.request.ino)
        size_bytes = len(step.body) + COMMAND_OVERHEAD_BYTES
        are_files = are_files and step.op == _CREATE
        if len(commands) + (size_bytes > room_bytes) > (STEP_COMMANDS_MAX if are_files else 1):
            on_full()
            break
        if size_bytes > room_bytes:
            commands.append(([], []))
            (entries, steps), room_bytes = commands[-1], COMMAND_BYTES_MAX - 2 * COMMAND_OVERHEAD_BYTES
        room_bytes -= size_bytes
        entries.append(entry)
        steps.append(step)
    return commands


def _reported(fault: Exception, batch: int) -> PosixError:
    errno_of("committing steps", f"batch {batch}", fault)  # logs it
    return PosixError(errno.EIO, "a bug in shoalfs: see the mount's log")


def _request_of(entry: _Entry) -> m.Create:
    assert isinstance(entry, NewFile)
    assert entry.attempt is not None
    return entry.attempt.request


def _result_of(entry: _Entry, outcome: m.Outcome) -> m.Created | ShoalError | None:
    if outcome.code:
        return from_wire(outcome.code, outcome.text)
    return _created(outcome.body) if isinstance(entry, NewFile) else None
