"""GetObject, HeadObject and GetObjectAttributes."""

import os
from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.limits import GET_MANY_CHUNK_BYTES_MAX, MIB
from shoalfs.client.client import AsyncClient
from shoalfs.s3 import addressing, xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import XML, Request, Response
from shoalfs.s3.operations import conditions, headers, names
from shoalfs.s3.operations.objects import NOWHERE, Objects
from shoalfs.s3.operations.record import StoredObject

_WHOLE_BYTES: Final = MIB  # more is sent in pieces
_SMALL_BYTES: Final = GET_MANY_CHUNK_BYTES_MAX  # up to here a file is fetched without opening it
_PARTS_LISTED_MAX: Final = 1000


class Reads:
    def __init__(self, objects: Objects) -> None:
        self._objects = objects

    async def head(self, request: Request, files: AsyncClient) -> Response:
        check_version(request)
        found = await self._objects.find(files, request.bucket, request.key, os.R_OK)
        status, answer, (start, end) = _answer(request, found)
        return Response(status, answer, size_bytes=end - start)

    async def get(self, request: Request, files: AsyncClient) -> Response:
        check_version(request)
        if names.is_directory(request.key):
            found = await self._objects.find(files, request.bucket, request.key, os.R_OK)
            status, answer, (start, end) = _answer(request, found)
            return Response(status, answer, found.record.content[start:end])
        path = names.path_of(request.bucket, request.key)
        try:
            small = await self._get_small(request, files, path)
            if small is not None:
                return small
            file = await files.open(path)
        except OSError as error:
            if error.errno not in NOWHERE:
                raise
            raise await self._objects.missing(files, request.bucket, request.key) from None
        try:
            status, answer, (start, end) = _answer(request, await self._objects.of_file(file))
            if end - start <= _WHOLE_BYTES:
                data = await file.read_at(start, end - start)
                await file.aclose()
                return Response(status, answer, data, end - start)
        except BaseException:
            await file.aclose()
            raise
        return Response(status, answer, file.stream(start, end), end - start, file.aclose)

    async def _get_small(self, request: Request, files: AsyncClient, path: bytes) -> Response | None:
        """A small object without opening it: its bytes and its record are fetched at the same time, or are here. None:
        it is large, or it is being changed."""
        status = await files.check_access(path, os.R_OK)
        if not status.is_file or status.size_bytes > _SMALL_BYTES:
            return None
        found, data = self._objects.held(status), files.held(status)
        if found is None or data is None:
            contents: list[bytes | OSError] = []

            async def read() -> None:
                with suppress(OSError):  # opening the file says more
                    contents.extend(await files.read_many([path]))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(read)
                with suppress(OSError):
                    (found,) = await self._objects.of_many(files, [status])
            now = await files.stat(path)
            is_same = (now.ino, now.data_version) == (status.ino, status.data_version)
            if found is None or not contents or isinstance(contents[0], OSError) or not is_same:
                return None
            data = contents[0]
        code, answer, (start, end) = _answer(request, found)
        return Response(code, answer, data[start:end], end - start)

    async def attributes(self, request: Request, files: AsyncClient) -> Response:
        check_version(request)
        found = await self._objects.find(files, request.bucket, request.key, os.R_OK)
        conditions.check_read(request.headers, found)
        wanted = {name.strip() for name in request.headers.get("x-amz-object-attributes", "").split(",")}
        if not wanted & {"ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"}:
            raise S3Error(Code.InvalidArgument, "x-amz-object-attributes must name attributes.")
        content: dict[str, xml.Content] = {}
        if "ETag" in wanted:
            content["ETag"] = found.etag
        if "Checksum" in wanted and found.record.checksum[0]:
            content["Checksum"] = headers.checksum_elements(found.record.checksum)
        if "ObjectParts" in wanted and found.record.parts:
            content["ObjectParts"] = _parts(request, found)
        if "StorageClass" in wanted:
            content["StorageClass"] = "STANDARD"
        if "ObjectSize" in wanted:
            content["ObjectSize"] = found.size_bytes
        answer = {**XML, "Last-Modified": conditions.http_date(found.status.mtime_ns)}
        return Response(200, answer, xml.document("GetObjectAttributesResponse", content))


def _parts(request: Request, found: StoredObject) -> xml.Content:
    """A page of the parts: their sizes, and their checksums if these are known."""
    count = min(addressing.number(request.headers, "x-amz-max-parts", _PARTS_LISTED_MAX), _PARTS_LISTED_MAX)
    marker = addressing.number(request.headers, "x-amz-part-number-marker", 0)
    algorithm, values = found.record.checksum[0], found.record.checksums_of_parts
    parts: list[xml.Content] = []
    for number, size_bytes in enumerate(found.part_sizes()[marker : marker + count], marker + 1):
        checksum = {f"Checksum{algorithm}": values[number - 1]} if values else {}
        parts.append({"PartNumber": number, "Size": size_bytes, **checksum})
    return {
        "PartsCount": found.part_count,
        "PartNumberMarker": marker,
        "NextPartNumberMarker": marker + len(parts),
        "MaxParts": count,
        "IsTruncated": marker + len(parts) < found.part_count,
        "Part": parts,
    }


def check_version(request: Request) -> None:
    """Raise S3Error for any version but "null", which is the only one of every object."""
    version = request.query.get("versionId")
    if version not in (None, "null"):
        raise S3Error(Code.NoSuchVersion, details={"VersionId": version or ""})


def _answer(request: Request, found: StoredObject) -> tuple[int, dict[str, str], tuple[int, int]]:
    """Status, headers, and which bytes. Raises S3Error."""
    conditions.check_read(request.headers, found)
    answer = headers.about(found) | headers.overridden(request)
    part = request.query.get("partNumber")
    chosen = conditions.byte_range(request.headers, found) if part is None else _part(request, found, part)
    if part is not None and found.record.parts:
        answer["x-amz-mp-parts-count"] = str(found.part_count)
    if request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        if part is not None and found.record.parts:
            answer |= headers.of_part_checksum(found.record, int(part))
        elif part is not None or chosen is None:
            answer |= headers.of_checksum(found.record)
    if chosen is None or chosen[0] == chosen[1]:
        return 200, answer, (0, found.size_bytes)
    start, end = chosen
    answer["Content-Range"] = f"bytes {start}-{end - 1}/{found.size_bytes}"
    return 206, answer, chosen


def _part(request: Request, found: StoredObject, part: str) -> tuple[int, int]:
    if "range" in request.headers:
        raise S3Error(Code.InvalidRequest, "Range and partNumber cannot be combined.")
    chosen = found.part(addressing.part_number(request.query))
    if chosen is None:
        raise S3Error(Code.InvalidPartNumber, details={"PartNumberRequested": part})
    return chosen
