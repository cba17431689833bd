"""Python clients of a cluster in this process."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec

from harness.in_process.vfs_world import MDS, World
from shoalfs.base.ids import SessionId
from shoalfs.base.method import Message
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import ungrouped
from shoalfs.client.shared import Budget, share
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.mds import messages as m
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello


@asynccontextmanager
async def connected(
    cluster: World, root: str = "", budget: Budget | None = None, **options: bool
) -> AsyncIterator[AsyncClient]:
    async with ungrouped(share(Cluster((MDS,), b"", cluster.carriers), root, budget or Budget(), **options)) as shared:
        yield AsyncClient(shared, m.ROOT_CREDENTIALS)


async def administer(cluster: World, op: m.Op, request: Message) -> None:
    """Apply a command of an operator."""
    async with open_network(cluster.carriers, Hello(role=m.ADMIN, name="operator")) as network:
        command = m.Command(0, 0, op, msgspec.Raw(msgspec.msgpack.encode(request)))
        answer = await network.call(MDS, m.MUTATE, m.Mutate(SessionId(0), (command,)))
        assert not answer.body.outcomes[0].code, answer.body.outcomes
