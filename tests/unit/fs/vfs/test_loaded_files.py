"""Files that were loaded into the native extension, and of which Python knows nothing: none is ever stale."""

import os
import struct

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.vfs import loaded_files
from shoalfs.fs.vfs.access_times import DAY_NS
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages import Credentials, SetAttr
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.vfs.test_prefetched_files import asked, content, filled, read_all


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, is_ordered=False) as running:
        yield running


@pytest.fixture(params=[False, True], ids=["in its inode", "in a chunk"])
def has_chunk(request):
    return request.param


async def scanned(one, two, has_chunk=False):
    """``one`` has filled the root; ``two`` has read a few files of it, and the native extension has loaded others."""
    await leased(one, two)
    made = await filled(one)
    await read_all(two, range(2))
    with trio.fail_after(5):
        while not (fetched := [n for n, ino in enumerate(made) if is_large(n) == has_chunk and offered(two, ino)]):
            await trio.sleep(0.01)
    number = fetched[0]
    return number, made[number]


def offered(client, ino):
    return ino in client.compiled.loaded and client.cache.inode(ino) is None


def is_large(number):
    """Too large for its inode."""
    return len(content(number)) > 1_000


async def read_natively(client, ino):
    assert client.compiled.open(ino) is not None
    data = client.compiled.read(ino)
    assert client.compiled.release(ino)
    return data


async def test_what_was_fetched_is_read_without_a_word(cluster, has_chunk):
    async with cluster.client() as one, cluster.client() as two:
        number, ino = await scanned(one, two, has_chunk)
        questions = asked(two)
        assert await read_natively(two, ino) == (None if has_chunk else content(number))  # the model has no engine
        assert not questions


@pytest.mark.long
async def test_file_once_read_is_still_cached_by_the_kernel_when_it_is_unloaded(cluster, has_chunk):
    async with cluster.client() as one, cluster.client(notes_reads=True) as two:
        number, ino = await scanned(one, two, has_chunk)
        await read_natively(two, ino)
        two.vfs.attributes.access_times.opened_natively()
        handle, keep = await two.open(b"f%d" % number, os.O_RDONLY)
        assert keep, "the pages of the first read are good"
        await two.close(handle)


@pytest.mark.long
@pytest.mark.parametrize("was_read", [False, True])
async def test_a_change_elsewhere_takes_it_back_first(cluster, was_read, has_chunk):
    async with cluster.client() as one, cluster.client() as two:
        number, ino = await scanned(one, two, has_chunk)
        if was_read:
            await read_natively(two, ino)  # and it is not noted yet when the change comes
        handle, _ = await one.open(b"f%d" % number, os.O_WRONLY)
        await one.vfs.files.write(handle, 0, b"new")
        await one.close(handle)
        assert two.compiled.open(ino) is None
        await trio.sleep(0.05)
        handle, keep = await two.open(b"f%d" % number, os.O_RDONLY)
        assert not keep, "the kernel's pages are old"
        assert bytes(await two.vfs.files.read(handle, 0, 1 << 20)) == b"new" + content(number)[3:]
        await two.close(handle)


@pytest.mark.long
async def test_it_is_removed_elsewhere_while_it_is_open_here(cluster, has_chunk):
    async with cluster.client() as one, cluster.client() as two:
        number, ino = await scanned(one, two, has_chunk)
        native = two.compiled.open(ino)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f%d" % number)
        assert two.handles.holders(ino) == 1
        assert two.compiled.read(ino) is None
        await two.vfs.files.adopt(native, ino)
        assert bytes(await two.vfs.files.read(native, 0, 1 << 20)) == content(number)
        await two.vfs.files.flush(native)
        await two.vfs.files.release(native, ino)


@pytest.mark.long
async def test_beyond_the_bound_a_lookup_loads_its_file_for_a_moment(cluster, monkeypatch):
    monkeypatch.setattr(loaded_files.LoadedFiles, "is_full", lambda *_: True)
    monkeypatch.setattr(loaded_files, "_PASSING_MAX", 4)
    async with cluster.client() as maker:
        await filled(maker)
        await maker.parts.commit_all()
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await read_all(two, range(1))
        for number in range(1, 12):
            ino = (await two.vfs.lookup(ROOT, ROOT_INODE, b"f%d" % number)).ino
            assert await read_natively(two, ino) == (None if is_large(number) else content(number))
            assert len(two.compiled.loaded) <= 4
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, size_bytes=3))
        assert two.compiled.open(ino) is None
        assert await two.read_file(b"f%d" % number) == content(number)[:3]


@pytest.mark.long
async def test_a_truncation_here_takes_it_back(cluster, has_chunk):
    async with cluster.client() as one, cluster.client() as two:
        number, ino = await scanned(one, two, has_chunk)
        await two.vfs.attributes.setattr(SetAttr(ROOT, ino, size_bytes=3))
        assert two.compiled.read(ino) is None
        assert await two.read_file(b"f%d" % number) == content(number)[:3]


@pytest.mark.long
async def test_an_old_access_time_is_renewed_and_the_file_stays_loaded(cluster):
    async with cluster.client() as one, cluster.client(notes_reads=True) as two:
        _, ino = await scanned(one, two)
        times, later_ns = two.vfs.attributes.access_times, two.compiled.loaded[ino].inode.atime_ns + 2 * DAY_NS
        times._now_ns = lambda: later_ns
        await read_natively(two, ino)
        times.opened_natively()
        times.forget_old()
        assert {node: file.inode.atime_ns for node, file in two.compiled.loaded.items()} == {ino: later_ns}
        assert times._unsent[ino].at_ns == later_ns


@pytest.mark.long
async def test_inline_bytes_that_the_kernel_has_dropped_are_loaded_again(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await scanned(one, two)
        inline = [ino for ino, file in two.compiled.loaded.items() if file.data]
        for ino in inline:
            await read_natively(two, ino)
        for ino in inline[:4]:
            await two.vfs.files.adopt(two.compiled.open(ino), ino)
        with trio.fail_after(5):
            while not all(two.compiled.loaded[ino].data for ino in inline[4:]):
                await trio.sleep(0.01)


@pytest.mark.long
async def test_named_files_are_loaded_and_no_others(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        made = await filled(one)
        await two.vfs.fetch_named(ROOT, ROOT_INODE, [b"f4", b"f5", b"none"])
        assert set(two.compiled.loaded) == {made[4], made[5]}
        questions = asked(two)
        await two.vfs.fetch_named(ROOT, ROOT_INODE, [b"f4", b"f5"])
        assert set(questions) <= {"mds.renew"}


@pytest.mark.long
async def test_a_user_cannot_have_files_fetched_that_he_may_not_look_up(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(two)
        private = await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o700)
        await one.write_file(b"f", b"x", private.ino)
        await filled(one)
        await two.vfs.fetch_named(Credentials(1000, 1000), ROOT_INODE, [b"d/f"])
        assert not two.data_path.counters["scanned_files"]


async def test_named_files_take_a_request_for_each_level(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        below = await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)
        deep = await one.write_file(b"deep", b"deep", below.ino)
        await one.vfs.symlink(ROOT, ROOT_INODE, b"link", b"f1")
        made = await filled(one)
        await one.releases.settle(deep)
        questions = asked(two)
        odd = [b"", b"/", b"d", b"d/", b"..", b"../f3", b"none", b"f1/x", b"link", b"x" * 300]
        await two.vfs.fetch_named(ROOT, ROOT_INODE, [b"f0", b"f2", b"d/deep", *odd])
        assert [name for name in questions if name != "mds.renew"] == [*["mds.lookup_many"] * 2, "mds.fetch_files"]
        assert set(two.compiled.loaded) == {made[0], made[2], deep}


# --- names -----------------------------------------------------------------------------------------------------------


def looked_up(client, number):
    """What the native extension says of the name: number and size of the file."""
    told = client.compiled.lookup(ROOT_INODE, b"f%d" % number)
    return None if told is None else struct.unpack_from("=QQ", told)


async def test_name_of_a_fetched_file_is_looked_up_natively(cluster, has_chunk):
    async with cluster.client() as one, cluster.client() as two:
        number, ino = await scanned(one, two, has_chunk)
        assert looked_up(two, number) == (ino, len(content(number)))


async def by_a_rename(client, number):
    await client.vfs.rename(ROOT, ROOT_INODE, b"f%d" % number, ROOT_INODE, b"other", 0)


async def by_another_in_its_place(client, number):
    await client.write_file(b"new", b"x")
    await client.commits.commit_queue()
    await client.vfs.rename(ROOT, ROOT_INODE, b"new", ROOT_INODE, b"f%d" % number, 0)


async def by_removal(client, number):
    await client.vfs.unlink(ROOT, ROOT_INODE, b"f%d" % number)


async def by_another_mode(client, number):
    inode = await client.vfs.lookup(ROOT, ROOT_INODE, b"f%d" % number)
    await client.vfs.attributes.setattr(SetAttr(ROOT, inode.ino, mode=0o600))


async def by_more_bytes(client, number):
    handle, _ = await client.open(b"f%d" % number, os.O_WRONLY)
    await client.vfs.files.write(handle, 0, b"x" * 50_000)
    await client.close(handle)


@pytest.mark.in_ci("in its inode-*-here", "in a chunk-*-elsewhere")
@pytest.mark.parametrize("here", [True, False], ids=["here", "elsewhere"])
@pytest.mark.parametrize(
    "change",
    [by_a_rename, by_another_in_its_place, by_removal, by_another_mode, by_more_bytes],
    ids=lambda change: change.__name__,
)
@pytest.mark.long
async def test_a_name_is_taken_back_when_it_says_something_else(cluster, change, here, has_chunk):
    async with cluster.client() as one, cluster.client() as two:
        number, _ = await scanned(one, two, has_chunk)
        assert looked_up(two, number)
        await change(two if here else one, number)
        assert looked_up(two, number) is None


@pytest.mark.in_ci("*-elsewhere")
@pytest.mark.parametrize("here", [True, False], ids=["here", "elsewhere"])
@pytest.mark.parametrize("late", ["mds.readdir", "mds.fetch_files"])
@pytest.mark.parametrize("change", [by_a_rename, by_removal, by_another_mode, by_more_bytes], ids=lambda f: f.__name__)
@pytest.mark.long
async def test_a_late_reply_loads_nothing_stale(cluster, change, late, here):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await filled(one)
        read = two.session.read

        async def overtaken(method, request):
            reply = await read(method, request)
            if method.name == late:
                two.session.read = read
                await change(two if here else one, 9)
            return reply

        two.session.read = overtaken
        await read_all(two, range(2))
        with trio.fail_after(5):
            while not two.compiled.loaded:
                await trio.sleep(0.01)
        found = two.compiled.lookup(ROOT_INODE, b"f9")
        now = await one.vfs.lookup_or_none(ROOT, ROOT_INODE, b"f9")
        assert found in (None, now and wire.attributes(now))


async def test_name_without_a_lease_is_not_looked_up_natively(cluster):
    async with cluster.client() as one, cluster.client() as two:
        number, _ = await scanned(one, two)
        two.cache.drop(directories=(ROOT_INODE,))
        assert looked_up(two, number) is None


async def test_name_is_not_looked_up_natively_after_leases_end(cluster):
    async with cluster.client() as one, cluster.client() as two:
        number, ino = await scanned(one, two)
        assert looked_up(two, number)
        forgotten = []
        two.parts.core.kernel.forget_attributes = forgotten.append
        two.metadata.drop_everything()
        assert ino in forgotten
        assert looked_up(two, number) is None


async def test_missing_names_in_a_tree_of_small_directories_list_the_others(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        made = [await one.vfs.mkdir(ROOT, ROOT_INODE, b"%d" % n, 0o755) for n in range(7)]
        await two.vfs.attributes.getattr(ROOT_INODE)
        for directory in made[:4]:
            await two.vfs.attributes.getattr(directory.ino)
            assert await two.vfs.lookup_or_none(ROOT, directory.ino, b"key") is None
        with trio.fail_after(20):
            while not two.cache.is_complete(made[-1].ino):
                await trio.sleep(0.01)
        added = await one.vfs.mkdir(ROOT, made[-1].ino, b"key", 0o755)
        assert (await two.vfs.lookup(ROOT, made[-1].ino, b"key")).ino == added.ino
