"""When the chunks of a file grow, over a cluster in memory whose default chunk has 4 KiB."""

from collections import Counter

import pytest
import trio
from msgspec.structs import replace

from shoalfs.base.limits import MIB
from shoalfs.fs.chunks.chunk_sizes import grown_bytes, turn_of
from shoalfs.fs.data import chunk_growth
from shoalfs.mds import messages as m
from unit.fs.world import World, new_file, noise

CHUNK = 4096
DATA = noise(192 * CHUNK)
GROWN = [1] * 32 + [2] * 16 + [4] * 16 + [8] * 8


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    monkeypatch.setattr(chunk_growth, "CHUNK_BYTES_DEFAULT", CHUNK)
    monkeypatch.setattr(chunk_growth, "FAST_BYTES_PER_S", 6 * CHUNK)
    monkeypatch.setattr(chunk_growth, "_ROUND_S", 4.0)
    monkeypatch.setattr("shoalfs.fs.data.dirty_ranges.BLOCK_BYTES", CHUNK)


async def write(file, start=0, end=192 * CHUNK, pause_s=0.001):
    for at in range(start, end, CHUNK):
        await file.write(at, DATA[at : min(end, at + CHUNK)])
        await trio.sleep(pause_s)
    await file.flush(durable=False)


def sizes(world, file):
    return [one.chunk_bytes / CHUNK for one in world.service.files[file.ino].extents]


@pytest.mark.parametrize("case", ["new", "with its size set first", "erasure coded"])
async def test_the_chunks_of_a_stream_double_and_use_all_targets_equally(case, monkeypatch, autojump_clock):
    async def at_once(function, *arguments):  # the clock would jump ahead of a thread that encodes
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    world = World(targets=4, replicas=4, min_ack=3, data=2) if case == "erasure coded" else World()
    async with world.running() as mount:
        file = await new_file(world, mount, chunk_bytes=CHUNK)
        if case == "with its size set first":
            await file.setattr(m.SetAttr(m.ROOT_CREDENTIALS, file.ino, size_bytes=len(DATA)))
        await write(file)
        assert sizes(world, file) == GROWN
        assert await file.read(0, len(DATA)) == DATA
    counts = [*map(len, world.servers.durable.values())]
    assert max(counts) - min(counts) <= 2


@pytest.mark.parametrize(
    "why",
    ["slow", "memory", "small disks", "small share", "layout", "no name", "overwrite", "fsync", "2+1"],
)
async def test_chunks_stay_small(why, monkeypatch, autojump_clock):
    world = World(replicas=3, min_ack=3, data=2) if why == "2+1" else World()
    async with world.running(dirty_bytes=48 * CHUNK if why == "memory" else 256 * MIB) as mount:
        world.clients[0].room = m.Room(sharers=10**6 * (why == "small share"))
        if why == "small disks":
            monkeypatch.setattr(chunk_growth, "reserve_bytes", lambda _: 15 * CHUNK)
        if why == "layout":
            monkeypatch.setattr(chunk_growth, "CHUNK_BYTES_DEFAULT", 2 * CHUNK)
        inode = world.service.create(chunk_bytes=CHUNK)
        world.service.files[inode.ino].inode = replace(inode, linkable=why == "no name")
        file = await world.opened(mount, inode.ino)
        if why == "overwrite":
            await write(file)
        for at in range(0, len(DATA), 24 * CHUNK):
            await write(file, at, at + 24 * CHUNK - (why == "fsync"), 0.2 if why == "slow" else 0.001)
            if why == "fsync":
                await file.write(file.size_bytes, b"x")
                await file.flush(durable=True)
        assert max(sizes(world, file)) == 1


@pytest.mark.parametrize(("cut", "following"), [(3, [3, 8]), (3.5, [3.5, 0.5, 8])])
async def test_a_stream_goes_on_after_a_commit_with_large_chunks_at_whole_blocks(cut, following, autojump_clock):
    world = World()
    async with world.running() as mount:
        file = await new_file(world, mount, chunk_bytes=CHUNK)
        await write(file, 0, int((128 + cut) * CHUNK))
        await write(file, file.size_bytes)
        assert sizes(world, file)[64:][: len(following)] == following
        assert world.service.read_back(file.ino) == DATA


async def test_write_back_keeps_streams_within_a_reservation_below_the_budget(monkeypatch, autojump_clock):
    monkeypatch.setattr("shoalfs.fs.data.dirty_throttle.LIMIT_BYTES_MIN", 4 * CHUNK)
    monkeypatch.setattr("shoalfs.fs.data.pool_share.PoolShare.size_bytes", lambda *_: 128 * CHUNK)
    world = World()
    async with world.running() as mount:
        mount.budget.charge(MIB)
        mount.budget.charge(-MIB)  # its rate allows the whole file
        world.clients[0].room = m.Room(sharers=1)
        file = await new_file(world, mount, chunk_bytes=CHUNK)
        for at in range(0, len(DATA), CHUNK):
            await file.wait_room()
            assert mount.reservation.room_bytes(file.committed_inode) >= CHUNK
            await file.write(at, DATA[at : at + CHUNK])
            await trio.sleep(0.001)
        await file.flush(durable=False)
        assert max(sizes(world, file)) == 8
        assert mount.budget.limit_bytes > 128 * CHUNK


@pytest.mark.long
async def test_many_streams_share_the_memory_without_cutting_their_chunks(autojump_clock):
    world = World()
    async with world.running(dirty_bytes=256 * CHUNK) as mount:
        files = [await new_file(world, mount, chunk_bytes=CHUNK) for _ in range(17)]
        async with trio.open_nursery() as nursery:
            for file in files:
                nursery.start_soon(write, file, 0, 144 * CHUNK)
        assert all(Counter(sizes(world, file)) == {1: 32, 2: 16, 4: 20} for file in files)


def test_growing_chunks_take_consecutive_turns():
    offset = 0
    for turn in range(200):
        size = grown_bytes(4 * MIB, offset, 1 << 40)
        assert turn_of(4 * MIB, offset, size) == turn
        offset += size
    assert size == 32 * MIB
