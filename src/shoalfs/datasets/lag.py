"""Records at both clusters how current the mirror of a data set is, for their status and metrics.

That needs an operator's role, and an upgraded cluster. A site that refuses or is away never stops the mirror.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

from shoalfs.base.errors import PosixError, ShoalError, UnknownMethod, UserError
from shoalfs.base.ids import InodeId
from shoalfs.client.connect import Target, find_cluster
from shoalfs.client.errors import ungrouped
from shoalfs.datasets.catalog import Reference
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.host.connection import LEADER_TIMEOUT_MS, own_name
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages import ADMIN
from shoalfs.mds.messages.mirrors import Mirror, Role
from shoalfs.mirrors.site import name_of
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

_NOTE_S: Final = 15.0


class Site(NamedTuple):
    """``name`` is for people. ``root``: the directory at which the paths of data sets begin."""

    cluster: Cluster
    name: str
    root: str = ""

    @classmethod
    def find(cls, target: Target, config: str | None, state: str | None) -> Site:
        """Asks no server. Raises ConnectionError."""
        cluster, root = find_cluster(target, "", config, state)
        return cls(cluster, name_of(cluster), root)

    def path_of(self, name: str) -> bytes:
        return os.fsencode("/" + os.path.normpath(f"{self.root}/{name}").lstrip("/"))


class LagRecords:
    """The two records of one data set, or of one of its versions."""

    def __init__(
        self,
        source: Site,
        target: Site,
        reference: Reference,
        every_s: int,
        max_lag_s: int,
        warn: Callable[[str], None],
    ) -> None:
        ends = [one.cluster.id or sorted(one.cluster.nodes) for one in (source, target)]
        mirror_id = xxh3_64_hexdigest(repr((ends, tuple(reference))).encode())[:12]
        self._records = [
            (site, Mirror(mirror_id, role, InodeId(0), site.path_of(reference.directory), peer.name,
                          peer.path_of(reference.directory) + str(reference).removeprefix(reference.name).encode(),
                          every_s, max_lag_s=max_lag_s, is_dataset=True))
            for role, site, peer in ((Role.SOURCE, source, target), (Role.COPY, target, source))
        ]  # fmt: skip
        self._warn = warn
        self._troubles: dict[Role, str] = {}

    async def note(self, moment_ns: int = 0, failure: str | None = None) -> None:
        """Record the moment that a pass has copied, or why it has failed. With neither, only that there is a mirror, so
        that a first pass which never ends is late."""
        async with trio.open_nursery() as nursery:
            for site, record in self._records:
                nursery.start_soon(self._note_at, site, record, moment_ns, failure)

    async def _note_at(self, site: Site, record: Mirror, moment_ns: int, failure: str | None) -> None:
        trouble = "it does not answer"
        try:
            with trio.move_on_after(_NOTE_S):
                await _store(site.cluster, record, moment_ns, failure)
                trouble = ""
        except UnknownMethod:
            trouble = "it runs an older release"
        except (OSError, ShoalError, UserError) as error:
            trouble = str(error)
        if trouble and trouble != self._troubles.get(record.role):
            self._warn(f"the status of {site.name} does not show this mirror's lag: {trouble}")
        self._troubles[record.role] = trouble


async def _store(cluster: Cluster, record: Mirror, moment_ns: int, failure: str | None) -> None:
    hello = Hello(cluster_id=cluster.id, role=ADMIN, name=own_name())
    async with ungrouped(open_network(cluster.carriers, hello)) as network:
        leader = LeaderFinder(network, cluster.nodes, LEADER_TIMEOUT_MS)
        old = await MirrorClient(leader).get(record.id) or record
        with suppress(PosixError):  # before the first pass, the copy has no directory
            record = replace(record, root=await SnapshotClient(leader).directory(record.path))
        failure = old.failure if failure is None else failure
        await MirrorClient(leader).set(
            replace(record, epoch=old.epoch, moment_ns=moment_ns or old.moment_ns, failure=failure)
        )
