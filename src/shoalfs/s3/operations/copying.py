"""CopyObject, and what UploadPartCopy has in common with it. A copy shares the chunks of its source."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from hashlib import md5
from typing import Final

import msgspec
import trio

from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.permissions import Permissions
from shoalfs.client.private_copies import permissions_at, permissions_of
from shoalfs.s3 import checksums, xml
from shoalfs.s3.addressing import CopySource, copy_source
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import XML, Request, Response
from shoalfs.s3.operations import conditions, headers, names
from shoalfs.s3.operations.objects import NOWHERE, Objects
from shoalfs.s3.operations.placing import Publisher
from shoalfs.s3.operations.record import Record, StoredObject, after_change, without_digests
from shoalfs.s3.operations.writes import CONTENT_BYTES_MAX, Writes, finish

_READ_BYTES: Final = 4 * MIB


@dataclass(frozen=True, slots=True)
class OpenSource:
    """What is copied. ``file`` is None for an object that is a directory: then its record has the bytes."""

    found: StoredObject
    file: AsyncFile | None
    permissions: Permissions

    async def is_same(self) -> bool:
        """Whether the bytes are unchanged since the source was opened."""
        return self.file is None or (await self.file.status()).data_version == self.found.status.data_version

    async def copy(self, target: AsyncFile, start: int, end: int) -> None:
        """Make these bytes the beginning of ``target``."""
        if self.file is None:
            await target.write_at(0, self.found.record.content[start:end])
        elif await target.copy_range(self.file, start, 0, end - start) != end - start:
            raise S3Error(Code.SlowDown, "The source was shortened while it was copied.")


@asynccontextmanager
async def opened(objects: Objects, request: Request, files: AsyncClient) -> AsyncIterator[OpenSource]:
    """The object in x-amz-copy-source, if the conditions on it hold. Raises S3Error, OSError."""
    asked = copy_source(request.headers["x-amz-copy-source"])
    if asked.version not in ("", "null"):
        raise S3Error(Code.NoSuchVersion, details={"VersionId": asked.version})
    if names.is_directory(asked.key):
        found = await objects.find(files, asked.bucket, asked.key, os.R_OK)
        conditions.check_copy(request.headers, found)
        yield OpenSource(found, None, await permissions_at(files, names.path_of(asked.bucket, asked.key)))
        return
    async with await _file(objects, files, asked) as file:
        found = await objects.of_file(file)
        conditions.check_copy(request.headers, found)
        yield OpenSource(found, file, await permissions_of(file))


async def _file(objects: Objects, files: AsyncClient, asked: CopySource) -> AsyncFile:
    try:
        return await files.open(names.path_of(asked.bucket, asked.key))
    except OSError as error:
        if error.errno not in NOWHERE:
            raise
        raise await objects.missing(files, asked.bucket, asked.key) from None


class Copier:
    def __init__(self, objects: Objects, publisher: Publisher, writes: Writes) -> None:
        self._objects = objects
        self._publisher = publisher
        self._writes = writes

    async def copy(self, request: Request, files: AsyncClient) -> Response:
        path = names.new_path(request.bucket, request.key)
        await self._objects.check_bucket(files, request.bucket)
        async with opened(self._objects, request, files) as source:
            described = _described(request, source.found.record)
            algorithm = checksums.asked(request.headers)
            await self._writes.check_place(request, files, path)
            if names.is_directory(request.key):
                described = await _as_directory(source, described, algorithm)
                made = await self._writes.put_directory(request, files, path, described, source.permissions)
            else:
                async with self._publisher.new_file(files, path, source.found.size_bytes) as draft:
                    await source.copy(draft.file, 0, source.found.size_bytes)
                    if not await source.is_same():
                        described = _described(request, after_change(source.found.record))
                    if algorithm not in ("", described.checksum[0]):
                        described = await with_digests(described, draft.file, algorithm)
                    made = await finish(draft.file, described)
                    await self._publisher.publish(files, draft, path, request.headers, [source.permissions])
        content: dict[str, xml.Content] = {
            "LastModified": conditions.iso_date(made.status.mtime_ns),
            "ETag": conditions.quoted(made.etag),
            **headers.checksum_elements(made.record.checksum),
        }
        return Response(200, XML, xml.document("CopyObjectResult", content))


async def with_digests(described: Record, file: AsyncFile, algorithm: str) -> Record:
    """The record with the ETag and checksum of the file's bytes, which are read for that."""
    digest, checksum = md5(usedforsecurity=False), checksums.ALGORITHMS[algorithm].new()
    for at in range(0, (await file.status()).size_bytes, _READ_BYTES):
        data = await file.read_at(at, _READ_BYTES)
        await trio.to_thread.run_sync(digest.update, data)
        await trio.to_thread.run_sync(checksum.update, data)
    value = headers.whole(checksums.of_digest(algorithm, checksum.digest()))
    return msgspec.structs.replace(without_digests(described), etag=digest.hexdigest(), checksum=value)


async def _as_directory(source: OpenSource, described: Record, algorithm: str) -> Record:
    """The record of a copy whose key ends in "/". Raises S3Error if the source is too large for one."""
    if source.found.size_bytes > CONTENT_BYTES_MAX:
        raise S3Error(Code.EntityTooLarge, f'An object whose key ends in "/" has at most {CONTENT_BYTES_MAX} bytes.')
    content = source.found.record.content
    if source.file is not None:
        content = bytes(await source.file.read_at(0, CONTENT_BYTES_MAX))
    algorithm = algorithm or described.checksum[0] or checksums.DEFAULT
    checksum = checksums.ALGORITHMS[algorithm].new()
    checksum.update(content)
    return msgspec.structs.replace(
        without_digests(described),
        etag=md5(content, usedforsecurity=False).hexdigest(),
        checksum=headers.whole(checksums.of_digest(algorithm, checksum.digest())),
        content=content,
    )


def _described(request: Request, source: Record) -> Record:
    """The record of the copy. Raises S3Error if it would be the source itself, unchanged."""
    metadata = _directive(request, "x-amz-metadata-directive")
    tagging = _directive(request, "x-amz-tagging-directive")
    asked = copy_source(request.headers["x-amz-copy-source"])
    is_unchanged = (metadata, tagging) == ("COPY", "COPY") and not checksums.asked(request.headers)
    if (asked.bucket, asked.key) == (request.bucket, request.key) and is_unchanged:
        raise S3Error(Code.InvalidRequest, "An object can be copied to itself only with other metadata or tags.")
    new = headers.described(request.headers)
    described = msgspec.structs.replace(source, content=b"", is_made=False)
    if metadata == "REPLACE":
        described = msgspec.structs.replace(described, headers=new.headers, metadata=new.metadata)
    return msgspec.structs.replace(described, tags=new.tags) if tagging == "REPLACE" else described


def _directive(request: Request, name: str) -> str:
    value = request.headers.get(name, "COPY")
    if value not in ("COPY", "REPLACE"):
        raise S3Error(Code.InvalidArgument, f"{name} must be COPY or REPLACE.")
    return value
