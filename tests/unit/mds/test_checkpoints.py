"""When the store makes a checkpoint: as time goes by, when the log has grown, and when its file has."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.metadata import CLUSTER
from harness.in_process.node_options import node_options
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import checkpoints
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import open_session
from shoalfs.mds.server import run
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

DAY_MS = 86_400_000


class Log:
    appended_bytes = 0


@pytest.fixture
def store(tmp_path):
    store = LmdbStore.open(str(tmp_path / "store"), bytes_max=64 << 20)
    yield store
    store.close()


def applied(store, index):
    with store.write() as txn:
        txn.put(keys.APPLIED, records.APPLIED.encode(records.Applied(index, 1, 0)))


@asynccontextmanager
async def running(store, log):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(checkpoints.run, store, log)
        await trio.testing.wait_all_tasks_blocked()  # it has looked at the log
        yield
        nursery.cancel_scope.cancel()


async def durable(store, index):
    with trio.fail_after(20):
        while store.durable_applied() != index:
            await trio.sleep(0.01)


async def test_one_follows_the_clock(store, monkeypatch):
    monkeypatch.setattr(checkpoints, "_LOOK_S", 0.01)
    monkeypatch.setattr(checkpoints, "CHECKPOINT_MS", 50)
    async with running(store, Log()):
        for index in (3, 7):
            applied(store, index)
            await durable(store, index)


async def test_one_that_begins_as_the_node_stops_is_finished(store, monkeypatch):
    monkeypatch.setattr(checkpoints, "_LOOK_S", 0.01)
    applied(store, 3)
    with trio.CancelScope() as stop:
        monkeypatch.setattr(LmdbStore, "has_grown_much", lambda _: stop.cancel() or True)
        await checkpoints.run(store, Log())
    assert store.durable_applied() == 3


async def test_one_follows_what_came(store, monkeypatch):
    """So the log in memory never reaches its bound, at which changes are refused."""
    monkeypatch.setattr(checkpoints, "_LOOK_S", 0.01)
    monkeypatch.setattr(checkpoints, "CHECKPOINT_MS", DAY_MS)
    log = Log()
    async with running(store, log):
        applied(store, 3)
        log.appended_bytes += checkpoints.CHECKPOINT_LOG_BYTES - 1
        await trio.sleep(0.2)
        assert store.durable_applied() == 0
        log.appended_bytes += 1
        await durable(store, 3)
        applied(store, 4)
        await trio.sleep(0.2)
        assert store.durable_applied() == 3
        monkeypatch.setattr(store, "has_grown_much", lambda: True)
        await durable(store, 4)


@pytest.mark.long
async def test_ingest_goes_on_past_the_bound_of_the_log(tmp_path, monkeypatch):
    """A real node with a thousandth of the bounds, whose clock brings no checkpoint, takes ten times its log."""
    for place, value in [
        ("raft.member.LOG_BYTES_MAX", 512 << 10),
        ("raft.journal.LOG_SEGMENT_BYTES", 32 << 10),
        ("raft.node._COMPACT_SECONDS", 0.02),
        ("checkpoints.CHECKPOINT_LOG_BYTES", 128 << 10),
        ("checkpoints.CHECKPOINT_MS", DAY_MS),
        ("checkpoints._LOOK_S", 0.02),
    ]:
        monkeypatch.setattr(f"shoalfs.mds.{place}", value)
    carriers = Carriers(MemoryFabric())
    async with trio.open_nursery() as nursery:
        await nursery.start(run, node_options(str(tmp_path), "memory:1", cluster_id=CLUSTER), carriers)
        async with (
            open_network(carriers, Hello(cluster_id=CLUSTER, role=m.ADMIN, name="test")) as network,
            open_session(network, ["memory:1"], "test") as session,
        ):
            for number in range(260):
                request = m.Create(m.ROOT_CREDENTIALS, ROOT_INODE, b"f%d" % number, 0o644, exclusive=True)
                ino = (await session.mutate(m.Op.CREATE, request, m.Created)).inode.ino
                await session.mutate(m.Op.COMMIT_INLINE, m.CommitInline(ino, (m.Patch(0, bytes(20_000)),)), m.Committed)
            assert (await session.read(m.STATUS, m.GetStatus())).body.inline_bytes == 260 * 20_000
        nursery.cancel_scope.cancel()
