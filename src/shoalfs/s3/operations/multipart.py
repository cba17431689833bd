"""The operations of multipart uploads, except CompleteMultipartUpload (`joining.py`)."""

from hashlib import md5
from typing import Final

import msgspec

from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.s3 import addressing, checksums, xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import XML, Body, Request, Response
from shoalfs.s3.operations import conditions, headers, names
from shoalfs.s3.operations.copying import OpenSource, opened, with_digests
from shoalfs.s3.operations.objects import Objects
from shoalfs.s3.operations.placing import Draft
from shoalfs.s3.operations.record import Record
from shoalfs.s3.operations.uploads import PartQuotas, Upload, Uploads
from shoalfs.s3.operations.writes import finish

_LISTED_MAX: Final = 1000  # parts or uploads in one answer
_UNCHECKED_BYTES: Final = 64 * MIB  # of a part, between two checks of the quotas


class Multipart:
    def __init__(self, objects: Objects, uploads: Uploads) -> None:
        self._objects = objects
        self._uploads = uploads
        self._quotas = PartQuotas(uploads)

    async def create(self, request: Request, files: AsyncClient) -> Response:
        names.new_path(request.bucket, request.key)
        if names.is_directory(request.key):
            raise S3Error(
                Code.InvalidArgument, 'A key that ends in "/" is stored as a directory: upload it with PutObject.'
            )
        await self._objects.check_bucket(files, request.bucket)
        described = headers.described(request.headers)
        algorithm, kind = _checksum_asked(request)
        upload = await self._uploads.begin(files, request, described, algorithm, kind)
        content: dict[str, xml.Content] = {"Bucket": upload.bucket, "Key": upload.key, "UploadId": upload.id}
        answer = dict(XML)
        if algorithm:
            answer |= {"x-amz-checksum-algorithm": algorithm, "x-amz-checksum-type": kind}
        return Response(200, answer, xml.document("InitiateMultipartUploadResult", content))

    async def upload_part(self, request: Request, files: AsyncClient) -> Response:
        if "x-amz-copy-source" in request.headers:
            return await self._copy_part(request, files)
        number = addressing.part_number(request.query)
        upload = await self._uploads.find(files, request)
        async with self._uploads.new_part(files, upload) as draft:
            await self._receive(files, upload, number, draft.file, request.body)
            checksum = headers.whole(request.body.checksum)
            if upload.algorithm and checksum[0] != upload.algorithm:
                raise S3Error(Code.InvalidRequest, f"The parts of this upload need a checksum: {upload.algorithm}.")
            part = Record(etag=request.body.md5.hex(), checksum=checksum)
            await self._store(files, upload, number, draft, part)
        answer = headers.of_checksum(part)
        answer.pop("x-amz-checksum-type", None)
        return Response(200, {"ETag": conditions.quoted(part.etag), **answer})

    async def _receive(self, files: AsyncClient, upload: Upload, number: int, file: AsyncFile, body: Body) -> None:
        """Write the body to the file. A large one that does not fit is refused before all of it has come."""
        size_bytes = checked_bytes = 0
        async for piece in body:
            expected_bytes = body.size_bytes or size_bytes
            if expected_bytes > checked_bytes + _UNCHECKED_BYTES:
                await self._quotas.check(files, upload, number, expected_bytes)
                checked_bytes = expected_bytes
            await file.write_at(size_bytes, piece)
            size_bytes += len(piece)

    async def _store(self, files: AsyncClient, upload: Upload, number: int, draft: Draft, part: Record) -> int:
        """Make the file a part, instead of an earlier one with this number. Returns its modification time."""
        made = await finish(draft.file, part)
        async with self._quotas.admit(files, upload, number, made.size_bytes):
            await self._uploads.store_part(files, upload, number, draft)
        return made.status.mtime_ns

    async def _copy_part(self, request: Request, files: AsyncClient) -> Response:
        number = addressing.part_number(request.query)
        upload = await self._uploads.find(files, request)
        async with opened(self._objects, request, files) as source:
            size_bytes = source.found.size_bytes
            start, end = conditions.copied_range(request.headers.get("x-amz-copy-source-range"), size_bytes)
            async with self._uploads.new_part(files, upload) as draft:
                await source.copy(draft.file, start, end)
                part = await _copied(source, start, end, draft.file, upload.algorithm)
                if source.permissions.is_private:
                    part = msgspec.structs.replace(part, source=source.permissions)
                mtime_ns = await self._store(files, upload, number, draft, part)
        content: dict[str, xml.Content] = {
            "LastModified": conditions.iso_date(mtime_ns),
            "ETag": conditions.quoted(part.etag),
            **_without_kind(part),
        }
        return Response(200, XML, xml.document("CopyPartResult", content))

    async def abort(self, request: Request, files: AsyncClient) -> Response:
        upload = await self._uploads.find(files, request)
        condition = "x-amz-if-match-initiated-time"
        conditions.check_time(condition, request.headers.get(condition), upload.begun_ns)
        await self._uploads.remove(files, upload)
        return Response(204)

    async def list_parts(self, request: Request, files: AsyncClient) -> Response:
        upload = await self._uploads.find(files, request)
        count = min(addressing.number(request.query, "max-parts", _LISTED_MAX), _LISTED_MAX)
        marker = addressing.number(request.query, "part-number-marker", 0)
        parts = [
            (number, part) for number, part in (await self._uploads.parts(files, upload)).items() if number > marker
        ]
        content: dict[str, xml.Content] = {
            "Bucket": upload.bucket,
            "Key": upload.key,
            "UploadId": upload.id,
            "Initiator": headers.owner(files.user.uid),
            "Owner": headers.owner(files.user.uid),
            "StorageClass": "STANDARD",
            "PartNumberMarker": marker,
            "NextPartNumberMarker": parts[:count][-1][0] if parts[:count] else 0,
            "MaxParts": count,
            "IsTruncated": len(parts) > count,
            "ChecksumAlgorithm": upload.algorithm or None,
            "ChecksumType": upload.kind or None,
            "Part": [
                {
                    "PartNumber": number,
                    "LastModified": conditions.iso_date(part.status.mtime_ns),
                    "ETag": conditions.quoted(part.etag),
                    "Size": part.size_bytes,
                    **_without_kind(part.record),
                }
                for number, part in parts[:count]
            ],
        }
        return Response(200, XML, xml.document("ListPartsResult", content))

    async def list_uploads(self, request: Request, files: AsyncClient) -> Response:
        """List the uploads of this user."""
        await self._objects.check_bucket(files, request.bucket)
        query = request.query
        text = xml.url_encoded if query.get("encoding-type") == "url" else str
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
        after = (query.get("key-marker", "").encode(), query.get("upload-id-marker", ""))
        count = min(addressing.number(query, "max-uploads", _LISTED_MAX), _LISTED_MAX)
        found: list[Upload] = []
        prefixes: list[str] = []
        last, is_past_marker, is_truncated = after, False, False
        for upload in await self._uploads.all(files, request.bucket):
            key = upload.key.encode()
            if key < after[0] or not upload.key.startswith(prefix):
                continue
            if key == after[0] and not is_past_marker:
                is_past_marker = upload.id == after[1]
                continue
            at = upload.key.find(delimiter, len(prefix)) if delimiter else -1
            common = upload.key[: at + len(delimiter)] if at >= 0 else ""
            if common and (common in prefixes or common.encode() == after[0]):
                continue
            if len(found) + len(prefixes) == count:
                is_truncated = True
                break
            if common:
                prefixes.append(common)
            else:
                found.append(upload)
            last = (common.encode(), "") if common else (key, upload.id)
        content: dict[str, xml.Content] = {
            "Bucket": request.bucket,
            "KeyMarker": text(query.get("key-marker", "")),
            "UploadIdMarker": query.get("upload-id-marker", ""),
            "NextKeyMarker": text(last[0].decode()) if is_truncated else None,
            "NextUploadIdMarker": last[1] if is_truncated else None,
            "Prefix": text(prefix),
            "Delimiter": text(delimiter) if delimiter else None,
            "EncodingType": query.get("encoding-type") or None,
            "MaxUploads": count,
            "IsTruncated": is_truncated,
            "Upload": [
                {
                    "Key": text(upload.key),
                    "UploadId": upload.id,
                    "Initiator": headers.owner(files.user.uid),
                    "Owner": headers.owner(files.user.uid),
                    "StorageClass": "STANDARD",
                    "Initiated": conditions.iso_date(upload.begun_ns),
                }
                for upload in found
            ],
            "CommonPrefixes": [{"Prefix": text(common)} for common in prefixes],
        }
        return Response(200, XML, xml.document("ListMultipartUploadsResult", content))


def _checksum_asked(request: Request) -> tuple[str, str]:
    """Algorithm and type of the checksum that the parts will have. Raises S3Error."""
    algorithm = checksums.asked(request.headers)
    kind = request.headers.get("x-amz-checksum-type", "").upper()
    if not algorithm:
        if kind:
            raise S3Error(Code.InvalidRequest, "x-amz-checksum-type needs x-amz-checksum-algorithm.")
        return "", ""
    known = checksums.ALGORITHMS[algorithm]
    kind = kind or (headers.WHOLE if algorithm == checksums.DEFAULT else headers.COMPOSITE)
    if kind not in (headers.WHOLE, headers.COMPOSITE):
        raise S3Error(Code.InvalidRequest, f"x-amz-checksum-type must be {headers.WHOLE} or {headers.COMPOSITE}.")
    if (kind == headers.WHOLE and known.join is None) or (kind, algorithm) == (headers.COMPOSITE, checksums.DEFAULT):
        raise S3Error(Code.InvalidRequest, f"{algorithm} has no checksum of the type {kind} for parts.")
    return algorithm, kind


def _without_kind(part: Record) -> dict[str, str]:
    elements = headers.checksum_elements(part.checksum)
    elements.pop("ChecksumType", None)
    return elements


async def _copied(source: OpenSource, start: int, end: int, file: AsyncFile, algorithm: str) -> Record:
    """The record of a part that shares the bytes of ``source``. They are read only if the upload needs a checksum.
    Otherwise the part has an ETag that stands for them and is no MD5."""
    record = source.found.record
    is_whole = (start, end) == (0, source.found.size_bytes) and await source.is_same()
    if is_whole and record.etag and "-" not in record.etag and algorithm in ("", record.checksum[0]):
        return Record(etag=record.etag, checksum=record.checksum)
    if not algorithm:
        named = f"{source.found.etag} {source.found.status.ino} {start}-{end}"
        return Record(etag=md5(named.encode(), usedforsecurity=False).hexdigest() + "-1")
    return await with_digests(Record(), file, algorithm)
