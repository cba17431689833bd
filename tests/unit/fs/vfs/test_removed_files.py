"""What a mount remembers of files that were removed: nothing, once nobody has them open."""

import os

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.vfs.test_prefetched_files import read_slowly, written

COUNT = 40
LARGE = b"x" * 100_000  # in a chunk


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=2_000) as running:
        yield running


async def ready(*clients):
    with trio.fail_after(5):
        for client in clients:
            while not client.metadata.left_s():
                await trio.sleep(0.01)


async def list_root(client):
    number = client.vfs.opendir(ROOT, ROOT_INODE)
    cookie = 0
    while entries := await client.vfs.readdir(number, cookie):
        cookie = entries[-1].cookie
    client.vfs.releasedir(number)


async def closed(client):
    await client.commits.commit_queue()
    await client.releases.send_all()


@pytest.mark.parametrize("data", [b"small", LARGE])
async def test_the_last_unlink_removes_the_data_of_a_closed_file(cluster, data):
    async with cluster.client() as one:
        await ready(one)
        inos = [await one.write_file(b"%d" % number, data) for number in range(COUNT)]
        await closed(one)
        await one.vfs.link(ROOT, inos[0], ROOT_INODE, b"other name")
        for number in range(COUNT):
            assert one.data_path.find(inos[number]) is not None
            await one.vfs.unlink(ROOT, ROOT_INODE, b"%d" % number)
        assert [ino for ino in inos if one.data_path.find(ino)] == inos[:1]
        assert await one.read_file(b"other name") == data
        await one.vfs.rename(ROOT, ROOT_INODE, b"other name", ROOT_INODE, b"moved", 0)
        replacing = await one.write_file(b"new", data)
        await one.vfs.rename(ROOT, ROOT_INODE, b"new", ROOT_INODE, b"moved", 0)
        assert one.data_path.find(inos[0]) is None
        assert one.data_path.find(replacing) is not None


async def test_the_last_close_after_it_does(cluster):
    async with cluster.client() as one:
        await ready(one)
        ino, first = await one.make(b"f")
        await one.vfs.files.write(first, 0, LARGE)
        await one.vfs.files.fsync(first)
        second, _ = await one.vfs.files.open(ROOT, ino, os.O_RDONLY)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        await one.close(first)
        assert bytes(await one.vfs.files.read(second, 0, 1 << 20)) == LARGE
        await one.close(second)
        assert one.data_path.find(ino) is None


async def test_file_written_closed_and_removed_at_once_is_forgotten(cluster):
    async with cluster.client() as one:
        await ready(one)
        await one.own(ROOT_INODE)
        inos = []
        for number in range(COUNT):
            inos.append(await one.write_file(b"%d" % number, b"lock"))
            await one.vfs.unlink(ROOT, ROOT_INODE, b"%d" % number)
        await closed(one)
        assert not [ino for ino in inos if one.data_path.find(ino)]


async def test_names_that_are_gone_are_not_kept_where_all_are_known(cluster):
    async with cluster.client() as one:
        await ready(one)
        await list_root(one)
        await one.write_file(b"stays", b"")
        for number in range(COUNT):
            await one.write_file(b"%d" % number, b"")
            await one.vfs.unlink(ROOT, ROOT_INODE, b"%d" % number)
            assert await one.vfs.lookup_or_none(ROOT, ROOT_INODE, b"%d" % number) is None
        assert one.cache.is_complete(ROOT_INODE)
        assert list(one.cache.names(ROOT_INODE)) == [b"stays"]


async def test_removed_files_are_not_remembered_for_scans(tmp_path):
    """With the usual TTL, so that no lease expires on a busy machine."""
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client(is_active=False) as one:
        await written(cluster, COUNT)
        await ready(one)
        await read_slowly(one, range(8))
        assert one.vfs._scans._files._unread
        for number in range(COUNT):
            await one.vfs.unlink(ROOT, ROOT_INODE, b"f%d" % number)
        assert not one.vfs._scans._files._unread
        assert not one.parts.core.fetched._entries


async def test_a_removed_directory_leaves_no_names(cluster):
    async with cluster.client() as one:
        await ready(one)
        for number in range(COUNT):
            made = await one.vfs.mkdir(ROOT, ROOT_INODE, b"%d" % number, 0o755)
            await one.vfs.lookup_or_none(ROOT, made.ino, b"absent")
            await one.vfs.rmdir(ROOT, ROOT_INODE, b"%d" % number)
        assert len(one.cache._names) <= 1


async def gone(client, ino):
    try:
        await client.session.read(m.GETATTR, m.GetAttr(ino, client.metadata.session))
    except Exception:
        return True
    return False


async def test_an_open_file_is_reported_before_its_removal_even_if_its_name_is_not_cached(cluster, monkeypatch):
    """Afterwards is too late if the mount is slow, or its process is replaced."""
    async with cluster.client() as one:
        await ready(one)
        ino = await one.write_file(b"f", b"small")
        await closed(one)
        await one.vfs.attributes.getattr(ino)
        await one.open(b"f", os.O_RDONLY)
        assert ino not in one.handles.registered
        one.cache.drop(directories=(ROOT_INODE,))
        monkeypatch.setattr(type(one.cache), "learn_name", lambda *_: None)  # as in a shared directory
        async with one.vfs.files.unlinked_here(ROOT, ROOT_INODE, b"f"):
            assert ino in one.handles.registered


@pytest.mark.parametrize("is_sent_before", [False, True])
async def test_a_writer_that_stops_waiting_for_a_release_leaves_it_on_its_way(cluster, monkeypatch, is_sent_before):
    async with cluster.client() as one:
        await ready(one)
        ino, number = await one.make(b"f")
        await one.vfs.files.write(number, 0, LARGE)
        await one.vfs.files.fsync(number)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        await closed(one)
        read, is_sent, may_arrive, arrived = one.session.read, trio.Event(), trio.Event(), []

        async def read_late(method, request):
            if method is m.RELEASE and ino in request.inos:
                is_sent.set()
                await may_arrive.wait()
                arrived.append(ino)
            return await read(method, request)

        monkeypatch.setattr(one.session, "read", read_late)
        await one.close(number)
        with trio.fail_after(60):
            if is_sent_before:
                await is_sent.wait()
            async with trio.open_nursery() as writer:
                writer.start_soon(one.metadata.report_removals)
                await is_sent.wait()
                await trio.testing.wait_all_tasks_blocked()
                assert writer.child_tasks, "the leader does not know yet"
                writer.cancel_scope.cancel()
            assert ino in one.releases, "an open could overtake it"
            may_arrive.set()
            await one.metadata.report_removals()
        assert arrived == [ino]
