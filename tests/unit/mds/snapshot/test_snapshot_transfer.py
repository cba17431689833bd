"""Snapshots between real nodes: kept for who reads them and no longer, and good for catching up while others write."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.metadata import CLUSTER, Metadata, contents
from harness.in_process.node_options import node_options
from shoalfs.base import limits
from shoalfs.base.errors import BadMessage, NotAllowed, Overloaded, PeerUnreachable, StorageFailed
from shoalfs.base.ids import ROOT_INODE, NodeId
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import open_session
from shoalfs.mds.messages.snapshot import OPEN_SNAPSHOT, READ_SNAPSHOT, OpenSnapshot, ReadSnapshot
from shoalfs.mds.raft.messages import peer_name
from shoalfs.mds.server import run
from shoalfs.mds.snapshot import fetch, install
from shoalfs.mds.snapshot.source import SNAPSHOTS_KEPT_MAX, SnapshotSource
from shoalfs.mds.store import keys, store_files
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

NODES = [NodeId(1), NodeId(2), NodeId(3)]
EMPTY = memoryview(b"")


def call_of(node):
    return SimpleNamespace(peer=Hello(role="mds", name=peer_name(node)))


@pytest.fixture
def store(tmp_path):
    store = LmdbStore.open(str(tmp_path / "store"))
    metadata = Metadata(store)
    for number in range(300):
        metadata.write_inline(metadata.create(b"f%d" % number).ino, 0, b"x" * 90)
    yield store
    store.close()


@pytest.fixture
def source(store):
    return SnapshotSource(store)


@pytest.mark.long
async def test_what_is_read_is_the_store_as_it_was_opened(source, store, tmp_path, monkeypatch):
    """While all of its rows are written again and again, and checkpoints let go of their pages."""
    monkeypatch.setattr("shoalfs.mds.snapshot.source.SNAPSHOT_CHUNK_BYTES", 5_000)
    offer, rows = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY), contents(store)
    assert source.held_index() == offer.index == 601
    assert [path.name for path in tmp_path.iterdir()] == ["store"], "nothing is copied"
    pieces = []
    while not pieces or pieces[-1]:
        if len(pieces) < 8:
            with store.write() as txn:
                for key in rows.keys() - {keys.APPLIED}:
                    txn.put(key, b"%d" % len(pieces) * 50)
            store.checkpoint().write()
        offset = sum(map(len, pieces))
        pieces.append((await source.handle_read(call_of(2), ReadSnapshot(2, offer.number, offset), EMPTY))[1])
    assert max(map(len, pieces)) == 5_000
    assert source.held_index() == offer.index, "the log behind it is still needed"
    with pytest.raises(BadMessage, match="open a new one"):
        await source.handle_read(call_of(2), ReadSnapshot(2, offer.number, 0), EMPTY)
    (tmp_path / install.RECEIVING).mkdir()
    (tmp_path / install.RECEIVING / "data.mdb").write_bytes(b"".join(pieces))
    install.stage(tmp_path, CLUSTER, offer, install.digest_file(tmp_path / install.RECEIVING / "data.mdb"))
    copy = LmdbStore.open(str(tmp_path / install.INSTALLING))
    assert contents(copy) == rows
    for number in range(3):  # its free pages are free
        with copy.write() as txn:
            txn.put(b"L%d" % number, bytes(20_000))
        copy.checkpoint().write()
    assert contents(copy).items() > rows.items()
    copy.close()


async def test_one_for_each_member_and_a_bound_for_all(source):
    first = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    second = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    with pytest.raises(BadMessage, match="open a new one"):
        await source.handle_read(call_of(2), ReadSnapshot(2, first.number, 0), EMPTY)
    for number in range(3, 2 + SNAPSHOTS_KEPT_MAX):
        await source.handle_open(call_of(number), OpenSnapshot(number), EMPTY)
    with pytest.raises(Overloaded):
        await source.handle_open(call_of(99), OpenSnapshot(99), EMPTY)
    await source.handle_read(call_of(2), ReadSnapshot(2, second.number, 0), EMPTY)


@pytest.mark.parametrize("offset", [-1, 1 << 40])
async def test_no_bytes_outside_of_it(source, offset):
    offer = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    with pytest.raises(BadMessage):
        await source.handle_read(call_of(2), ReadSnapshot(2, offer.number, offset), EMPTY)


async def test_only_the_member_itself_may_ask(source):
    offer = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    with pytest.raises(NotAllowed):
        await source.handle_open(call_of(3), OpenSnapshot(2), EMPTY)
    with pytest.raises(NotAllowed):
        await source.handle_read(call_of(3), ReadSnapshot(2, offer.number, 0), EMPTY)


async def test_what_nobody_reads_any_more_is_removed(source, autojump_clock):
    offer = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(source.run)
        await trio.sleep(limits.SNAPSHOT_LEASE_MS / 2000)
        assert source.held_index() == 601
        await trio.sleep(limits.SNAPSHOT_LEASE_MS / 1000)
        assert source.held_index() is None
        with pytest.raises(BadMessage, match="open a new one"):
            await source.handle_read(call_of(2), ReadSnapshot(2, offer.number, 0), EMPTY)
        nursery.cancel_scope.cancel()


async def test_a_snapshot_ends_before_its_pages_fill_the_disk(source, store, monkeypatch, autojump_clock, caplog):
    offer = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    monkeypatch.setattr(store_files, "disk_room", lambda path: (1 << 20, 1 << 40))
    store.look_at_disk()
    with trio.move_on_after(5):
        with store.write() as txn:
            for number in range(offer.size_bytes // 20_000 + 1):
                txn.put(b"L%d" % number, bytes(20_000))
        await source.run()
    assert "the store has no room" in caplog.text


async def test_a_store_that_cannot_be_read_is_told(source, tmp_path):
    offer = await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    data = tmp_path / "store" / "data.mdb"
    data.rename(tmp_path / "away")
    with pytest.raises(Overloaded, match="No such file"):
        await source.handle_read(call_of(2), ReadSnapshot(2, offer.number, 0), EMPTY)
    with pytest.raises(Overloaded, match="No such file"):
        await source.handle_open(call_of(2), OpenSnapshot(2), EMPTY)
    assert source.held_index() is None
    (tmp_path / "away").rename(data)


@asynccontextmanager
async def serving(source):
    carriers = Carriers(MemoryFabric())
    service = Service()
    service.add(OPEN_SNAPSHOT, source.handle_open)
    service.add(READ_SNAPSHOT, source.handle_read)
    async with trio.open_nursery() as nursery:
        await nursery.start(serve, carriers, "memory:1", service, Hello(cluster_id=CLUSTER, role="mds", name="mds-1"))
        async with open_network(carriers, Hello(cluster_id=CLUSTER, role="mds", name="mds-2")) as network:
            yield network
        nursery.cancel_scope.cancel()


async def test_a_copy_that_changes_on_the_way_is_refused(source, tmp_path, monkeypatch):
    real = source.handle_read

    async def flipped(call, request, payload):
        reply, data = await real(call, request, payload)
        return reply, bytes([data[0] ^ 1]) + data[1:]

    monkeypatch.setattr(source, "handle_read", flipped)
    async with serving(source) as network:
        with pytest.raises(StorageFailed, match="not the snapshot that was sent"):
            await fetch.fetch(network, "memory:1", 2, tmp_path, CLUSTER)
    assert not (tmp_path / install.INSTALLING).exists()


@pytest.mark.long
async def test_a_fetch_goes_on_after_a_break(source, tmp_path, monkeypatch):
    for module in ("source", "fetch"):
        monkeypatch.setattr(f"shoalfs.mds.snapshot.{module}.SNAPSHOT_CHUNK_BYTES", 1 << 16)
    monkeypatch.setattr(fetch, "SNAPSHOT_RETRY_MS", 1)
    monkeypatch.setattr(fetch, "_BYTES_PER_S", 1)
    offsets, real = [], source.handle_read

    async def broken_once(call, request, payload):
        offsets.append(request.offset >> 16)
        if len(offsets) == 2:
            raise PeerUnreachable("cut")
        return await real(call, request, payload)

    monkeypatch.setattr(source, "handle_read", broken_once)
    async with serving(source) as network:
        await fetch.fetch(network, "memory:1", 2, tmp_path, CLUSTER)
    assert offsets[:4] == [0, 1, 1, 2]
    assert (tmp_path / install.INSTALLING).exists()


@pytest.mark.long
async def test_an_older_one_is_not_taken(source, tmp_path):
    async with serving(source) as network:
        with pytest.raises(StorageFailed, match="this node is at 601"):
            await fetch.fetch(network, "memory:1", 2, tmp_path, CLUSTER, lambda: 601)
        await fetch.fetch(network, "memory:1", 2, tmp_path, CLUSTER, lambda: 600)
    assert (tmp_path / install.INSTALLING).exists()


@pytest.mark.long
async def test_a_failure_is_loud_and_tried_again(source, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(fetch, "SNAPSHOT_RETRY_MS", 1)
    attempts = []
    real = source.handle_open

    async def flaky(call, request, payload):
        attempts.append(request)
        if len(attempts) < 3:
            raise Overloaded("not now")
        return await real(call, request, payload)

    monkeypatch.setattr(source, "handle_open", flaky)
    async with serving(source) as network:
        await fetch.run(lambda: "memory:1", lambda: 0, network, 2, tmp_path, CLUSTER)
    assert (tmp_path / install.INSTALLING).exists()
    assert sum("this node is still behind" in record.message for record in caplog.records) == 2


# --- whole nodes --------------------------------------------------------------------------------------------


class Group:
    def __init__(self, directory, nursery):
        self.directory, self.nursery = directory, nursery
        self.carriers = Carriers(MemoryFabric())
        self.members = {int(n): f"memory:{n}" for n in NODES}
        self.scopes = {}

    async def start(self, node):
        await self.nursery.start(self._live, node)

    def backlog(self, node):
        return list((self.directory / str(node)).glob("backlog/*"))

    async def _live(self, node, *, task_status):
        path = str(self.directory / str(node))
        options = node_options(path, self.members[node], node, self.members, CLUSTER)
        with trio.CancelScope() as self.scopes[node]:
            await run(options, self.carriers, task_status=task_status)


@pytest.mark.in_ci("by snapshot")
@pytest.mark.long
@pytest.mark.parametrize("backlog_bytes", [0, 1 << 30], ids=["by snapshot", "from the backlog"])
async def test_absent_node_catches_up_while_others_write(backlog_bytes, tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    monkeypatch.setattr(LmdbStore, "backlog_bytes_max", lambda self, size_bytes: backlog_bytes)
    for place, value in [
        ("raft.progress.LOG_BEHIND_ENTRIES_MAX", 20),
        ("raft.journal.LOG_SEGMENT_BYTES", 4096),
        ("raft.node._COMPACT_SECONDS", 0.05),
        ("checkpoints.CHECKPOINT_MS", 50),
        ("checkpoints._LOOK_S", 0.05),
    ]:
        monkeypatch.setattr(f"shoalfs.mds.{place}", value)
    made = []
    async with trio.open_nursery() as nursery:
        group = Group(tmp_path, nursery)
        for node in NODES:
            await group.start(node)
        hello = Hello(cluster_id=CLUSTER, role=m.ADMIN, name="test")
        with trio.fail_after(30):
            async with (
                open_network(group.carriers, hello) as network,
                open_session(network, list(group.members.values()), "test") as session,
            ):

                async def write(count):
                    for _ in range(count):
                        name = b"f%d" % len(made)
                        request = m.Create(m.ROOT_CREDENTIALS, ROOT_INODE, name, 0o644, exclusive=True)
                        await session.mutate(m.Op.CREATE, request, m.Created)
                        made.append(name)

                await write(20)
                status = (await session.read(m.STATUS, m.GetStatus())).body.raft
                away = next(node for node in NODES if node != status.leader)
                group.scopes[away].cancel()
                for _ in range(5):
                    await write(40)
                    await trio.sleep(0.1)
                while backlog_bytes and not all(group.backlog(node) for node in NODES if node != away):
                    await write(5)
                await group.start(away)
                while any(map(group.backlog, NODES)) if backlog_bytes else "installed a snapshot" not in caplog.text:
                    await write(5)
                assert ("a snapshot at entry" in caplog.text) is not bool(backlog_bytes)
                await write(50)
            for scope in group.scopes.values():
                await trio.sleep(0.3)
                scope.cancel()
    rows = []
    for node in NODES:
        store = LmdbStore.open(str(tmp_path / str(node) / install.STORE))
        rows.append({key: value for key, value in contents(store).items() if key[:1] == b"D"})
        store.close()
    assert len(rows[away - 1]) == len(made)
    assert rows[0] == rows[1] == rows[2]
