"""Chunks that wait together are stored in rounds, and end as each would have by itself."""

import errno
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.errors import PeerUnreachable, TargetFull
from shoalfs.base.limits import MIB
from shoalfs.fs.chunks.chunk_writer import Write
from shoalfs.fs.chunks.store_queue import ROUND_CHUNKS_MAX, StoreQueue
from shoalfs.mds.messages import Op
from unit.fs.world import World, new_file, noise

pytestmark = pytest.mark.usefixtures("autojump_clock")
CONTENTS = [noise(1_024, seed) * 1_024 for seed in range(10)]


async def store(world, contents, within_s=600):
    writer, results = world.mount().writer, {}
    queue, inode = StoreQueue(writer, 0), world.service.create(chunk_bytes=MIB)
    for at, data in enumerate(contents):
        queue.add(Write(inode, at * MIB, [memoryview(data)]), len(data), lambda one, at=at: results.update({at: one}))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.run)
        with trio.move_on_after(within_s):
            await queue.wait_for(1 << 40)
        nursery.cancel_scope.cancel()
    assert not queue._in_rounds
    assert not any(load.is_busy for load in writer._loads.values())
    return [results[at] for at in range(len(contents))]


def has_copies(world, results, contents, count):
    found = [[world.servers.chunks[target][stored.chunk] for target in stored.holders] for stored in results]
    return found == [[data] * count for data in contents]


async def test_chunks_for_the_same_target_share_a_request():
    world, contents = World(targets=2), [*CONTENTS, b"small", CONTENTS[0]]
    assert has_copies(world, await store(world, contents), contents, 2)
    assert sorted(len(sizes) for _, sizes in world.servers.batches) == [2, 2, ROUND_CHUNKS_MAX, ROUND_CHUNKS_MAX]


async def test_the_chunks_of_a_round_spread_over_the_servers():
    world = World(targets=4)
    assert has_copies(world, await store(world, CONTENTS[:8]), CONTENTS[:8], 2)
    assert all(3 <= len(held) <= 5 for held in world.servers.chunks.values())


@pytest.mark.parametrize(("error", "min_ack"), [(PeerUnreachable, 2), (TargetFull, 1)])
async def test_another_group_takes_what_a_target_refuses(error, min_ack):
    world = World(replicas=2, min_ack=min_ack)
    world.servers.on_put = lambda target, chunk: error() if target == world.servers.batches[0][0] else None
    assert has_copies(world, await store(world, CONTENTS), CONTENTS, 2)


async def test_min_ack_receipts_are_enough():
    world = World(targets=3, replicas=3, min_ack=2)
    world.servers.on_put = lambda target, chunk: PeerUnreachable() if target == 1 else None
    assert has_copies(world, await store(world, CONTENTS), CONTENTS, 2)


async def test_each_chunk_gets_the_error_of_a_full_pool():
    world = World(targets=2)
    world.servers.on_put = lambda target, chunk: TargetFull()
    assert {result.errno for result in await store(world, CONTENTS)} == {errno.ENOSPC}


async def test_each_chunk_gets_an_internal_error():
    world = World(targets=2)
    world.servers.on_put = lambda target, chunk: 1 / 0
    assert all(isinstance(result, Exception) for result in await store(world, [*CONTENTS, b"small"]))


@pytest.mark.long
async def test_each_chunk_learns_that_the_queue_was_cancelled():
    world = World(targets=2)
    world.servers.gate = trio.Event()
    assert await store(world, [b"small", *CONTENTS * 4], within_s=1) == [None] * 41


@pytest.mark.long
async def test_a_server_that_gets_every_chunk_gets_more_only_when_it_has_answered():
    world = World(targets=1, replicas=1, min_ack=1)
    world.servers.gate = trio.Event()
    await store(world, [bytes(4 * MIB)] * 24, within_s=1)
    assert [sum(sizes) for _, sizes in world.servers.batches] == [8 * MIB]


@pytest.mark.long
@pytest.mark.parametrize(
    ("waiting", "held_back", "mib", "begun"), [(47, 0, 99, 40), (100, 0, 99, 72), (100, 1, 99, 24), (100, 0, 30, 32)]
)
async def test_a_large_machine_begins_more_rounds_if_they_are_whole(waiting, held_back, mib, begun):
    async def store_round(writes):
        rounds.append(len(writes))
        await trio.sleep_forever()

    rounds, inode = [], World().service.create(chunk_bytes=MIB)
    queue = StoreQueue(SimpleNamespace(puts_max=64, held_back=held_back, store_round=store_round), mib * MIB)
    for at in range(waiting):
        queue.add(Write(inode, at * MIB, []), MIB, lambda _: None)
    with trio.move_on_after(1):
        await queue.run()
    assert sum(rounds) == begun


@pytest.mark.long
async def test_streams_are_committed_together_and_as_far_as_they_are_stored():
    world, commits = World(targets=2), []
    world.service.before = lambda op, request: commits.append(request) if op is Op.COMMIT_EXTENTS else None
    async with world.running(dirty_bytes=16 * MIB) as mount:
        files = [await new_file(world, mount, chunk_bytes=MIB) for _ in range(2)]
        for at, data in enumerate(CONTENTS * 2):
            for file in files:
                await file.write(at * MIB, data)
        assert 0 < len(commits) <= 8
        assert not await mount.flush_all(durable=True)
    assert all(world.service.read_back(file.ino) == b"".join(CONTENTS * 2) for file in files)


async def test_the_first_flush_stores_the_rest_beside_what_is_on_its_way():
    world = World(targets=2)
    world.servers.gate = trio.Event()
    async with world.running() as mount, trio.open_nursery() as nursery:
        file = await new_file(world, mount, chunk_bytes=MIB)
        await file.write(0, CONTENTS[0] + CONTENTS[1][:-1])
        await trio.sleep(0.1)
        nursery.start_soon(partial(file.flush, durable=False))
        await trio.sleep(0.1)
        assert len(file._committer._in_flight) == 2
        world.servers.gate.set()
