"""Reads from an object store: large, side by side, within a limit of time, and in nobody's way."""

import errno
from collections import Counter

import pytest
import trio
from msgspec.structs import replace

from shoalfs.base.errors import ChunkCorrupt, PeerUnreachable, PosixError, TargetDown
from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.fs.chunks.cold_reads import COLD_TIMEOUT_S
from shoalfs.mds.messages import OBJECT_STORE, TargetState
from unit.fs.chunks.test_chunk_reader import stored
from unit.fs.world import CHUNK, World


def change_first_target(world: World, **fields) -> None:
    map_ = world.service.map
    targets = (replace(map_.targets[0], **fields), *map_.targets[1:])
    world.service.map = replace(map_, epoch=map_.epoch + 1, targets=targets)


def cold_world(targets: int = 1) -> World:
    world = World(targets=targets, replicas=1, min_ack=1)
    change_first_target(world, media=OBJECT_STORE)
    return world


async def scan(file, data: bytes) -> None:
    for at in range(0, len(data), MIB):
        assert bytes(await file.read(at, MIB)) == data[at : at + MIB]


@pytest.mark.long
async def test_a_scan_fetches_whole_chunks_side_by_side(autojump_clock):
    world = cold_world()
    async with world.running() as mount:
        await scan(*await stored(world, mount, 64 * MIB, chunk_bytes=4 * MIB))
    assert sum(get[3] for get in world.servers.gets) == 64 * MIB
    assert len(world.servers.gets) <= 16 + 4, "a request for each chunk; the first may come in parts"
    assert world.servers.getting_max > 8


@pytest.mark.long
async def test_a_long_scan_asks_for_neighbours_at_once_so_that_they_can_be_joined(autojump_clock):
    world, asked = cold_world(), Counter()
    async with world.running(cache_bytes=128 * MIB) as mount:
        file, data = await stored(world, mount, 100 * MIB, chunk_bytes=4 * MIB)
        get = world.servers.get

        async def note(target, **wanted):
            asked[at] += 1
            return await get(target, **wanted)

        world.servers.get = note
        for at in range(0, len(data), MIB):
            assert bytes(await file.read(at, MIB)) == data[at : at + MIB]
            await trio.sleep(0.1)
    assert min(list(asked.values())[:-1]) >= 4, asked
    assert sum(get[3] for get in world.servers.gets) == len(data)


async def test_a_look_at_the_header_is_one_small_request(autojump_clock):
    world = cold_world()
    async with world.running() as mount:
        file, _ = await stored(world, mount, 4 * MIB)
        await file.read(0, 16_384)
        await trio.sleep(1)
    assert [get[3] for get in world.servers.gets] == [BLOCK_BYTES]


@pytest.mark.long
async def test_many_scans_do_not_evict_what_the_others_have_read_ahead(autojump_clock):
    world = cold_world()
    async with world.running(cache_bytes=48 * MIB) as mount:
        files = [await stored(world, mount, 32 * MIB, chunk_bytes=4 * MIB) for _ in range(4)]
        for at in range(0, 32 * MIB, MIB):
            for file, _ in files:
                await file.read(at, MIB)
                await trio.sleep(0.01)
    assert sum(get[3] for get in world.servers.gets) <= 1.2 * 4 * 32 * MIB


async def test_a_read_waits_for_the_server_that_takes_over(autojump_clock):
    world = cold_world()
    file, data = await stored(world, world.mount(), MIB)
    change_first_target(world, state=TargetState.DOWN)
    back = trio.current_time() + 45
    world.servers.on_get = lambda *_: PeerUnreachable("killed") if trio.current_time() < back else None
    await scan(file, data)


async def test_reads_fail_after_the_limit_then_at_once_and_recover(autojump_clock, caplog):
    world = cold_world()
    file, data = await stored(world, world.mount(), 3 * MIB)
    world.servers.on_get = lambda *_: TargetDown("it answers 503 SlowDown")
    began = trio.current_time()
    for at in range(3):
        with pytest.raises(PosixError) as failed:
            await file.read(at * MIB, 1)
        assert failed.value.errno == errno.EIO
        assert trio.current_time() - began == pytest.approx(COLD_TIMEOUT_S, abs=1)
    assert "503 SlowDown" in caplog.text
    world.servers.on_get = lambda *_: None
    await trio.sleep(2)
    await scan(file, data)


async def test_damage_is_not_waited_for(autojump_clock):
    world = cold_world()
    file, _ = await stored(world, world.mount(), MIB)
    world.servers.on_get = lambda *_: ChunkCorrupt("the store has no such object")
    with trio.fail_after(1), pytest.raises(PosixError, match="no such object"):
        await file.read(0, 1)


@pytest.mark.long
async def test_a_store_that_hangs_holds_up_no_read_from_a_disk(autojump_clock):
    world = cold_world(targets=2)
    file, _ = await stored(world, world.mount(), 200 * CHUNK, chunk_bytes=CHUNK)
    get, ended = world.servers.get, []

    async def hang(target, **wanted):
        if target.media == OBJECT_STORE:
            await trio.sleep_forever()
        return await get(target, **wanted)

    async def read(at: int) -> None:
        try:
            await file.read(at * CHUNK, 1)
        except PosixError:
            ended.append(("failed", round(trio.current_time() - began)))
        else:
            ended.append(("read", round(trio.current_time() - began)))

    world.servers.get, began = hang, trio.current_time()
    async with trio.open_nursery() as nursery:
        for at in range(200):
            nursery.start_soon(read, at)
    cold, hot = map(len, world.servers.chunks.values())
    assert min(cold, hot) >= 98
    assert ended == [("read", 0)] * hot + [("failed", COLD_TIMEOUT_S)] * cold


async def test_reads_wait_for_as_long_as_the_store_answers_others(autojump_clock):
    world = cold_world()
    file, _ = await stored(world, world.mount(), 20 * CHUNK, chunk_bytes=CHUNK)
    get, link = world.servers.get, trio.Lock()

    async def slowly(target, **wanted):
        async with link:
            await trio.sleep(10)
        return await get(target, **wanted)

    world.servers.get, began = slowly, trio.current_time()
    async with trio.open_nursery() as nursery:
        for at in range(20):
            nursery.start_soon(file.read, at * CHUNK, 1)
    assert trio.current_time() - began > 3 * COLD_TIMEOUT_S
