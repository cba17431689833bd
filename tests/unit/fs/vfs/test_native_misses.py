"""Files that come from readers, one by one or together: the leader is not asked, and none is ever stale."""

import os

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.vfs import loaded_files
from shoalfs.fs.vfs.scan_misses import Directory
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import evict
from unit.fs.vfs.test_loaded_files import by_a_rename, by_another_mode, by_more_bytes, by_removal, read_natively
from unit.fs.vfs.test_prefetched_files import asked, content, leased, read_all, written

FILES = 18


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running:
        await written(running, FILES)
        yield running


async def begin(client):
    """The first open leases the directory."""
    await leased(client)
    await client.metadata.getattr(ROOT_INODE)
    await read_all(client, [0])
    with trio.fail_after(20):
        while not client.metadata.readers.lease_of(ROOT_INODE):
            await trio.sleep(0.005)


async def miss(client, name=b"f9"):
    return await client.compiled.miss(client.session.readers.call, ROOT_INODE, name)


async def look_up(client):
    await client.vfs.lookup(ROOT, ROOT_INODE, b"f9")


async def prefetch(client):
    await client.parts._scans._files.load_page(ROOT_INODE, Directory(0, 0))


async def fetch_together(client):
    request = m.LookupMany(ROOT, ((ROOT_INODE, b"f8"), (ROOT_INODE, b"f9")), True, client.metadata.session)
    items, _ = await client.metadata.lookup_many(request)
    await client.metadata.fetch_files(tuple(item.inode.ino for item in items if item.inode))


@pytest.mark.parametrize("read", [miss, prefetch, fetch_together])
async def test_a_file_comes_without_the_leader(cluster, read):
    async with cluster.client() as two:
        await begin(two)
        questions = asked(two)
        await read(two)
        assert two.compiled.lookup(ROOT_INODE, b"f9") or two.metadata.known(two.cache.name(ROOT_INODE, b"f9"))
        assert set(questions) <= {"mds.renew", "mds.release"}


@pytest.mark.in_ci("miss-*-elsewhere", "*-by_a_rename-here")
@pytest.mark.parametrize("here", [True, False], ids=["here", "elsewhere"])
@pytest.mark.parametrize("change", [by_a_rename, by_removal, by_another_mode, by_more_bytes])
@pytest.mark.parametrize(
    ("read", "late"),
    [(miss, "lookup"), (prefetch, "fetch"), (fetch_together, "lookup_many"), (fetch_together, "fetch")],
)
@pytest.mark.long
async def test_a_late_reply_leaves_nothing_stale(cluster, read, late, change, here):
    async with cluster.client() as one, cluster.client() as two:
        await begin(two)
        call = two.session.readers.call

        async def overtaken(method, request):
            reply = await call(method, request)
            if method.name == f"reader.{late}":
                two.session.readers.call = call
                await change(two if here else one, 9)
            return reply

        two.session.readers.call = overtaken
        await read(two)
        assert two.session.readers.call is call
        found = two.compiled.lookup(ROOT_INODE, b"f9")
        now = await one.vfs.lookup_or_none(ROOT, ROOT_INODE, b"f9")
        assert found in (None, now and wire.attributes(now))
        assert await two.vfs.lookup_or_none(ROOT, ROOT_INODE, b"f9") == now


@pytest.mark.in_ci("miss")
@pytest.mark.parametrize("read", [miss, prefetch, look_up])
@pytest.mark.long
async def test_a_reply_for_an_evicted_session_does_not_count_in_the_next(cluster, read):
    """Readers know no sessions, and the leader recalls nothing from one that has ended."""
    async with cluster.client() as one, cluster.client() as two:
        await begin(two)
        call, session = two.session.readers.call, two.session.session

        async def overtaken(method, request):
            reply = await call(method, request)
            if method.name != "reader.list":
                two.session.readers.call = call
                await evict(cluster, session)
                await by_another_mode(one, 9)
                with trio.fail_after(60):
                    while two.session.session == session or not two.metadata.readers.lease_of(ROOT_INODE):
                        await two.metadata.readers.lease((ROOT_INODE,))
                        await trio.sleep(0.01)
            return reply

        two.session.readers.call = overtaken
        await read(two)
        assert two.session.session != session
        now = await one.vfs.lookup(ROOT, ROOT_INODE, b"f9")
        assert two.compiled.lookup(ROOT_INODE, b"f9") in (None, wire.attributes(now))
        assert await two.vfs.lookup(ROOT, ROOT_INODE, b"f9") == now


async def test_a_file_that_is_open_in_python_is_left_to_it_without_a_second_request(cluster):
    async with cluster.client() as two:
        await begin(two)
        await miss(two)
        (ino,) = two.compiled.loaded
        two.handles.hold(ino)
        for name, expected in ((b"f9", ino), (b"none", None)):
            assert await miss(two, name) is None
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(two.session.readers, "call", None)
                found = await two.vfs.lookup_or_none(ROOT, ROOT_INODE, name)
            assert (found and found.ino) == expected
        assert ino not in two.compiled.loaded


async def test_a_change_of_one_file_leaves_the_others_to_the_readers(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await begin(two)
        handle, _ = await one.open(b"f9", os.O_WRONLY)
        await one.vfs.files.write(handle, 0, b"new")
        assert await miss(two) is None
        assert await miss(two, b"f10")
        assert await two.read_file(b"f9") == b"new" + content(9)[3:]
        await one.close(handle)


@pytest.mark.parametrize("bound", ["LoadedFiles._bound", "_DIRECTORY_FILES_MAX"])
async def test_beyond_a_bound_misses_replace_each_other(cluster, monkeypatch, bound):
    monkeypatch.setattr(f"{loaded_files.__name__}.{bound}", 0 if bound.isupper() else lambda self: 0)
    monkeypatch.setattr(loaded_files, "_PASSING_MAX", 4)
    async with cluster.client() as two:
        await begin(two)
        for number in range(1, FILES, 2):
            await miss(two, b"f%d" % number)
            ino = [*two.compiled.loaded][-1]
            two.parts.missed_natively([(ROOT_INODE, ino, 0)])
            assert await read_natively(two, ino) == content(number)
            assert len(two.compiled.loaded) <= 4


async def test_a_lease_that_is_not_granted_is_requested_less_and_less_often(cluster):
    async with cluster.client() as two:
        await leased(two)
        await two.metadata.getattr(ROOT_INODE)
        assert sum(two.metadata.readers.missed(ROOT_INODE) for _ in range(1_000)) == 10


async def test_a_client_that_needs_no_new_lease_learns_of_new_readers(cluster, monkeypatch):
    async with cluster.client() as two:
        await begin(two)
        present = two.session.readers.addresses
        two.session.readers.use(["memory:removed"], 0)
        monkeypatch.setattr("shoalfs.fs.meta.reader_leases._READERS_S", 0)
        await read_all(two, [1])
        assert two.session.readers.addresses == present
