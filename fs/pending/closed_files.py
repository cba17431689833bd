"""ClosedFiles: gives the waiting entries of the queue (`fs/pending/change_queue.py`) their content.

Under a write lease no other client can see a file before the lease is recalled, so close(2) need not wait for the
commit. The close takes what was written so far, and the file's lock, which it keeps until that commit. So **an entry
needs nothing that another task could hold**, and any task may wait for the queue. Later writes are not committed
with it.

Steps, and what remains if this mount dies before the next one:

1. ``PUT`` the chunks of many files at the same time, in any order. *Remains: chunks that no file uses, which are
   deleted as garbage.*
2. Each entry is sent in its turn: the CREATE of a new file with its bytes or extents, or the commit of an older one.
   *Remains: the entries up to some point, each of them whole.*
3. Release the bytes. *Nothing is left to do.*

What fails is tried again from step 1, and later entries wait.
"""

import errno
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX, MIB, PUT_MANY_BYTES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.data.pending_writes import NOTHING, Held
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.close_commits import Close, CloseCommits
from shoalfs.fs.pending.queue_sender import STEPS_MS, QueueSender, Result
from shoalfs.mds import messages as m

CLOSED_FILES_MAX: Final = 512  # of one mount, closed and not committed; further closes wait for room
CLOSED_WAITING_BYTES_MAX: Final = 32 * MIB  # likewise; chunkservers with two cores store it in some tenths of a second

_PAUSE_S: Final = STEPS_MS / 1000  # a batch costs as much processor time as ten files in it
_GROUP_FILES: Final = 128  # are stored together, while earlier ones are committed
_CLOSES_MAX: Final = 4  # of one file; each needs a batch of its own
_HELD_UP_S: Final = 2.0  # without progress; then closes wait, so that a crash loses no more


class ClosedFiles:
    """``done`` gets a file after its last close here, with the number of handles that were released meanwhile.

    Bounds: CLOSED_FILES_MAX files and CLOSED_WAITING_BYTES_MAX bytes, besides what the native extension had accepted.
    :meth:`run` must be running."""

    def __init__(self, core: Core, sender: QueueSender, done: Callable[[InodeId, FileData | None, int], None]) -> None:
        self._files = core.files
        self._plain = core.files.plain
        self._records = core.records.made
        self._sender = sender
        self._queue = sender.queue
        self._done = done
        self._commits = CloseCommits(core, sender, lambda ino: self._of[ino][0], self._finish)
        self.send = self._commits.send
        self._all: dict[Close, None] = {}  # in the order of the closes
        self._of: dict[InodeId, list[Close]] = {}  # likewise; only appends follow another
        self._awaited: Counter[InodeId] = Counter()  # these files get no further closes; no zero entries
        self._bytes = 0
        self._waiting: dict[Close, None] = {}  # those that no task has begun
        self._waiting_bytes = 0
        self._nursery: trio.Nursery | None = None
        self._has_ended = False
        self._work = trio.Event()
        self._hurry = trio.Event()
        self._pause = trio.CancelScope()
        sender.on_hurry = self._hurry_up

    def _hurry_up(self) -> None:
        if self._waiting:
            self._hurry.set()

    def __contains__(self, ino: object) -> bool:
        return ino in self._of

    def handles(self, ino: InodeId) -> int:
        """How many that count as open are released."""
        return sum(closed.handles for closed in self._of.get(ino, ()))

    @property
    def room(self) -> int:
        """The number of closes that need not wait."""
        is_full = self._bytes >= min(CLOSED_WAITING_BYTES_MAX, self._records.closed_bytes_max)
        return 0 if is_full else max(0, CLOSED_FILES_MAX - len(self._all))

    @property
    def is_held_up(self) -> bool:
        """Whether closes should wait for their commits."""
        if self._has_ended or self._sender.failure is not None:
            return True
        begun_s = next(iter(self._all)).begun_s if self._all else None
        return begun_s is not None and trio.current_time() > max(begun_s, self._sender.progressed_s) + _HELD_UP_S

    async def wait_room(self) -> None:
        """Wait for :attr:`room`. Raises ShoalError."""
        await self._sender.until(lambda: self.room > 0, self._queue.last)

    async def wait_for(self, ino: InodeId) -> None:
        """Return when the closes of the file so far are committed, or lost. Raises ShoalError."""
        if (closes := self._of.get(ino)) is None:
            return
        self._awaited[ino] += 1
        try:
            await self._sender.until(lambda: ino not in self._of, closes[-1].entry.number)
        finally:
            if left := self._awaited.pop(ino) - 1:
                self._awaited[ino] = left

    # --- closing -----------------------------------------------------------------------------------------------------

    def add(self, file: FileData) -> bool:
        """The file is closed: commit what it has now, in its turn. False: the caller has to commit it, and wait."""
        ino, queue = file.ino, self._queue
        new, before = queue.files.get(ino), self._last_of(ino)
        if self.has_all_of(file):
            return True  # a duplicate of its handle
        if before is not None and new is None and before in self._waiting and before.entry.number == queue.last:
            return self._extend(before, file)
        renewed = before if before is not None and self._may_renew(before) else None
        may_follow = before is None or len(self._of[ino]) < _CLOSES_MAX
        if new is None:
            is_possible = renewed is not None or may_follow
        else:
            is_possible = (renewed is not None or new.entry is None) and file.size_bytes <= CLOSED_BYTES_MAX
        if not is_possible or ino in self._awaited:
            return False
        if (written := file.begin_close(is_new=new is not None, only_appends=bool(before and not renewed))) is None:
            return False
        whole = None if new is None or written.hole_end_bytes is not None else file.whole()
        if new is not None and whole is None:
            file.end_close()
            return False
        entry, handles = None, 0
        if renewed is not None:
            entry, handles = renewed.entry, renewed.handles
            self._forget(renewed)
            if next(queue.behind(entry), None) is not None:
                queue.remove(entry)
                entry = None
        self._append(Close(entry or queue.add_entry(ino), written.size_bytes, None, file, written, whole, handles))
        return True

    def _extend(self, closed: Close, file: FileData) -> bool:
        """No change has followed this close of an older file, so it takes in what was written since, as for a log."""
        if file.ino in self._awaited or (written := file.begin_close(is_new=False)) is None:
            return False
        file.end_close()
        more_bytes = written.size_bytes - closed.size_bytes
        closed.written, closed.size_bytes = written, written.size_bytes
        self._bytes += more_bytes
        self._waiting_bytes += more_bytes
        return True

    def _last_of(self, ino: InodeId) -> Close | None:
        if (closes := self._of.get(ino)) is None:
            return None
        closes[-1].follow_plain()
        return closes[-1]

    def _may_renew(self, closed: Close) -> bool:
        """Whether a later close may replace this one: no other change has come between; or only other new files have,
        and the file was still open, as when a shell has closed a duplicate before it writes."""
        behind = list(self._queue.behind(closed.entry))
        if closed not in self._waiting or not behind:
            return closed in self._waiting
        is_open_and_new = not closed.handles and closed.entry.ino in self._queue.files
        return is_open_and_new and all(not one.inodes or (one.step and one.step.op == m.Op.CREATE) for one in behind)

    def add_plain(self, inode: m.Inode, data: bytes) -> None:
        """Add a pending file without a FileData, whose handle is released."""
        self._append(Close(self._queue.add_entry(inode.ino), len(data), self._plain.add(inode, data), handles=1))

    def add_accepted(self, file: FileData) -> None:
        """As :meth:`add`, for a close that has returned already: in the native extension."""
        if self.add(file) or file.ino in self._of or (written := file.begin_close(is_new=False)) is None:
            return
        self._append(Close(self._queue.add_entry(file.ino), written.size_bytes, None, file, written))

    def add_inherited(self, ino: InodeId) -> None:
        """As :meth:`add_accepted`, for a close in the mount's previous process. It has all bytes that were recorded."""
        file, new = self._files.find(ino), self._queue.files.get(ino)
        if new is None:
            if file is not None and file.is_dirty:
                self.add_accepted(file)
        elif file is None or not file.is_dirty:
            self._queue.offer(self._queue.add_entry(ino), NOTHING)
        else:
            given = new.request.attributes
            file.refresh(file.committed_inode, b"")
            self.add_accepted(file)
            if given is not None:
                new.attach(given, 0)  # the recorded inode may be older than these
                self._queue.record(new)

    def _append(self, closed: Close) -> None:
        if self._waiting_bytes + closed.size_bytes > PUT_MANY_BYTES_MAX or len(self._waiting) >= _GROUP_FILES:
            self._begin()
        self._all[closed] = self._waiting[closed] = None
        self._of.setdefault(closed.entry.ino, []).append(closed)
        self._bytes += closed.size_bytes
        self._waiting_bytes += closed.size_bytes
        self._sender.listeners[closed.entry] = lambda result: self._answered(closed, result)
        self._work.set()

    def take_over(self, ino: InodeId) -> bool:
        """A handle on the file is released. True: it counts as open until the file's close is committed."""
        if (closed := self._last_of(ino)) is not None:
            closed.handles += 1
        return closed is not None

    def has_all_of(self, file: FileData) -> bool:
        """Whether the file is closed, and was not written to since."""
        closed = self._last_of(file.ino)
        return closed is not None and closed.written is not None and closed.written.writes == file.kept.count

    def last_content(self, file: FileData) -> bytes | None:
        """All bytes of a new file, if they fit into its inode, and its close is the last entry and may be replaced."""
        closed = self._of[file.ino][-1]
        is_last = closed in self._waiting and next(self._queue.behind(closed.entry), None) is None
        return _inline_data(closed) if is_last and self.has_all_of(file) else None

    def replaced(self, ino: InodeId, inode: m.Inode) -> None:
        """A complete step creates the file with its :meth:`last_content`, and with these attributes."""
        (closed,) = self._of[ino]
        self._queue.remove_file(self._queue.files[ino])
        self._queue.remove(closed.entry)
        self._created(closed, inode)

    def _forget(self, closed: Close) -> None:
        ino = closed.entry.ino
        closed.is_over = True
        del self._all[closed], self._sender.listeners[closed.entry]
        self._of[ino].remove(closed)
        if not self._of[ino]:
            del self._of[ino]
        self._bytes -= closed.size_bytes
        if closed in self._waiting:
            del self._waiting[closed]
            self._waiting_bytes -= closed.size_bytes
        closed.follow_plain()
        if closed.file is not None and closed.written is not None:
            closed.file.end_close()

    def _finish(self, closed: Close) -> None:
        """Its entry has left the queue."""
        ino = closed.entry.ino
        self._forget(closed)
        if (later := self._of.get(ino)) is not None:
            later[-1].handles += closed.handles
        else:
            self._done(ino, closed.file, closed.handles)

    # --- storing -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Commit until cancelled. Files then stay dirty, and no task waits for them."""
        try:
            async with trio.open_nursery() as self._nursery:
                while True:
                    await self._work.wait()
                    while self._waiting:
                        with trio.move_on_after(_PAUSE_S) as self._pause:
                            await self._hurry.wait()
                        self._hurry = trio.Event()
                        self._begin()
                    self._work = trio.Event()
        finally:
            self._nursery, self._has_ended = None, True

    def _begin(self) -> None:
        """Begin all that wait. New files that need no chunk are ready at once."""
        if self._nursery is None:
            return
        waiting, now_s, group = self._waiting, trio.current_time(), []
        self._waiting, self._waiting_bytes = {}, 0
        if not self._hurry.is_set():
            self._pause.deadline = now_s + _PAUSE_S  # or the rest of a full group would follow by itself
        for closed in waiting:
            closed.begun_s = now_s
            closed.follow_plain()
            if closed.plain is None and closed.whole is None:
                self._nursery.start_soon(self._commits.commit_older, closed)
            elif (data := _inline_data(closed)) is None:
                group.append(closed)
            else:
                self._queue.offer(closed.entry, Held(data))
                self._sender.send_soon()
        if group:
            self._nursery.start_soon(self._store, group)

    async def _store(self, group: Sequence[Close]) -> None:
        """Store the chunks of new files together."""
        for closed in group:
            closed.follow_plain()
        plain = [closed.plain for closed in group if closed.plain is not None]
        try:
            await self._plain.store(plain, [closed.whole for closed in group if closed.whole is not None])
        except Exception as fault:  # each file meets it again
            errno_of("storing closed files", f"{len(group)} inodes", fault)
        for closed in filter(self._all.__contains__, group):
            closed.follow_plain()
            content = closed.plain or closed.whole
            if content is not None and content.is_stored:
                self._queue.offer(closed.entry, content.linked())
            else:
                self._again(closed, None)
        self._sender.send_soon()

    def _answered(self, closed: Close, result: Result) -> None:
        if closed.plain is None and closed.whole is None:
            closed.replies.append(result)
            if isinstance(result, ShoalError) and not self._queue.has(closed.entry):
                self._lost(closed, result)
        elif isinstance(result, m.Created):
            self._created(closed, result.inode)
        elif isinstance(result, ShoalError) and self._queue.has(closed.entry):
            self._again(closed, result)
        else:
            assert isinstance(result, ShoalError), result
            self._lost(closed, result)

    def _created(self, closed: Close, inode: m.Inode) -> None:
        closed.follow_plain()
        if closed.plain is not None:
            self._plain.end(closed.plain, inode)
            self._records.committed_plain(inode.ino)
        elif closed.file is not None and closed.whole is not None:
            closed.file.created_whole(closed.whole, inode)
        self._finish(closed)

    def _lost(self, closed: Close, error: ShoalError) -> None:
        if closed.task is not None:
            closed.task.cancel()
        closed.file = self._files.find(closed.entry.ino)
        if closed.file is not None:
            closed.file.lose(PosixError(errno.EIO, str(error)))
        self._finish(closed)

    def _again(self, closed: Close, error: ShoalError | None) -> None:
        """A new file was not stored together with the others, or the leader has refused it."""
        self._files.find(closed.entry.ino)  # a plain file handles no errors
        closed.follow_plain()
        if self._nursery is not None:
            self._nursery.start_soon(self._commits.commit_new, closed, error)


def _inline_data(closed: Close) -> bytes | None:
    if closed.plain is not None:
        return closed.plain.data if closed.plain.fits_inode else None
    return None if closed.whole is None else closed.whole.data
