"""StepList: what this mount has changed under write leases and the leader has yet to apply, in the order of the calls.

A **step** is a mkdir, symlink, link, unlink, rmdir, rename or change of attributes whose call has returned, or a small
new file that is closed (`fs/meta/local_names.py`). A pending file (`fs/meta/pending_creates.py`) has a **place**
between the steps from its close on, which is filled with the request that creates the file once its content is ready.

The list is sent from its beginning, one batch at a time, STEPS_MS after the one before, or as soon as a batch is full
or a task waits.

* No step overtakes anything, and nothing overtakes a step. Only new files, of both kinds, may overtake each other.
* A batch without a reply is sent again as it is, under the same number, until there is one: it is applied once.
* A place that holds up others for NEW_FILE_MS, because chunkservers do not answer, is filled with the empty file.
* With a step or file that the leader refuses, all later steps are lost, as if the mount had died there.

**Invariant**: for each inode that a step here changes, the leader counts this session as the holder of the write lease,
or will with the step that makes the inode; unless a recall has waited in vain, or the session is lost.
"""

import errno
import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec
import trio

from shoalfs.fs.meta.pending_creates import is_final
from shoalfs.mds import messages as m
from shoalfs.transport.base.errors import NotAllowed, PosixError, ShoalError, from_wire
from shoalfs.transport.base.ids import InodeId
from shoalfs.transport.base.limits import COMMAND_BYTES_MAX, COMMAND_OVERHEAD_BYTES, MIB, NEW_FILE_MS
from shoalfs.transport.base.method import Message

STEPS_MS: Final = 50  # steps and closed files of this time are sent together, unless a batch is full sooner
STEPS_MAX: Final = 2_048  # of one mount; beyond, calls go to the leader, and wait for the list first
FILE_STEPS_MAX: Final = 512  # of these may be files; creates wait at half of it, further files become pending
FILE_STEPS_BYTES_MAX: Final = 8 * MIB  # likewise

log = logging.getLogger("shoal.fs.steps")

_PAUSE_S: Final = STEPS_MS / 1000
_FILES_SOON: Final = FILE_STEPS_MAX // 8  # so many are sent at once, well before creates have to wait
_HELD_UP_S: Final = NEW_FILE_MS / 1000
_AGAIN_S: Final = 1.0  # after the leader was not reached
_NUMBERED: Final = (m.Op.CREATE, m.Op.MKDIR, m.Op.SYMLINK, m.Op.LINK)  # they rely on a reserved inode number
_created: Final = msgspec.msgpack.Decoder(m.Created).decode
_encode: Final = msgspec.msgpack.Encoder().encode


class Teller(Protocol):
    """What the list needs of the rest of the mount."""

    async def send(self, number: int, steps: Sequence[m.Step]) -> m.Stepped | ShoalError:
        """As :meth:`MdsClient.take_steps`, and correct what is cached."""

    async def commit_empty(self, ino: InodeId) -> None:
        """Commit the new file without its content. Raises ShoalError."""

    def lost(self, inodes: Collection[InodeId], count: int, error: ShoalError) -> None:
        """So many steps or new files, which had changed these inodes, will never be applied."""


@dataclass(slots=True, eq=False)
class _Filling:
    """The request that creates a file, while a task waits for its result."""

    step: m.Step
    directory: InodeId
    result: m.Created | ShoalError | None = None


@dataclass(slots=True, eq=False)
class _Step:
    step: m.Step
    inodes: tuple[InodeId, ...]


@dataclass(slots=True, eq=False)
class _Place:
    ino: InodeId
    due_s: float  # from then on it is not waited for; infinity: the empty file is on its way
    filling: _Filling | None = None


_Batch = list[tuple[int, _Step | _Filling]]
Ended = Callable[[m.Create, m.Created | ShoalError], None]


def step_of(op: m.Op, request: Message, ino: InodeId, at_ns: int | None = None, replaced: int = 0) -> m.Step:
    return m.Step(op, msgspec.Raw(_encode(request)), ino, InodeId(replaced), at_ns)


class StepList:
    """:meth:`run` must be running while anything is in the list. Bounds: STEPS_MAX steps, a place for each new file."""

    def __init__(self) -> None:
        self._entries: OrderedDict[int, _Step | _Place] = OrderedDict()  # by numbers that rise
        self._last = self._last_step = 0  # of these numbers; the second is not that of a file
        self._places: dict[InodeId, int] = {}
        self.steps = 0  # how many of the entries are steps
        self._files = self._files_bytes = 0  # of those, the ones that create a file
        # The inodes that steps change: by how many, and as the last one has left them. Invariant: the same keys.
        self._changed: dict[InodeId, int] = {}
        self._shown: dict[InodeId, m.Inode] = {}
        self._batch: _Batch | None = None  # that was sent and has no reply yet
        self.batches = 0
        self._waiting = 0  # tasks
        self._failure: ShoalError | None = None  # of the last attempt that failed
        self._has_ended = False
        self._work = trio.Event()
        self._hurry = trio.Event()
        self._progress = trio.Event()

    def __len__(self) -> int:
        """The number of steps and places."""
        return len(self._entries)

    def __contains__(self, ino: object) -> bool:
        """Whether a step changes the inode, or names in it."""
        return ino in self._shown

    @property
    def inodes(self) -> Collection[InodeId]:
        """Those that steps change."""
        return self._shown.keys()

    def shown(self, inode: m.Inode) -> m.Inode:
        """The inode as the steps have left it. Only the leader counts versions, so it keeps the higher one."""
        shown = self._shown.get(inode.ino, inode)
        return shown if shown.version >= inode.version else msgspec.structs.replace(shown, version=inode.version)

    def amend(self, ino: InodeId, change: Callable[[m.Inode], m.Inode]) -> None:
        """A new file has changed this directory. If steps have changed it too, it is shown with both."""
        if ino in self._shown:
            self._shown[ino] = change(self._shown[ino])

    def count_file(self, directory: InodeId) -> None:
        """The leader has created a new file in the directory. Call this when the cache learns of it: what later steps
        build on has the file already."""
        self.amend(directory, lambda inode: msgspec.structs.replace(inode, size_bytes=inode.size_bytes + 1))

    def needs_number_below(self, ino: int) -> bool:
        """Whether a step makes, or links, an inode with a lower number."""
        steps = (entry.step for entry in self._entries.values() if isinstance(entry, _Step))
        return any(step.op in _NUMBERED and step.ino < ino for step in steps)

    # --- steps -------------------------------------------------------------------------------------------------------

    @property
    def has_room(self) -> bool:
        return self.steps < STEPS_MAX and not self._has_ended

    @property
    def has_room_for_files(self) -> bool:
        return self._files < FILE_STEPS_MAX and self._files_bytes < FILE_STEPS_BYTES_MAX

    @property
    def has_many_files(self) -> bool:
        """Whether programs should wait before they create more."""
        return 2 * self._files >= FILE_STEPS_MAX or 2 * self._files_bytes >= FILE_STEPS_BYTES_MAX

    def add(self, step: m.Step, changed: Sequence[m.Inode]) -> None:
        """Append a step, with all inodes that it changes as they are afterwards."""
        number = self._append(_Step(step, tuple([inode.ino for inode in changed])))
        if step.op == m.Op.CREATE:
            self._files += 1
            self._files_bytes += len(step.body)
        else:
            self._last_step = number
        for inode in changed:
            self._changed[inode.ino] = self._changed.get(inode.ino, 0) + 1
            self._shown[inode.ino] = inode
        self.steps += 1
        are_many = self._files >= _FILES_SOON and not self._places  # else the list is sent when these are filled
        if self.steps >= m.STEPS_TOGETHER_MAX or self._files_bytes >= COMMAND_BYTES_MAX or are_many:
            self._hurry.set()
        self._work.set()

    def _append(self, entry: _Step | _Place) -> int:
        self._last += 1
        self._entries[self._last] = entry
        return self._last

    def _remove(self, number: int) -> None:
        entry = self._entries.pop(number)
        if isinstance(entry, _Place):
            del self._places[entry.ino]
            return
        self.steps -= 1
        if entry.step.op == m.Op.CREATE:
            self._files -= 1
            self._files_bytes -= len(entry.step.body)
        for ino in entry.inodes:
            self._changed[ino] -= 1
            if not self._changed[ino]:
                del self._changed[ino], self._shown[ino]

    # --- new files ---------------------------------------------------------------------------------------------------

    @property
    def has_places(self) -> bool:
        return bool(self._places)

    @property
    def is_sending(self) -> bool:
        """Whether a new file could overtake something unless it is created by :meth:`create`."""
        return self.steps > 0 or self._batch is not None

    def has_place(self, ino: InodeId) -> bool:
        return ino in self._places

    def has_steps_behind(self, ino: InodeId) -> bool:
        """Whether steps that may not overtake it came after the place of the new file."""
        return self._places.get(ino, math.inf) < self._last_step

    def place(self, ino: InodeId) -> None:
        """No later step is applied before the new file exists."""
        if ino not in self._places:
            self._places[ino] = self._append(_Place(ino, trio.current_time() + _HELD_UP_S))

    def created(self, ino: InodeId) -> None:
        """The leader has the new file."""
        if ino in self._places:
            self._remove(self._places[ino])
            if self._waiting:
                self._hurry.set()
                self._wake()

    def refused(self, ino: InodeId, error: ShoalError) -> None:
        """The leader will never have the new file."""
        if ino in self._places:
            self._lose_steps(self._places[ino], error)
            self.created(ino)

    async def create(self, requests: Sequence[m.Create], ended: Ended) -> None:
        """Create new files, each at its place, or else at the end. ``ended`` is called for each as soon as it has a
        reply or an error, because a step between two of them may depend on what becomes of the first. After an error a
        file keeps its place. Cancelled: they may still be created."""
        waiting: dict[_Filling, tuple[m.Create, _Place]] = {}
        for request in requests:
            self.place(request.ino)
            place = self._entries[self._places[request.ino]]
            assert isinstance(place, _Place)
            place.filling = _Filling(step_of(m.Op.CREATE, request, request.ino), request.parent)
            waiting[place.filling] = request, place
        try:
            while waiting:
                failure = None
                try:
                    await self._until(lambda: any(filling.result is not None for filling in waiting))
                except ShoalError as error:
                    failure = error
                for filling in list(waiting):
                    if (result := filling.result or failure) is not None:
                        request, place = waiting.pop(filling)
                        place.filling = None
                        ended(request, result)
        finally:
            for _, place in waiting.values():
                place.filling = None

    # --- waiting -----------------------------------------------------------------------------------------------------

    async def told(self) -> None:
        """Return when all that is in the list now is on the disks of a quorum, or lost. Raises ShoalError if an attempt
        to get there fails; the next one follows by itself."""
        last = self._last
        await self._until(lambda: next(iter(self._entries), math.inf) > last)

    async def few_files(self) -> None:
        """Wait while :attr:`has_many_files`. Raises as :meth:`told`."""
        if self.has_many_files:
            await self._until(lambda: not self.has_many_files)

    async def _until(self, is_done: Callable[[], bool]) -> None:
        failure = self._failure
        self._waiting += 1
        try:
            while not is_done():
                if self._has_ended:
                    raise PosixError(errno.EIO, "the mount is ending")
                if self._failure is not failure and self._failure is not None:
                    raise self._failure
                self._work.set()
                self._hurry.set()
                await self._progress.wait()
        finally:
            self._waiting -= 1

    def _wake(self) -> None:
        progress, self._progress = self._progress, trio.Event()
        progress.set()

    def _fail(self, error: ShoalError) -> None:
        log.warning("cannot commit changes of names yet: %s", error)
        self._failure = error
        self._wake()

    # --- sending -----------------------------------------------------------------------------------------------------

    def attach(self, teller: Teller) -> None:
        """Call before anything is in the list."""
        self._teller = teller

    async def run(self) -> None:
        """Send batches until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._work.wait()
                    while self.steps or self._waiting:
                        with trio.move_on_after(_PAUSE_S):
                            await self._hurry.wait()
                        self._hurry = trio.Event()
                        if batch := self._next_batch(nursery):
                            await self._send(batch)
                    self._work = trio.Event()
        finally:
            self._has_ended = True
            self._wake()

    def _next_batch(self, nursery: trio.Nursery) -> _Batch:
        """All that may be sent now and fits into one command. Has overdue places filled."""
        batch: _Batch = []
        size_bytes, is_held_up, now_s = 2 * COMMAND_OVERHEAD_BYTES, False, trio.current_time()
        for number, entry in self._entries.items():
            if isinstance(entry, _Step):
                if is_held_up and entry.step.op != m.Op.CREATE:
                    break
                ready: _Step | _Filling = entry
            elif entry.filling is not None:
                ready = entry.filling
            else:
                is_held_up = True
                if entry.due_s <= now_s and (self._waiting or number < self._last_step):
                    entry.due_s = math.inf
                    nursery.start_soon(self._fill_empty, entry)
                continue
            size_bytes += len(ready.step.body) + COMMAND_OVERHEAD_BYTES
            if len(batch) == m.STEPS_TOGETHER_MAX or (batch and size_bytes > COMMAND_BYTES_MAX):
                self._hurry.set()
                break
            batch.append((number, ready))
        return batch

    async def _fill_empty(self, place: _Place) -> None:
        try:
            await self._teller.commit_empty(place.ino)
        except ShoalError as error:
            self._fail(error)
        place.due_s = trio.current_time() + _AGAIN_S

    async def _send(self, batch: _Batch) -> None:
        """Return when the batch has a reply, or the session is lost."""
        self._batch = batch
        self.batches += 1
        steps = [ready.step for _, ready in batch]
        while self._batch is batch:
            try:
                answer = await self._teller.send(self.batches, steps)
            except ShoalError as error:
                if not (is_final(error) or isinstance(error, NotAllowed)):
                    self._fail(error)
                    await trio.sleep(_AGAIN_S)
                    continue
                answer = error
            if self._batch is batch:
                self._batch = None
                self._take_in(batch, answer)
                self._wake()

    def _take_in(self, batch: _Batch, answer: m.Stepped | ShoalError) -> None:
        results: Sequence[m.Outcome | ShoalError]
        if isinstance(answer, ShoalError):
            results = [answer] * len(batch)
        else:
            results = [from_wire(one.code, one.text) if one.code else one for one in answer.outcomes]
        for (number, sent), result in zip(batch, results, strict=False):
            if isinstance(sent, _Filling):
                self._take_in_file(number, sent, result)
            elif number not in self._entries:
                continue  # it was lost with a step before it
            elif isinstance(result, ShoalError):
                self._lose_steps(number, result)
            else:
                self._remove(number)

    def _take_in_file(self, number: int, sent: _Filling, result: m.Outcome | ShoalError) -> None:
        if isinstance(result, ShoalError):
            sent.result = result
        else:
            sent.result = _created(result.body)
            self.count_file(sent.directory)
        place = self._entries.get(number)
        if not isinstance(place, _Place) or place.filling is not sent:
            return  # no task waits for this result, so the file will be sent again
        place.filling = None
        if not isinstance(result, ShoalError):
            self._remove(number)
        elif place.due_s < math.inf:
            place.due_s = -math.inf  # its content is not ready after all

    # --- losing ------------------------------------------------------------------------------------------------------

    def _lose_steps(self, first: int, error: ShoalError) -> None:
        """Drop the steps from this number on."""
        lost = {n: entry for n, entry in self._entries.items() if n >= first and isinstance(entry, _Step)}
        for number in lost:
            self._remove(number)
        if lost:
            self._teller.lost({ino for entry in lost.values() for ino in entry.inodes}, len(lost), error)

    def lose_all(self, error: ShoalError, directories: Collection[InodeId]) -> None:
        """The session has ended: nothing here can be applied any more. A batch without a reply may have been.
        ``directories``: those of the new files."""
        self._batch = None
        if self._entries:
            self._teller.lost({*self._shown, *directories}, len(self._entries), error)
        for place in self._entries.values():
            if isinstance(place, _Place) and place.filling is not None:
                place.filling.result = error
        for number in list(self._entries):
            self._remove(number)
        self._wake()
