"""Places: gives new files their names, whole and at once, and takes names away.

A new object is a file without a name until all of it is there and on disks. So what breaks before leaves nothing. The
file is made in the directory where it will be, or the nearest one above that exists, and has that one's pool, group and
access control list.
"""

import errno
import os
import secrets
import stat
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from hashlib import blake2b
from typing import Final

from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.s3 import keys
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations import conditions, names, record
from shoalfs.s3.operations.locks import Locks
from shoalfs.s3.operations.objects import Objects
from shoalfs.s3.operations.record import Record

UPLOADS: Final = keys.UPLOADS.encode()  # has a directory for each user, by number

_LOCKS: Final = os.path.dirname(UPLOADS) + b"/locks"  # a file in which each object has a byte to be locked
_RETRIES_MAX: Final = 20  # while others make and remove the directories above an object all the time
_MADE: Final = record.encode(Record(is_made=True))


class Places:
    """``root``: a client with the rights of root, for the users' directories of uploads."""

    def __init__(self, root: AsyncClient, objects: Objects) -> None:
        self.locks = Locks()  # of paths: whoever checks a condition on an object, and then changes it
        self._root = root
        self._objects = objects

    async def new_file(self, files: AsyncClient, path: bytes) -> AsyncFile:
        """A file without a name that will be the object with this path. Raises S3Error if there can be none."""
        above = path
        while (above := os.path.dirname(above)) != b"/":
            try:
                return await files.open_unnamed(above)
            except FileNotFoundError:
                continue
            except NotADirectoryError:
                raise names.conflict(f"Something above {os.fsdecode(path)} is an object") from None
        raise S3Error(Code.NoSuchBucket)

    async def publish(self, files: AsyncClient, file: AsyncFile, path: bytes, headers: Mapping[str, str]) -> None:
        """Give the file its name, if the conditions in ``headers`` hold. What had the name before is replaced. Raises
        S3Error, OSError."""
        only_new = conditions.is_only_new(headers)
        is_conditional = "if-match" in headers or (not only_new and "if-none-match" in headers)
        async with self.hold(path) if is_conditional else self.locks.hold(path):
            if is_conditional or only_new:
                conditions.check_write(headers, await self._objects.find_at(files, path))
            for _ in range(_RETRIES_MAX):
                try:
                    return await self.put(files, file, path, only_new=only_new)
                except FileNotFoundError:
                    await self.make_directories(files, os.path.dirname(path))
                except NotADirectoryError:
                    raise names.conflict(f"Something above {os.fsdecode(path)} is an object") from None
            raise S3Error(Code.SlowDown, "Others remove the directory of this object again and again.")

    @asynccontextmanager
    async def hold(self, path: bytes) -> AsyncIterator[None]:
        """Keep away other writers of this object that have conditions, on all gateways. Writers without conditions are
        kept away here only: what they write counts as written before."""
        async with self.locks.hold(path):
            await self._make_uploads()
            byte = int.from_bytes(blake2b(path, digest_size=7).digest())
            async with await self._root.open(_LOCKS, os.O_RDWR | os.O_CREAT, 0o600) as file, file.locked(byte, byte):
                yield

    async def _make_uploads(self) -> None:
        for directory in (os.path.dirname(UPLOADS), UPLOADS):
            with suppress(FileExistsError):
                await self._root.mkdir(directory, 0o711)

    async def put(self, files: AsyncClient, file: AsyncFile, path: bytes, *, only_new: bool = False) -> None:
        """Give the file a name in a directory that exists. Raises S3Error, OSError."""
        try:
            await file.link(path)
        except FileExistsError:
            if only_new:
                raise S3Error(Code.PreconditionFailed, details={"Condition": "If-None-Match"}) from None
            await self._replace(files, file, path)

    async def _replace(self, files: AsyncClient, file: AsyncFile, path: bytes) -> None:
        spare = await self.home(files) + b"/new-" + secrets.token_hex(8).encode()
        await file.link(spare)
        try:
            await files.rename(spare, path)
        except OSError as error:
            with suppress(OSError):
                await files.unlink(spare)
            if error.errno in (errno.EISDIR, errno.ENOTEMPTY, errno.EEXIST):
                raise names.conflict(f"{os.fsdecode(path)} is a directory") from error
            raise

    async def home(self, files: AsyncClient) -> bytes:
        """The user's own directory of uploads, which nobody else can enter."""
        path = b"%b/%d" % (UPLOADS, files.user.uid)
        try:
            await files.check_access(path, os.X_OK)
        except FileNotFoundError:
            await self._make_uploads()
            with suppress(FileExistsError):
                await self._root.mkdir(path, 0o700)
            await self._root.chown(path, files.user.uid, files.user.gid)
        return path

    async def make_directories(self, files: AsyncClient, path: bytes) -> None:
        """Make this directory and those above it, marked as made for the objects in them. The bucket has to exist."""
        _, bucket, *parts = path.split(b"/")
        directory = b"/" + bucket
        if not await files.exists(directory):
            raise S3Error(Code.NoSuchBucket)
        for part in parts:
            directory += b"/" + part
            try:
                await files.mkdir(directory)
                await files.set_xattr(directory, record.ATTRIBUTE, _MADE)
            except FileExistsError:
                continue
            except FileNotFoundError:
                return  # removed at the same time: the caller tries again
            except NotADirectoryError:
                raise names.conflict(f"Something above {os.fsdecode(directory)} is an object") from None

    async def remove_empty(self, files: AsyncClient, directory: bytes) -> None:
        """Remove the directories that were made for objects below them and are empty now, from this one upwards."""
        while os.path.dirname(directory) != b"/":
            try:
                status = await files.stat(directory, follow_symlinks=False)
                if status.size_bytes or not stat.S_ISDIR(status.mode):
                    return
                found = await self._objects.record(files, directory, status)
                if found.etag or not found.is_made:
                    return
                await files.rmdir(directory)
            except OSError:
                return  # somebody needs it, or has removed it, or it is not this user's
            directory = os.path.dirname(directory)
