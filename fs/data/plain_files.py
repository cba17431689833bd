"""PlainFiles: new files of at most one chunk that were closed in the native extension, and not used since.

Most files of an ingest are never touched again, and a FileData for each would cost more than storing them. So such a
**plain file** is only its inode and its bytes, and is stored and committed in batches (`fs/pending/closed_files.py`).

The main rule: a plain file handles no errors and no changes. As soon as anything else concerns it, it gets a FileData
in the state that it would have had all along: closed, or committed.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.chunks.chunk_writer import Write
from shoalfs.fs.data.committer import Committer, WholeFile
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.data.pending_writes import ClosedBytes, Held
from shoalfs.fs.data.written_files import WrittenFiles
from shoalfs.mds.messages import Inode


@dataclass(slots=True, eq=False)
class PlainFile:
    """One that is not committed. ``inode``: of the empty file, with the times that it will keep."""

    inode: Inode
    data: bytes
    stored: Stored | None = None
    file: FileData | None = None
    written: ClosedBytes | None = None  # these two once it has ``file``, unless that is lost
    whole: WholeFile | None = None

    @property
    def fits_inode(self) -> bool:
        return len(self.data) <= self.inode.inline_bytes_max

    @property
    def is_stored(self) -> bool:
        return self.stored is not None

    def linked(self) -> Held:
        assert self.stored is not None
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

    async def store(self, files: Sequence[PlainFile], wholes: Sequence[WholeFile]) -> None:
        """Store plain files, and others in the same requests. Each says afterwards whether it is stored."""

        async def store_many(others: Sequence[Write]) -> list[Stored | ShoalError]:
            writes = [Write(plain.inode, 0, (memoryview(plain.data),), False) for plain in files]
            results = await self._writer.store_many([*writes, *others])
            for plain, stored in zip(files, results, strict=False):
                if isinstance(stored, Stored):
                    plain.stored = stored
                    self._pass_stored(plain)
            return results[len(files) :]

        await Committer.store_wholes(wholes, store_many)

    def _pass_stored(self, plain: PlainFile) -> None:
        if plain.stored is not None and plain.whole is not None:
            self._writer.cache(plain.stored, plain.data)
            plain.whole.units[0].stored = plain.stored

    def end(self, plain: PlainFile, created: Inode) -> None:
        """The file was created, and has no FileData."""
        del self.dirty[created.ino]
        self._budget.charge(-len(plain.data))
        if plain.stored is not None:
            self._writer.committed(plain.stored)
            self.created[created.ino] = created, plain.stored
            if len(self.created) > self._created_max:
                self.created.popitem(last=False)
        self._written.add(created, plain.data)
        self._counters["plain_files"] += 1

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
            plain.written = file.begin_close(is_new=True)
            plain.whole = None if plain.written is None else file.whole()
            self._pass_stored(plain)
        elif file.ino in self.created:
            created, stored = self.created.pop(file.ino)
            file.created_with(stored)
            if (data := self._written.get(created)) is not None:
                self._writer.cache(stored, data)

    def restore_dirty(self) -> None:
        for plain in list(self.dirty.values()):
            self._file_of(plain.inode)
