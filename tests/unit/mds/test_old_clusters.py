"""Clusters of older releases that were killed (tests/compat): their logs are replayed, and their version is raised."""

import json
import lzma
from contextlib import asynccontextmanager, closing

import pytest
import trio

from harness.daemons import stored
from harness.daemons.replayed import replay
from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.metadata import contents
from harness.in_process.node_options import node_options
from shoalfs.base.errors import NotLeader, Overloaded, PeerUnreachable, ShoalError, UserError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.backup import restore
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages.membership import GET_GROUP, LEAVE, GroupStatus, Leave
from shoalfs.mds.messages.upgrades import GET_VERSIONS
from shoalfs.mds.server import founders_of, run
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

ALONE, GROUP = "killed-log-9", "killed-log-16-three-nodes"
GROUP_VERSION = 13
PATIENCE_S = 60
ROOT_AS_STORED = m.GetAttr(ROOT_INODE, is_as_stored=True)


class Sockets(MemoryFabric):
    """The stored addresses are those of Unix sockets."""

    scheme = "unix"


class Nodes:
    """The metadata nodes of a state directory, in this process."""

    def __init__(self, state, nursery, network, carriers):
        self.state, self.nursery, self.network, self.carriers = state, nursery, network, carriers

    def address(self, node):
        return stored.node_address(self.state, node)

    def directory(self, node):
        return self.state / f"data/mds-{node}"

    def options(self, node):
        return node_options(str(self.directory(node)), self.address(node), node)

    async def start(self, *nodes):
        for node in nodes:
            await self.nursery.start(run, self.options(node), self.carriers)

    async def start_older(self, node, version):
        """A node of another release, which says no more than who it is."""

        async def get_group(call, request, payload):
            return GroupStatus(node, 0, 0, 0, 0, 0, 0, 0, 0, founders_of(self.options(node)), ())

        (service := Service()).add(GET_GROUP, get_group)
        await self.nursery.start(serve, self.carriers, self.address(node), service, Hello(role=m.MDS, newest=version))

    async def call(self, method, request):
        return (await LeaderFinder(self.network, [self.address(1)]).call(method, request)).body

    async def served_version(self):
        """Also counts the directories that only the log had, without waiting for the session of the killed mount."""
        assert (await self.call(m.GETATTR, ROOT_AS_STORED)).inode.nlink == 2 + 5
        return (await self.call(GET_VERSIONS, Nothing())).cluster_version

    async def leaders_refusal(self, *nodes):
        while True:
            for node in nodes:
                try:
                    await self.network.call(self.address(node), m.GETATTR, ROOT_AS_STORED)
                except NotLeader, PeerUnreachable:
                    await trio.sleep(0.05)
                except ShoalError as error:
                    return error
                else:
                    pytest.fail(f"node {node} has answered")


@asynccontextmanager
async def nodes_of(parent):
    carriers = Carriers(Sockets())
    with trio.fail_after(PATIENCE_S):
        async with open_network(carriers, Hello(role=m.ADMIN, name="test")) as network, trio.open_nursery() as nursery:
            yield Nodes(parent / "state", nursery, network, carriers)
            nursery.cancel_scope.cancel()


def rows_of(parent, node):
    with closing(LmdbStore.open(str(parent / f"state/data/mds-{node}/store"))) as store:
        return contents(store)


def version_of(parent, node):
    return records.FORMAT.decode(keys.FORMAT, rows_of(parent, node)[keys.FORMAT]).cluster_version


def names_the_way(error):
    return "node 2 runs an older release" in str(error) and "0.10.0 and run its `shoal cluster upgrade finish`" in str(
        error
    )


@pytest.mark.parametrize("name", [ALONE, GROUP])
def test_unapplied_entries_give_the_rows_that_their_release_gives(tmp_path, name):
    stored.unpack(name, tmp_path)
    expected = json.loads((stored.COMPAT / name / "replayed.json").read_text())
    assert {node.name: replay(node) for node in tmp_path.glob("state/data/mds-*")} == expected
    assert all(one["entries"] > 100 for one in expected.values())


async def test_a_single_node_raises_its_version_before_it_serves(tmp_path):
    stored.unpack(ALONE, tmp_path)
    async with nodes_of(tmp_path) as nodes:
        await nodes.start(1)
        assert await nodes.served_version() == OLDEST_VERSION < NEWEST_VERSION, "0.10.0 may still connect"


async def test_a_dump_of_an_older_release_is_loaded_and_raised(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        with lzma.open(stored.COMPAT / ALONE / "dump.xz") as dump:
            restore.load(dump, nodes.directory(1), b"", founders_of(nodes.options(1)))
        await nodes.start(1)
        assert await nodes.served_version() == OLDEST_VERSION


@pytest.mark.long
@pytest.mark.parametrize("third", ["starts", "is lost"])
async def test_a_group_serves_only_once_all_its_nodes_run_this_release(tmp_path, third):
    stored.unpack(GROUP, tmp_path)
    async with nodes_of(tmp_path) as nodes:
        await nodes.start(1, 2)
        refusal = await nodes.leaders_refusal(1, 2)
        assert isinstance(refusal, Overloaded)
        assert f"the cluster has version {GROUP_VERSION}" in str(refusal)
        await (nodes.start(3) if third == "starts" else nodes.call(LEAVE, Leave(3)))
        assert await nodes.served_version() == OLDEST_VERSION


@pytest.mark.parametrize("version", [GROUP_VERSION, OLDEST_VERSION])
async def test_beside_an_older_node_a_new_one_changes_nothing_and_names_the_way(tmp_path, version):
    def stored_now():
        return rows_of(tmp_path, 1), [path.read_bytes() for path in sorted(tmp_path.glob("state/data/mds-1/log/*"))]

    stored.unpack(GROUP, tmp_path)
    before = stored_now()
    async with nodes_of(tmp_path) as nodes:
        await nodes.start_older(2, version)
        with pytest.RaisesGroup(pytest.RaisesExc(UserError, check=names_the_way), flatten_subgroups=True):
            await nodes.start(1)
    assert stored_now() == before


async def test_a_node_that_waits_for_the_others_ends_when_an_older_one_starts(tmp_path):
    stored.unpack(GROUP, tmp_path)
    with pytest.RaisesGroup(pytest.RaisesExc(UserError, check=names_the_way), flatten_subgroups=True):
        async with nodes_of(tmp_path) as nodes:
            await nodes.start(1)
            await nodes.start_older(2, OLDEST_VERSION)
            await trio.sleep_forever()
    assert version_of(tmp_path, 1) == GROUP_VERSION
