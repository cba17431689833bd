"""KeptBuffered: the files that the native extension creates, recorded for a successor.

The extension appends the state of each such file to the journal (`fs/native/create/journal.h`). When Python adopts one,
it is recorded like any new file, and the commit of these records ends the extension's entries. A successor first does
the same with the entries that are left, each in its place.
"""

import os
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count, pairwise
from typing import Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.handover.files import KeptFiles
from shoalfs.fs.handover.handles import OPENS_BYTES, OpenFile
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.requests import APPEND
from shoalfs.fs.handover.steps import KeptSteps
from shoalfs.fs.handover.write_recorder import DATED, RESIZED, Entry
from shoalfs.fs.meta.new_inodes import empty_file
from shoalfs.fs.meta.step_records import BufferedRecords, RecordedFile, RecordedStep
from shoalfs.fs.native.interface import Buffered, Journaling
from shoalfs.fs.native.protocol import Opcode
from shoalfs.mds import messages as m

# Before format 7 the extension had a slot for each file, and the index of that was the index of its block.
_SLOTS, _SLOT_BYTES, _STATE_BYTES = 256, 512, 440
_BLOCKS_AT: Final = OPENS_BYTES + _SLOTS * _SLOT_BYTES


class KeptBuffered(BufferedRecords):
    """Has the extension record its files, and records their directories, and the files that Python adopts.

    ``fd`` is the memfd for their bytes. ``first_handle`` is the first number of this process's handles.
    """

    def __init__(self, records: Records, files: KeptFiles, native: Journaling, fd: int, first_handle: int) -> None:
        self.closed_bytes_max = files.recorder.size_bytes * 5 // 8  # the rest is for what the extension hands over
        self._committed_unopened: list[InodeId] = []
        self._files = files
        self._records = records
        self._native = native
        self._granted = Table[int, m.Inode](records, "granted", int, m.Inode)
        self._shared = Table[int, bool](records, "granted shared", int, bool)  # those whose files have claims
        self._creators = Table[int, m.Credentials](records, "creator", int, m.Credentials)
        self._fd = fd
        self._awaits_commit = False
        native.use_journal(records.journal.memory, fd, _BLOCKS_AT, first_handle, self._catch_up)
        records.native_entries = native.journal_entries

    def _catch_up(self) -> None:
        self._records.commit()
        self._records.make_room()

    def granted(self, node: int, directory: m.Inode, *, is_shared: bool) -> None:
        self._granted.put(node, directory)
        if is_shared:
            self._shared.put(node, is_shared)
        self._awaits_commit = True

    def creator(self, node: int, mapped: m.Credentials) -> None:
        self._creators.put(node, mapped)
        self._awaits_commit = True

    def revoked(self, node: int) -> None:
        self._creators.remove(node)
        self._shared.remove(node)
        self._granted.remove(node)

    @contextmanager
    def taking(self, inos: Collection[InodeId]) -> Iterator[None]:
        # failpoint: end_native_files
        self._records.end_files(inos)
        self._awaits_commit = True
        with self._records.together():
            yield

    def committed(self) -> None:
        """The records were committed. The extension may have waited for that."""
        if self._awaits_commit:
            self._awaits_commit = False
            self._native.buffered_recorded()

    @property
    def has_room(self) -> bool:
        return self._files.recorder.has_room

    def filled(self, buffered: Buffered, inode: m.Inode) -> None:
        if buffered.data or buffered.hole_end_bytes:
            entries = [Entry(inode.ino, buffered.offset_bytes, len(buffered.data), buffered.written_ns)]
            if buffered.hole_end_bytes:
                entries.append(Entry(inode.ino, RESIZED - buffered.hole_end_bytes, 0, buffered.written_ns))
            if inode.mtime_ns != buffered.written_ns:
                entries.append(Entry(inode.ino, DATED, 0, inode.mtime_ns))
            self._files.unsynced.put(inode.ino, inode)
            self._files.recorder.add_accepted(buffered.data, *entries)

    def opened(self, buffered: Buffered, inode: m.Inode, unique: int = 0) -> None:
        access, appends = buffered.flags & os.O_ACCMODE, bool(buffered.flags & os.O_APPEND)
        read, write, is_direct = access != os.O_WRONLY, access != os.O_RDONLY, bool(buffered.flags & os.O_DIRECT)
        opened = OpenFile(unique, inode, read, write, appends, False, is_direct, (buffered.uid,))
        self._files.handles.files.put(buffered.handle, opened)

    def committed_unopened(self, ino: InodeId) -> None:
        self._committed_unopened.append(ino)

    def before_commit(self) -> None:
        """Remove the records of committed, unopened files. Their room in the recorder must not be free any earlier."""
        if self._committed_unopened:
            with self._records.together():
                for ino in self._committed_unopened:
                    self._files.recorder.remove(ino)
                    self._files.unsynced.remove(ino)
            self._committed_unopened.clear()

    def take_left(self, steps: KeptSteps) -> None:
        """Record the files that the predecessor has left in the extension, as if it had adopted them."""
        # The files of the last commit that took any from the slots. They are still there after a kill just behind it.
        from_slots = Table[int, list[InodeId]](self._records, "taken", int, list[InodeId])
        slotted, taken = [*map(self._native.read_entry, self._slots())], from_slots.read().get(0, ())
        left = [self._native.read_entry(entry.state) for entry in sorted(self._records.left.values())]
        files, requests = dict[InodeId, list[Buffered]](), dict[InodeId, tuple[int, int]]()
        for unique, opcode, fields in (*left, *slotted):
            files.setdefault((file := Buffered(*fields)).ino, []).append(file)
            requests[file.ino] = unique, opcode
        granted, shared, creators = self._granted.read(), self._shared.read(), self._creators.read()
        last = steps.last_number()
        numbers = count(max((last, *(versions[-1].place for versions in files.values()))) + 1)
        with self.taking(files):
            for first, *later in sorted(files.values(), key=lambda versions: versions[0].directory_ns):
                if first.ino in taken:
                    continue
                directory = granted[first.parent_node]
                claimed_ns = max(directory.ctime_ns, first.directory_ns) if first.parent_node in shared else None
                file = first._replace(mapped=creators.get(first.parent_node), claimed_ns=claimed_ns)
                # failpoint: inherit_place
                number = file.place if file.is_flushed and file.place else next(numbers)
                inode = self._record_left(steps, number, [file, *later], granted)
                self._inherit_request(later[-1] if later else file, inode, *requests[file.ino])
                if (origin := granted.get(file.origin_node)) is not None and number > last:  # else it has that step
                    steps.put(next(numbers), RecordedStep(file.dating_step(origin.ino), (origin,)))
            for node in granted:
                self.revoked(node)
            from_slots.put(0, [Buffered(*fields).ino for _, _, fields in slotted])
        self._records.commit()
        if slotted:
            os.pwrite(self._fd, bytes(_SLOTS * _SLOT_BYTES), OPENS_BYTES)

    def _slots(self) -> Iterator[bytes]:
        """The entries that a release with format 5 or 6 has left."""
        for slot in range(_SLOTS):
            state = os.pread(self._fd, _STATE_BYTES, OPENS_BYTES + slot * _SLOT_BYTES)
            if any(state[:8]):  # its directory
                yield state + slot.to_bytes(4, sys.byteorder)

    def _record_left(
        self, steps: KeptSteps, number: int, versions: Sequence[Buffered], granted: Mapping[int, m.Inode]
    ) -> m.Inode:
        """Record a file's create and its later versions. Returns it as they leave it, but without its bytes."""
        first, directory = versions[0], granted[versions[0].parent_node]
        steps.put(number, RecordedFile(request := first.request(directory.ino), first.leased_ns, first.is_flushed))
        steps.leasing((first.ino,))
        inode = empty_file(directory, request, first.made_ns)
        # failpoint: inherit_versions
        for before, file in pairwise(versions):
            old, new = granted[before.parent_node], granted[file.parent_node]
            inode = empty_file(new, file.request(new.ino), first.made_ns)
            step = file.change_since(before, old.ino, new.ino)
            renamed_in = {old.ino: old, new.ino: new}.values() if step.op == m.Op.RENAME else ()
            dated = (replace(one, mtime_ns=file.directory_ns, ctime_ns=file.directory_ns) for one in renamed_in)
            steps.put(file.place, RecordedStep(step, (inode, *dated)))
        self.filled(first, inode)
        return inode

    def _inherit_request(self, buffered: Buffered, inode: m.Inode, unique: int, opcode: int) -> None:
        """The reply to this request may be missing, and the kernel then sends it again."""
        ledger = self._files.ledger
        if opcode == Opcode.RENAME:
            ledger.inherit(unique, m.Op.RENAME, msgspec.msgpack.encode(m.Renamed(inode, None)))
        if buffered.is_closed:
            return
        if buffered.allocated_bytes:
            self._files.handles.record_allocated(inode.ino, buffered.allocated_bytes)
        if opcode == Opcode.WRITE:
            ledger.inherit(unique, APPEND, b"")
        elif opcode == Opcode.CREATE:
            ledger.inherit(unique, m.Op.CREATE, msgspec.msgpack.encode(m.Created(inode, True)))
        self.opened(buffered, inode, 0 if opcode in (Opcode.RENAME, Opcode.WRITE) else unique)
