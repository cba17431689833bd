"""PutObject, DeleteObject, DeleteObjects, and the operations on the tags of an object."""

import errno
import os
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

import msgspec
import trio

from shoalfs.base.limits import KIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.permissions import Permissions
from shoalfs.fs.base.gather import all_of
from shoalfs.s3 import xml
from shoalfs.s3.errors import Code, S3Error, of_file
from shoalfs.s3.limits import XML_BYTES_MAX
from shoalfs.s3.messages import XML, Body, ChangeMeter, Request, Response
from shoalfs.s3.operations import conditions, headers, names, options, record
from shoalfs.s3.operations.headers import TAGS_MAX
from shoalfs.s3.operations.objects import NOWHERE, Objects
from shoalfs.s3.operations.placing import Publisher, nearest_directory
from shoalfs.s3.operations.reads import check_version
from shoalfs.s3.operations.record import Record, StoredObject

CONTENT_BYTES_MAX: Final = 16 * KIB  # of an object that is a directory
_WHOLE_BYTES_MAX: Final = 256 * KIB  # of an object that is received into memory
_DELETES_AT_A_TIME: Final = 32
_COMMITTED_ONCE: Final = 2


async def receive(file: AsyncFile, body: Body) -> int:
    """Write the whole body to a new file. Returns its length. Raises S3Error if it is not what the client announced."""
    size_bytes = 0
    async for piece in body:
        await file.write_at(size_bytes, piece)
        size_bytes += len(piece)
    return size_bytes


async def finish(file: AsyncFile, described: Record) -> StoredObject:
    """Put what was written to a new file on disks, and the record with it. Only then may the file get its name.

    The first commit makes the data version 2, and there is mostly one. So the record is stored at the same time.
    """
    ino = (await file.status()).ino
    described = msgspec.structs.replace(described, bytes_of=(ino, _COMMITTED_ONCE))
    failed: list[OSError] = []

    async def sync() -> None:
        try:
            await file.sync()
        except OSError as error:
            failed.append(error)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(sync)
        try:
            await file.set_xattr(record.ATTRIBUTE, record.encode(described))
        except OSError as error:
            failed.append(error)
    if failed:
        raise failed[0]
    status = await file.status()
    if described.bytes_of[1] != status.data_version:
        described = msgspec.structs.replace(described, bytes_of=(ino, status.data_version))
        await file.set_xattr(record.ATTRIBUTE, record.encode(described))
    return StoredObject(await file.status(), described)


class Writes:
    def __init__(self, objects: Objects, publisher: Publisher) -> None:
        self._objects = objects
        self._publisher = publisher

    async def put(self, request: Request, files: AsyncClient) -> Response:
        described = headers.described(request.headers)
        path = names.new_path(request.bucket, request.key)
        await self._objects.check_bucket(files, request.bucket)
        await self.check_place(request, files, path)
        if names.is_directory(request.key):
            content = await request.body.read_all(CONTENT_BYTES_MAX)
            described = _with_digests(described, request.body)
            await self.put_directory(request, files, path, msgspec.structs.replace(described, content=content))
            return _stored(described)
        size_bytes, whole = request.body.size_bytes, None
        if size_bytes is not None and size_bytes <= _WHOLE_BYTES_MAX:
            await nearest_directory(files, path)  # refuses before the client sends the body
            whole = await request.body.read_all(_WHOLE_BYTES_MAX)
            described = _with_digests(described, request.body)
            if await self._publisher.publish_whole(files, path, whole, described, request.headers):
                return _stored(described)
        async with self._publisher.new_file(files, path, size_bytes) as draft:
            await (receive(draft.file, request.body) if whole is None else draft.file.write_at(0, whole))
            described = _with_digests(described, request.body)
            await finish(draft.file, described)
            await self._publisher.publish(files, draft, path, request.headers)
        return _stored(described)

    async def check_place(self, request: Request, files: AsyncClient, path: bytes) -> None:
        """Refuse early what could not get its name in the end: before the client has sent gigabytes. Raises S3Error."""
        is_directory = names.is_directory(request.key)
        conditional = request.headers.keys() & {"if-match", "if-none-match"}
        if conditional:
            present = await self._objects.find_at(files, path, is_directory=is_directory)
            conditions.check_write(request.headers, present)
        try:
            status = await files.stat(path)
        except OSError as error:
            if error.errno == errno.ENOTDIR:
                raise names.conflict(f"A parent of {request.key} is an object") from None
            if error.errno in NOWHERE:
                return
            raise
        if status.is_dir != is_directory:
            raise names.conflict(f"{request.key} is {'a directory' if status.is_dir else 'an object'}")

    async def put_directory(
        self, request: Request, files: AsyncClient, path: bytes, described: Record, source: Permissions | None = None
    ) -> StoredObject:
        """Store an object whose key ends in "/". ``described`` has its content, which all may read who may list it."""
        if described.content and (options.is_private(request.headers) or (source is not None and source.is_private)):
            raise S3Error(Code.InvalidRequest, 'An object whose key ends in "/" cannot have private content.')
        is_conditional = request.headers.keys() & {"if-match", "if-none-match"}
        async with self._publisher.hold(path) if is_conditional else self._publisher.locks.hold(path):
            if is_conditional:
                conditions.check_write(request.headers, await self._objects.find_at(files, path, is_directory=True))
            await self._publisher.make_directories(files, path)
            status = await files.stat(path)
            before = await self._objects.record(files, path, status)
            described = msgspec.structs.replace(described, is_made=before.is_made)
            await files.set_xattr(path, record.ATTRIBUTE, record.encode(described))
        return StoredObject(status, described)

    # --- deleting ----------------------------------------------------------------------------------------------------

    async def delete(self, request: Request, files: AsyncClient) -> Response:
        """Answer DeleteObject. There is no error if there is no such object, as with S3."""
        check_version(request)
        await self._objects.check_bucket(files, request.bucket)
        asked = map(request.headers.get, ("if-match", "x-amz-if-match-size", "x-amz-if-match-last-modified-time"))
        await self._remove(files, request.bucket, xml.ObjectToDelete(request.key, None, *asked))
        return Response(204)

    async def delete_many(self, request: Request, files: AsyncClient) -> Response:
        await self._objects.check_bucket(files, request.bucket)
        objects, is_quiet = xml.keys_to_delete(await request.body.read_all(XML_BYTES_MAX))
        errors: dict[int, S3Error] = {}

        async def remove(index: int, one: xml.ObjectToDelete) -> None:
            try:
                if one.version not in (None, "", "null"):
                    raise S3Error(Code.NoSuchVersion)
                await self._remove(files, request.bucket, one)
            except (S3Error, OSError) as error:
                errors[index] = error if isinstance(error, S3Error) else of_file(error) or S3Error(Code.InternalError)

        async def paced(meter: ChangeMeter) -> AsyncIterator[bytes]:
            """A limit may stretch it over minutes. Spaces in the answer keep the client from giving up."""
            yield xml.DECLARATION
            for start in range(0, len(objects), _DELETES_AT_A_TIME):
                for index in range(len(objects))[start : start + _DELETES_AT_A_TIME]:
                    await meter.use(changes=index > 0)  # the request itself was one
                    yield b" "
                await all_of(removals[start : start + _DELETES_AT_A_TIME], _DELETES_AT_A_TIME)
            yield result().removeprefix(xml.DECLARATION)

        def result() -> bytes:
            deleted = [_named(one) for index, one in enumerate(objects) if index not in errors]
            refused = [
                {**_named(objects[index]), "Code": error.code.name, "Message": str(error)}
                for index, error in sorted(errors.items())
            ]
            content: dict[str, xml.Content] = {"Deleted": [] if is_quiet else deleted, "Error": refused}
            return xml.document("DeleteResult", content)

        removals = [partial(remove, *numbered) for numbered in enumerate(objects)]
        if request.meter is not None:
            if request.meter.limits_changes:
                return Response(200, XML, paced(request.meter))
            await request.meter.use(changes=max(0, len(objects) - 1))
        await all_of(removals, _DELETES_AT_A_TIME)
        return Response(200, XML, result())

    async def _remove(self, files: AsyncClient, bucket: str, asked: xml.ObjectToDelete) -> None:
        """Remove an object if there is one and the conditions hold. Raises S3Error, OSError."""
        if not names.is_path(asked.key):
            return
        path = names.path_of(bucket, asked.key)
        is_directory = names.is_directory(asked.key)
        async with self._publisher.hold(path) if asked.is_conditional else self._publisher.locks.hold(path):
            if asked.is_conditional:
                present = await self._objects.find_at(files, path, is_directory=is_directory)
                if present is None:
                    return
                conditions.check_delete(asked, present)
            try:
                if is_directory:
                    await self._remove_directory(files, path)
                else:
                    await files.unlink(path)
            except OSError as error:
                if error.errno not in NOWHERE:
                    raise
                return
        await self._publisher.remove_empty(files, os.path.dirname(path))

    async def _remove_directory(self, files: AsyncClient, path: bytes) -> None:
        """Remove the object that a directory is, and the directory if nothing is in it."""
        try:
            await files.rmdir(path)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            before = await self._objects.record(files, path, await files.stat(path))
            if before.etag:
                await self._objects.store(files, path, Record(is_made=before.is_made))


class Tagging:
    def __init__(self, objects: Objects, publisher: Publisher) -> None:
        self._objects = objects
        self._publisher = publisher

    async def get(self, request: Request, files: AsyncClient) -> Response:
        check_version(request)
        found = await self._objects.find(files, request.bucket, request.key, os.R_OK)
        tags = [{"Key": key, "Value": value} for key, value in sorted(found.record.tags.items())]
        return Response(200, XML, xml.document("Tagging", {"TagSet": {"Tag": tags}}))

    async def put(self, request: Request, files: AsyncClient) -> Response:
        await self._change(request, files, xml.tags(await request.body.read_all(XML_BYTES_MAX), TAGS_MAX))
        return Response()

    async def delete(self, request: Request, files: AsyncClient) -> Response:
        await self._change(request, files, {})
        return Response(204)

    async def _change(self, request: Request, files: AsyncClient, tags: dict[str, str]) -> None:
        check_version(request)
        path = names.path_of(request.bucket, request.key)
        async with self._publisher.locks.hold(path):
            found = await self._objects.find(files, request.bucket, request.key, os.R_OK | os.W_OK)
            await self._objects.store(files, path, msgspec.structs.replace(found.record, tags=tags))


def _with_digests(described: Record, body: Body) -> Record:
    return msgspec.structs.replace(described, etag=body.md5.hex(), checksum=headers.whole(body.checksum))


def _named(one: xml.ObjectToDelete) -> dict[str, xml.Content]:
    return {"Key": one.key, "VersionId": one.version}


def _stored(described: Record) -> Response:
    return Response(200, {"ETag": conditions.quoted(described.etag), **headers.of_checksum(described)})
