"""KeptMade: the files that the native extension creates, recorded for a successor.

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
from shoalfs.fs.handover.journal import DATED, Entry
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.steps import KeptSteps
from shoalfs.fs.meta.new_inodes import empty_file
from shoalfs.fs.meta.step_records import MadeRecords, RecordedFile
from shoalfs.fs.native.interface import Made, MadeCopies
from shoalfs.mds import messages as m


class KeptMade(MadeRecords):
    """``fd``: the memfd for the copies. ``first_handle``: of this process."""

    def __init__(self, records: Records, files: KeptFiles, native: MadeCopies, fd: int, first_handle: int) -> None:
        self.closed_bytes_max = files.journal.size_bytes * 5 // 8  # the rest is for what the extension hands over
        self._committed_plain: list[InodeId] = []
        self._records = records
        self._files = files
        self._native = native
        self._granted = Table[int, m.Inode](records, "granted", int, m.Inode)
        self._creators = Table[int, m.Credentials](records, "creator", int, m.Credentials)
        # The files of the last commit that had any. Their copies are left if the process was killed just after it.
        self._last_taken = Table[int, list[InodeId]](records, "taken", int, list[InodeId])
        self._taken: list[InodeId] = []  # since the last commit
        self._left = [(unique, Made(*file)) for unique, file in native.keep_made(fd, OPENS_BYTES, first_handle)]

    @property
    def has_room(self) -> bool:
        return self._files.journal.has_room

    def granted(self, node: int, directory: m.Inode) -> None:
        self._granted.put(node, directory)
        self._records.after_commit = self._committed

    def creator(self, node: int, mapped: m.Credentials) -> None:
        self._creators.put(node, mapped)
        self._records.after_commit = self._committed

    def revoked(self, node: int) -> None:
        self._creators.remove(node)
        self._granted.remove(node)

    @contextmanager
    def taking(self, inos: list[InodeId]) -> Iterator[None]:
        self._taken += inos
        self._last_taken.put(0, self._taken)
        self._records.after_commit = self._committed
        with self._records.together():
            yield

    def _committed(self) -> None:
        self._taken = []
        self._native.made_recorded()

    def filled(self, made: Made, inode: m.Inode, unique: int = 0) -> None:
        files = self._files
        if made.data:
            files.unsynced.put(inode.ino, inode)
            files.journal.add_accepted(inode.ino, made.data, made.written_ns)
        if not made.is_closed:
            self.opened(made, inode, unique)

    def opened(self, made: Made, inode: m.Inode, unique: int = 0) -> None:
        access = made.flags & os.O_ACCMODE
        read, write, is_direct = access != os.O_WRONLY, access != os.O_RDONLY, bool(made.flags & os.O_DIRECT)
        self._files.handles.files.put(made.handle, OpenFile(unique, inode, read, write, False, False, is_direct))

    def filled_plain(self, made: Made, inode: m.Inode) -> None:
        dated_ns = None if inode.mtime_ns == made.written_ns else inode.mtime_ns
        self._files.unsynced.put(inode.ino, inode)
        self._files.journal.add_accepted(inode.ino, made.data, made.written_ns, dated_ns)

    def committed_plain(self, ino: InodeId) -> None:
        self._committed_plain.append(ino)

    def before_commit(self) -> None:
        """Their room in the journal must not be free before the commit."""
        if self._committed_plain:
            with self._records.together():
                for ino in self._committed_plain:
                    self._files.journal.remove(ino)
                    self._files.unsynced.remove(ino)
            self._committed_plain.clear()

    def take_left(self, steps: KeptSteps) -> None:
        """Record the files that the predecessor had not taken over, as if it had."""
        taken, granted = self._last_taken.read().get(0, ()), self._granted.read()
        number, creators = steps.last_number(), self._creators.read()
        with self.taking([made.ino for _, made in self._left]):
            for unique, made in sorted(self._left, key=lambda left: left[1].made_ns):
                if made.ino in taken:
                    continue
                directory = granted[made.parent_node]
                number += 1
                request = made._replace(mapped=creators.get(made.parent_node)).request(directory.ino)
                inode = empty_file(directory, request, made.made_ns)
                steps.put(number, RecordedFile(request, made.directory_ns, made.is_closed))
                steps.leasing((made.ino,))
                self.filled(made, inode, unique)
                if made.data and request.attributes is not None and request.attributes.mtime_ns is not None:
                    self._files.journal.record(Entry(made.ino, DATED, 0, request.attributes.mtime_ns))
                if not made.is_closed:  # the reply to its create may be missing
                    self._files.ledger.inherit(unique, m.Op.CREATE, msgspec.msgpack.encode(m.Created(inode, True)))
            for node in granted:
                self.revoked(node)
        self._left = []
        self._records.commit()
