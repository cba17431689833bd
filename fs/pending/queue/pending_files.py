"""PendingFiles: the files that this mount has created and the leader does not know yet, by number, directory and name.
Pure."""

from collections import Counter
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.pending.queue.file_record import FileRecord
from shoalfs.mds import messages as m


class PendingFiles(dict[InodeId, FileRecord]):
    """The records of the pending files, by inode number. Only `change_queue.py` adds and removes files."""

    def __init__(self) -> None:
        super().__init__()
        self._in: dict[InodeId, dict[InodeId, FileRecord]] = {}  # the files in each directory that has any
        self.directories: Collection[InodeId] = self._in.keys()
        self.named: dict[tuple[InodeId, bytes], InodeId] = {}  # the newest file that is created with each name
        self.claimed: dict[InodeId, int] = {}  # how many files are in each directory under claims; no zero entries
        self.dated_ns: dict[InodeId, int] = {}  # when the files last changed each directory, unless a step has since

    def within(self, directory: InodeId) -> Mapping[InodeId, FileRecord]:
        """The files that are created in the directory. The result is valid until they change."""
        return self._in.get(directory, {})

    def made_in(self, directory: InodeId) -> list[InodeId]:
        return list(self.within(directory))

    def dated(self, directory: m.Inode, size_bytes: int) -> m.Inode:
        """The directory with this size, and with the times that its pending files give it."""
        dated_ns = self.dated_ns.get(directory.ino)
        if dated_ns is None or dated_ns <= directory.ctime_ns:
            return replace(directory, size_bytes=size_bytes)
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
