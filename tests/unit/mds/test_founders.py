"""What a node makes of the founders that its configuration names: at the first start, after a restore, and later."""

import io
import logging

import pytest
import trio

from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.node_options import node_options
from shoalfs.base.errors import UserError
from shoalfs.mds import messages as m
from shoalfs.mds.backup import dump_format
from shoalfs.mds.backup.restore import load
from shoalfs.mds.client.session import caches_nothing, open_session
from shoalfs.mds.messages.membership import Member
from shoalfs.mds.raft.membership import founders
from shoalfs.mds.server import run
from shoalfs.mds.snapshot import join
from shoalfs.mds.snapshot.install import STORE
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello
from unit.mds.snapshot.test_join import FIRST, NEW, members_when, one_node

CLUSTER = b"founders' group!"


def founder(path, **changed):
    members = {1: FIRST, 2: "memory:second"}
    return node_options(str(path), FIRST, **({"members": members, "cluster_id": CLUSTER} | changed))


async def start_and_end(options):
    """As long as it takes to serve, and no longer."""
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await nursery.start(run, options, Carriers(MemoryFabric()))
            nursery.cancel_scope.cancel()


def restore(old, new):
    """Make ``new`` of a dump of ``old``, as a configuration says that names no address."""
    store = LmdbStore.open(str(old / STORE))
    with store.read() as txn:
        lines = b"".join(dump_format.lines(txn))
    store.close()
    load(io.BytesIO(lines), new, b"", founders([Member(1, "memory:not here", "memory:not here")]))


@pytest.mark.long
async def test_a_restored_node_is_where_it_serves_and_others_join_it(tmp_path):
    await start_and_end(node_options(str(tmp_path / "old"), FIRST))
    restore(tmp_path / "old", tmp_path / "first")
    async with one_node(tmp_path) as (carriers, nursery):
        members = await members_when(carriers, lambda status: status.applied_index)
        assert [member.peer_address for member in members.members] == [FIRST]
        assert members.incarnation
        await join.join(tmp_path / "new", [FIRST], NEW, b"", carriers)
        await nursery.start(run, node_options(str(tmp_path / "new"), NEW), carriers)
        joined = await members_when(carriers, lambda status: status.members.voters == {1, 2})
        assert joined.incarnation == members.incarnation


async def test_earlier_client_is_told_that_the_metadata_were_restored(tmp_path, caplog):
    carriers = Carriers(MemoryFabric())
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            old = trio.CancelScope()
            ended = trio.Event()

            async def run_old(*, task_status):
                with old:
                    await run(node_options(str(tmp_path / "old"), FIRST), carriers, task_status=task_status)
                ended.set()

            await nursery.start(run_old)
            async with (
                open_network(carriers, Hello(role=m.CLIENT, name="test"), caches_nothing()) as network,
                open_session(network, [FIRST], "test") as session,
            ):
                before = session.session
                old.cancel()
                await ended.wait()
                restore(tmp_path / "old", tmp_path / "new")
                await nursery.start(run, node_options(str(tmp_path / "new"), FIRST), carriers)
                while session.session == before:
                    await trio.sleep(0.02)
            nursery.cancel_scope.cancel()
    assert "the metadata were restored from a backup" in caplog.text


async def test_peers_that_are_added_later_are_told_of(tmp_path, caplog):
    await start_and_end(node_options(str(tmp_path), FIRST))
    assert "mds.peers" not in caplog.text
    with caplog.at_level(logging.WARNING):
        await start_and_end(node_options(str(tmp_path), FIRST, members={1: FIRST, 2: "memory:second"}))
    assert "mds.peers names memory:second, which is not in this group" in caplog.text
    assert f"shoal mds join --mds {FIRST}" in caplog.text


async def test_founders_that_have_not_met_take_new_addresses_only(tmp_path):
    await start_and_end(founder(tmp_path))
    await start_and_end(founder(tmp_path, members={1: FIRST, 2: "memory:moved"}))
    for changed in ({"members": {1: FIRST, 3: "memory:third"}}, {"members": None}, {"replicas": 2}):
        with pytest.RaisesGroup(UserError, flatten_subgroups=True, allow_unwrapped=True) as caught:
            await start_and_end(founder(tmp_path, **changed))
        assert "remove the directory and start again" in str(caught.value.exceptions or caught.value)


@pytest.mark.long
async def test_node_that_lost_its_disk_serves_no_empty_filesystem(tmp_path):
    """The founder named no peers; the others had joined it."""
    carriers = Carriers(MemoryFabric())
    options = {
        name: node_options(str(tmp_path / name), address, cluster_id=CLUSTER)
        for name, address in {"first": FIRST, "b": "memory:b", "c": "memory:c", "anew": FIRST}.items()
    }
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            first, ended = trio.CancelScope(), trio.Event()

            async def run_first(*, task_status):
                with first:
                    await run(options["first"], carriers, task_status=task_status)
                ended.set()

            await nursery.start(run_first)
            for name, voters in (("b", {1, 2}), ("c", {1, 2, 3})):
                await join.join(tmp_path / name, [FIRST], f"memory:{name}", b"", carriers)
                await nursery.start(run, options[name], carriers)
                await members_when(carriers, lambda status, voters=voters: status.members.voters == voters)
            first.cancel()
            await ended.wait()
            with pytest.RaisesGroup(UserError, flatten_subgroups=True, allow_unwrapped=True) as caught:
                await run(options["anew"], carriers)
            assert "leads the group that this node was a member of" in repr(caught.value)
            await members_when(carriers, lambda status: status.leader in (2, 3), "memory:b")
            nursery.cancel_scope.cancel()
