"""Multipart uploads under way: what was said when they began, and their parts.

An upload is a directory, ``/.shoal-s3/uploads/UID/ID``, which belongs to its user alone. Its parts are files there,
called by their numbers, with records as objects have. They have the pool and the group of the object to be.
"""

import errno
import re
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec

from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.status import FileStatus
from shoalfs.s3 import by_inode
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Request
from shoalfs.s3.operations import names
from shoalfs.s3.operations.objects import NOWHERE, Objects
from shoalfs.s3.operations.placing import Draft, Places, nearest_directory
from shoalfs.s3.operations.record import Found, Record
from shoalfs.s3.private import PrivateDirectory

_ATTRIBUTE: Final = "user.s3.upload"
_ID: Final = re.compile(r"[0-9a-f]{32}")
_PART: Final = re.compile(rb"[0-9]{5}")


class Upload(msgspec.Struct, frozen=True):
    """``algorithm`` and ``kind`` are those of the checksum that the client has asked for, or empty."""

    id: str
    bucket: str
    key: str
    described: Record
    algorithm: str
    kind: str
    begun_ns: int

    @property
    def object_path(self) -> bytes:
        return names.path_of(self.bucket, self.key)


class Uploads:
    """``files`` is the client of the user whose uploads are meant. All methods raise OSError."""

    def __init__(self, private: PrivateDirectory, objects: Objects, places: Places) -> None:
        self._home = private.home
        self._objects = objects
        self._places = places

    async def begin(self, files: AsyncClient, request: Request, described: Record, algorithm: str, kind: str) -> Upload:
        upload = Upload(secrets.token_hex(16), request.bucket, request.key, described, algorithm, kind, time.time_ns())
        await nearest_directory(files, upload.object_path)  # refuses those who may not write there
        home = await self._home(files)
        await home.mkdir(upload.id, 0o700)
        await home.set_xattr(upload.id, _ATTRIBUTE, msgspec.json.encode(upload))
        return upload

    async def find(self, files: AsyncClient, request: Request) -> Upload:
        """The upload that the request names, which has to be one for its key and of its user. Raises S3Error."""
        upload_id = request.query["uploadId"]
        upload = await _load(await self._home(files), upload_id)
        if upload is None or (upload.bucket, upload.key) != (request.bucket, request.key):
            raise _missing(upload_id)
        return upload

    async def all(self, files: AsyncClient, bucket: str | None = None) -> list[Upload]:
        """This user's uploads to a bucket, or to any, in the order of their keys, the oldest first."""
        home = await self._home(files)
        found = [await _load(home, entry.name) for entry in await home.scandir("/") if entry.status.is_dir]
        wanted = [upload for upload in found if upload is not None and bucket in (None, upload.bucket)]
        return sorted(wanted, key=lambda upload: (upload.key.encode(), upload.begun_ns, upload.id))

    async def remove(self, files: AsyncClient, upload: Upload) -> None:
        """Remove the upload with its parts."""
        home = await self._home(files)
        try:
            await home.remove_xattr(upload.id, _ATTRIBUTE)  # from now on there is no such upload
            await home.remove_tree(upload.id)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENODATA):  # another request removes it
                raise

    # --- parts -------------------------------------------------------------------------------------------------------

    async def parts(self, files: AsyncClient, upload: Upload) -> dict[int, Found]:
        """The parts that are there, by their numbers, in order."""
        home = await self._home(files)
        entries = sorted(entry for entry in await home.scandir(upload.id) if _PART.fullmatch(entry.raw_name))
        found = await self._objects.of_many(files, [entry.status for entry in entries])
        return {int(entry.raw_name): part for entry, part in zip(entries, found, strict=True)}

    async def stored_bytes(self, files: AsyncClient, upload: Upload | None = None, *, without: int = 0) -> int:
        """The bytes of an upload's parts except the one with the number ``without``; None: of all this user's."""
        home = await self._home(files)
        directory = await _status(home, b"/" if upload is None else upload.id.encode())
        part = await _status(home, _part_path(upload, without)) if upload is not None and without else None
        whole = 0 if directory is None else (await by_inode.usage(files, directory.ino)).usage.size_bytes
        return whole - (0 if part is None else part.used_bytes)

    @asynccontextmanager
    async def new_part(self, files: AsyncClient, upload: Upload) -> AsyncIterator[Draft]:
        """A file for :meth:`store_part`. Raises S3Error if the upload or the place of its object is gone."""
        directory = await nearest_directory(files, upload.object_path)
        try:
            file = await (await self._home(files)).open_unnamed(upload.id)
        except FileNotFoundError:
            raise _missing(upload.id) from None
        async with file, self._places.draft(files, file) as draft:
            await by_inode.inherit(files, file, directory.ino)
            yield draft

    async def store_part(self, files: AsyncClient, upload: Upload, number: int, draft: Draft) -> None:
        """Make the finished file a part, instead of an earlier one with this number. Raises S3Error."""
        try:
            await self._places.put(await self._home(files), draft, _part_path(upload, number))
        except FileNotFoundError:  # aborted meanwhile
            raise _missing(upload.id) from None

    async def open_part(self, files: AsyncClient, upload: Upload, number: int) -> AsyncFile:
        return await (await self._home(files)).open(_part_path(upload, number))

    async def remove_part(self, files: AsyncClient, upload: Upload, number: int) -> None:
        with suppress(FileNotFoundError):
            await (await self._home(files)).unlink(_part_path(upload, number))


def _part_path(upload: Upload, number: int) -> bytes:
    return b"/%b/%05d" % (upload.id.encode(), number)


def _missing(upload_id: str) -> S3Error:
    return S3Error(Code.NoSuchUpload, details={"UploadId": upload_id})


async def _status(home: AsyncClient, path: bytes) -> FileStatus | None:
    try:
        return await home.stat(path)
    except FileNotFoundError:
        return None


async def _load(home: AsyncClient, upload_id: str) -> Upload | None:
    """None also for one that is just being made or removed."""
    if not _ID.fullmatch(upload_id):
        return None
    try:
        upload = msgspec.json.decode(await home.get_xattr(upload_id, _ATTRIBUTE), type=Upload)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    except OSError as error:
        if error.errno not in (*NOWHERE, errno.ENODATA, errno.ESTALE):
            raise
        return None
    return upload if upload.id == upload_id else None
