"""GetObjectTagging, PutObjectTagging and DeleteObjectTagging."""

import os

import msgspec

from shoalfs.client.client import AsyncClient
from shoalfs.s3 import xml
from shoalfs.s3.limits import XML_BYTES_MAX
from shoalfs.s3.messages import XML, Request, Response
from shoalfs.s3.operations import names
from shoalfs.s3.operations.headers import TAGS_MAX
from shoalfs.s3.operations.objects import Objects
from shoalfs.s3.operations.placing import Places
from shoalfs.s3.operations.reads import check_version


class Tagging:
    def __init__(self, objects: Objects, places: Places) -> None:
        self._objects = objects
        self._places = places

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
        async with self._places.locks.hold(path):
            found = await self._objects.find(files, request.bucket, request.key, os.R_OK | os.W_OK)
            await self._objects.store(files, path, msgspec.structs.replace(found.record, tags=tags))
