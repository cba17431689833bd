"""ForeignWrites: the part of fsync that covers what other clients have committed to the file.

No record says which chunks their writers have synced, so after each such change all chunks of the file are synced.
"""

import errno

from shoalfs.base.errors import PosixError
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.extent_fetcher import ExtentFetcher


class ForeignWrites:
    def __init__(self, writer: ChunkWriter, contents: CommittedState, fetcher: ExtentFetcher) -> None:
        self._writer = writer
        self._contents = contents
        self._fetcher = fetcher
        self._synced_changes = 0

    async def sync(self) -> None:
        """Raises ShoalError, and does so again at the next call unless the cause has gone."""
        changes = self._contents.foreign_changes
        if changes != self._synced_changes and self._contents.inode.extents:
            lacking = await self._writer.sync_foreign(await self._fetcher.linked_chunks())
            if lacking and (lacking := lacking & await self._fetcher.linked_chunks()):
                raise PosixError(errno.EIO, f"{len(lacking)} chunks of the file are on no disk that answers")
        self._synced_changes = changes
