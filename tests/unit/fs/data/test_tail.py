"""Small appends travel in their commits: which do, that every reader gets them, and that they end up in chunks."""

import errno
import os
from contextlib import asynccontextmanager

import pytest
import trio

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from harness.s3.s3_gateway import gateway
from shoalfs.base.errors import PosixError
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data.extent_map import ExtentMap, Hole
from shoalfs.fs.data.extent_mover import Control
from shoalfs.fs.data.merging import merge_queue, tail
from shoalfs.mds import messages as m
from unit.fs.world import noise

HEAD = noise(30_000)
LINES = [noise(1_000, seed) for seed in range(1, 4)]


@pytest.mark.parametrize(
    ("replicas", "min_ack", "data", "voters_min"),
    [(1, 1, 1, 1), (2, 1, 1, 2), (2, 2, 1, 2), (3, 2, 1, 3), (3, 3, 1, 4), (6, 5, 4, 3), (6, 6, 4, 4), (11, 9, 8, 4)],
)
def test_metadata_nodes_must_survive_as_many_losses_as_the_pool(replicas, min_ack, data, voters_min):
    pool = m.Pool(1, "pool", replicas, min_ack, data)
    assert [voters for voters in range(6) if tail.is_as_durable(voters, pool)] == list(range(voters_min, 6))


def test_runs_are_neighbours_that_one_merge_takes():
    small = [tail.inline_extent(at, b"x") for at in range(300)]
    large = [tail.inline_extent(1_000 + at * 60_000, bytes(60_000)) for at in range(20)]
    assert [len(run) for run in tail.runs([*small, Hole(300, 1_000), *large])] == [256, 44, 17, 3]


def test_a_piece_that_is_written_again_during_a_merge_stays_in_the_tail():
    pieces = tail.Tail()
    pieces.add(tail.inline_extent(5, b"old"))
    merged = pieces.within(0, 100)
    pieces.add(tail.inline_extent(5, b"new"))
    pieces.remove(merged)
    assert pieces.bounds == (5, 8)


def test_the_memory_of_inline_extents_is_counted_while_they_are_known():
    changes = []
    known = ExtentMap(changes.append)
    known.overlay(tail.inline_extent(0, bytes(100)))
    known.overlay(tail.inline_extent(90, bytes(20)))
    known.overlay(m.Extent(0, 30, 1 << 48 | 1, 0, 30, bytes(16)))
    known.truncate(105)
    assert sum(changes) == 75
    known.forget()
    assert sum(changes) == 0


class Log:
    """A file that has left its inode, open on a mount."""

    def __init__(self, client, ino, number):
        self.client, self.ino, self.number, self.content = client, ino, number, HEAD

    async def add(self, data, offset=None):
        offset = len(self.content) if offset is None else offset
        await self.client.vfs.files.write(self.number, offset, data)
        await self.client.vfs.files.fsync(self.number)
        self.content = self.content[:offset].ljust(offset, b"\0") + data + self.content[offset + len(data) :]

    async def inlined(self):
        page = (await self.client.session.read(m.GET_EXTENTS, m.GetExtents(self.ino, 0, 1 << 40))).body
        return [extent.data for extent in page.extents if extent.is_inline]

    async def until_merged(self):
        with trio.fail_after(60):
            while await self.inlined():
                await trio.sleep(0.02)


async def make_log(client, name=b"log", flags=os.O_RDWR | os.O_APPEND):
    with trio.fail_after(60):
        while not client.session.voters:
            await trio.sleep(0.01)
    ino = await client.write_file(name, HEAD)
    return Log(client, ino, (await client.open(name, flags))[0])


@pytest.fixture(autouse=True)
def tails_stay(monkeypatch):
    monkeypatch.setattr(merge_queue, "TAIL_S", 3_600)
    monkeypatch.setattr("shoalfs.mds.space.candidates.REST_MS", 3_600_000)


@asynccontextmanager
async def logging(path, replicas=1, **options):
    async with (
        world(path, chunkservers=replicas, replicas=replicas, is_ordered=False) as cluster,
        cluster.client() as client,
    ):
        yield cluster, await make_log(client, **options)


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND, os.O_RDWR | os.O_APPEND | os.O_SYNC])
async def test_a_synced_append_is_one_command_and_survives_without_its_mount(tmp_path, monkeypatch, flags):
    async with logging(tmp_path, flags=flags) as (cluster, log):
        await log.add(LINES[0])
        sent, change = [], log.client.session.change
        monkeypatch.setattr(log.client.session, "change", lambda op, *rest: sent.append(op) or change(op, *rest))
        monkeypatch.delattr(ChunkWriter, "store")
        monkeypatch.delattr(ChunkWriter, "sync")
        await log.add(LINES[1])
        assert sent == [m.Op.COMMIT_EXTENTS]
        assert await log.inlined() == LINES[:2]
        await cluster.stop_mds()
        await cluster.start_mds()
        async with cluster.client() as other:
            assert await other.read_file(b"log") == log.content


async def test_one_metadata_node_takes_nothing_of_a_pool_with_two_copies(tmp_path):
    async with logging(tmp_path, replicas=2) as (_, log):
        await log.add(LINES[0])
        assert await log.inlined() == []


async def test_only_small_writes_that_continue_the_file_are_taken(tmp_path):
    async with logging(tmp_path, flags=os.O_RDWR) as (_, log):
        await log.add(noise(21_000))
        await log.add(LINES[0], 100)
        await log.add(LINES[0], len(log.content) + 1)
        await log.add(LINES[1], len(log.content) - 10)
        assert await log.inlined() == [LINES[1]]
        assert await log.client.read_file(b"log") == log.content


@pytest.mark.parametrize("is_all_inline", [False, True])
async def test_the_python_client_reads_and_copies_them(tmp_path, is_all_inline):
    async with logging(tmp_path) as (cluster, log):
        if is_all_inline:
            await log.client.vfs.attributes.setattr(m.SetAttr(m.ROOT_CREDENTIALS, log.ino, size_bytes=0))
            log.content = b""
        await log.add(LINES[0])
        async with connected(cluster) as python:
            for _ in range(2):  # the second time from what it has kept
                assert await python.read_many(["log"]) == [log.content]
                assert await python.prefetch(["log"]) == len(log.content)
            assert await python.read_ranges([("log", -700, -5)]) == [log.content[-700:-5]]
            await python.copy_file("log", "copy")
        assert await log.client.read_file(b"copy") == log.content
        assert await log.inlined() == LINES[:1]


async def test_the_gateway_serves_them(tmp_path):
    async with logging(tmp_path) as (cluster, log), gateway(cluster) as served:
        await log.add(LINES[0])
        s3 = await served.client(await served.keys.create("root"))
        await s3.create_bucket(Bucket="logs")
        await served.files.link("log", "logs/log")
        for wanted, expected in (("bytes=0-", log.content), ("bytes=-900", log.content[-900:])):
            body = (await s3.get_object(Bucket="logs", Key="log", Range=wanted))["Body"]
            assert await trio.to_thread.run_sync(body.read) == expected


async def test_a_move_to_a_pool_takes_them_along(tmp_path):
    async with logging(tmp_path) as (cluster, log), cluster.client() as other:
        await log.add(LINES[0])
        inode, mover = await other.metadata.getattr(log.ino), other.data_path.mover()
        assert await mover.places(inode) == {0: 1_000, 1: len(HEAD)}
        assert await mover.move([inode], inode.pool, Control()) == [1_000]
        assert await log.inlined() == []
        await log.add(LINES[1])
        assert await other.read_file(b"log") == log.content


async def test_a_tail_is_merged_when_it_has_grown(tmp_path, monkeypatch):
    monkeypatch.setattr(tail, "TAIL_BYTES", len(HEAD) + 2_500)
    async with logging(tmp_path) as (cluster, log):
        for line in LINES:
            await log.add(line)
        await log.until_merged()
        async with cluster.client() as other:
            assert await other.read_file(b"log") == log.content


async def test_a_tail_is_merged_after_a_while_also_of_a_closed_file(tmp_path, monkeypatch):
    monkeypatch.setattr(merge_queue, "TAIL_S", 0.05)
    async with logging(tmp_path) as (_, log):
        await log.add(LINES[0])
        await log.client.close(log.number)
        await log.until_merged()
        assert await log.client.read_file(b"log") == log.content


@pytest.mark.long
async def test_a_tail_that_cannot_be_merged_ends_and_the_writer_gets_the_error(tmp_path, monkeypatch):
    async def full(*arguments, **options):
        raise PosixError(errno.ENOSPC)

    monkeypatch.setattr(tail, "TAIL_BYTES_MAX", 2_000)
    async with logging(tmp_path) as (_, log):
        monkeypatch.setattr(ChunkWriter, "store", full)
        await log.add(LINES[0])
        await log.add(LINES[1])
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.ENOSPC):
            await log.add(LINES[2])
        assert await log.inlined() == LINES[:2]


async def test_only_so_many_files_have_a_tail(tmp_path, monkeypatch):
    monkeypatch.setattr(merge_queue, "TAILS_MAX", 1)
    async with logging(tmp_path) as (_, log):
        second = await make_log(log.client, b"second")
        await log.add(LINES[0])
        await second.add(LINES[1])
        assert (await log.inlined(), await second.inlined()) == (LINES[:1], [])
