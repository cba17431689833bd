"""Multipart uploads in progress: the options of CreateMultipartUpload, the parts, and their quotas.

An upload is a directory, ``/.shoal-s3/uploads/UID/ID``, which belongs to its user alone. Its parts are files there,
called by their numbers, with records as objects have. They have the pool and the group of the object to be.
"""

import errno
import re
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec

from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.status import FileStatus
from shoalfs.mds.messages import AccountStatus
from shoalfs.s3 import by_inode
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Request
from shoalfs.s3.operations import names, options
from shoalfs.s3.operations.locks import Locks
from shoalfs.s3.operations.objects import NOWHERE, Objects
from shoalfs.s3.operations.placing import Draft, Publisher, nearest_directory, replaced_bytes
from shoalfs.s3.operations.record import Record, StoredObject
from shoalfs.s3.private import PrivateDirectory

_ATTRIBUTE: Final = "user.s3.upload"
_ID: Final = re.compile(r"[0-9a-f]{32}")
_PART: Final = re.compile(rb"[0-9]{5}")


class Upload(msgspec.Struct, frozen=True):
    """The record of a multipart upload.

    ``algorithm`` and ``kind`` are those of the checksum that the client has asked for, or empty.
    """

    id: str
    bucket: str
    key: str
    described: Record
    algorithm: str
    kind: str
    begun_ns: int
    is_private: bool = False

    @property
    def object_path(self) -> bytes:
        return names.path_of(self.bucket, self.key)


class Uploads:
    """The multipart uploads in progress.

    ``files`` is the client of the user whose uploads are meant. All methods raise OSError.
    """

    def __init__(self, private: PrivateDirectory, objects: Objects, publisher: Publisher) -> None:
        self._home = private.home
        self._objects = objects
        self._publisher = publisher

    async def begin(self, files: AsyncClient, request: Request, described: Record, algorithm: str, kind: str) -> Upload:
        asked = described, algorithm, kind, time.time_ns(), options.is_private(request.headers)
        upload = Upload(secrets.token_hex(16), request.bucket, request.key, *asked)
        await nearest_directory(files, upload.object_path)  # refuses users who may not write there
        home = await self._home(files)
        await home.mkdir(upload.id, 0o700)
        await home.set_xattr(upload.id, _ATTRIBUTE, msgspec.json.encode(upload))
        return upload

    async def find(self, files: AsyncClient, request: Request) -> Upload:
        """The upload that the request names, which must be one for its key and of its user. Raises S3Error."""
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

    async def parts(self, files: AsyncClient, upload: Upload) -> dict[int, StoredObject]:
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
        async with file, self._publisher.draft(files, file) as draft:
            await by_inode.inherit(files, file, directory.ino)
            yield draft

    async def store_part(self, files: AsyncClient, upload: Upload, number: int, draft: Draft) -> None:
        """Make the finished file a part, instead of an earlier one with this number. Raises S3Error."""
        try:
            await self._publisher.put(await self._home(files), draft, _part_path(upload, number))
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
    """Read an upload's record. Returns None if there is no such upload, or it is just being made or removed."""
    if not _ID.fullmatch(upload_id):
        return None
    try:
        upload = msgspec.json.decode(await home.get_xattr(upload_id, _ATTRIBUTE), type=Upload)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    except OSError as error:
        if error.errno not in (*NOWHERE, errno.ENODATA, errno.ESTALE):
            raise
        return None
    return upload if upload.id == upload_id else None


class PartQuotas:
    """Enforces on parts the quotas of the directories that their objects will be in.

    Parts are stored outside of their bucket, where the metadata service counts them for their user, their group and the
    served directory. For the directories below that, the gateway counts: a user's parts for one directory may together
    take what its quota has left, plus the size of the objects that they will replace.
    """

    def __init__(self, uploads: Uploads) -> None:
        self._uploads = uploads
        self._locks = Locks()  # by user: near a limit, parts are admitted one at a time
        self._coming: Counter[int] = Counter()  # by user: the bytes of parts that are being admitted

    async def check(self, files: AsyncClient, upload: Upload, number: int, size_bytes: int) -> None:
        """Raise S3Error if such a part would not fit now."""
        async with self.admit(files, upload, number, size_bytes):
            pass

    @asynccontextmanager
    async def admit(self, files: AsyncClient, upload: Upload, number: int, size_bytes: int) -> AsyncIterator[None]:
        """Encloses storing the part with this number. Raises S3Error if it does not fit."""
        uid = files.user.uid
        directory = (await nearest_directory(files, upload.object_path)).ino
        self._coming[uid] += size_bytes
        try:
            needed_bytes = self._coming[uid] + await self._uploads.stored_bytes(files)
            if needed_bytes <= await by_inode.free_bytes(files, directory) or not await _rooms(files, directory):
                yield
                return
            async with self._locks.hold(uid):
                for limited, room_bytes in (await _rooms(files, directory)).items():
                    if await self._growth(files, limited, upload, number, size_bytes) > room_bytes:
                        raise S3Error(Code.InsufficientStorage, "The parts do not fit into the directory's quota.")
                yield
        finally:
            self._coming[uid] -= size_bytes

    async def _growth(self, files: AsyncClient, directory: int, upload: Upload, number: int, size_bytes: int) -> int:
        """Return by how much the user's uploads, with this part, exceed the objects that they replace below
        ``directory``.
        """
        by_path: Counter[bytes] = Counter({upload.object_path: size_bytes})
        for other in await self._uploads.all(files):
            try:
                above = await by_inode.upwards(files, (await nearest_directory(files, other.object_path)).ino)
            except S3Error, PermissionError:
                continue  # it cannot be completed, or is for a bucket that this key cannot see into
            if directory in above:
                replaced_part = number if other.id == upload.id else 0
                by_path[other.object_path] += await self._uploads.stored_bytes(files, other, without=replaced_part)
        return sum([max(0, size - await replaced_bytes(files, path)) for path, size in by_path.items()])


async def _rooms(files: AsyncClient, directory: int) -> dict[int, int]:
    """What each directory with a limit has left, from this one up to its bucket."""
    found = {ino: _room_bytes(await by_inode.usage(files, ino)) for ino in await by_inode.upwards(files, directory)}
    return {ino: room_bytes for ino, room_bytes in found.items() if room_bytes is not None}


def _room_bytes(account: AccountStatus) -> int | None:
    if account.quota is None:
        return None
    limits, over_ns = account.quota.limits, account.quota.size_over_ns
    is_expired = over_ns is not None and over_ns + limits.grace_ms * 1_000_000 <= time.time_ns()
    limit = limits.soft_size_bytes if is_expired else limits.size_bytes
    return None if limit is None else max(0, limit - account.usage.size_bytes)
