"""What is removed leaves no lease behind, over real services; and which leases are called back when there are many."""

import os

import msgspec
import pytest
import trio

from harness.in_process.vfs_world import MDS, world
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.fs.meta import metadata_cache
from shoalfs.mds import messages as m
from shoalfs.mds.leases.lease_table import LeaseTable
from shoalfs.mds.messages import ADMIN
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.ops.write_set import WriteSet
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import PROTOCOL_VERSION, Hello

SESSION, OTHER = SessionId(1), SessionId(2)
COUNT = 30


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=2_000, is_ordered=False) as running:
        yield running


async def ask_as_operator(cluster, method, request):
    async with open_network(cluster.carriers, Hello(PROTOCOL_VERSION, b"", ADMIN, "operator")) as network:
        return (await network.call(MDS, method, request)).body


async def leases(cluster):
    """How many the session holds that holds most."""
    status = await ask_as_operator(cluster, m.STATUS, m.GetStatus())
    return max(session.leases for session in status.sessions)


async def settled(cluster, most):
    """Whether no session holds more than ``most``, within a few rounds of the leader's duties."""
    with trio.move_on_after(3):
        while await leases(cluster) > most:
            await trio.sleep(0.05)
        return True
    return False


async def ready(*clients):
    with trio.fail_after(5):
        for client in clients:
            while not client.metadata.left_s():
                await trio.sleep(0.01)


@pytest.mark.long
async def test_removed_files_leave_no_lease(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await ready(one, two)
        for number in range(COUNT):
            await one.write_file(b"%d" % number, b"x")
        await one.write_file(b"stays", b"x")
        await one.commits.commit_queue()
        await one.releases.send_all()
        for number in range(COUNT):
            await two.vfs.lookup(ROOT, ROOT_INODE, b"%d" % number)
        for number in range(COUNT - 5):
            await one.vfs.unlink(ROOT, ROOT_INODE, b"%d" % number)
        for number in range(COUNT - 5, COUNT):
            await one.vfs.rename(ROOT, ROOT_INODE, b"stays", ROOT_INODE, b"%d" % number, 0)
            await one.vfs.rename(ROOT, ROOT_INODE, b"%d" % number, ROOT_INODE, b"stays", 0)
        assert await settled(cluster, 4), "the root, its names and one file"


@pytest.mark.long
async def test_removed_directories_leave_no_lease(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await ready(one, two)
        for number in range(COUNT):
            made = await one.vfs.mkdir(ROOT, ROOT_INODE, b"%d" % number, 0o755)
            for client in (one, two):
                assert await client.vfs.lookup_or_none(ROOT, made.ino, b"f") is None
            await one.vfs.rmdir(ROOT, ROOT_INODE, b"%d" % number)
        assert await settled(cluster, 3)


@pytest.mark.long
async def test_files_in_the_trash_leave_no_lease(cluster):
    async with cluster.client() as one:
        await ready(one)
        keep = m.Command(
            0, 0, m.Op.SET_UPKEEP, msgspec.Raw(msgspec.msgpack.encode(m.Upkeep(trash_retention_ms=3_600_000)))
        )
        await ask_as_operator(cluster, m.MUTATE, m.Mutate(SessionId(0), (keep,)))
        for number in range(COUNT):
            await one.write_file(b"%d" % number, b"x")
            await one.vfs.unlink(ROOT, ROOT_INODE, b"%d" % number)
        assert await settled(cluster, 3)


async def test_what_is_removed_and_open_stays_coherent(cluster):
    """Whoever has it open is told of changes, as of any file."""
    async with cluster.client() as one, cluster.client() as two:
        await ready(one, two)
        ino = await one.write_file(b"f", b"x")
        await one.commits.commit_queue()
        await one.releases.send_all()
        handles = [(client, (await client.open(b"f", os.O_RDWR))[0]) for client in (one, two)]
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        for mode in (0o600, 0o640, 0o700):
            for client, _ in handles:
                await client.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=mode + (client is two), by_handle=True))
                seen = {(await each.vfs.attributes.getattr(ino)).mode & 0o777 for each, _ in handles}
                assert seen == {mode + (client is two)}
        for client, handle in handles:
            await client.close(handle)
        assert await settled(cluster, 3)


@pytest.mark.long
async def test_the_leader_hears_of_what_is_used_from_memory(cluster, monkeypatch):
    """If the mount holds many leases: nobody asks for a data set again that is read every epoch."""
    told = []
    monkeypatch.setattr(LeaseTable, "used", lambda self, session, inos: told.extend(inos))
    async with cluster.client() as one:
        await ready(one)
        ino = await one.write_file(b"f", b"x")
        await one.commits.commit_queue()
        await one.vfs.lookup(ROOT, ROOT_INODE, b"f")
        await trio.sleep(1)
        assert told == []
        monkeypatch.setattr(metadata_cache, "LEASES_MANY", 0)
        await one.vfs.lookup(ROOT, ROOT_INODE, b"f")
        with trio.fail_after(5):
            while ino not in told:
                await trio.sleep(0.05)
        told.clear()
        await trio.sleep(1)
        assert ino not in told, "it was not used again"


def test_what_is_used_is_called_back_last():
    table = LeaseTable(per_session_max=64)
    for number in range(1, 62):
        assert table.lease_inode(SESSION, InodeId(number))
    table.used(SESSION, [InodeId(2), InodeId(3), InodeId(700)])
    table.used(OTHER, [InodeId(2)])
    surplus = table.crowded(SESSION)
    assert surplus is not None
    assert surplus.inodes == {1, 4, 5, 6}
    assert table.held_by(OTHER) == 0


def recalled(table, surplus):
    table.acknowledged(change := table.call_back(SESSION, surplus), SESSION)
    table.end(change)


def test_what_was_asked_for_again_is_called_back_last():
    table = LeaseTable(per_session_max=64)
    data_set = [InodeId(number) for number in range(1, 11)]
    for ino in data_set:
        assert table.lease_inode(SESSION, ino)
        assert table.hold_names(SESSION, ino)
    for number in range(100, 1_000):
        assert table.lease_inode(SESSION, InodeId(number))
        assert table.hold_names(SESSION, InodeId(number))
        if number % 20 == 0:
            assert not table.lease_inodes(SESSION, data_set[:5])
            for ino in data_set[5:]:
                assert table.lease_inode(SESSION, ino)
            for ino in data_set:
                assert table.hold_names(SESSION, ino)
        surplus = table.crowded(SESSION)
        if surplus is not None:
            assert not surplus.inodes & set(data_set)
            assert not surplus.directories & set(data_set)
            recalled(table, surplus)


def test_no_more_is_called_back_while_the_oldest_are():
    """Every answer asks whether there are too many, and an acknowledgement takes a while."""
    table = LeaseTable(per_session_max=64)
    for number in range(1, 62):
        assert table.lease_inode(SESSION, InodeId(number))
    surplus = table.crowded(SESSION)
    assert surplus is not None
    change = table.call_back(SESSION, surplus)
    assert table.crowded(SESSION) is None
    table.acknowledged(change, SESSION)
    table.end(change)
    assert table.crowded(SESSION) is None
    for number in range(100, 104):
        assert table.lease_inode(SESSION, InodeId(number))
    assert table.crowded(SESSION) is not None


def test_nobody_is_asked_for_what_is_removed():
    table = LeaseTable(per_session_max=64)
    ino = InodeId(7)
    for session in (SESSION, OTHER):
        assert table.lease_inode(session, ino)
        assert table.hold_names(session, ino)
    change = table.begin(SESSION, WriteSet(inodes={ino}))
    table.removed(ino)
    table.acknowledged(change, OTHER)
    table.end(change)
    assert table.held_by(SESSION) == table.held_by(OTHER) == 0
    assert not table.begin(SESSION, WriteSet(inodes={ino}, directories={ino})).recalls
