"""Assembly: makes one file of the parts of an upload, by sharing their chunks.

Quotas count shared chunks in each file. Where parts and object do not fit side by side, the parts that the object has
already are removed to make room. If the object is then refused they are made again from it, so that the client can
repeat its request. Only if the gateway is killed in between, the client has to send them again.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import Final, TypeVar

import trio

from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations.record import Found, Record
from shoalfs.s3.operations.uploads import Upload, Uploads
from shoalfs.s3.operations.writes import finish

log: Final = logging.getLogger("shoal.s3.uploads")

_UNDO_AT_END_S: Final = 30.0  # when the gateway is stopped
T = TypeVar("T")


class Assembly:
    """``parts`` have their numbers; ``file`` is new and empty."""

    def __init__(
        self, uploads: Uploads, files: AsyncClient, upload: Upload, parts: Sequence[tuple[int, Found]], file: AsyncFile
    ) -> None:
        self._uploads = uploads
        self._files = files
        self._upload = upload
        self._parts = parts
        self._file = file
        self._offsets = [0, *accumulate(part.size_bytes for _, part in parts)]
        self._removed = 0  # how many parts, from the first on

    async def build(self, described: Record) -> Found:
        """Fill and finish the file. Raises S3Error, OSError; the upload has all its parts then."""
        try:
            for index in range(len(self._parts)):
                await self._with_room(partial(self._append, index), index)
            return await self._with_room(partial(finish, self._file, described), len(self._parts) - 1)
        except trio.Cancelled:
            with trio.move_on_after(_UNDO_AT_END_S, shield=True):
                await self.undo()
            raise
        except (S3Error, OSError):
            await self.undo()
            raise

    async def _with_room(self, step: Callable[[], Awaitable[T]], appended: int) -> T:
        """Run the step. If a quota refuses it, remove the first ``appended`` parts and run it again."""
        try:
            return await step()
        except OSError as error:
            if error.errno != errno.EDQUOT or self._removed == appended:
                raise
        while self._removed < appended:
            self._removed += 1
            await self._uploads.remove_part(self._files, self._upload, self._parts[self._removed - 1][0])
        return await step()

    async def _append(self, index: int) -> None:
        number, part = self._parts[index]
        changed = S3Error(Code.InvalidPart, details={"PartNumber": str(number)})
        try:
            source = await self._uploads.open_part(self._files, self._upload, number)
        except FileNotFoundError:
            raise changed from None
        async with source:
            if source.ino != part.status.ino:
                raise changed
            if await self._file.copy_range(source, 0, self._offsets[index], part.size_bytes) != part.size_bytes:
                raise changed

    async def undo(self) -> None:
        """Make the removed parts again, from the last one, while the file shrinks. A failure is logged."""
        try:
            while self._removed:
                index = self._removed - 1
                number, part = self._parts[index]
                await self._file.truncate(self._offsets[index + 1])
                async with self._uploads.new_part(self._files, self._upload) as draft:
                    await draft.file.copy_range(self._file, self._offsets[index], 0, part.size_bytes)
                    await finish(draft.file, part.record)
                    await self._uploads.store_part(self._files, self._upload, number, draft)
                self._removed = index
            await self._file.truncate(0)  # its close frees the room only a moment later, too late for a retry
        except (S3Error, OSError) as error:
            if self._removed:
                log.warning(
                    "upload %s: its first %d parts have to be sent again: %s", self._upload.id, self._removed, error
                )
