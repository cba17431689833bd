"""Shared files over real services: writers of different bytes do not commit each write, and readers see all."""

import os
import random
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.fs.pending.ownership import range_leases
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_directory_leases import changes
from unit.fs.pending.test_write_leases import counted

FIRST = bytes(40_000)  # more than fits into an inode
RECORD = 1_000


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=8_000, is_ordered=False) as running:
        yield running


@asynccontextmanager
async def writers(cluster, count=2):
    """Mounts with a handle each on one file, which is shared."""
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.client()) for _ in range(count)]
        await leased(*clients)
        await clients[0].write_file(b"f", FIRST)
        handles = [(client, (await client.open(b"f", os.O_RDWR))[0]) for client in clients]
        for _ in range(2):
            for at, (client, number) in enumerate(handles):
                await client.vfs.files.write(number, at, b"\0")
        yield handles


def record(number):
    return b"%04d" % number * (RECORD // 4)


@pytest.mark.parametrize(("layout", "requests_max"), [("parts", 10), ("interleaved", 12)])
async def test_writers_of_different_bytes_commit_once(cluster, layout, requests_max):
    async with writers(cluster) as handles:
        sent = [counted(client) for client, _ in handles]
        for step in range(100):
            for rank, (client, number) in enumerate(handles):
                at = 100 * rank + step if layout == "parts" else 2 * step + rank
                for start, end in ((0, 7 + step), (7 + step, RECORD)):  # as the kernel splits an unaligned write
                    await client.vfs.files.write(number, len(FIRST) + at * RECORD + start, record(at)[start:end])
        for each in sent:
            assert len(changes(each)) <= 1
            assert each.count("mds.lease_write") <= requests_max
        for client, number in handles:
            assert await client.vfs.files.read(number, 0, 1 << 20) == FIRST + b"".join(map(record, range(200)))


async def test_ranges_at_a_stride_end_before_the_bytes_of_another_writer(cluster):
    async with writers(cluster) as ((one, first), (two, second)):
        await two.vfs.files.write(second, 1_602, b"older")
        for at in range(1_000, 2_000, 100):
            await one.vfs.files.write(first, at, b"newer")
        await two.vfs.files.write(second, 2_002, b"later")
        await one.close(first)
        await two.close(second)
        data = await one.read_file(b"f")
        assert (data[1_600:1_607], data[2_000:2_007]) == (b"newerer", b"\0\0later")


async def test_writers_that_begin_together_get_ranges(cluster):
    async with cluster.client() as one, cluster.client() as two, cluster.client() as slow:
        await leased(one, two, slow)
        await one.write_file(b"f", FIRST)
        await one.releases.send_all()
        handles = [(client, (await client.open(b"f", os.O_RDONLY))[0]) for client in (slow, one, two)]
        handles = [(client, (await client.open(b"f", os.O_RDWR))[0]) for client, _ in handles[1:]]
        sent = [counted(client) for client, _ in handles]

        async def until_both_have_asked(inodes):
            while not all("mds.lease_write" in each for each in sent):
                await trio.sleep(0.01)
            await trio.sleep(0.1)

        slow.kernel.wait_for_recalled_pages = until_both_have_asked
        async with trio.open_nursery() as nursery:
            for at, (client, number) in enumerate(handles):
                nursery.start_soon(client.vfs.files.write, number, 100 * at, b"data")
        assert any(client.pending.ranges.reported() for client, _ in handles)


async def test_the_later_write_of_the_same_bytes_wins(cluster):
    async with writers(cluster) as ((one, first), (two, second)):
        await one.vfs.files.write(first, 100, b"older")
        await two.vfs.files.write(second, 102, b"newer")
        await two.close(second)
        await one.close(first)
        assert (await one.read_file(b"f"))[100:107] == b"olnewer"


@pytest.mark.long
async def test_ranges_outlast_a_restart_of_the_leader(cluster):
    async with writers(cluster) as ((one, first), (two, second)):
        await one.vfs.files.write(first, 100, b"older")
        await two.vfs.files.write(second, 200, b"other")
        assert one.data_path.dirty_bytes
        await cluster.stop_mds()
        await cluster.start_mds()
        await trio.sleep(0.2)
        await two.vfs.files.write(second, 102, b"newer")
        data = bytes(await one.vfs.files.read(first, 100, 105))
        assert (data[:7], data[100:]) == (b"olnewer", b"other")


async def test_mounts_that_truncate_or_sync_at_once_do_not_wait_for_each_other(cluster):
    async with writers(cluster) as handles:
        ino = handles[0][0].handles.file(handles[0][1]).file.ino
        synced = [(await client.open(b"f", os.O_RDWR | os.O_SYNC))[0] for client, _ in handles]

        async def truncate(rank):
            await handles[rank][0].vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=90_000))

        async def write_into_the_other(rank):
            await handles[rank][0].vfs.files.write(synced[rank], 1_000 * (2 - rank), b"synced")

        for call in (truncate, write_into_the_other):
            for rank, (client, number) in enumerate(handles):
                await client.vfs.files.write(number, 1_000 * (1 + rank), b"leased and longer")
            with trio.fail_after(1.5):  # a recall gives up after 1.6 s
                async with trio.open_nursery() as nursery:
                    for rank in range(2):
                        nursery.start_soon(call, rank)
        data = await handles[0][0].read_file(b"f")
        assert (len(data), data[1_000:1_017], data[2_000:2_017]) == (90_000, *[b"synced and longer"] * 2)


@pytest.mark.long
async def test_random_calls_of_three_mounts_give_one_file(cluster, monkeypatch):
    monkeypatch.setattr(range_leases, "RANGES_PER_SESSION_MAX", 5)
    chance = random.Random(46)
    async with writers(cluster, 3) as handles:
        ino, expected = handles[0][0].handles.file(handles[0][1]).file.ino, bytearray(FIRST)
        for _ in range(300):
            (client, number), draw, at = chance.choice(handles), chance.random(), chance.randrange(60_000)
            if draw < 0.9:
                data = chance.randbytes(chance.randint(1, 2_000))
                await client.vfs.files.write(number, at, data)
                expected.extend(bytes(max(0, at - len(expected))))
                expected[at : at + len(data)] = data
            elif draw < 0.93:
                size = chance.choice((0, at))
                await client.vfs.attributes.setattr(m.SetAttr(ROOT, ino, size_bytes=size))
                expected = expected[:size].ljust(size, b"\0")
            else:
                assert await client.vfs.files.read(number, 0, 1 << 20) == expected
        assert await handles[0][0].read_file(b"f") == expected


@pytest.mark.parametrize("has_new_leader", [False, True], ids=["same leader", "new leader"])
async def test_fsync_with_own_writes_covers_those_of_another_writer(cluster, has_new_leader):
    async with writers(cluster) as ((one, first), (two, second)):
        for step in range(20):
            await two.vfs.files.write(second, (100 + step) * RECORD, record(step))
            await one.vfs.files.write(first, (50 + step) * RECORD, record(step))
        assert one.data_path.dirty_bytes
        assert two.data_path.dirty_bytes
        if has_new_leader:
            await cluster.stop_mds()
            await cluster.start_mds()
        await one.vfs.files.fsync(first)
        assert not two.data_path.dirty_bytes
