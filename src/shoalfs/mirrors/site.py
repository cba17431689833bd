"""Site: one of the two directories of a mirror, with an operator's connections to its cluster."""

import errno
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from shoalfs.base.errors import PosixError
from shoalfs.base.filesystems import FIRST
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.snapshot_numbers import shown
from shoalfs.client.client import AsyncClient, rooted
from shoalfs.client.errors import os_errors, ungrouped
from shoalfs.client.left_sessions import directory_of
from shoalfs.client.permissions import Permissions
from shoalfs.client.shared import START_MS, Budget, share
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.host import joined
from shoalfs.host.connection import own_name
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages.mirrors import Mirror
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.entries import is_of_file
from shoalfs.transfer.places import record_no_reads
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

_LOOKED_UP_MAX: Final = 1_000

Name = tuple[InodeId, bytes]
"""A directory, and a name in it."""


class Missing(OSError):
    """A site has no directory at its path."""


class Address(NamedTuple):
    """Where a site is. ``name`` is that of the cluster, for people."""

    cluster: Cluster
    name: str
    path: str

    def __str__(self) -> str:
        return f"{self.name}:{self.path}"


def name_of(cluster: Cluster) -> str:
    """For people."""
    config = joined.config_with(cluster.nodes)
    return joined.filesystem_of(config).removesuffix(f"/{FIRST}") if config else cluster.nodes[0]


class Site(NamedTuple):
    """Methods raise OSError and ShoalError."""

    address: Address
    root: InodeId
    client: AsyncClient
    snapshots: SnapshotClient
    mirrors: MirrorClient

    async def records(self) -> list[Mirror]:
        return [one for one in (await self.mirrors.all()).mirrors if one.root == self.root and not one.is_dataset]

    async def snapshot(self, mirror_id: str, name: str) -> m.Snapshot | None:
        return next((one for one in await self.snapshots.of_mirror(mirror_id) if one.name == name), None)

    async def take(self, mirror_id: str, name: str) -> m.Snapshot:
        """Take a snapshot, unless an interrupted run has."""
        taken = await self.snapshot(mirror_id, name)
        taken = taken or await self.snapshots.take(os.fsencode(self.address.path), name, mirror=mirror_id)
        if taken.root != self.root:
            await self.snapshots.remove(taken)
            raise OSError(errno.ESTALE, f"{self.address}: another directory has taken its place: move it back")
        return taken

    async def guards(self) -> list[Permissions]:
        """Those of the directories above the root. A lease on these would stop their users while the link is cut."""
        way: list[m.Inode] = []
        while not way or way[-1].ino != ROOT_INODE:
            request = m.GetAttr(way[-1].parent if way else self.root)
            way.append((await self.client.shared.session.read(m.GETATTR, request)).body.inode)
        return [Permissions(one.mode, one.uid, one.gid, one.acl).for_contents() for one in way[1:]]

    async def account(self, directory: InodeId) -> m.AccountStatus:
        request = m.GetUsage(self.client.user, m.Account(m.AccountKind.DIRECTORY, directory))
        return (await self.client.shared.session.read(m.GET_USAGE, request)).body

    def tree_of(self, snapshot: m.Snapshot) -> ClusterTree:
        self.client.shared.metadata.enter_snapshot(top := shown(snapshot.view, snapshot.root), snapshot.created_ns)
        tree = ClusterTree(rooted(self.client, top), "/")
        tree.exact = is_of_file
        return tree

    async def look_up(self, names: Sequence[Name]) -> list[m.Inode | None]:
        """What the names lead to now, by few requests. The directory 0 has none."""
        found: list[m.Inode | None] = []
        while some := tuple(names[len(found) : len(found) + _LOOKED_UP_MAX]):
            reply = await self.client.shared.session.read(m.LOOKUP_MANY, m.LookupMany(self.client.user, some))
            for one in reply.body.items:
                if one.errno not in (0, errno.ENOENT, errno.ESTALE):
                    raise PosixError(one.errno)
                found.append(one.inode)
        return found


@asynccontextmanager
async def opened(address: Address, *, is_copy: bool) -> AsyncIterator[Site]:
    """Connect. The client of a copy can change nothing else. Raises OSError and ShoalError."""
    cluster, path = address.cluster, address.path
    hello = Hello(cluster_id=cluster.id, role=m.ADMIN, name=own_name())
    async with ungrouped(open_network(cluster.carriers, hello)) as network:
        leader = LeaderFinder(network, cluster.nodes, START_MS)
        snapshots = SnapshotClient(leader)
        try:
            with os_errors(str(address)):
                root = await snapshots.directory(os.fsencode(path))
        except FileNotFoundError as error:
            remedy = "if it was renamed, start the copier with its new path"
            raise Missing(errno.ENOENT, f"no such directory: {remedy}", str(address)) from error
        async with connected(cluster, is_copier=is_copy) as client:
            yield Site(address, root, client, snapshots, MirrorClient(leader))


@asynccontextmanager
async def connected(cluster: Cluster, *, is_copier: bool = False) -> AsyncIterator[AsyncClient]:
    sharing = share(cluster, "", Budget(), places=directory_of(cluster.nodes), label="mirror", is_copier=is_copier)
    async with ungrouped(sharing) as shared:
        record_no_reads(client := AsyncClient(shared, m.ROOT_CREDENTIALS))
        yield client
