"""Preallocation: gets the room that fallocate(2) promises, in the file's quotas and in its pool.

The leader reserves it until the file's last close (`mds/model/reserved.py`). Only a small file does without that
request, where its write would have a reservation: its commits then count as promised up to the allocated size. Most
such files are written and closed at once. The leader learns of the others after some seconds, and cannot refuse them.
"""

import errno
import logging
from mmap import PAGESIZE
from typing import Final, Never

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds.messages.space import RESERVE_ROOM, Reserve
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.preallocation")

_REPORT_S: Final = 2.0


class Preallocation:
    """:meth:`run` must be running."""

    def __init__(self, parts: Parts) -> None:
        self._core = parts.core
        self._vfs = parts.vfs
        self._pending = parts.pending
        self.sizes = parts.pending.sizes

    async def reserve(self, file: FileData, offset_bytes: int, length_bytes: int) -> None:
        """Reserve room for the holes in the pages of this range. Raises PosixError: ENOSPC, EDQUOT."""
        if not self._core.session.room.preallocates:
            await self._check_room(file, length_bytes)
            return
        await self._pending.commit(file, durable=False)  # or written bytes would count twice
        start, end = offset_bytes - offset_bytes % PAGESIZE, file.page_end(offset_bytes + length_bytes)
        await self._request(file, start, end - start, is_promised=False)

    async def _request(self, file: FileData, offset_bytes: int, length_bytes: int, *, is_promised: bool) -> None:
        metadata = self._core.metadata
        await self._vfs.files.register(file.ino)  # the room lasts while the leader counts the file as open
        request = Reserve(metadata.session, file.ino, offset_bytes, length_bytes, is_promised)
        self._vfs.attributes.seen((await metadata.read(RESERVE_ROOM, request)).body.inode)

    async def _check_room(self, file: FileData, size_bytes: int) -> None:
        """Until its upgrade is finished the cluster reserves nothing. Refuse at least what would not fit now."""
        usage = await self._vfs.statfs(file.ino, only_pool=True)
        if not usage.capacity_bytes or size_bytes <= usage.free_bytes:
            return
        if size_bytes > usage.capacity_bytes or not await file.room.may_fit(file.committed_inode.pool, size_bytes):
            raise PosixError(errno.ENOSPC)

    async def run(self) -> Never:
        """Report the room of small files that stay open with holes, until cancelled."""
        reservation = self._core.files.reservation
        while True:
            earlier = list(reservation.allocated)
            await next_period(_REPORT_S)
            for ino in earlier:
                if ino in reservation.allocated and ino not in self._pending:
                    await self._report(ino)

    async def _report(self, ino: InodeId) -> None:
        table = self._core.files
        file, counted_bytes = table.peek(ino), table.reservation.allocated[ino]
        if file is not None and self._core.session.room.preallocates:
            try:
                await self._pending.commit(file, durable=False)  # its size too, or a truncation would free nothing
                inode, end_bytes = file.committed_inode, file.opener.allocated_bytes
                if end_bytes and inode.used_bytes < max(end_bytes, inode.size_bytes):  # the range may have holes
                    await self._request(file, 0, end_bytes, is_promised=True)
            except ShoalError as error:  # its commits are promised all the same
                log.warning("inode %d: cannot report its preallocated room: %s", ino, error)
        if table.reservation.allocated.get(ino) == counted_bytes:  # else it has grown meanwhile
            table.reservation.end_allocation(ino)
