"""ChangeQueue: what this mount has changed under write leases and the leader has yet to apply, in the order of the
calls. Pure.

An entry is a complete step, or the record of a file (`fs/pending/queue/file_record.py`), which gets its step when its
chunks are stored. Only the entries before the first one without a step are sent, so the leader always has a prefix of
the calls. An entry whose call has returned is **promised**: nothing passes it, and it leaves unapplied only together
with all behind it, as if the mount had died there.

The native extension takes places, too, from the same counter: for the files that are closed there, and for changes of
them. These become entries before Python appends one, or asks for :meth:`ChangeQueue.end` or
:meth:`ChangeQueue.behind`.

**Invariant**: for each inode that an entry changes, and each directory of a pending file, the leader counts this
session as the holder of the write lease, or will with the step that makes the inode; unless the session is lost. A
shared directory is none of these inodes: there the leader counts a claim on each name that is changed.
:meth:`ChangeQueue.check` has the others.
"""

from array import array
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableSequence, Sequence
from contextlib import contextmanager
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import (
    COMMAND_BYTES_MAX,
    COMMAND_OVERHEAD_BYTES,
    MIB,
    STEP_COMMANDS_MAX,
    STEP_OUTCOMES_BYTES_MAX,
)
from shoalfs.base.method import Message
from shoalfs.fs.data.pending_writes import Held
from shoalfs.fs.meta.step_records import RecordedClose, RecordedFile, RecordedStep, StepRecords
from shoalfs.fs.pending.queue.file_record import (
    CLOSED,
    DONE,
    OPEN,
    READY,
    REQUESTED,
    STORING,
    ClaimedChange,
    Creation,
    Entry,
    FileRecord,
    NativeEntry,
    with_steps,
)
from shoalfs.mds import messages as m

STEPS_MAX: Final = 2_048  # the steps of one mount; beyond, removals wait for room, and other calls go to the leader
FILE_STEPS_MAX: Final = 1_024  # steps with bytes; creates wait at half of this, further files become pending
FILE_STEPS_BYTES_MAX: Final = 8 * MIB  # the same bound, in bytes
CREATED_BYTES_MAX: Final = 256  # the outcome of a CREATE, without the file's access control list

_FILES_SOON: Final = FILE_STEPS_MAX // 8  # this many files are sent at once, well before creates have to wait
_BYTES_SOON: Final = (STEP_COMMANDS_MAX - 1) * COMMAND_BYTES_MAX
_NUMBERED: Final = (m.Op.CREATE, m.Op.MKDIR, m.Op.SYMLINK, m.Op.LINK)  # these steps rely on a reserved inode number
_REMOVING: Final = (m.Op.UNLINK, m.Op.RMDIR)
_CREATE: Final = int(m.Op.CREATE)
_WITH_BYTES: Final = (_CREATE, int(m.Op.COMMIT_INLINE))
_NONE: Final = InodeId(0)
_encode: Final = msgspec.msgpack.Encoder().encode

Batch = list[list[Entry]]
"""The entries of one request, by its commands."""


def step_of(op: int, request: Message, ino: InodeId, at_ns: int | None = None, replaced: InodeId = _NONE) -> m.Step:
    return m.Step(op, msgspec.Raw(_encode(request)), ino, replaced, at_ns)


def request_in(step: m.Step) -> Any:
    return msgspec.msgpack.decode(step.body, type=m.FOOTPRINTS[m.Op(step.op)].request)


def claimed_by(step: m.Step, changed: Iterable[m.Inode]) -> list[ClaimedChange]:
    """Return the names that a step changes in other directories than the ``changed`` ones, which are leased."""
    names, leased = m.names_of(request_in(step)), {inode.ino for inode in changed}
    gains = (-1, int(not step.replaced)) if step.op == m.Op.RENAME else (-1 if step.op in _REMOVING else 1,)
    return [(*name, gain) for name, gain in zip(names, gains, strict=False) if name[0] not in leased]


def _step_for(file: FileRecord, content: Held | m.CommitExtents) -> m.Step:
    file.has_receipts = bool(content.receipts)
    if isinstance(content, Held):
        return step_of(_CREATE, file.sent_with(content), file.ino)
    return step_of(m.Op.COMMIT_EXTENTS, content, file.ino)


class PendingFiles(dict[InodeId, FileRecord]):
    """The records of the pending files, by number, directory and name. Only the queue adds and removes files."""

    def __init__(self) -> None:
        super().__init__()
        self._in: dict[InodeId, dict[InodeId, FileRecord]] = {}  # the files in each directory that has any
        self.directories: Collection[InodeId] = self._in.keys()
        self.named: dict[tuple[InodeId, bytes], InodeId] = {}  # the newest file that is created with each name
        self.claimed: dict[InodeId, int] = {}  # how many files are in each directory under claims; no zero entries
        self.dated_ns: dict[InodeId, int] = {}  # when the files last changed each directory, unless a step has since
        # How many files the native extension has in a directory, and when they last changed it.
        self.natively: Callable[[InodeId], tuple[int, int]] = lambda directory: (0, 0)

    def within(self, directory: InodeId) -> Mapping[InodeId, FileRecord]:
        """The files that are created in the directory. The result is valid until they change."""
        return self._in.get(directory, {})

    def made_in(self, directory: InodeId) -> list[InodeId]:
        return list(self.within(directory))

    def dated(self, directory: m.Inode, size_bytes: int) -> m.Inode:
        """The directory with this size, and with the times that pending files and those of the extension give it."""
        dated_ns = max(self.dated_ns.get(directory.ino, 0), self.natively(directory.ino)[1])
        if dated_ns <= directory.ctime_ns:
            return directory if size_bytes == directory.size_bytes else replace(directory, size_bytes=size_bytes)
        return replace(directory, size_bytes=size_bytes, mtime_ns=dated_ns, ctime_ns=dated_ns)

    def add(self, file: FileRecord) -> None:
        """:meth:`name` must follow."""
        ino, directory = file.request.ino, file.request.parent
        assert ino not in self, ino
        self[ino] = self._in.setdefault(directory, {})[ino] = file
        if file.has_claim:
            self.claimed[directory] = self.claimed.get(directory, 0) + 1

    def name(self, file: FileRecord, at_ns: int | None) -> None:
        """The file has got the name in its request, at this time."""
        directory = file.request.parent
        self.named[directory, file.request.name] = file.request.ino
        file.directory_ns = at_ns
        if at_ns is not None:
            self.dated_ns[directory] = max(at_ns, self.dated_ns.get(directory, at_ns))

    def remove(self, file: FileRecord) -> None:
        ino, directory, name = file.request.ino, file.request.parent, file.request.name
        del self[ino], self._in[directory][ino]
        if file.has_claim and (left := self.claimed.pop(directory) - 1):
            self.claimed[directory] = left
        if self.named.get((directory, name)) == ino:
            del self.named[directory, name]
        if not self._in[directory]:
            del self._in[directory]
            self.dated_ns.pop(directory, None)

    def check(self) -> None:
        """Assert that the indexes are those of the files."""
        places = {(file.request.parent, ino) for ino, file in self.items()}
        assert places == {(directory, ino) for directory, files in self._in.items() for ino in files}
        assert all(self._in.values())
        assert self.claimed == Counter(file.request.parent for file in self.values() if file.has_claim)
        assert all((self[ino].request.parent, self[ino].request.name) == name for name, ino in self.named.items())
        assert self.dated_ns.keys() <= self._in.keys()


class ChangeQueue:
    """The uncommitted changes of this mount, in the order of their calls.

    ``added`` is called when there is something to send, with True if it fills a batch. ``take_closed`` appends the
    further places of the native extension. Bounds: STEPS_MAX complete steps, and NEW_FILES_MAX pending files;
    `closed_files.py` bounds the closes, and the extension its own entries.
    """

    def __init__(self, records: StepRecords, added: Callable[[bool], None], take_closed: Callable[[], None]) -> None:
        self._records = records if records.are_kept else None
        self._added = added
        self._take_closed = take_closed
        self.steps_made = 0  # all steps since the start, without new files
        self._entries: OrderedDict[int, Entry] = OrderedDict()  # by numbers that rise
        self.entries: Collection[Entry] = self._entries.values()
        self.last = 0  # the last number that an entry has got
        self.places: MutableSequence[int] | memoryview = array("Q", [0])  # the same, with the extension's further ones
        self._adopted: NativeEntry | None = None  # the next entry takes its place
        self.last_sent = 0  # the last number that was in a batch
        self.native_steps = 0  # how many of the extension's entries need no chunk
        self._native_files = self._native_bytes = 0  # those with the bytes of a file in their step
        self.last_rewrite = 0  # the number of the last entry with bytes of an older file
        self.files = PendingFiles()
        self.steps = 0  # how many of the entries are complete steps
        self._files = self._files_bytes = 0  # the complete steps with the bytes of a file
        # The inodes that complete steps change: by how many, and as the last one has left them.
        self._changed: dict[InodeId, int] = {}
        self._shown: dict[InodeId, m.Inode] = {}
        self.inodes: Collection[InodeId] = self._shown.keys()
        self.opened_up: set[InodeId] = set()  # the changed directories in which other clients change other names
        self.unlinked: set[InodeId] = set()  # the changed files that have lost a name, and have another
        # By shared directory: the number of the last complete step on each claimed name, and what all of them add.
        self.claimed: dict[InodeId, dict[bytes, int]] = {}
        self._claimed_entries: dict[InodeId, int] = {}

    def __contains__(self, ino: object) -> bool:
        """Whether a complete step changes the inode, or names in it."""
        return ino in self._shown

    def shown(self, inode: m.Inode) -> m.Inode:
        """The inode as the steps have left it. Only the leader counts versions, so it keeps the higher one."""
        shown = self._shown.get(inode.ino, inode)
        if shown is not inode and (file := self.files.get(inode.ino)) is not None:
            return with_steps(inode, shown, has_setattr=file.has_setattr)
        # failpoint: filled_before_steps
        if inode.data_version > shown.data_version and not inode.is_dir:  # an entry before the steps has filled it
            return with_steps(inode, shown, has_setattr=True)
        if inode.ino in self.opened_up and inode.ctime_ns > shown.ctime_ns:
            shown = replace(shown, mtime_ns=inode.mtime_ns, ctime_ns=inode.ctime_ns, nlink=1)  # 1: it is unknown
        return shown if shown.version >= inode.version else replace(shown, version=inode.version)

    def has_up_to(self, number: int) -> bool:
        """Whether an entry with this number, or a lower one, is still here."""
        return next(iter(self._entries), number + 1) <= number

    def end(self) -> int:
        """The number up to which the entries are those of all calls so far."""
        self._take_closed()
        return self.last

    def behind(self, entry: Entry) -> Iterator[Entry]:
        """The entries behind this one, the last first."""
        self._take_closed()
        for other in reversed(self._entries.values()):
            if other.number <= entry.number:
                return
            yield other

    def last_step_on(self, inos: Collection[InodeId | None]) -> int:
        """The number of the last complete step that changes one of the inodes; 0 if there is none."""
        found = (entry for entry in reversed(self._entries.values()) for ino in entry.inodes if ino in inos)
        return next(found).number if any(ino in self._shown for ino in inos) else 0

    def last_claimed(self, directory: InodeId, name: bytes | None = None) -> int:
        """Return the number of the last complete step on this claimed name (None: on any), or 0."""
        names = self.claimed.get(directory, {})
        return max(names.values(), default=0) if name is None else names.get(name, 0)

    def relies_on(self, name: tuple[InodeId, bytes]) -> bool:
        """Whether a step or a pending file needs the claim on the name."""
        ino = self.files.named.get(name)
        return (ino is not None and self.files[ino].has_claim) or name[1] in self.claimed.get(name[0], ())

    def has_claimed_in(self, directory: InodeId) -> bool:
        return directory in self.claimed or directory in self.files.claimed

    def claimed_entries(self, directory: InodeId) -> int:
        """Return how many entries steps and pending files add to a shared directory."""
        return self._claimed_entries.get(directory, 0) + self.files.claimed.get(directory, 0)

    def names_in(self, directory: InodeId) -> set[bytes] | None:
        """The names that steps and pending files change. None: a step makes or changes the inode itself."""
        names = {file.request.name for file in self.files.within(directory).values()}
        names.update(self.claimed.get(directory, ()))
        for entry in self.entries if directory in self._shown else ():
            if entry.step is not None and entry.inodes:
                if directory in (entry.ino, entry.step.replaced):
                    return None
                names.update(name for parent, name in m.names_of(request_in(entry.step)) if parent == directory)
        return names

    def changed_ns(self, directory: InodeId) -> int:
        """Return the time at which a step or a pending file last changed the directory, or 0."""
        shown = self._shown.get(directory)
        return max(self.files.dated_ns.get(directory, 0), 0 if shown is None else shown.ctime_ns)

    def needs_number_below(self, ino: int) -> bool:
        """Whether a step makes, or links, an inode with a lower number."""
        return any(one.step is not None and one.step.op in _NUMBERED and one.ino < ino for one in self.entries)

    # --- complete steps ----------------------------------------------------------------------------------------------

    @property
    def room(self) -> int:
        """How many more steps the queue takes."""
        return max(0, STEPS_MAX - self.steps)

    @property
    def has_room_for_files(self) -> bool:
        return self._files < FILE_STEPS_MAX and self._files_bytes < FILE_STEPS_BYTES_MAX

    @property
    def has_many_files(self) -> bool:
        """Whether programs should wait before they create more."""
        return 2 * self._files >= FILE_STEPS_MAX or 2 * self._files_bytes >= FILE_STEPS_BYTES_MAX

    def add(self, step: m.Step, changed: Sequence[m.Inode], claimed: Sequence[ClaimedChange] = ()) -> None:
        """Append a step, with all leased inodes that it changes as they are afterwards, and its claimed names."""
        assert changed, step
        inos = tuple([inode.ino for inode in changed])
        number = self._append(Entry(step.ino, step, inos, acl_bytes=len(changed[0].acl), claimed=claimed))
        for directory, name, gain in claimed:
            self.claimed.setdefault(directory, {})[name] = number
            self._claimed_entries[directory] = self._claimed_entries.get(directory, 0) + gain
        if self._records:
            self._records.put(number, RecordedStep(step, tuple(changed)))
        self.steps += 1
        self.steps_made += step.op != _CREATE
        if step.op == m.Op.COMMIT_INLINE:
            self.last_rewrite = number
        if step.op in _WITH_BYTES:
            self._files += 1
            self._files_bytes += len(step.body)
        for inode in changed:
            self._changed[inode.ino] = self._changed.get(inode.ino, 0) + 1
            self._shown[inode.ino] = inode
            self.files.dated_ns.pop(inode.ino, None)
            if inode.nlink and (inode.ino == step.replaced or (inode.ino == step.ino and step.op == m.Op.UNLINK)):
                self.unlinked.add(inode.ino)
        self._announce()

    def _announce(self) -> None:
        steps, files_bytes = self.steps + self.native_steps, self._files_bytes + self._native_bytes
        are_ready = len(self._entries) == steps  # else the closes are waited for
        are_many = self._files + self._native_files >= _FILES_SOON and are_ready
        self._added(steps >= m.STEPS_TOGETHER_MAX or files_bytes >= _BYTES_SOON or are_many)

    def add_unlinks(self, steps: Sequence[m.Step], files: Iterable[m.Inode], directory: m.Inode) -> None:
        """As :meth:`add`, each with its file. Only the last counts for the directory: it leaves the queue last. The
        caller has recorded them."""
        *others, (last_step, last_file) = zip(steps, files, strict=True)
        entries, changed, shown = self._entries, self._changed, self._shown
        for number, (step, file) in enumerate(others, self.last + 1):
            ino = file.ino
            entries[number] = Entry(ino, step, (ino,), number)
            changed[ino] = changed.get(ino, 0) + 1
            shown[ino] = file
            if file.nlink:
                self.unlinked.add(ino)
        self.last = self.places[0] = self.last + len(others)
        self.steps += len(others)
        self.steps_made += len(others)
        self.add(last_step, (last_file, directory))

    def _next_number(self) -> int:
        if self.places[0] != self.last:
            self._take_closed()
        self.last = self.places[0] = self.places[0] + 1
        return self.last

    def _append(self, entry: Entry) -> int:
        if (native := self._adopted) is None:
            entry.number = self._next_number()
        else:
            self._end_native(native)
            entry.number, native.adopted, self._adopted = native.number, entry, None
        self._entries[entry.number] = entry
        return entry.number

    # --- the native extension's entries ------------------------------------------------------------------------------

    def add_native(self, entries: Sequence[NativeEntry]) -> None:
        """Append the extension's next entries."""
        assert entries[0].number > self.last, (entries[0].number, self.last)
        for entry in entries:
            self._entries[entry.number] = entry
            self._count_native(entry, 1)
            self.steps_made += bool(entry.file.version)
        self.last = entries[-1].number
        self._announce()

    def _count_native(self, entry: NativeEntry, change: int) -> None:
        if entry.step is not None and not entry.has_receipts:
            self.native_steps += change
            self._native_files += change * (not entry.file.version)
            self._native_bytes += change * len(entry.step.body)

    def _end_native(self, entry: NativeEntry) -> None:
        self._count_native(entry, -1)
        entry.move(DONE)

    @contextmanager
    def in_place_of(self, entry: NativeEntry | None) -> Iterator[None]:
        """The next entry of the block replaces this one. No later entry may change its file."""
        self._adopted = entry
        try:
            yield
            assert self._adopted is None, self._adopted.ino
        finally:
            self._adopted = None

    def remove_native(self, entries: Iterable[NativeEntry], added: Mapping[InodeId, int]) -> None:
        """These entries are committed, and have added so many files to each directory."""
        shown = self._shown
        for entry in entries:
            self.remove(entry)
            if (parent := shown.get(entry.directory.ino)) is not None and parent.ctime_ns < entry.file.directory_ns:
                shown[parent.ino] = replace(parent, mtime_ns=entry.file.directory_ns, ctime_ns=entry.file.directory_ns)
        for directory in added.keys() & shown.keys():  # later steps build on a size with the files
            shown[directory] = replace(shown[directory], size_bytes=shown[directory].size_bytes + added[directory])

    # --- files -------------------------------------------------------------------------------------------------------

    def add_file(self, request: m.Create, directory_ns: int | None, due_s: float, acl_bytes: int = 0) -> None:
        """Add a pending file that is open. ``request`` has its inode number. ``directory_ns``: the time that it gives
        its directory; None: it was created under a claim, and the leader dates the directory."""
        number = self._next_number() if self._adopted is None else self._adopted.number
        file = FileRecord(request.ino, number=number, creation=Creation.LOCAL, request=request, due_s=due_s)
        file.has_claim, file.acl_bytes = directory_ns is None, acl_bytes
        self.files.add(file)
        self._name(file, directory_ns)
        if self._records:
            self._records.leasing((request.ino,))
        self._added(False)

    def may_amend(self, file: FileRecord) -> bool:
        """Whether a call may still change how the file is created: it would pass no other call in that way."""
        return file.state is OPEN or (next(self.behind(file), None) is None and file.step is None)

    def rename_file(self, ino: InodeId, name: bytes, directory_ns: int | None) -> bool:
        """Give a pending file a free name in its directory. False: that needs a step or a command of its own."""
        file = self.files.get(ino)
        if file is None or file.was_sent or not self.may_amend(file):
            return False
        del self.files.named[file.request.parent, file.request.name]
        file.request = replace(file.request, name=name)
        self._name(file, directory_ns)
        return True

    def _name(self, file: FileRecord, at_ns: int | None) -> None:
        self.files.name(file, at_ns)
        self.record(file)
        if at_ns is not None and (shown := self._shown.get(file.request.parent)) is not None:
            self._shown[shown.ino] = self.files.dated(shown, shown.size_bytes)  # also once the file is committed

    def record(self, file: FileRecord) -> None:
        """Save a pending file's request for the mount's next process. Call it after each change of that request."""
        if self._records:
            self._records.put(file.number, RecordedFile(file.request, file.directory_ns, file.is_promised))

    def place(self, file: FileRecord, requested: Held | None = None) -> None:
        """Append a file that is closed; or an open one whose creation is ``requested``, with that content."""
        self._take_closed()
        if requested is None:
            file.move(CLOSED)
        else:
            file.move(REQUESTED, _step_for(file, requested))
        if file.is_pending:
            if self._records:
                self._records.remove(file.number)
            self._append(file)
            self.record(file)
        else:
            self._append(file)
            self.last_rewrite = file.number
            if self._records:
                self._records.put(file.number, RecordedClose(file.ino))
            self._added(False)

    def offer(self, file: FileRecord, content: Held | m.CommitExtents) -> None:
        """Make a closed file ready: a pending one with its content, an older one with its commit."""
        file.move(READY, _step_for(file, content))

    def remove(self, entry: Entry) -> None:
        """The entry is committed, lost, or replaced by a later one. A file that is still pending is open again."""
        del self._entries[entry.number]
        if isinstance(entry, NativeEntry):
            self._end_native(entry)
            return
        if self._records:
            self._records.remove(entry.number)
        if isinstance(entry, FileRecord):
            entry.move(OPEN if entry.is_pending else DONE)
            if entry.is_pending:
                self.record(entry)
            return
        assert entry.step is not None
        self.steps -= 1
        if entry.step.op in _WITH_BYTES:
            self._files -= 1
            self._files_bytes -= len(entry.step.body)
        for directory, _, gain in entry.claimed:
            self._claimed_entries[directory] -= gain
        for directory, name, _ in entry.claimed:
            if self.last_claimed(directory, name) == entry.number:
                del self.claimed[directory][name]
                if not self.claimed[directory]:
                    del self.claimed[directory], self._claimed_entries[directory]
        for ino in entry.inodes:
            if left := self._changed.pop(ino) - 1:
                self._changed[ino] = left
            else:
                del self._shown[ino]
                self.opened_up.discard(ino)
                self.unlinked.discard(ino)

    def remove_file(self, file: FileRecord) -> None:
        """The file is no longer pending, but committed, lost, or replaced by a complete step."""
        self.files.remove(file)
        if self._records:
            self._records.remove(file.number)
        file.advance(Creation.OVER)
        if file.state is OPEN:
            file.move(DONE)

    # --- sending -----------------------------------------------------------------------------------------------------

    def next_batch(self, steps_max: int) -> tuple[Batch, bool]:
        """The ready entries at the beginning, as far as they fit into one request; and whether more are ready.

        The leader tries no command after one of which it has left steps, so that would travel in vain. Another command
        therefore follows only new files without chunks, which it has no reason to refuse, and only if their outcomes
        fit into its reply."""
        batch: Batch = []
        room_bytes, outcomes_bytes, count, may_go_on = 0, 0, 0, True
        for entry in self._entries.values():
            if (step := entry.step) is None or (isinstance(entry, NativeEntry) and entry.error is not None):
                break
            size_bytes = len(step.body) + COMMAND_OVERHEAD_BYTES
            is_full = size_bytes > room_bytes
            if count == steps_max or (is_full and not (may_go_on and len(batch) < STEP_COMMANDS_MAX)):
                return batch, True
            if is_full:
                batch.append([])
                room_bytes, outcomes_bytes = COMMAND_BYTES_MAX - 2 * COMMAND_OVERHEAD_BYTES, 0
            batch[-1].append(entry)
            room_bytes, count = room_bytes - size_bytes, count + 1
            outcomes_bytes += CREATED_BYTES_MAX + entry.acl_bytes
            may_go_on &= step.op == _CREATE and not entry.has_receipts and outcomes_bytes <= STEP_OUTCOMES_BYTES_MAX
            if entry.has_more:
                break
        return batch, False

    def created(self, file: FileRecord, inode: m.Inode) -> m.Inode:
        """The leader has created the pending file. Returns it as later steps leave it."""
        if inode.ino in self._shown:
            inode = self._shown[inode.ino] = self.shown(inode)
        has_more = file.has_more
        self.remove_file(file)
        if (parent := self._shown.get(file.request.parent)) is not None:  # later steps build on a size with the file
            self._shown[parent.ino] = replace(parent, size_bytes=parent.size_bytes + 1)
        if has_more:
            file.move(STORING)
            if self._records:
                self._records.put(file.number, RecordedClose(file.ino))
        else:
            self.remove(file)
        return inode

    def check(self) -> None:
        """Assert that the counts and indexes are those of the entries."""
        entries = list(self.entries)
        assert [entry.number for entry in entries] == sorted(self._entries), entries
        steps = [entry.step for entry in entries if entry.inodes]
        sizes_bytes = [len(step.body) for step in steps if step is not None and step.op in _WITH_BYTES]
        assert None not in steps
        assert (self.steps, self._files, self._files_bytes) == (len(steps), len(sizes_bytes), sum(sizes_bytes))
        native = [one.step for one in entries if isinstance(one, NativeEntry) and one.step and not one.has_receipts]
        assert (self.native_steps, self._native_bytes) == (len(native), sum(len(step.body) for step in native))
        assert self._changed == Counter(ino for entry in entries for ino in entry.inodes)
        assert self._changed.keys() == self._shown.keys()
        claimed = {(directory, name): one.number for one in entries for directory, name, _ in one.claimed}
        assert claimed == {(ino, name): last for ino, names in self.claimed.items() for name, last in names.items()}
        assert self._claimed_entries.keys() == self.claimed.keys()
        for ino, file in self.files.items():
            assert file.is_pending, ino
            assert (file.state is OPEN) != (self._entries.get(file.number) is file), ino
            assert ino not in self._shown or file.is_promised, f"a step is ahead of the creation of inode {ino}"
        assert all(one.state not in (OPEN, DONE) for one in entries)
        self.files.check()
