"""An S3 gateway in this process, and clients for it that are boto3's."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import boto3
import trio
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials

from harness.in_process.clients import connected
from harness.in_process.vfs_world import World
from harness.s3.s3_operations import Answer
from shoalfs.client.client import AsyncClient
from shoalfs.s3.gateway import Gateway
from shoalfs.s3.http.server import HttpServer
from shoalfs.s3.keys import AccessKey, AccessKeys, secret
from shoalfs.s3.operations.table import Operations

MASTER = bytes(range(32))
DOMAIN = "s3.localhost"


@dataclass
class Running:
    """``files`` has the served directory as its root."""

    files: AsyncClient
    port: int
    operations: Operations

    @property
    def keys(self) -> AccessKeys:
        return AccessKeys(self.files)

    async def client(self, key: AccessKey, **config: object) -> Client:
        """boto3 with this access key."""
        make = partial(
            boto3.client,
            "s3",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            aws_access_key_id=key.id,
            aws_secret_access_key=secret(MASTER, key.id),
            region_name="us-east-1",
            config=Config(retries={"max_attempts": 0}, proxies={}, **config),
        )
        return Client(await trio.to_thread.run_sync(make))

    async def send(
        self,
        method: str,
        target: str,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        key: AccessKey | None = None,
    ) -> Answer:
        """One request exactly as given, signed if there is a ``key``."""
        request = AWSRequest(method, f"http://localhost/{target}", {"Content-Length": str(len(body))}, body)
        for name, value in (headers or {}).items():
            request.headers[name] = value
        if key is not None:
            S3SigV4Auth(Credentials(key.id, secret(MASTER, key.id)), "s3", "us-east-1").add_auth(request)
        lines = [f"{method} /{target} HTTP/1.1", "Host: localhost", "Connection: close"]
        lines += [f"{name}: {value}" for name, value in request.headers.items()]
        async with await trio.open_tcp_stream("127.0.0.1", self.port) as stream:
            await stream.send_all("\r\n".join([*lines, "", ""]).encode() + body)
            head, _, rest = b"".join([piece async for piece in stream]).partition(b"\r\n\r\n")
        first, *others = head.decode().split("\r\n")
        found = {name.lower(): value for name, _, value in (line.partition(": ") for line in others)}
        return Answer(int(first.split()[1]), found, rest, len(rest))


class Client:
    """Calls boto3 in a thread."""

    def __init__(self, client: Any) -> None:
        self.sync = client

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        async def call(**arguments: object) -> Any:
            return await trio.to_thread.run_sync(partial(getattr(self.sync, name), **arguments))

        return call


@asynccontextmanager
async def gateway(cluster: World, root: str = "", clock: Callable[[], float] = time.time) -> AsyncIterator[Running]:
    """A gateway for the directory ``root``, at a free port of 127.0.0.1."""
    async with connected(cluster, root) as files:
        operations = Operations(files)
        handler = Gateway(files, MASTER, operations.table, [DOMAIN], clock)
        await handler.prepare()
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(operations.run)
            await nursery.start(HttpServer(handler).serve, listeners)
            yield Running(files, listeners[0].socket.getsockname()[1], operations)
            nursery.cancel_scope.cancel()
