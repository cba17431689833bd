"""CompleteMultipartUpload: the object gets the chunks of the parts. No bytes are copied."""

import errno
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from hashlib import md5
from itertools import accumulate, pairwise
from typing import Final
from urllib.parse import quote

import msgspec
import trio

from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.permissions import Permissions
from shoalfs.s3 import checksums, xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.limits import XML_BYTES_MAX
from shoalfs.s3.messages import XML, Checksum, Request, Response
from shoalfs.s3.operations import conditions, headers, names
from shoalfs.s3.operations.objects import Objects
from shoalfs.s3.operations.placing import OWNER_ONLY, Publisher
from shoalfs.s3.operations.record import Record, StoredObject, joined, runs
from shoalfs.s3.operations.uploads import Upload, Uploads
from shoalfs.s3.operations.writes import finish

PART_BYTES_MIN: Final = 5 * MIB  # of all but the last
_REFUSED: Final = (errno.EACCES, errno.EPERM, errno.EDQUOT, errno.ENOSPC, errno.EXDEV)
log: Final = logging.getLogger("shoal.s3.uploads")

_UNDO_AT_END_S: Final = 30.0  # when the gateway is stopped


class UploadCompletion:
    def __init__(self, objects: Objects, publisher: Publisher, uploads: Uploads) -> None:
        self._objects = objects
        self._publisher = publisher
        self._uploads = uploads

    async def complete(self, request: Request, files: AsyncClient) -> Response:
        asked = _once(xml.parts_to_join(await request.body.read_all(XML_BYTES_MAX)))
        path = names.path_of(request.bucket, request.key)
        async with self._publisher.locks.hold(request.query["uploadId"]):
            try:
                upload = await self._uploads.find(files, request)
            except S3Error:
                # A client that has not got the first answer asks again.
                done = await self._objects.find_at(files, path)
                if done is None or done.record.upload != request.query["uploadId"]:
                    raise
                return _completed(request, done)
            parts = _chosen(asked, await self._uploads.parts(files, upload))
            described = _described(request, upload, parts)
            if request.headers.keys() & {"if-match", "if-none-match"}:
                conditions.check_write(request.headers, await self._objects.find_at(files, path))
            async with self._publisher.new_file(files, path, sum(part.size_bytes for part in parts)) as draft:
                numbered = [(part.number, found) for part, found in zip(asked, parts, strict=True)]
                assembly = _Assembly(self._uploads, files, upload, numbered, draft.file)
                made = await assembly.build(described)
                try:
                    await self._publisher.publish(files, draft, path, request.headers, _sources(upload, parts))
                except (S3Error, OSError) as error:
                    # After any other error the file may be the object already, and must stay as it is.
                    is_refused = isinstance(error, S3Error) or error.errno in _REFUSED
                    if is_refused and not await _has_name(files, path, draft.file):
                        await assembly.undo()
                    raise
            await self._uploads.remove(files, upload)
        return _completed(request, made)


class _Assembly:
    """Builds one file from the parts of an upload. ``parts`` have their numbers; ``file`` is new and empty.

    Quotas count shared chunks in each file. Where parts and object do not fit side by side, the parts that are already
    in the object are removed to make room. If the object is then refused they are recreated from it, so that the client
    can repeat its request. The client has to send them again only if the gateway is killed in between.
    """

    def __init__(
        self,
        uploads: Uploads,
        files: AsyncClient,
        upload: Upload,
        parts: Sequence[tuple[int, StoredObject]],
        file: AsyncFile,
    ) -> None:
        self._uploads = uploads
        self._files = files
        self._upload = upload
        self._parts = parts
        self._file = file
        self._offsets = [0, *accumulate(part.size_bytes for _, part in parts)]
        self._removed = 0  # how many parts, from the first on

    async def build(self, described: Record) -> StoredObject:
        """Fill and finish the file. Raises S3Error, OSError; the upload has all its parts then."""
        try:
            for index in range(len(self._parts)):
                await self._with_room(partial(self._append, index), index)
            return await self._with_room(partial(finish, self._file, described), len(self._parts) - 1)
        except trio.Cancelled:
            with trio.move_on_after(_UNDO_AT_END_S, shield=True):
                await self.undo()
            raise
        except S3Error, OSError:
            await self.undo()
            raise

    async def _with_room[T](self, step: Callable[[], Awaitable[T]], appended: int) -> T:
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
                    "upload %s: its first %d parts must be sent again: %s", self._upload.id, self._removed, error
                )


async def _has_name(files: AsyncClient, path: bytes, file: AsyncFile) -> bool:
    try:
        return (await files.stat(path, follow_symlinks=False)).ino == file.ino
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return False


def _sources(upload: Upload, parts: Sequence[StoredObject]) -> list[Permissions]:
    """The permissions within which the object has to stay."""
    copied = dict.fromkeys(part.record.source for part in parts if part.record.source is not None)
    return [OWNER_ONLY] if upload.is_private else list(copied)


def _once(asked: Sequence[xml.RequestedPart]) -> list[xml.RequestedPart]:
    """A part that was sent again may be named twice, one after the other: the last one counts."""
    return [
        part for part, after in zip(asked, [*asked[1:], None], strict=True) if not after or after.number != part.number
    ]


def _chosen(asked: Sequence[xml.RequestedPart], there: dict[int, StoredObject]) -> list[StoredObject]:
    """The parts that the object is made of. Raises S3Error if they cannot be joined as S3 does."""
    numbers = [part.number for part in asked]
    if any(number >= after for number, after in pairwise(numbers)):
        raise S3Error(Code.InvalidPartOrder)
    chosen: list[StoredObject] = []
    for part in asked:
        found = there.get(part.number)
        if (
            found is None
            or found.etag != part.etag
            or (part.checksum is not None and _checksum(found) != part.checksum)
        ):
            raise S3Error(Code.InvalidPart, details={"PartNumber": str(part.number), "ETag": part.etag})
        chosen.append(found)
    for number, found in zip(numbers[:-1], chosen, strict=False):
        if found.size_bytes < PART_BYTES_MIN:
            details = {
                "PartNumber": str(number),
                "ETag": found.etag,
                "ProposedSize": str(found.size_bytes),
                "MinSizeAllowed": str(PART_BYTES_MIN),
            }
            raise S3Error(Code.EntityTooSmall, details=details)
    return chosen


def _checksum(part: StoredObject) -> Checksum | None:
    algorithm, value, _ = part.record.checksum
    return Checksum(algorithm, value) if algorithm else None


def _described(request: Request, upload: Upload, parts: Sequence[StoredObject]) -> Record:
    """The record of the object: ETag and checksum are worked out from those of the parts."""
    size_bytes = sum(part.size_bytes for part in parts)
    if request.headers.get("x-amz-mp-object-size", str(size_bytes)) != str(size_bytes):
        raise S3Error(Code.InvalidRequest, f"x-amz-mp-object-size is wrong: the parts have {size_bytes} bytes.")
    digests = b"".join(bytes.fromhex(part.etag[:32]) for part in parts)
    return msgspec.structs.replace(
        upload.described,
        etag=f"{md5(digests, usedforsecurity=False).hexdigest()}-{len(parts)}",
        parts=runs([part.size_bytes for part in parts]),
        part_checksums=joined([part.record.checksum[1] for part in parts]),
        upload=upload.id,
        checksum=_joined_checksum(request, upload, parts),
    )


def _joined_checksum(request: Request, upload: Upload, parts: Sequence[StoredObject]) -> tuple[str, str, str]:
    """Return the algorithm, value and type of the whole object's checksum; all empty if some part has none.

    Raises S3Error if the client expects another one.
    """
    found = [(one, part.size_bytes) for part in parts if (one := _checksum(part)) is not None]
    algorithms = {one.algorithm for one, _ in found}
    algorithm = algorithms.pop() if len(found) == len(parts) and len(algorithms) == 1 else ""
    for other in checksums.ALGORITHMS.keys() - {algorithm}:
        if checksums.header(other) in request.headers:
            raise S3Error(Code.InvalidRequest, f"The object's {other} cannot be verified: send one with each part.")
    if not algorithm:
        return "", "", ""
    asked = request.headers.get("x-amz-checksum-type", "").upper()
    kind = upload.kind or asked or (headers.WHOLE if algorithm == checksums.DEFAULT else headers.COMPOSITE)
    if asked not in ("", kind) or kind not in (headers.WHOLE, headers.COMPOSITE):
        raise S3Error(Code.BadDigest, f"The upload has no checksum of the type {asked}.")
    whole = checksums.of_whole(found) if kind == headers.WHOLE else checksums.composite([one for one, _ in found])
    expected = request.headers.get(checksums.header(algorithm))
    if expected is not None and expected.partition("-")[0] != whole.value.partition("-")[0]:
        raise S3Error(Code.BadDigest, f"The object does not match the {algorithm} checksum of the request.")
    return whole.algorithm, whole.value, kind


def _completed(request: Request, made: StoredObject) -> Response:
    content: dict[str, xml.Content] = {
        "Location": "/" + quote(f"{request.bucket}/{request.key}"),
        "Bucket": request.bucket,
        "Key": request.key,
        "ETag": conditions.quoted(made.etag),
        **headers.checksum_elements(made.record.checksum),
    }
    return Response(200, XML, xml.document("CompleteMultipartUploadResult", content))
