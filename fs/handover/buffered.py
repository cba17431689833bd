"""KeptBuffered: the files that the native extension creates, recorded for a successor.

The extension keeps a copy of each such file (`fs/native/create/kept_files.h`). When Python takes one over, it is
recorded like any new file, and the commit of these records ends the copy. A successor first does the same with the
copies that are left. They are newer than all recorded steps, because closed files are taken over before each step.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.fs.handover.files import KeptFiles
from shoalfs.fs.handover.handles import OPENS_BYTES, OpenFile
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.requests import APPEND
from shoalfs.fs.handover.steps import KeptSteps
from shoalfs.fs.handover.write_recorder import DATED, RESIZED, Entry
from shoalfs.fs.meta.new_inodes import empty_file
from shoalfs.fs.meta.step_records import BufferedRecords, RecordedFile, RecordedStep
from shoalfs.fs.native.interface import Buffered, BufferedCopies
from shoalfs.fs.native.protocol import Opcode
from shoalfs.mds import messages as m


class KeptGrants(BufferedRecords):
    """Has the extension copy its files, and records the directories in which it creates them.

    ``fd`` is the memfd for the copies. ``first_handle`` is the first number of this process's handles.
    """

    def __init__(self, records: Records, native: BufferedCopies, fd: int, first_handle: int) -> None:
        self._records = records
        self._native = native
        self._granted = Table[int, m.Inode](records, "granted", int, m.Inode)
        self._shared = Table[int, bool](records, "granted shared", int, bool)  # those whose files have claims
        self._creators = Table[int, m.Credentials](records, "creator", int, m.Credentials)
        # The files of the last commit that had any. Their copies are left if the process was killed just after it.
        self._last_taken = Table[int, list[InodeId]](records, "taken", int, list[InodeId])
        self._taken: list[InodeId] = []  # since the last commit
        self._awaits_commit = False
        left = native.keep_buffered(fd, OPENS_BYTES, first_handle, records.commit)
        self._left = [(Buffered(*file), unique, op) for unique, op, file in left]

    @property
    def has_grants(self) -> bool:
        return bool(self._granted.read())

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
    def taking(self, inos: list[InodeId]) -> Iterator[None]:
        self._taken += inos
        self._last_taken.put(0, self._taken)
        self._awaits_commit = True
        with self._records.together():
            yield

    def committed(self) -> None:
        """The records were committed. The extension may have waited for that."""
        if self._awaits_commit:
            self._awaits_commit, self._taken = False, []
            self._native.buffered_recorded()


class KeptBuffered(KeptGrants):
    """Also records the files that Python takes over, open or closed, and takes over the copies of a predecessor."""

    def __init__(self, records: Records, files: KeptFiles, native: BufferedCopies, fd: int, first_handle: int) -> None:
        super().__init__(records, native, fd, first_handle)
        self.closed_bytes_max = files.recorder.size_bytes * 5 // 8  # the rest is for what the extension hands over
        self._committed_unopened: list[InodeId] = []
        self._files = files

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
        """Record the files that the predecessor had not taken over, as if it had."""
        taken, granted, shared = self._last_taken.read().get(0, ()), self._granted.read(), self._shared.read()
        number, creators = steps.last_number(), self._creators.read()
        with self.taking([buffered.ino for buffered, _, _ in self._left]):
            for left, unique, opcode in sorted(self._left, key=lambda left: left[0].directory_ns):
                if left.ino in taken:
                    continue
                directory = granted[left.parent_node]
                claimed_ns = max(directory.ctime_ns, left.directory_ns) if left.parent_node in shared else None
                buffered = left._replace(mapped=creators.get(left.parent_node), claimed_ns=claimed_ns)
                number += 1
                request = buffered.request(directory.ino)
                inode = empty_file(directory, request, buffered.made_ns)
                steps.put(number, RecordedFile(request, buffered.leased_ns, buffered.is_flushed))
                steps.leasing((buffered.ino,))
                self.filled(buffered, inode)
                self._inherit_request(buffered, inode, unique, opcode)
                if (origin := granted.get(buffered.origin_node)) is not None:
                    number += 1
                    steps.put(number, RecordedStep(buffered.dating_step(origin.ino), (origin,)))
            for node in granted:
                self.revoked(node)
        self._left = []
        self._records.commit()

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
