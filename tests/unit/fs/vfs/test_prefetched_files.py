"""A directory that the Python client reads is fetched in bulk, and what was fetched is never used when it is old."""

import os
import random

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.meta.fetched_files import ENTRY_BYTES
from shoalfs.fs.vfs import prefetched_files
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages import ReadDir

FILES = 40


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        yield running


def content(number):
    # Every fourth is too large for its inode.
    return b"%06d" % number * (5_000 if number % 4 == 0 else 50)


async def filled(client, count=FILES):
    made = []
    for number in range(count):
        made.append(await client.write_file(b"f%d" % number, content(number)))
    await client.commits.commit_queue()
    await client.releases.send_all()  # until the leader knows that they are closed, nobody else is leased them
    for ino in made:
        await client.releases.settle(ino)
    while client.directories.is_busy(ROOT_INODE):  # it would keep its lease
        await trio.sleep(0.02)
    return made


def asked(client):
    counted = []
    original = client.session.read

    async def read(method, request):
        counted.append(method.name)
        return await original(method, request)

    client.session.read = read
    return counted


async def leased(client):
    with trio.fail_after(5):
        while not client.metadata.left_s():
            await trio.sleep(0.01)


async def read_all(client, numbers):
    for number in numbers:
        handle, _ = await client.open(b"f%d" % number, os.O_RDONLY)
        assert bytes(await client.vfs.files.read(handle, 0, 1 << 20)) == content(number)
        await client.vfs.files.flush(handle)
        await client.vfs.files.release(handle)


async def list_root(client):
    number = client.vfs.opendir(ROOT, ROOT_INODE)
    cookie = 0
    while entries := await client.vfs.readdir(number, cookie):
        cookie = entries[-1].cookie
    client.vfs.releasedir(number)


async def scanned(one, two):
    """``one`` has filled the root, ``two`` has read so much of it that the rest is fetched."""
    await leased(one)
    await leased(two)
    await filled(one)
    await list_root(two)
    await read_all(two, range(4))
    with trio.fail_after(5):
        while not two.data_path.counters["scanned_files"]:
            await trio.sleep(0.01)


@pytest.mark.long
async def test_a_listed_directory_is_opened_with_few_questions(cluster):
    async with cluster.client() as one, cluster.client(is_active=False) as two:
        await leased(one)
        await leased(two)
        await filled(one)
        await list_root(two)
        questions = asked(two)
        await read_all(two, range(4))
        with trio.fail_after(5):
            while not two.data_path.counters["scanned_files"]:
                await trio.sleep(0.01)
        del questions[:]
        await read_all(two, range(4, FILES))
        assert set(questions) <= {"mds.release", "mds.renew"}, questions


@pytest.mark.long
async def test_names_that_are_asked_for_one_by_one_are_listed(cluster):
    async with cluster.client() as one, cluster.client(is_active=False) as two:
        await leased(one)
        await leased(two)
        await filled(one)
        questions = asked(two)
        for number in range(6):
            await two.vfs.lookup(ROOT, ROOT_INODE, b"f%d" % number)
        with trio.fail_after(5):
            while not two.data_path.counters["scanned_pages"]:
                await trio.sleep(0.01)
        await read_all(two, range(FILES))
        assert questions.count("mds.lookup") == 6


async def test_what_was_fetched_and_changed_elsewhere_is_not_used(cluster):
    async with cluster.client() as one, cluster.client(is_active=False) as two:
        await scanned(one, two)
        for number in (5, 8):  # one inline, one in chunks
            handle, _ = await one.open(b"f%d" % number, os.O_WRONLY)
            await one.vfs.files.write(handle, 0, b"new")
            await one.vfs.files.flush(handle)
            await one.vfs.files.release(handle)
            handle, _ = await two.open(b"f%d" % number, os.O_RDONLY)
            assert bytes(await two.vfs.files.read(handle, 0, 1 << 20)) == b"new" + content(number)[3:]
            await two.vfs.files.release(handle)


@pytest.mark.long
async def test_unlinked_file_that_was_opened_from_a_prefetch_stays(cluster):
    """The leader was not told of the open; it asks when the name goes."""
    async with cluster.client() as one, cluster.client(is_active=False) as two:
        await scanned(one, two)
        questions = asked(two)
        handle, _ = await two.open(b"f8", os.O_RDONLY)
        assert "mds.open" not in questions
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f8")
        await trio.sleep(0.3)
        assert bytes(await two.vfs.files.read(handle, 0, 1 << 20)) == content(8)
        await two.vfs.files.release(handle)


@pytest.mark.long
async def test_the_chunks_of_small_files_come_with_them(cluster):
    """Ten of the forty files have a chunk; of these, few are asked for one by one."""
    async with cluster.client() as one, cluster.client(is_active=False) as two:
        await scanned(one, two)
        await trio.sleep(0.3)
        fetched = two.data_path.counters["chunks_fetched_together"]
        assert fetched >= FILES // 4 - 3
        single = []
        original = two.data_path._services.reader._ask

        async def ask(*arguments):
            single.append(arguments)
            return await original(*arguments)

        two.data_path._services.reader._ask = ask
        await read_all(two, range(FILES))
        assert len(single) + fetched <= FILES // 4


async def written(cluster, count):
    """By a client that has ended, so that it recalls nothing later."""
    async with cluster.client() as writer:
        await leased(writer)
        await filled(writer, count)
        await writer.parts.commit_all()


async def listed_numbers(client):
    listing = await client.metadata.readdir(ReadDir(ROOT, ROOT_INODE, 0, 100))
    return [int(entry.name[1:]) for entry in listing.entries]


async def read_slowly(client, numbers):
    """Returns how many needed a request. Each read waits until the loader has nothing left to do."""
    missed, loader = 0, client.parts._scans
    for number in numbers:
        used = client.data_path.counters["scanned_used"]
        await read_all(client, [number])
        missed += client.data_path.counters["scanned_used"] == used
        while loader._misses.find(ROOT_INODE).is_loading:
            await trio.sleep(0.002)
    return missed


@pytest.mark.parametrize(("is_shuffled", "missed_max"), [(False, 3), (True, 8)])
async def test_an_epoch_of_several_pages_misses_few_files(cluster, monkeypatch, is_shuffled, missed_max):
    monkeypatch.setattr(prefetched_files.PrefetchedFiles, "PAGE_FILES", 24)
    await written(cluster, 60)
    async with cluster.client(is_active=False) as two:
        await leased(two)
        numbers = await listed_numbers(two)
        if is_shuffled:
            random.Random(1).shuffle(numbers)
        assert await read_slowly(two, numbers) <= missed_max


@pytest.mark.long
async def test_what_was_fetched_and_not_opened_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr(prefetched_files.PrefetchedFiles, "PAGE_FILES", 4)
    monkeypatch.setattr(prefetched_files, "SCAN_BYTES_MAX", 7 * ENTRY_BYTES)
    await written(cluster, FILES)
    async with cluster.client(is_active=False) as two:
        await leased(two)
        numbers = await listed_numbers(two)
        await read_slowly(two, numbers[20:])
        files = two.parts._scans._files
        assert len(files._unread) == 8
        assert files._chunk_bytes == len(content(0)) * sum(number % 4 == 0 for number in numbers[:8])
        await read_slowly(two, numbers[:20])
        assert two.data_path.counters["scanned_used"] > 8, "the scan goes on"
