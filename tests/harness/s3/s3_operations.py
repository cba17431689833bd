"""Asks the operations of the S3 gateway directly, without HTTP and signatures."""

import re
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from hashlib import md5
from urllib.parse import parse_qsl
from xml.etree import ElementTree

from harness.in_process.clients import connected
from harness.in_process.vfs_world import World
from shoalfs.base.buffers import Buffer
from shoalfs.client.client import AsyncClient
from shoalfs.s3 import checksums
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Caller, Checksum, Request
from shoalfs.s3.operations.table import Operations
from shoalfs.s3.routing import Routes, about


class Sent:
    """A body that has come without faults. An exception among its pieces is raised in its place."""

    def __init__(self, pieces: Iterable[Buffer | Exception], checksum: Checksum | None) -> None:
        self._pieces = list(pieces)
        self._read = b""
        self._checksum = checksum

    @property
    def size_bytes(self) -> int:
        return sum(len(piece) for piece in self._pieces if not isinstance(piece, Exception))

    def __aiter__(self) -> AsyncIterator[Buffer]:
        """No generator, which would have to be closed if a write fails before its end."""
        self._left = iter(self._pieces)
        return self

    async def __anext__(self) -> Buffer:
        piece = next(self._left, StopAsyncIteration())
        if isinstance(piece, Exception):
            raise piece
        self._read += piece
        return piece

    async def read_all(self, limit_bytes: int) -> bytes:
        data = b"".join([bytes(piece) async for piece in self])
        if len(data) > limit_bytes:
            raise S3Error(Code.MaxMessageLengthExceeded)
        return data

    @property
    def md5(self) -> bytes:
        return md5(self._read).digest()

    @property
    def checksum(self) -> Checksum:
        if self._checksum is not None:
            return self._checksum
        whole = checksums.ALGORITHMS[checksums.DEFAULT].new()
        whole.update(self._read)
        return checksums.of_digest(checksums.DEFAULT, whole.digest())


@dataclass
class Answer:
    """``headers`` have names in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    length: int | None

    @property
    def text(self) -> str:
        return self.body.decode()

    def values(self, name: str) -> list[str]:
        """The texts of all elements ``name``, in order."""
        root = ElementTree.fromstring(re.sub(rb' xmlns="[^"]*"', b"", self.body))
        return [element.text or "" for element in root.iter(name)]

    def value(self, name: str) -> str:
        (value,) = self.values(name)
        return value


@dataclass
class Gateway:
    """Calls operations as a user. ``files`` is his client."""

    operations: Operations
    files: AsyncClient
    caller: Caller = field(default_factory=lambda: Caller("root", 0, 0))

    def as_user(self, uid: int) -> Gateway:
        return Gateway(self.operations, self.files.as_user(uid, uid), Caller(str(uid), uid, uid))

    async def __call__(
        self,
        method: str,
        target: str,
        body: bytes | Iterable[Buffer | Exception] = b"",
        *,
        checksum: Checksum | None = None,
        **headers: str,
    ) -> Answer:
        """``target``: BUCKET[/KEY][?QUERY], the query in percent-encoding. Headers have "_" for "-". Raises S3Error."""
        path, _, query = target.partition("?")
        bucket, _, key = path.partition("/")
        parameters = dict(parse_qsl(query, keep_blank_values=True))
        sent = Sent([body] if isinstance(body, bytes) else body, checksum)
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        request = Request(method, bucket, key, parameters, named, sent, self.caller, "1")
        operation = Routes(self.operations.table).choose(method, about(bucket, key), parameters)
        response = await operation.run(request, self.files)
        try:
            if isinstance(response.body, AsyncIterator):
                data = b"".join([bytes(piece) async for piece in response.body])
            else:
                data = bytes(response.body)
        finally:
            if response.close is not None:
                await response.close()
        found = {name.lower(): value for name, value in response.headers.items()}
        return Answer(response.status, found, data, response.length)


@asynccontextmanager
async def gateway(cluster: World) -> AsyncIterator[Gateway]:
    """A gateway that serves the whole namespace, and has the bucket "bbb"."""
    async with connected(cluster) as files:
        opened = Gateway(Operations(files), files)
        await opened("PUT", "bbb")
        yield opened
