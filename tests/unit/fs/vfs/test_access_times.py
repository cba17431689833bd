"""Access times over real services: a read counts once a day, costs no lease, and is seen by all mounts."""

import os
import time

import msgspec
import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import NotAllowed
from shoalfs.fs.vfs.access_times import DAY_NS
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running:
        yield running


async def aged(client, name=b"f", days=90):
    """A file that was last read so long ago: its inode."""
    ino = await client.write_file(name, b"data")
    await client.commits.commit_queue()
    await client.releases.send_all()  # until the leader knows that it is closed, nobody else is leased it
    await client.releases.settle(ino)
    return await client.vfs.attributes.setattr(m.SetAttr(ROOT, ino, atime_ns=time.time_ns() - int(days * DAY_NS)))


async def open_and_close(client, ino, flags=os.O_RDONLY):
    number, caching = await client.vfs.files.open(ROOT, ino, flags)
    client.vfs.attributes.opened(ino, flags, keeps_pages=caching.keep)
    await client.close(number)


async def open_natively(client, ino):
    await open_and_close(client, ino, os.O_RDONLY | os.O_NOATIME)
    await client.releases.send_all()
    await client.releases.settle(ino)
    assert client.compiled.open(ino) is not None
    client.compiled.release(ino)


async def seen(client, ino):
    return client.vfs.attributes.view(await client.vfs.attributes.getattr(ino))


def is_recent(inode):
    return 0 <= time.time_ns() - inode.atime_ns < DAY_NS // 2


async def test_read_is_visible_here_at_once_and_elsewhere_once_sent(cluster):
    async with cluster.client(notes_reads=True) as one, cluster.client(notes_reads=True) as two:
        old = await aged(one)
        cached = await two.vfs.lookup(ROOT, 1, b"f")
        await open_and_close(one, old.ino)
        told = await seen(one, old.ino)
        assert is_recent(told)
        recalls = one.kernel.attributes.count(old.ino), len(two.kernel.attributes)
        await one.vfs.attributes.access_times.send_all()
        assert await seen(one, old.ino) == told  # what was told stays
        fresh = (await two.session.read(m.GETATTR, m.GetAttr(old.ino))).body.inode
        assert fresh == msgspec.structs.replace(cached, atime_ns=told.atime_ns)
        assert (one.kernel.attributes.count(old.ino), len(two.kernel.attributes)) == recalls
        assert two.metadata.known(old.ino) == cached  # nobody was told
        two.vfs.attributes.access_times.forget_old()
        assert await seen(two, old.ino) == fresh


@pytest.mark.parametrize(
    ("days", "flags", "notes"),
    [
        (0.5, os.O_RDONLY, True),
        (90, os.O_WRONLY, True),
        (90, os.O_RDONLY | os.O_NOATIME, True),
        (90, os.O_RDONLY, False),
    ],
)
async def test_what_does_not_count(cluster, days, flags, notes):
    async with cluster.client(notes_reads=notes) as client:
        old = await aged(client, days=days)
        await open_and_close(client, old.ino, flags)
        await client.vfs.attributes.access_times.send_all()
        assert (await seen(client, old.ino)).atime_ns == old.atime_ns


async def test_once_a_day_on_however_many_mounts(cluster):
    async with cluster.client(notes_reads=True) as one, cluster.client(notes_reads=True) as two:
        old = await aged(one)
        await two.vfs.lookup(ROOT, 1, b"f")
        for client in (one, two, one):
            await open_and_close(client, old.ino)
        await one.vfs.attributes.access_times.send_all()
        first = (await one.session.read(m.GETATTR, m.GetAttr(old.ino))).body.inode
        await two.vfs.attributes.access_times.send_all()
        assert (await one.session.read(m.GETATTR, m.GetAttr(old.ino))).body.inode == first


@pytest.mark.parametrize("read", [open_and_close, open_natively])
@pytest.mark.parametrize("where", ["here", "elsewhere"])
async def test_a_time_that_is_set_after_the_read_stays(cluster, read, where):
    async with cluster.client(notes_reads=True) as one, cluster.client(notes_reads=True) as two:
        attributes = (one if where == "here" else two).vfs.attributes
        old = await aged(one)
        await read(one, old.ino)
        set_ns = old.atime_ns - DAY_NS
        assert attributes.view(await attributes.setattr(m.SetAttr(ROOT, old.ino, atime_ns=set_ns))).atime_ns == set_ns
        assert (await seen(one, old.ino)).atime_ns == set_ns
        await one.vfs.attributes.access_times.send_all()
        assert (await seen(one, old.ino)).atime_ns == set_ns


async def test_a_file_that_stays_open_is_in_use(cluster):
    async with cluster.client(notes_reads=True) as client:
        old = await aged(client)
        number, _ = await client.vfs.files.open(ROOT, old.ino, os.O_RDONLY)
        client.vfs.attributes.access_times.read_on()
        assert is_recent(await seen(client, old.ino))
        await client.close(number)


async def test_files_that_the_compiled_part_opens_count(cluster):
    async with cluster.client(notes_reads=True) as client:
        old = await aged(client)
        await open_natively(client, old.ino)
        await client.vfs.attributes.access_times.send_all()
        assert is_recent((await client.session.read(m.GETATTR, m.GetAttr(old.ino))).body.inode)


async def test_a_listing_has_the_times_that_are_not_told_yet(cluster):
    async with cluster.client(notes_reads=True) as client:
        old = await aged(client)
        await open_and_close(client, old.ino)
        number = client.vfs.opendir(ROOT, 1)
        entries = await client.vfs.readdir(number, 0)
        shown = client.vfs.attributes.access_times.listed(client.vfs.shown(1, entries))
        assert [is_recent(inode) for _, inode, *_ in shown] == [True]
        client.vfs.releasedir(number)


async def test_a_refusal_by_the_leader_means_no_access_times(cluster):
    async with cluster.client(notes_reads=True) as client:
        old = await aged(client)
        original = client.session.read

        async def read(method, request):
            if method is m.NOTE_READS:
                await trio.lowlevel.checkpoint()
                raise NotAllowed("not for this client")
            return await original(method, request)

        client.session.read = read
        await open_and_close(client, old.ino)
        await client.vfs.attributes.access_times.send_all()
        await open_and_close(client, old.ino)
        assert (await seen(client, old.ino)).atime_ns == old.atime_ns
