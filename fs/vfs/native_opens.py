"""NativeOpens: lets the native extension open, read and close the files of which all is known here."""

from collections.abc import Collection
from itertools import filterfalse
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.repeated_answers import RepeatedAnswers
from shoalfs.mds.messages import Inode

_WRITTEN_PER_MISS: Final = 256


class NativeOpens:
    def __init__(self, core: Core, pending: PendingChanges, repeats: RepeatedAnswers) -> None:
        self._repeats = repeats
        self._ids = core.session.ids
        self._metadata = core.metadata
        self._file_table = core.files
        self._handles = core.handles
        self._releases = core.releases
        self._pages = core.pages
        self._pending = pending

    def offer(self, ino: InodeId) -> None:
        """Let the native extension open and close a file that is closed now, if an open needs no request to the leader.
        The conditions are those of :meth:`OpenFiles.open`."""
        file = self._file_table.find(ino)
        if (file is not None or ino in self._file_table.written.inodes) and (
            inode := self._metadata.known(ino)
        ) is not None:
            self._offer(inode, file)

    def _offer(self, inode: Inode, file: FileData | None) -> None:
        ino = inode.ino
        if not inode.is_file or not inode.nlink or not self._ids.may_all_read(inode):
            return
        if ino in self._handles.unlinking or self._handles.holders(ino):
            return
        if ino in self._releases or ino in self._handles.registered or ino in self._pending:
            return
        if not self._pages.still_good(inode):
            return
        if file is None:
            if (data := self._file_table.written.share(inode, self._handles.invalidator.opens)) is not None:
                self._handles.offer(ino, is_watched=bool(inode.watched_ns), data=data)
        elif not (file.is_dirty or file.is_mixed) and file.is_complete(inode):
            self._handles.offer(ino, is_watched=bool(inode.watched_ns), data=file.inline)

    def missed(self, ino: InodeId) -> None:
        """A stat or an open has needed Python. If the file was just written, others will follow. They are offered no
        sooner, because most new files are never used again."""
        if ino in self._file_table.written.inodes:
            for other in self._file_table.written.take_unshared(ino, _WRITTEN_PER_MISS):
                self.offer(other)
                if (inode := self._metadata.known(other)) is not None:
                    self._repeats.written(inode)

    def released(self, inos: Collection[InodeId]) -> None:
        """The leader no longer counts these files as open here."""
        written = self._file_table.written
        written.unshare(inos)
        for ino in filterfalse(written.inodes.__contains__, inos):
            if (file := self._file_table.find(ino)) is not None and (inode := self._metadata.known(ino)) is not None:
                self._offer(inode, file)
                if file.has_own_pages:
                    self._repeats.written(inode)

    def has_all(self, ino: InodeId) -> bool:
        """Whether the file can be read without a request: its bytes are known here, or the kernel has them."""
        if self._file_table.is_complete(ino):
            return True
        known = self._metadata.known(ino)
        return known is not None and self._pages.still_good(known)
