"""ForeignWrites: the part of fsync that covers what other clients have committed to the file.

Clients before 0.6.0 commit chunks that are not on disk yet, and may work beside this one during an upgrade. No record
says which chunks those are, so after each change by another client all chunks of the file are synced.
A cluster of version 12 or later refuses such clients, and then only publishing a checkpoint needs this.
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from shoalfs.base.errors import LayoutConflict, PosixError
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.extent_fetcher import ExtentFetcher


class ForeignWrites:
    """``are_adopted``: this mount answers for such chunks as for its own writes, and has not synced them since. It has
    cloned them, or taken the file over from its predecessor. ``are_checked``: the next fsync has to sync them."""

    def __init__(
        self, metadata: Metadata, writer: ChunkWriter, contents: CommittedState, fetcher: ExtentFetcher
    ) -> None:
        self.are_adopted = self.are_checked = False
        self._metadata = metadata
        self._writer = writer
        self._contents = contents
        self._fetcher = fetcher
        self._synced_changes = 0

    @contextmanager
    def cloning(self) -> Iterator[None]:
        """Encloses a request to link chunks of other files. They may be linked even if its reply is lost."""
        before, self.are_adopted = self.are_adopted, True
        try:
            yield
        except LayoutConflict:
            self.are_adopted = before
            raise

    async def sync(self) -> None:
        """Raises ShoalError, and does so again at the next call unless the cause has gone."""
        if not self._are_in_doubt:
            return
        changes = self._contents.foreign_changes
        if changes != self._synced_changes and self._contents.inode.extents:
            await self._sync_all()
        self._synced_changes, self.are_checked = changes, False

    async def sync_adopted(self) -> None:
        """The caller holds the file's lock. Raises as :meth:`sync`."""
        if self.are_adopted and self._are_in_doubt:
            await self._sync_all()
        self.are_adopted = False

    @property
    def _are_in_doubt(self) -> bool:
        return self.are_checked or not self._metadata.room.takes_promises

    async def _sync_all(self) -> None:
        lacking = await self._writer.sync_foreign(await self._fetcher.linked_chunks())
        if lacking and (lacking := lacking & await self._fetcher.linked_chunks()):
            raise PosixError(errno.EIO, f"{len(lacking)} chunks of the file are on no disk that answers")
