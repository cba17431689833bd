"""PlainFiles: new files of at most one chunk that were closed in the native extension, and not used since.

Most files of an ingest are never touched again, and a FileData for each would cost more than storing them. So such a
**plain file** is only its inode and its bytes, and is stored and committed in batches (`fs/pending/deferred_close.py`).

The main rule: a plain file handles no errors and no changes. As soon as anything else concerns it, it gets a FileData
in the state that it would have had all along: dirty; dirty and locked by its batch; or committed.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.chunks.chunk_writer import Write
from shoalfs.fs.data.committer import Committer, WholeFile
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.data.pending_writes import Held
from shoalfs.fs.data.written_files import WrittenFiles
from shoalfs.mds.messages import Inode


@dataclass(slots=True, eq=False)
class PlainFile:
    """One that is not committed. ``inode``: of the empty file, with the times that it will keep."""

    inode: Inode
    data: bytes
    storing: trio.Event | None = None  # from when a batch has it until :meth:`PlainFiles.end`; set after the PUT
    stored: Stored | ShoalError | None = None
    file: FileData | None = None
    whole: WholeFile | None = None  # if ``file`` is locked for the batch

    @property
    def fits_inode(self) -> bool:
        return len(self.data) <= self.inode.inline_bytes_max

    def linked(self) -> Held:
        assert isinstance(self.stored, Stored)
        return Held(b"", (self.stored.extent(len(self.data)),), self.stored.receipts)


class PlainFiles:
    """``file_of`` is :meth:`FileTable.file`, which calls :meth:`restore`. Invariant: a file is in at most one of
    ``dirty`` and ``created``, and has no FileData then. The limit on dirty bytes bounds the one, ``created_max`` the
    other."""

    def __init__(
        self, services: Services, written: WrittenFiles, file_of: Callable[[Inode], FileData], created_max: int
    ) -> None:
        self._created_max = created_max
        self._writer = services.writer
        self._budget = services.budget
        self._counters = services.counters
        self._written = written
        self._file_of = file_of
        self.dirty: dict[InodeId, PlainFile] = {}
        self.created: OrderedDict[InodeId, tuple[Inode, Stored]] = OrderedDict()  # the oldest first

    def add(self, inode: Inode, data: bytes) -> PlainFile:
        plain = self.dirty[inode.ino] = PlainFile(inode, data)
        self._budget.charge(len(data))
        return plain

    def shown(self, ino: InodeId) -> Inode:
        """The attributes of one in ``dirty``, which its commit will keep."""
        plain = self.dirty[ino]
        return replace(plain.inode, size_bytes=len(plain.data), used_bytes=len(plain.data))

    def take_inline(self, files: Sequence[PlainFile]) -> dict[InodeId, Held]:
        """In place of :meth:`store`, for those that fit into their inodes."""
        taken = trio.Event()
        taken.set()
        for plain in files:
            plain.storing = taken
        return {plain.inode.ino: Held(plain.data) for plain in files}

    async def store(self, files: Sequence[PlainFile], wholes: Sequence[WholeFile]) -> list[ShoalError | None]:
        """Store plain files, and others in the same requests. Returns the error of each of those. For plain files that
        were stored ahead it waits, and tries again if that has failed. :meth:`end` or :meth:`abandon` must follow."""
        ahead = {plain: plain.storing for plain in files if plain.storing is not None}
        errors = await self._put([plain for plain in files if plain.storing is None and plain.file is None], wholes)
        for storing in dict.fromkeys(ahead.values()):
            await storing.wait()
        await self._put([plain for plain in ahead if not isinstance(plain.stored, Stored)], ())
        return errors

    async def _put(self, files: Sequence[PlainFile], wholes: Sequence[WholeFile]) -> list[ShoalError | None]:
        async def store_many(others: Sequence[Write]) -> list[Stored | ShoalError]:
            writes = [Write(plain.inode, 0, (memoryview(plain.data),), False) for plain in files]
            results = await self._writer.store_many([*writes, *others])
            for plain, stored in zip(files, results, strict=False):
                plain.stored = stored
            return results[len(files) :]

        storing = trio.Event()
        for plain in files:  # before any task switch, or their commit could overtake a store ahead
            plain.storing = storing
        try:
            return await Committer.store_wholes(wholes, store_many)
        finally:
            storing.set()

    def end(self, plain: PlainFile, result: Inode | ShoalError | None) -> None:
        """As :meth:`FileData.end_whole`. Unless the file was created, it has a FileData afterwards."""
        stored = plain.stored if isinstance(plain.stored, Stored) else None
        if plain.file is None and isinstance(result, Inode):
            del self.dirty[result.ino]
            self._budget.charge(-len(plain.data))
            if stored is not None:
                self._writer.committed(stored)
                self.created[result.ino] = result, stored
                if len(self.created) > self._created_max:
                    self.created.popitem(last=False)
            self._written.add(result, plain.data)
            self._counters["plain_files"] += 1
        else:
            file = plain.file or self._file_of(plain.inode)
            if stored is not None:
                self._writer.cache(stored, plain.data)
            if plain.whole is not None:
                if not plain.fits_inode:
                    plain.whole.units[0].stored = stored
                file.end_whole(plain.whole, result)
        plain.storing = plain.whole = None

    def abandon(self, files: Sequence[PlainFile]) -> None:
        """No batch will commit these."""
        for plain in files:
            if plain.storing is not None:
                self.end(plain, None)

    def first_inode(self, inode: Inode) -> Inode:
        """The one from which the FileData of this file has to be made."""
        if (plain := self.dirty.get(inode.ino)) is not None:
            return plain.inode
        return self.created.get(inode.ino, (inode,))[0]

    def restore(self, file: FileData) -> None:
        """Move what is here of the file into its new FileData."""
        if (plain := self.dirty.pop(file.ino, None)) is not None:
            plain.file = file
            self._budget.charge(-len(plain.data))
            file.refresh(plain.inode, b"")
            with suppress(PosixError):  # the file is lost, and its calls report that
                file.fill(plain.data, 0)
            if plain.storing is not None:
                plain.whole = file.begin_whole()
        elif file.ino in self.created:
            created, stored = self.created.pop(file.ino)
            file.created_with(stored)
            if (data := self._written.get(created)) is not None:
                self._writer.cache(stored, data)

    def restore_dirty(self) -> None:
        for plain in list(self.dirty.values()):
            self._file_of(plain.inode)
