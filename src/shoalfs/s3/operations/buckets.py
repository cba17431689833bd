"""Operations on buckets. A bucket is a directory in the served one."""

import errno
import os
from contextlib import aclosing
from typing import Final

from shoalfs.client.client import AsyncClient
from shoalfs.s3 import xml
from shoalfs.s3.addressing import is_bucket_name, is_new_bucket_name
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.limits import XML_BYTES_MAX
from shoalfs.s3.messages import XML, Request, Response
from shoalfs.s3.operations import conditions, headers, names
from shoalfs.s3.operations.objects import Objects

REGION: Final = "us-east-1"
_LISTED_MAX: Final = 10_000


class Buckets:
    def __init__(self, objects: Objects) -> None:
        self._objects = objects

    async def list(self, request: Request, files: AsyncClient) -> Response:
        """List the buckets that the access key may use and that its user may read."""
        query = request.query
        prefix, after = query.get("prefix", ""), query.get("continuation-token", "")
        count = query.get("max-buckets", str(_LISTED_MAX))
        if not count.isascii() or not count.isdecimal() or not 0 < int(count[:9]) <= _LISTED_MAX:
            raise S3Error(Code.InvalidArgument, f"max-buckets must be a number from 1 to {_LISTED_MAX}.")
        found = {
            entry.name: entry.status
            for entry in await files.scandir("/")
            if not entry.status.is_file and is_bucket_name(entry.name) and request.caller.bucket in ("", entry.name)
        }
        wanted = [name for name in sorted(found) if name.startswith(prefix) and name > after]
        is_here = query.get("bucket-region", REGION) == REGION
        wanted = [name for name in wanted if is_here and await _may_list(files, name)]
        page = wanted[: int(count)]
        content: dict[str, xml.Content] = {
            "Owner": headers.owner(files.user.uid),
            "Buckets": {
                "Bucket": [
                    {"Name": name, "CreationDate": conditions.iso_date(found[name].btime_ns), "BucketRegion": REGION}
                    for name in page
                ]
            },
            "Prefix": prefix or None,
            "ContinuationToken": page[-1] if len(page) < len(wanted) else None,
        }
        return Response(200, XML, xml.document("ListAllMyBucketsResult", content))

    async def create(self, request: Request, files: AsyncClient) -> Response:
        """A bucket is private until its owner gives others permissions on the directory. Creating one's own bucket
        again succeeds, as in us-east-1. The region is ignored."""
        if not is_new_bucket_name(request.bucket):
            raise S3Error(Code.InvalidBucketName, details={"BucketName": request.bucket})
        xml.bucket_region(await request.body.read_all(XML_BYTES_MAX))
        try:
            await files.mkdir(names.bucket_path(request.bucket), 0o700)
        except FileExistsError:
            if (await files.stat(names.bucket_path(request.bucket))).uid != files.user.uid:
                raise S3Error(Code.BucketAlreadyExists, details={"BucketName": request.bucket}) from None
        return Response(200, {"Location": f"/{request.bucket}"})

    async def head(self, request: Request, files: AsyncClient) -> Response:
        await self._objects.check_bucket(files, request.bucket)
        return Response(200, {"x-amz-bucket-region": REGION})

    async def location(self, request: Request, files: AsyncClient) -> Response:
        """The answer is empty, which in S3 means us-east-1."""
        await self._objects.check_bucket(files, request.bucket)
        return Response(200, XML, xml.document("LocationConstraint", ""))

    async def delete(self, request: Request, files: AsyncClient) -> Response:
        """Remove a bucket without objects. Directories in which there are none go with it."""
        await self._objects.check_bucket(files, request.bucket)
        path = names.bucket_path(request.bucket)
        try:
            await files.rmdir(path)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            await self._remove_directories(files, path)
        return Response(204)

    async def _remove_directories(self, files: AsyncClient, path: bytes) -> None:
        """Remove a tree of directories. Raises S3Error if there is anything but directories, before any is removed."""
        directories: list[bytes] = []
        async with aclosing(files.walk(path)) as walk:
            async for directory, entries in walk:
                directories.append(directory)
                inside = await self._objects.of_many(files, [entry.status for entry in entries])
                if any(not one.status.is_dir or one.is_object for one in inside):
                    raise S3Error(Code.BucketNotEmpty, details={"BucketName": path[1:].decode()})
        try:
            for directory in reversed(directories):
                await files.rmdir(directory)
        except OSError as error:
            if error.errno == errno.ENOTEMPTY:  # an object was just created there
                raise S3Error(Code.BucketNotEmpty) from error
            raise


async def _may_list(files: AsyncClient, bucket: str) -> bool:
    """The bucket may be a symlink."""
    try:
        return (await files.check_access(names.bucket_path(bucket), os.R_OK | os.X_OK)).is_dir
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
            raise
        return False
