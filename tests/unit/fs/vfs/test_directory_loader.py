"""Trees of small directories are loaded in few requests, and only as far as misses pay for it."""

import os
import random

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_write_leases import counted
from unit.fs.vfs.test_directory_stream import subdirectories


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        yield running


async def tree(cluster, name, shape):
    """Levels of directories, with two files in each of the last. Returns the path and number of each file."""
    async with cluster.client(ordered_names=True) as writer:
        await leased(writer)
        level = [((name,), (await writer.vfs.mkdir(ROOT, ROOT_INODE, name, 0o755)).ino)]
        for count in shape:
            names = [b"%d" % number for number in range(count)]
            level = [
                ((*path, n), (await writer.vfs.mkdir(ROOT, ino, n, 0o755)).ino) for path, ino in level for n in names
            ]
        files = [((*path, n), await writer.write_file(n, b"", ino)) for path, ino in level for n in (b"a", b"b")]
        await writer.pending.commit_closed()
    return files


async def read(client, files):
    """Returns how many of the files were not loaded."""
    await client.vfs.attributes.getattr(ROOT_INODE)
    missed = 0
    for path, ino in files:
        if ino not in client.compiled.loaded:
            missed, parent = missed + 1, ROOT_INODE
            for name in path[:-1]:
                parent = (await client.vfs.lookup(ROOT, parent, name)).ino
            await client.read_file(path[-1], parent)
            await trio.sleep(0.01)
    return missed


@pytest.mark.long
@pytest.mark.parametrize("shape", [(200,), (12, 4, 4)])
async def test_a_shuffled_epoch_misses_few_files(cluster, shape):
    files = await tree(cluster, b"set", shape)
    random.Random(1).shuffle(files)
    async with cluster.client() as reader:
        await leased(reader)
        sent = counted(reader)
        assert await read(reader, files) < len(files) / 8
        assert len(sent) < len(files) / 2


@pytest.mark.long
async def test_a_few_opens_load_little_and_no_other_tree(cluster):
    files, others = await tree(cluster, b"set", (8, 20)), await tree(cluster, b"other", (5,))
    async with cluster.client() as reader:
        await leased(reader)
        await read(reader, files[:8:2])
        await trio.sleep(0.1)
        assert 0 < len(reader.compiled.loaded) <= 64
        assert reader.compiled.loaded.keys().isdisjoint(ino for _, ino in others)


@pytest.mark.long
async def test_the_extension_answers_for_loaded_directories_until_they_change(cluster):
    files = await tree(cluster, b"set", (30,))
    async with cluster.client() as reader, cluster.client() as other:
        await leased(reader, other)
        await read(reader, files)
        top = (await reader.vfs.lookup(ROOT, ROOT_INODE, b"set")).ino
        assert {(top, b"%d" % number) for number in range(30)} <= reader.compiled.names.keys()
        await other.vfs.rename(ROOT, top, b"29", top, b"moved", 0)
        assert (top, b"29") not in reader.compiled.names


async def until_quiet(client):
    with trio.fail_after(10):
        await trio.testing.wait_all_tasks_blocked()
        while client.cache.requests_in_flight:
            await trio.sleep(0.001)


@pytest.mark.long
async def test_a_single_reader_waits_behind_no_large_prefetch(cluster):
    files = await tree(cluster, b"set", (100,))
    async with cluster.client() as reader:
        await leased(reader)
        sizes, real = [], reader.metadata.read_in_session

        async def read_in_session(method, request):
            reply = await real(method, request)
            if method in (m.READDIR, m.READDIR_MANY):
                sizes.append(len(reply.body.entries) if method is m.READDIR else 8 * len(request.inos))
            return reply

        reader.metadata.read_in_session = read_in_session
        await read(reader, files[::2])
        assert len(sizes) > 5
        assert max(sizes) <= 64


@pytest.mark.parametrize("is_listed", [False, True])
async def test_lookups_after_a_listing_of_bare_names_list_the_directory_part_by_part(cluster, monkeypatch, is_listed):
    for name in ("vfs.directory_stream.READDIR_ENTRIES_MAX", "meta.metadata_cache.READDIR_ENTRIES_MAX"):
        monkeypatch.setattr(f"shoalfs.fs.{name}", 10)
    monkeypatch.setattr("shoalfs.fs.vfs.directory_loader._LISTED_MAX", 30)
    top, names = await subdirectories(cluster, 90)
    async with cluster.client() as reader:
        await leased(reader)
        await reader.vfs.lookup(ROOT, ROOT_INODE, b"top")
        if is_listed:
            await reader.vfs.readdir(reader.vfs.opendir(ROOT, top), 0)
        missed = 0
        for name in names:
            missed += not isinstance(reader.cache.name(top, name), int)
            await reader.vfs.lookup(ROOT, top, name)
            await until_quiet(reader)
        assert missed in (range(12) if is_listed else [len(names)])


async def test_a_file_whose_extents_are_unknown_is_opened_without_the_leader(cluster):
    count = 5
    async with cluster.client() as writer, cluster.client() as reader:
        top = (await writer.vfs.mkdir(ROOT, ROOT_INODE, b"top", 0o755)).ino
        first, number = await writer.make(b"0", top)
        for index in range(count):
            await writer.vfs.files.write(number, index << 24, b"x" * 70_000)
        await writer.close(number)
        await writer.pending.sync_all()
        assert (await writer.vfs.attributes.getattr(first)).extents >= count
        await leased(reader)
        sent = counted(reader)
        inode = await reader.vfs.lookup(ROOT, top, b"0")
        number, _ = await reader.vfs.files.open(ROOT, inode.ino, os.O_RDONLY)
        assert bytes(await reader.vfs.files.read(number, (count - 1) << 24, 2)) == b"xx"
        assert (sent.count("mds.get_extents"), "mds.open" in sent) == (1, False)
        await writer.vfs.unlink(ROOT, top, b"0")
        assert bytes(await reader.vfs.files.read(number, 0, 2)) == b"xx"
        await reader.close(number)


async def test_missing_names_list_a_large_directory_without_its_attributes(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.vfs.directory_loader._LISTED_MAX", 30)
    monkeypatch.setattr("shoalfs.fs.meta.metadata_cache._NAMES_PER_PAGE", 16)
    top, names = await subdirectories(cluster, 40)
    async with cluster.client() as reader, cluster.client() as other:
        await leased(reader, other)
        await reader.vfs.lookup(ROOT, ROOT_INODE, b"top")
        sent = counted(reader)
        for number in range(20):
            assert await reader.vfs.lookup_or_none(ROOT, top, b"new%d" % number) is None
            await until_quiet(reader)
        assert sent.count("mds.lookup") <= 2
        assert len(reader.cache) < 10
        await other.vfs.mkdir(ROOT, top, b"new19", 0o755)
        for name in (b"new19", *names):
            assert (await reader.vfs.lookup(ROOT, top, name)).is_dir


async def read_with_readers(client, files):
    """As :func:`read`, by a mount whose extension asks readers itself."""
    client.metadata.readers.has_cheap_misses = True
    await client.vfs.attributes.getattr(ROOT_INODE)
    top, missed = (await client.vfs.lookup(ROOT, ROOT_INODE, b"set")).ino, 0
    for (_, directory, name), ino in files:
        parent = (await client.vfs.lookup(ROOT, top, directory)).ino
        client.compiled.expect_opens()
        if client.compiled.lookup(parent, name):
            continue
        if await client.compiled.miss(client.session.readers.call, parent, name):
            client.parts.missed_natively([(parent, ino, 0)])
        else:
            missed += 1
            await client.read_file(name, parent)
        await until_quiet(client)
    return missed


@pytest.mark.long
async def test_directories_of_few_files_cost_the_leader_only_their_leases(cluster):
    files = await tree(cluster, b"set", (100,))
    random.Random(1).shuffle(files)
    async with cluster.client() as reader, cluster.client() as other:
        await leased(reader, other)
        sent = counted(reader)
        assert await read_with_readers(reader, files) < 12
        assert sent.count("mds.readdir_many") < 3
        assert sent.count("mds.lease_directories") < 8
        assert reader.data_path.counters["scanned_files"] < 12
        await other.vfs.attributes.setattr(m.SetAttr(ROOT, files[-1][1], mode=0o600))
        assert files[-1][1] not in reader.compiled.loaded


async def test_directories_that_their_writer_still_had_are_tried_again(cluster):
    files = await tree(cluster, b"set", (40,))
    async with cluster.client() as reader:
        await leased(reader)
        readers, real = reader.metadata.readers, reader.metadata.readers.lease

        async def refuse(directories):
            if len(list(directories)) > 1:
                readers.lease = real

        readers.lease = refuse
        assert await read_with_readers(reader, files[::2]) < 12
        assert readers.lease is real


async def test_a_tree_that_a_program_has_walked_is_not_listed_again(cluster):
    files = await tree(cluster, b"set", (40,))
    async with cluster.client() as reader:
        await leased(reader)
        top = (await reader.vfs.lookup(ROOT, ROOT_INODE, b"set")).ino
        for entry in (await reader.metadata.readdir(m.ReadDir(ROOT, top, 0, 100))).entries:
            await reader.metadata.readdir(m.ReadDir(ROOT, entry.inode.ino, 0, 100))
        sent = counted(reader)
        assert await read(reader, files) < len(files) / 4
        assert sent.count("mds.readdir") + sent.count("mds.readdir_many") <= 4, "only those before it is seen as a tree"


@pytest.mark.long
async def test_a_mount_with_a_share_of_an_epoch_prefetches_early_or_not_at_all(cluster):
    async with cluster.client(ordered_names=True) as writer:
        await leased(writer)
        top = (await writer.vfs.mkdir(ROOT, ROOT_INODE, b"set", 0o755)).ino
        folder = (await writer.vfs.mkdir(ROOT, top, b"0", 0o755)).ino
        names = [b"%d" % number for number in range(600)]
        files = [((b"set", b"0", name), await writer.write_file(name, b"", folder)) for name in names]
        await writer.pending.commit_closed()
    random.Random(1).shuffle(files)
    for mounts, fetches in ((12, 3), (150, 0)):
        async with cluster.client() as reader:
            await leased(reader)
            missed, counters = await read_with_readers(reader, files[::mounts]), reader.data_path.counters
            assert missed + counters["native_misses"] <= 7
            assert counters["scanned_requests"] == fetches
