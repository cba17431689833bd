"""An S3 gateway in this process, and clients for it that are boto3's."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import boto3
import trio
from botocore.config import Config

from harness.in_process.clients import connected
from harness.in_process.vfs_world import World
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

    @property
    def keys(self) -> AccessKeys:
        return AccessKeys(self.files)

    async def client(self, key: AccessKey, **config: object) -> "Client":
        """boto3 with this access key."""
        make = partial(
            boto3.client,
            "s3",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            aws_access_key_id=key.id,
            aws_secret_access_key=secret(MASTER, key.id),
            region_name="us-east-1",
            config=Config(retries={"max_attempts": 0}, **config),
        )
        return Client(await trio.to_thread.run_sync(make))


class Client:
    """Calls boto3 in a thread."""

    def __init__(self, client: Any) -> None:
        self.sync = client

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        async def call(**arguments: object) -> Any:
            return await trio.to_thread.run_sync(partial(getattr(self.sync, name), **arguments))

        return call


@asynccontextmanager
async def gateway(cluster: World, root: str = "") -> AsyncIterator[Running]:
    """A gateway for the directory ``root``, at a free port of 127.0.0.1."""
    async with connected(cluster, root) as files:
        await AccessKeys(files).prepare()
        operations = Operations(files)
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(operations.run)
            await nursery.start(HttpServer(Gateway(files, MASTER, operations.table, [DOMAIN])).serve, listeners)
            yield Running(files, listeners[0].socket.getsockname()[1])
            nursery.cancel_scope.cancel()
