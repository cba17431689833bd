"""Files on a mount that is told of no open: what counts as open, and which pages are dropped when."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from harness.in_process.vfs_world import Client, world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.fs.fuse.kernel_inodes import KernelInodes
from shoalfs.fs.fuse.no_open import REPORTED_MAX, KnownFiles
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.page_versions import PageVersions
from shoalfs.fs.meta.release_queue import _DELAY_S
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages import SetAttr
from unit.fs.meta.test_metadata_cache import live_sessions


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path) as running:
        yield running


def known_files(client: Client) -> KnownFiles:
    client.vfs.files._pages = PageVersions(client.kernel.forget_pages)
    inodes = KernelInodes(SimpleNamespace(drop_references=lambda node, count: count))  # nothing is loaded
    return KnownFiles(
        client.vfs.files,
        client.vfs.attributes,
        client.handles,
        client.vfs.files._pages,
        client.parts.core.changing,
        inodes,
    )


async def look_up(client: Client, known: KnownFiles, name: bytes) -> InodeId:
    """As the kernel does before it opens: it looks at the attributes again if it may not keep them."""
    inode = await client.vfs.lookup(ROOT, ROOT_INODE, name)
    known.add_reference(inode)
    if not client.vfs.attributes.attributes_left_s(inode.ino):
        inode = await client.vfs.attributes.getattr(inode.ino)
        await known.before_open(inode)
    return inode.ino


async def read(client: Client, known: KnownFiles, ino: InodeId) -> bytes:
    return bytes(await client.vfs.files.read(await known.reading(ino), 0, 100))


async def test_what_the_kernel_knows_is_open_until_it_forgets(cluster):
    async with cluster.client() as one, cluster.client() as two:
        known = known_files(two)
        await one.write_file(b"f", b"bytes")
        ino = await look_up(two, known, b"f")
        assert await look_up(two, known, b"f") == ino
        assert two.handles.holders(ino) == 1
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        assert ino in two.handles.registered
        assert await read(two, known, ino) == b"bytes"
        known.forgotten(ino, 1)
        assert await read(two, known, ino) == b"bytes"
        known.forgotten(ino, 1)
        assert two.handles.open_inodes() == ()
        with pytest.raises(PosixError), trio.fail_after(10):
            while True:
                await one.vfs.attributes.getattr(ino)
                await trio.sleep(_DELAY_S)


async def test_what_is_not_leased_is_open_for_the_leader(cluster):
    """Somebody writes to it all the time."""
    async with cluster.client() as one, cluster.client() as two:
        known = known_files(two)
        await one.write_file(b"f", b"bytes")
        ino = await look_up(two, known, b"f")
        two.cache.drop(inodes=[ino])
        two.handles.registered.clear()
        two.cache.learn_inode = lambda asking, inode: None
        await known.before_open(await two.vfs.attributes.getattr(ino))
        assert ino in two.handles.registered
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        assert await read(two, known, ino) == b"bytes"


async def test_what_is_known_again_at_once_is_not_reported_as_closed(cluster):
    """The kernel forgets a file and asks for it again before the leader was told that it is closed."""
    async with cluster.client() as one, cluster.client() as two:
        known = known_files(two)
        await one.write_file(b"f", b"bytes")
        ino = await look_up(two, known, b"f")
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mode=0o600))  # the acknowledgement has said that it is open
        assert ino in two.handles.registered
        inode = await two.vfs.attributes.getattr(ino)
        known.forgotten(ino, 1)
        known.add_reference(inode)
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mode=0o640))
        await trio.sleep(3 * _DELAY_S)
        assert (await live_sessions(cluster))[two.session.session].opens == 1
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        assert await read(two, known, ino) == b"bytes"


async def test_directories_and_strangers_count_for_nothing(cluster):
    async with cluster.client() as one:
        known = known_files(one)
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)
        ino = await look_up(one, known, b"d")
        known.forgotten(ino, 1)
        known.forgotten(InodeId(999), 3)
        assert one.handles.open_inodes() == ()


async def test_a_recall_drops_pages_before_it_is_acknowledged(cluster):
    async with cluster.client() as one, cluster.client() as two:
        known = known_files(two)
        await one.write_file(b"f", b"first")
        ino = await look_up(two, known, b"f")
        assert await read(two, known, ino) == b"first"
        two.kernel.pages.clear()
        await one.write_file(b"f", b"other")
        assert ino in two.kernel.pages
        assert (ino,) in two.kernel.open_recalled
        assert await read(two, known, await look_up(two, known, b"f")) == b"other"


async def test_attributes_of_new_content_are_not_mixed_with_old_pages(cluster, monkeypatch):
    """Nothing was leased, so nobody pushed: another mount writes, and sets the time back."""
    monkeypatch.setattr("shoalfs.fs.vfs.attributes._POLL_S", 1000)
    async with cluster.client() as one, cluster.client() as two:
        known = known_files(two)
        await one.write_file(b"f", b"first")
        ino = await look_up(two, known, b"f")
        times = (await two.vfs.attributes.getattr(ino)).mtime_ns
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mode=0o600))  # ends the lease
        with monkeypatch.context() as patch:
            patch.setattr("shoalfs.mds.leases.coherence.Coherence.lease", lambda *_: False)
            await read(two, known, ino)
        two.kernel.pages.clear()
        number, _ = await one.open(b"f", 1)
        await one.vfs.files.write(number, 0, b"other")
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mtime_ns=times))
        inode = await two.vfs.attributes.getattr(ino)
        assert (inode.mtime_ns, inode.size_bytes) == (times, 5), "the kernel sees no difference"
        await known.before_open(inode)
        assert two.kernel.pages == [ino]
        await known.before_open(inode)
        assert two.kernel.pages == [ino], "once"
        assert await read(two, known, ino) == b"other"
        await one.close(number)


async def test_pages_that_a_recall_has_dropped_are_not_dropped_again(cluster):
    async with cluster.client() as one, cluster.client() as two:
        known = known_files(two)
        await one.write_file(b"f", b"first")
        ino = await look_up(two, known, b"f")
        await read(two, known, ino)
        await one.write_file(b"f", b"longer")
        two.kernel.pages.clear()
        await look_up(two, known, b"f")
        assert two.kernel.pages == []
        assert await read(two, known, ino) == b"longer"


async def test_pages_of_which_the_version_is_forgotten_are_dropped(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.meta.page_versions._ENTRIES_MAX", 2)
    async with cluster.client() as one:
        known = known_files(one)
        inodes = [await one.write_file(b"f%d" % n, b"bytes") for n in range(3)]
        for ino in inodes:
            await look_up(one, known, b"f%d" % inodes.index(ino))
        one.kernel.pages.clear()
        for ino in (*inodes, inodes[0]):
            await read(one, known, ino)
        assert one.kernel.pages == [inodes[1], inodes[2], inodes[0], inodes[1]], "the ones that were used least"


async def test_a_new_leader_is_told(cluster):
    async with cluster.client() as one, cluster.client() as two:
        known = known_files(two)
        await one.write_file(b"f", b"bytes")
        ino = await look_up(two, known, b"f")
        await cluster.stop_mds()
        await cluster.start_mds()
        with trio.fail_after(30):
            while ino not in two.handles.registered:
                await trio.sleep(0.05)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        assert await read(two, known, ino) == b"bytes"


def test_new_leader_learns_of_the_newest_known_files():
    handles = OpenHandles()
    for ino in range(REPORTED_MAX + 10):
        handles.hold(InodeId((1 << 40) + ino))
    assert len(handles.reported()) == REPORTED_MAX + 10, "all that programs have opened"
    KnownFiles(None, None, handles, None, None, SimpleNamespace(known={}))
    reported = handles.reported()
    assert len(reported) == REPORTED_MAX
    assert reported[0] == (1 << 40) + REPORTED_MAX + 9, "the newest"
    assert len(handles.open_inodes()) == REPORTED_MAX + 10
