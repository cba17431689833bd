"""Opens the cluster to which typed paths belong, for the commands of this folder."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import cache

import trio

from shoalfs.base.errors import UserError
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import find_cluster, own_user
from shoalfs.client.errors import ungrouped
from shoalfs.client.left_sessions import directory_of
from shoalfs.client.shared import Budget, share
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.host import connection, mountinfo, typed_paths
from shoalfs.host.connection import Reach, connect
from shoalfs.host.operator_calls import ask_status
from shoalfs.host.typed_paths import TypedPath
from shoalfs.mds.messages import MdsStatus


@dataclass(frozen=True, slots=True)
class ConnectedCluster:
    """A connection to a cluster, with the paths that were named. Both ``client`` and ``paths`` begin at its root."""

    client: AsyncClient
    paths: tuple[bytes, ...]
    reach: Reach

    async def status(self) -> MdsStatus:
        """The status of the cluster. Raises ShoalError."""
        async with connect(self.reach) as operator:
            return await ask_status(operator)


@dataclass(frozen=True, slots=True)
class ClusterPaths:
    """Typed paths, resolved in their cluster. ``unseen`` were not named through a mount, and so may not exist."""

    cluster: Cluster
    paths: tuple[bytes, ...]
    reach: Reach
    unseen: tuple[TypedPath, ...] = ()


def locate(paths: Sequence[str], choice: connection.ClusterChoice) -> ClusterPaths:
    """The cluster of these paths; without any, the one that ``choice`` names. Raises UserError,
    ConnectionError."""
    unseen: list[TypedPath] = []
    known: dict[mountinfo.Mount | None, Cluster] = {}
    read_directory = cache(typed_paths.read_path)  # a list may have a million files

    def cluster_of(typed: TypedPath | None) -> Cluster:
        if (mount := typed.mount if typed else None) not in known:
            known[mount] = find_cluster(mount.point if mount else None, "", choice.at(typed).config, choice.state)[0]
        return known[mount]

    def find(path: str) -> tuple[Cluster, str]:
        above, name = os.path.split(real := os.path.realpath(path))
        is_plain = os.path.isfile(real) and os.stat(real).st_dev == os.stat(above).st_dev
        if is_plain and (directory := read_directory(above)).mount is not None:
            return cluster_of(directory), f"{directory.path.rstrip('/')}/{name}"
        if (typed := typed_paths.read_path(path)).mount is None:
            unseen.append(typed)
        elif not os.path.lexists(path):
            raise UserError(f"{path}: there is no such file or directory")
        with typed_paths.naming_both_readings(typed):
            return cluster_of(typed), typed.path

    found = [find(path) for path in paths] or [(cluster_of(None), "")]
    if len({cluster.nodes for cluster, _ in found}) > 1:
        raise UserError("these paths are in mounts of several clusters: name those of one cluster at a time")
    cluster = found[0][0]
    reach = replace(connection.locate(list(cluster.nodes), choice.config, choice.state), cluster_id=cluster.id)
    inside = tuple(os.fsencode(path).rstrip(b"/") or b"/" for _, path in found)
    return ClusterPaths(cluster, inside, reach, tuple(unseen))


@asynccontextmanager
async def opened(located: ClusterPaths) -> AsyncIterator[ConnectedCluster]:
    """Connect, with the rights of this process's user. Raises ShoalError."""
    places = directory_of(located.cluster.nodes)
    async with ungrouped(share(located.cluster, "", Budget(), places=places)) as shared:
        client = AsyncClient(shared, own_user())
        for typed in located.unseen:
            with typed_paths.naming_both_readings(typed):
                await client.stat(typed.path)
        yield ConnectedCluster(client, located.paths, located.reach)


def with_cluster[T](
    paths: Sequence[str], choice: connection.ClusterChoice, work: Callable[[ConnectedCluster], Awaitable[T]]
) -> T:
    """Run ``work`` with the cluster of these paths. Raises UserError, OSError, ShoalError."""
    located = locate(paths, choice)

    async def connected() -> T:
        async with opened(located) as cluster:
            return await work(cluster)

    return trio.run(connected)
