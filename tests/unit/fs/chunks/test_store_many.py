"""Small chunks are stored in batches, and end as each would have by itself."""

import errno

import pytest
import trio

from shoalfs.base.errors import ChunkConflict, PeerUnreachable, TargetFull
from shoalfs.base.limits import KIB
from shoalfs.fs.chunks.chunk_writer import Write
from unit.fs.world import World, noise

pytestmark = pytest.mark.usefixtures("autojump_clock")
SMALL = [bytes([number]) * 1000 for number in range(10)]


async def store(world, contents, **options):
    writes = [Write(world.service.create(), 0, [memoryview(data)]) for data in contents]
    return await world.mount(**options).writer.store_many(writes)


def copies(world, results):
    return [[world.servers.chunks[target][stored.chunk] for target in stored.holders] for stored in results]


async def test_batches_keep_to_the_limits_of_a_request():
    world, contents = World(targets=2), [noise(513 * KIB), *[noise(512 * KIB)] * 23, *SMALL * 30]
    results = await store(world, contents)
    assert copies(world, results) == [[data] * 2 for data in contents]
    assert all(stored.is_durable for stored in results)
    assert sorted(len(sizes) for _, sizes in world.servers.batches) == [22, 22, 45, 45, 256, 256]


@pytest.mark.parametrize(("error", "min_ack"), [(PeerUnreachable, 2), (TargetFull, 1)])
async def test_another_group_takes_what_a_target_refuses(error, min_ack):
    world = World(replicas=2, min_ack=min_ack)
    world.servers.on_put = lambda target, chunk: error() if target == world.servers.batches[0][0] else None
    assert copies(world, await store(world, SMALL)) == [[data] * 2 for data in SMALL]


@pytest.mark.long
async def test_a_batch_is_not_sent_again_to_a_target_that_has_stored_it():
    world, back = World(targets=2, replicas=2, min_ack=2), trio.current_time() + 1
    world.servers.on_put = lambda target, _: PeerUnreachable() if target == 2 and trio.current_time() < back else None
    assert copies(world, await store(world, SMALL)) == [[data] * 2 for data in SMALL]
    assert len(world.servers.chunks[1]) == sum(put[0] == 1 for put in world.servers.puts) == len(SMALL)


async def test_parts_for_idle_servers_grow_with_what_was_stored():
    world = World()
    writer, writes = world.mount().writer, [Write(world.service.create(), 0, [memoryview(bytes(128 * KIB))])] * 8
    for _ in range(20):
        await writer.store_many(writes)
    counts = [len(sizes) for _, sizes in world.servers.batches]
    assert (counts[:4], counts[-4:]) == ([4] * 4, [8] * 4)


async def test_only_the_failed_part_of_a_batch_is_sent_again():
    world, contents = World(), [noise(256 * KIB, seed) for seed in range(8)]
    world.servers.on_put = lambda target, chunk: PeerUnreachable() if target == 1 else None
    assert copies(world, await store(world, contents)) == [[data] * 2 for data in contents]
    assert len(world.servers.puts) == 2 * (8 + 4)


async def test_min_ack_receipts_are_enough():
    world = World(targets=3, replicas=3, min_ack=2)
    world.servers.on_put = lambda target, chunk: PeerUnreachable() if target == 1 else None
    assert copies(world, await store(world, SMALL)) == [[data] * 2 for data in SMALL]
    assert len(world.servers.puts) == 3 * len(SMALL)


async def test_only_the_refused_chunk_is_sent_again():
    world = World(replicas=2, min_ack=2)
    world.servers.on_put = lambda target, chunk: ChunkConflict() if len(world.servers.puts) == 3 else None
    assert copies(world, await store(world, SMALL)) == [[data] * 2 for data in SMALL]
    assert len(world.servers.puts) == 2 * (len(SMALL) + 1)


async def test_each_gets_the_error_of_a_full_pool():
    world = World()
    world.servers.on_put = lambda target, chunk: TargetFull()
    assert [error.errno for error in await store(world, SMALL)] == [errno.ENOSPC] * len(SMALL)


async def test_fragments_and_chains_are_kept():
    assert all(stored.fragments for stored in await store(World(replicas=3, min_ack=3, data=2), SMALL))
    await store(world := World(replicas=2), SMALL, replication="chain")
    assert len(world.servers.chains) == len(SMALL)
