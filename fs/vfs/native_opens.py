"""NativeOpens: lets the native extension open, read and close the files of which all is known here."""

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.attributes import Attributes


class NativeOpens:
    def __init__(self, core: Core, pending: PendingChanges, attributes: Attributes, *, durable_close: bool) -> None:
        self._metadata = core.metadata
        self._file_table = core.files
        self._handles = core.handles
        self._releases = core.releases
        self._pages = core.pages
        self._pending = pending
        self._attributes = attributes
        self._durable_close = durable_close

    def offer(self, ino: InodeId) -> None:
        """Let the native extension open and close a file that is closed now, if an open needs no request to the leader.
        The conditions are those of :meth:`OpenFiles.open`."""
        inode = self._metadata.known(ino)
        file = self._file_table.find(ino)
        if inode is None or file is None or not inode.is_file or not inode.nlink:
            return
        if ino in self._handles.unlinking or self._handles.holders(ino):
            return
        if ino in self._releases or ino in self._handles.registered or ino in self._pending:
            return
        if file.is_dirty or file.is_mixed or not file.is_complete(inode) or not self._pages.still_good(inode):
            return
        if not (self._durable_close and file.needs_fsync):
            self._handles.offer(ino, data=file.inline)

    def offer_fetched(self, fetched: FetchedFile, data: bytes | memoryview, directory: InodeId, name: bytes) -> bool:
        """As :meth:`offer`, for a small file that was fetched before its first open, with all its bytes, and for its
        name: a program can look it up and read it once without any Python code. False: it is opened as usual."""
        inode = fetched.inode
        if inode is None or not inode.is_file or not inode.nlink or len(data) != inode.size_bytes:
            return False
        ino = inode.ino
        self._handles.withdraw(ino)  # ends an earlier offer, if there was one
        known = self._metadata.known(ino)
        if known is None or known.data_version != inode.data_version or self._file_table.find(ino) is not None:
            return False
        if ino in self._handles.unlinking or self._handles.is_held(ino) or ino in self._releases:
            return False
        if ino in self._handles.registered or ino in self._pending:
            return False
        if not self._handles.offer(ino, keep=self._pages.still_good(inode), data=data):
            return False
        if self._metadata.keeps_name(directory, name, ino):
            self._handles.offer_name(directory, name, wire.attributes(self._attributes.view(known)))
        return True

    def take_back(self, ino: InodeId) -> None:
        """What was fetched of a file is dropped."""
        self._handles.withdraw(ino)

    def read_through(self) -> list[InodeId]:
        """The files that were offered with their bytes and have been read since the last call. They stay offered."""
        return [InodeId(node) for node in self._handles.native.read_through()]

    def was_read(self, fetched: FetchedFile) -> None:
        """The kernel has all bytes of this file, as they were fetched."""
        if fetched.inode is not None:
            self._pages.valid_at(fetched.inode.ino, fetched.inode.data_version)
            self._file_table.was_read(fetched.extents)

    def has_all(self, ino: InodeId) -> bool:
        """Whether the file can be read without a request: its bytes are known here, or the kernel has them."""
        if self._file_table.is_complete(ino):
            return True
        known = self._metadata.known(ino)
        return known is not None and self._pages.still_good(known)
