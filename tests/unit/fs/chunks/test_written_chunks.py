"""The read cache of a mount keeps the small files that it has written, within bounds."""

import pytest

from shoalfs.base.limits import KIB, MIB
from unit.fs.world import World, new_file, noise

SIZE = 100 * KIB
CACHE = 16 * SIZE


def mount_of(world, **options):
    return world.mount(has_page_cache=True, **options)


async def written(world, mount, data, piece_bytes=MIB):
    file = await new_file(world, mount, chunk_bytes=4 * MIB)
    for start in range(0, len(data), piece_bytes):
        await file.write(start, data[start : start + piece_bytes])
    await file.flush(durable=False)
    return file


async def gets_for(world, file, data):
    before = len(world.servers.gets)
    assert await file.read(0, len(data)) == data
    return len(world.servers.gets) - before


@pytest.mark.parametrize("pool", [{}, {"replicas": 3, "min_ack": 3, "data": 2}], ids=["copies", "fragments"])
@pytest.mark.parametrize("piece_bytes", [MIB, 70_000, 1_000])
async def test_small_file_is_read_from_memory_until_the_kernel_has_it(pool, piece_bytes):
    world, data = World(**pool), noise(SIZE + 1)
    file = await written(world, mount_of(world), data, piece_bytes)
    assert await gets_for(world, file, data) == 0
    if not pool:
        assert await gets_for(world, file, data) > 0


async def test_what_is_written_replaces_what_was_written_and_not_what_was_fetched():
    world, data = World(), noise(SIZE)
    mount = mount_of(world, cache_bytes=CACHE)
    fetched = [await world.opened(mount, (await written(world, world.mount(), data)).ino) for _ in range(12)]
    for file in fetched:
        await file.committed.prefetch(0, SIZE)
    small = [await written(world, mount, data) for _ in range(40)]
    await written(world, mount, noise(8 * MIB))
    assert [await gets_for(world, file, data) for file in (*fetched, *small[-4:])] == [0] * 16
    assert await gets_for(world, small[-5], data) > 0


async def test_large_file_is_left_to_the_kernel():
    world = World()
    file = await written(world, mount_of(world), noise(MIB + 1))
    assert await gets_for(world, file, noise(MIB + 1)[:SIZE]) > 0
