"""Runs the cache server of a machine. It registers nowhere, and to the cluster it is a client without a session."""

import logging
import os
import socket
from contextlib import AsyncExitStack
from typing import Final

import trio

from shoalfs.base.errors import UserError
from shoalfs.chunkserver.cache.group import Group
from shoalfs.chunkserver.cache.rights import PeerRights
from shoalfs.chunkserver.cache.service import CacheService
from shoalfs.chunkserver.cache.store import CacheStore
from shoalfs.chunkserver.client.cache_process import is_locked, locked
from shoalfs.chunkserver.client.node_cache import CachePaths
from shoalfs.chunkserver.forwarder import Addresses
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import CLIENT
from shoalfs.process.config import Config
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import TcpCarrier
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.wire.session import Hello

log: Final = logging.getLogger("shoal.cache.server")

_LEADER_MS: Final = 3_000
_COUNT_S: Final = 5.0  # a large cache serves its hits, and admits nothing, until it is counted
_LOOK_S: Final = 1.0


async def run(
    config: Config, cluster_id: bytes, carriers: Carriers, *, for_mounts: bool, task_status: trio.TaskStatus[None]
) -> None:
    """Serve until cancelled, or the directory is removed; ``for_mounts``: or no mount uses the cache any more. Raises
    UserError, OSError."""
    table, machine = config.mount, config.tls.paths
    paths = CachePaths(table.cache)
    paths.prepare()
    store = CacheStore(paths, int(table.cache_size or 0), table.cache_idle_ms / 1000)
    hello, counted = Hello(cluster_id=cluster_id, role=CLIENT, name=f"{socket.gethostname()}:cache"), trio.Event()

    async def count() -> None:
        await trio.to_thread.run_sync(store.count, abandon_on_cancel=True)
        counted.set()

    async with AsyncExitStack() as stack:
        try:
            lock = stack.enter_context(locked(paths.server_lock, shared=False))
        except BlockingIOError:
            raise UserError(f"cache: {table.cache}: its server runs already: see `shoal cache status`") from None
        network = await stack.enter_async_context(open_network(carriers, hello))
        group = Group(table.cache_group, machine) if table.cache_group else None
        among = Carriers(TcpCarrier(group))
        peers = await stack.enter_async_context(open_network(among, hello))
        nursery = await stack.enter_async_context(trio.open_nursery())
        leader = LeaderFinder(network, tuple(map(str, table.mds)), _LEADER_MS)
        targets = Addresses(leader)
        service = CacheService(store, network, targets, nursery, PeerRights(network, targets) if machine else None)
        nursery.start_soon(leader.learn)
        nursery.start_soon(count)
        with trio.move_on_after(_COUNT_S):
            await counted.wait()
        if group is not None:
            service.join(peers, await _listen(nursery, among, group, service, hello), group.addresses)
        await nursery.start(serve, carriers, paths.address, service.local, hello)
        log.info("%s has %d of %d bytes", paths.top, store.used_bytes, store.limit_bytes)
        task_status.started()
        while os.fstat(lock).st_nlink and (not for_mounts or is_locked(paths.mounts_lock)):  # noqa: ASYNC110 - no event
            await trio.sleep(_LOOK_S)
        nursery.cancel_scope.cancel()


async def _listen(nursery: trio.Nursery, among: Carriers, group: Group, service: CacheService, hello: Hello) -> str:
    """Serve the group at the first of its addresses on which this cache can listen. Returns that address."""
    for address in group.addresses:
        try:
            bound = await nursery.start(serve, among, address, service.remote, hello)
        except UserError as error:
            log.debug("%s", error)
        else:
            log.info("serving the group as %s, on %s", address, bound)
            return address
    raise UserError("cache_group: none of its addresses is free on this machine: make a group that has this machine")
