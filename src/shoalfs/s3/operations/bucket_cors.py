"""PutBucketCors, GetBucketCors and DeleteBucketCors, and where the rules are stored."""

import errno
import os
from functools import lru_cache
from typing import Final

import msgspec

from shoalfs.client.client import AsyncClient, rooted
from shoalfs.s3 import cors
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import XML, Request, Response
from shoalfs.s3.operations import names
from shoalfs.s3.operations.objects import NOWHERE, Objects

_ATTRIBUTE: Final = "trusted.s3.cors"  # of a bucket's directory; a user attribute would be open to all who write there


async def rules_of(files: AsyncClient, bucket: str) -> tuple[cors.Rule, ...]:
    """The rules of a bucket; none if it does not exist. Raises OSError."""
    try:
        return _decode(await files.as_user(0, 0).get_xattr(names.bucket_path(bucket), _ATTRIBUTE)) if bucket else ()
    except OSError as error:
        if error.errno not in (*NOWHERE, errno.ENODATA):
            raise
        return ()


@lru_cache(maxsize=64)
def _decode(value: bytes) -> tuple[cors.Rule, ...]:
    return msgspec.json.decode(value, type=tuple[cors.Rule, ...])


class BucketCors:
    def __init__(self, objects: Objects) -> None:
        self._objects = objects

    async def get(self, request: Request, files: AsyncClient) -> Response:
        await self._objects.check_bucket(files, request.bucket)
        rules = await rules_of(files, request.bucket)
        if not rules:
            raise S3Error(Code.NoSuchCORSConfiguration, details={"BucketName": request.bucket})
        await files.check_access(names.bucket_path(request.bucket), os.R_OK)
        return Response(200, XML, cors.document(rules))

    async def put(self, request: Request, files: AsyncClient) -> Response:
        bucket = await self._owned(request, files)
        rules = cors.parse(await request.body.read_all(cors.BYTES_MAX))
        await bucket.set_xattr("/", _ATTRIBUTE, msgspec.json.encode(rules))
        return Response()

    async def delete(self, request: Request, files: AsyncClient) -> Response:
        bucket = await self._owned(request, files)
        try:
            await bucket.remove_xattr("/", _ATTRIBUTE)
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
        return Response(204)

    async def _owned(self, request: Request, files: AsyncClient) -> AsyncClient:
        """Root's client at the very directory that the caller was found to own. Raises S3Error."""
        directory = await self._objects.check_bucket(files, request.bucket)
        if files.user.uid not in (0, directory.uid):
            raise S3Error(Code.AccessDenied, "Only the owner of a bucket may change its CORS rules.")
        return rooted(files.as_user(0, 0), directory.ino)
