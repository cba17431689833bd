"""Two clusters in this process, a mirror between them, and all that can be seen of a tree."""

import os
import stat
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import NamedTuple
from unittest.mock import patch

import trio

from harness.in_process.clients import connected
from harness.in_process.vfs_world import MDS, World, world
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import ungrouped
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages import ADMIN
from shoalfs.mirrors import copy, passes
from shoalfs.mirrors.site import Address, opened
from shoalfs.transfer.report import Options, Report
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello


class End(NamedTuple):
    cluster: World
    client: AsyncClient
    address: Address
    leader: LeaderFinder  # as an operator


@asynccontextmanager
async def operator(cluster):
    async with ungrouped(open_network(cluster.carriers, Hello(role=ADMIN, name="operator"))) as network:
        yield LeaderFinder(network, (MDS,), 10_000)


@asynccontextmanager
async def two_sites(path):
    """The first has the directory /top."""
    for name in ("east", "west"):
        (path / name).mkdir()
    async with (
        world(path / "east", chunkservers=1, replicas=1) as east,
        world(path / "west", chunkservers=1, replicas=1) as west,
        connected(east) as in_east,
        connected(west) as in_west,
        operator(east) as of_east,
        operator(west) as of_west,
    ):
        await in_east.mkdir("/top", 0o755)
        yield tuple(
            End(cluster, client, Address(Cluster((MDS,), b"", cluster.carriers), name, "/top"), leader)
            for cluster, client, name, leader in ((east, in_east, "east", of_east), (west, in_west, "west", of_west))
        )


class Passes:
    """What passes have reported."""

    def __init__(self, **options):
        self.sent_bytes, self.unsent, self.warnings, self.record = 0, [], [], None
        self.settings = passes.Settings(1, 0, Options(**options), self._passed, self.warnings.append, self._unsent)

    def _passed(self, record, report):
        self.record = record
        self.sent_bytes += report.counts["sent_bytes"]

    def _unsent(self, *change):
        self.unsent.append(change)


async def mirror(source, target, seen=None):
    """Run passes until one has the present."""
    seen = seen or Passes()
    if not await target.client.exists(target.address.path):
        await passes.create_copy(source.address, target.address)
    async with opened(target.address, is_copy=True) as to, opened(source.address, is_copy=False) as of:
        for _ in range(3):
            if await passes.run_pass(of, to, seen.settings):
                return seen
    raise AssertionError("the passes do not catch up")


async def take_over(end, *, keeps=False):
    async with opened(end.address, is_copy=True) as site:
        return await copy.take_over(site, Report(), lambda *_: None, keeps=keeps)


async def state_of(end):
    """The cluster's record, and the names of its snapshots."""
    root = (await end.client.stat(end.address.path)).ino
    record = next((one for one in (await MirrorClient(end.leader).all()).mirrors if one.root == root), None)
    return record, {one.name for one in (await SnapshotClient(end.leader).all()).snapshots}


_on_request = ContextVar("on_request", default=None)


@contextmanager
def watched(on_request):
    """Await ``on_request(method, request)`` before each request to a leader from the tasks that the block starts."""
    call = LeaderFinder.call

    async def watching(self, method, request, *arguments):
        if _on_request.get() is on_request:
            token = _on_request.set(None)
            try:
                await on_request(method, request)
            finally:
                _on_request.reset(token)
        return await call(self, method, request, *arguments)

    token = _on_request.set(on_request)
    try:
        with patch.object(LeaderFinder, "call", watching):
            yield
    finally:
        _on_request.reset(token)


async def killed(work, is_due):
    """Cancel ``work`` at the first request for which ``is_due``. Returns whether it was cancelled."""

    async def on_request(method, request):
        if not scope.cancel_called and is_due(method, request):
            scope.cancel()
            await trio.lowlevel.checkpoint()

    with trio.CancelScope() as scope, watched(on_request):
        await work()
    return scope.cancelled_caught


class Seen(NamedTuple):
    mode: int
    owner: tuple[int, int]
    mtime_ns: int
    content: bytes
    xattrs: dict[str, bytes]
    first_name: bytes  # of those that the file has in the tree
    flags: tuple[bool, bool]  # scratch, sealed


async def tree_of(client, top="/top"):
    """By path from the top, which is "."."""
    found, inos, left = {}, {}, [b"."]
    while left:
        name = left.pop()
        path = os.fsencode(top) + b"/" + name
        status = await client.stat(path, follow_symlinks=False)
        inode = await client.shared.vfs.attributes.getattr(status.ino)
        content, xattrs = b"", {}
        if stat.S_ISLNK(status.mode):
            content = await client.readlink(path)
        else:
            xattrs = {one: await client.get_xattr(path, one) for one in await client.list_xattrs(path)}
        if status.is_dir:
            left += [(name + b"/" + one.raw_name).removeprefix(b"./") for one in await client.scandir(path)]
        elif status.is_file:
            content = await client.read(path)
        inos[name] = status.ino
        flags = inode.is_scratch, inode.is_sealed
        found[name] = Seen(status.mode, (status.uid, status.gid), status.mtime_ns, content, xattrs, b"", flags)
    first = {inos[name]: name for name in sorted(inos, reverse=True)}
    return {name: seen._replace(first_name=first[inos[name]]) for name, seen in found.items()}


def differences(one, other):
    """Short enough for a failure's message."""

    def short(seen):
        return seen and seen._replace(content=(len(seen.content), hash(seen.content)))

    return {
        name: (short(one.get(name)), short(other.get(name))) for name in one | other if one.get(name) != other.get(name)
    }
