"""Objects: finds objects with their records, and keeps the records that were read.

A record is part of its inode, whose version rises with every change. So one that is kept is right as long as the inode
has the version it was read with, which the lease on the inode confirms without a request.
"""

import errno
from collections.abc import Sequence
from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.status import FileStatus
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations import names, record
from shoalfs.s3.operations.record import EMPTY, Record, StoredObject

NOWHERE: Final = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENXIO)
"""Errors of a path at which there is no object."""

_HIDDEN: Final = (*NOWHERE, errno.ESTALE, errno.ENAMETOOLONG, errno.EACCES, errno.EPERM)
_KEPT_MAX: Final = 50_000  # records, most of them a few hundred bytes


def visible[T](result: T | OSError) -> T | None:
    """One result of a call for many files. None if the file is gone or the user may not see it. Any other error is
    raised: a client would take a key that a listing leaves out for a deleted one."""
    if not isinstance(result, OSError):
        return result
    if result.errno not in _HIDDEN:
        raise result
    return None


class Objects:
    """Finds objects with their records.

    It serves all users: who may see an object is decided when its file is looked up or opened.
    """

    def __init__(self) -> None:
        self._kept = BoundedDict[int, tuple[int, Record]](_KEPT_MAX)  # by inode, with its version

    # --- finding -----------------------------------------------------------------------------------------------------

    async def find(self, files: AsyncClient, bucket: str, key: str, access: int = 0) -> StoredObject:
        """The object. ``access``: what the user wants to do with its file, as os.R_OK. Raises S3Error if there is none,
        and OSError."""
        found = await self.find_at(
            files, names.path_of(bucket, key), is_directory=names.is_directory(key), access=access
        )
        if found is None:
            raise await self.missing(files, bucket, key)
        return found

    async def find_at(
        self, files: AsyncClient, path: bytes, *, is_directory: bool = False, access: int = 0
    ) -> StoredObject | None:
        """The object with this path, or None. Raises OSError."""
        try:
            status = await files.check_access(path, access)
            found = StoredObject(status, await self.record(files, path, status))
        except OSError as error:
            if error.errno in NOWHERE:
                return None
            raise
        return found if found.is_object and status.is_dir == is_directory else None

    async def missing(self, files: AsyncClient, bucket: str, key: str) -> S3Error:
        """The error for an object that does not exist: perhaps its bucket does not either."""
        await self.check_bucket(files, bucket)
        return S3Error(Code.NoSuchKey, details={"Key": key})

    async def check_bucket(self, files: AsyncClient, bucket: str) -> FileStatus:
        """The directory of the bucket. Raises S3Error if there is none."""
        try:
            status = await files.stat(names.bucket_path(bucket))
        except FileNotFoundError:
            status = None
        if status is None or not status.is_dir:
            raise S3Error(Code.NoSuchBucket, details={"BucketName": bucket})
        return status

    # --- records -----------------------------------------------------------------------------------------------------

    async def of_file(self, file: AsyncFile) -> StoredObject:
        """The object that is open."""
        status = await file.status()
        kept = self._known(status)
        if kept is None:
            try:
                kept = record.decode(await file.get_xattr(record.ATTRIBUTE))
            except OSError as error:
                if error.errno != errno.ENODATA:
                    raise
                kept = EMPTY
            self.keep(status, kept)
        return StoredObject(status, kept)

    async def record(self, files: AsyncClient, path: bytes, status: FileStatus) -> Record:
        """The record of the file with this path. Raises OSError."""
        kept = self._known(status)
        if kept is None:
            (value,) = await files.get_xattr_many([status], record.ATTRIBUTE)
            if isinstance(value, OSError):
                raise value
            kept = EMPTY if value is None else record.decode(value)
            self.keep(status, kept)
        return kept

    async def of_many(self, files: AsyncClient, statuses: Sequence[FileStatus]) -> list[StoredObject]:
        """The objects with these statuses. Records that the user may not read count as empty."""
        unknown = [status for status in statuses if self._known(status) is None]
        values = await files.get_xattr_many(unknown, record.ATTRIBUTE)
        came: dict[int, Record] = {}
        for status, value in zip(unknown, values, strict=True):
            stored = visible(value)
            if not isinstance(value, OSError):
                came[status.ino] = EMPTY if stored is None else record.decode(stored)
                self.keep(status, came[status.ino])
        return [StoredObject(status, self._known(status) or came.get(status.ino, EMPTY)) for status in statuses]

    def held(self, status: FileStatus) -> StoredObject | None:
        """The object, if its record is here or known to be empty."""
        kept = self._known(status)
        return None if kept is None else StoredObject(status, kept)

    def _known(self, status: FileStatus) -> Record | None:
        if not status.xattr_bytes:
            return EMPTY
        version, kept = self._kept.get(status.ino, (-1, EMPTY))
        if version != status.version:
            return None
        self._kept.move_to_end(status.ino)
        return kept

    def keep(self, status: FileStatus, kept: Record) -> None:
        if status.xattr_bytes:
            self._kept[status.ino] = (status.version, kept)

    async def store(self, files: AsyncClient, path: bytes, new: Record) -> None:
        """Replace the record of the file with this path. Raises OSError."""
        if new != EMPTY:
            await files.set_xattr(path, record.ATTRIBUTE, record.encode(new))
            return
        try:
            await files.remove_xattr(path, record.ATTRIBUTE)
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
