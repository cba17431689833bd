"""Multipart uploads under way: what was said when they began, and their parts.

An upload is a directory, ``/.shoal-s3/uploads/UID/ID``, which belongs to its user alone. Its parts are files there,
called by their numbers, with records as objects have.
"""

import logging
import re
import secrets
import time
from contextlib import suppress
from typing import Final

import msgspec
import trio

from shoalfs.client.client import AsyncClient
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Request
from shoalfs.s3.operations.objects import Objects
from shoalfs.s3.operations.placing import UPLOADS, Places
from shoalfs.s3.operations.record import Found, Record

ABANDONED_S: Final = 7 * 24 * 3600  # since the last part came
LOOK_S: Final = 3600  # between two looks for abandoned uploads

log: Final = logging.getLogger("shoal.s3.uploads")

_ATTRIBUTE: Final = "user.s3.upload"
_ID: Final = re.compile(r"[0-9a-f]{32}")
_AT_A_TIME: Final = 32


class Upload(msgspec.Struct, frozen=True):
    """``algorithm`` and ``kind`` are those of the checksum that the client has asked for, or empty."""

    id: str
    bucket: str
    key: str
    described: Record
    algorithm: str
    kind: str
    begun_ns: int


class Uploads:
    def __init__(self, root: AsyncClient, objects: Objects, places: Places) -> None:
        self._root = root
        self._objects = objects
        self._places = places

    async def begin(self, files: AsyncClient, request: Request, described: Record, algorithm: str, kind: str) -> Upload:
        upload = Upload(secrets.token_hex(16), request.bucket, request.key, described, algorithm, kind, time.time_ns())
        path = await self._path(files, upload.id)
        await files.mkdir(path, 0o700)
        await files.set_xattr(path, _ATTRIBUTE, msgspec.json.encode(upload))
        return upload

    async def find(self, files: AsyncClient, request: Request) -> Upload:
        """The upload that the request names, which has to be one for its key and of its user. Raises S3Error."""
        upload_id = request.query["uploadId"]
        upload = await self._load(files, upload_id) if _ID.fullmatch(upload_id) else None
        if upload is None or (upload.bucket, upload.key) != (request.bucket, request.key):
            raise S3Error(Code.NoSuchUpload, details={"UploadId": upload_id})
        return upload

    async def _load(self, files: AsyncClient, upload_id: str) -> Upload | None:
        try:
            value = await files.get_xattr(await self._path(files, upload_id), _ATTRIBUTE)
            return msgspec.json.decode(value, type=Upload)
        except (OSError, msgspec.DecodeError):  # none, or one that is just being made or removed
            return None

    async def all(self, files: AsyncClient, bucket: str) -> list[Upload]:
        """This user's uploads to a bucket, in the order of their keys, the oldest first."""
        ids = [entry.name for entry in await files.scandir(await self._places.home(files)) if entry.status.is_dir]
        found = [await self._load(files, upload_id) for upload_id in ids]
        wanted = [upload for upload in found if upload is not None and upload.bucket == bucket]
        return sorted(wanted, key=lambda upload: (upload.key.encode(), upload.begun_ns, upload.id))

    async def part_path(self, files: AsyncClient, upload: Upload, number: int) -> bytes:
        return await self._path(files, upload.id) + b"/%05d" % number

    async def parts(self, files: AsyncClient, upload: Upload) -> dict[int, Found]:
        """The parts that are there, by their numbers, in order."""
        path = await self._path(files, upload.id)
        entries = sorted(await files.scandir(path))
        found = await self._objects.of_many(files, [entry.status for entry in entries])
        return {int(entry.raw_name): part for entry, part in zip(entries, found, strict=True)}

    async def remove(self, files: AsyncClient, upload: Upload) -> None:
        """Remove the upload with its parts."""
        path = await self._path(files, upload.id)
        with suppress(FileNotFoundError):
            await files.remove_xattr(path, _ATTRIBUTE)  # from now on there is no such upload
            await _clear(files, path)

    async def _path(self, files: AsyncClient, upload_id: str) -> bytes:
        return await self._places.home(files) + b"/" + upload_id.encode()

    # --- abandoned ones ----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Remove abandoned uploads of all users, until cancelled."""
        while True:
            try:
                removed = await self.remove_abandoned(time.time_ns() - ABANDONED_S * 1_000_000_000)
                if removed:
                    log.info("removed %d uploads that were abandoned", removed)
            except OSError as error:
                log.warning("abandoned uploads cannot be removed, will be tried again: %s", error)
            await trio.sleep(LOOK_S)

    async def remove_abandoned(self, before_ns: int) -> int:
        """Remove what nobody has added to since this time. Returns how many uploads."""
        removed = 0
        with suppress(FileNotFoundError):
            for home in await self._root.scandir(UPLOADS):
                above = UPLOADS + b"/" + home.raw_name
                for entry in await self._root.scandir(above):
                    if entry.status.mtime_ns < before_ns and entry.status.ctime_ns < before_ns:
                        await _clear(self._root, above + b"/" + entry.raw_name, is_file=not entry.status.is_dir)
                        removed += 1
        return removed


async def _clear(files: AsyncClient, path: bytes, *, is_file: bool = False) -> None:
    """Remove a directory with its files, many at a time, or a file."""
    if is_file:
        await files.unlink(path)
        return
    names = [entry.raw_name for entry in await files.scandir(path)]
    left = iter(names)

    async def work() -> None:
        for name in left:
            with suppress(FileNotFoundError):
                await files.unlink(path + b"/" + name)

    async with trio.open_nursery() as nursery:
        for _ in range(min(_AT_A_TIME, len(names))):
            nursery.start_soon(work)
    await files.rmdir(path)
