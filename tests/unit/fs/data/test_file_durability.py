"""FileData over a cluster in memory: a chunk is on disk before its commit."""

import errno

import pytest
import trio
import trio.testing

from shoalfs.base.errors import PosixError, TargetFull
from shoalfs.mds import messages as m
from unit.fs.world import CHUNK, World, new_file, noise


def checking_commits(**options) -> World:
    """A world in which a commit fails the test if a power cut at that moment would take one of its chunks."""
    world = World(**options)

    def check(op, request):
        for extent in request.extents if op is m.Op.COMMIT_EXTENTS else ():
            assert extent.is_inline or sum(extent.chunk in held for held in world.servers.durable.values()) >= 2

    world.service.before = check
    return world


def cut_power(world: World) -> None:
    for target in world.servers.chunks:
        world.servers.restart(target, lose=True)
    world.service.refresh_targets()


async def streamed(world: World, mount, data: bytes):
    """A file whose whole chunks are on their targets, and on no disk."""
    file = await new_file(world, mount)
    await file.write(0, data)
    await trio.testing.wait_all_tasks_blocked()
    assert world.servers.puts
    assert not any(world.servers.durable.values())
    return file


@pytest.mark.parametrize("how", ["close", "write-back", "pressure", "append"])
async def test_every_commit_survives_a_power_cut(how: str, autojump_clock) -> None:
    world, data = checking_commits(), noise(3 * CHUNK)
    async with world.running() as mount:
        file = await streamed(world, mount, data)
        if how == "close":
            await file.write(len(data), b"dirty")
            await file.flush(durable=False)
            data += b"dirty"
        elif how == "write-back":
            await trio.sleep(6)
        elif how == "pressure":
            await file.commit_backlog(is_stored=True)
        else:
            await file.append(data[:CHUNK])
            data += data[:CHUNK]
    assert not file.is_dirty
    assert len(world.servers.syncs) <= len(world.servers.chunks), "one request to each target"
    cut_power(world)
    assert world.service.read_back(file.ino) == data


async def test_streamed_chunks_that_a_power_cut_took_are_stored_again() -> None:
    world, data = checking_commits(), noise(2 * CHUNK)
    async with world.running() as mount:
        file = await streamed(world, mount, data)
        cut_power(world)
        await file.flush(durable=False)
    cut_power(world)
    assert world.service.read_back(file.ino) == data


async def test_bytes_before_a_full_pool_are_synced_before_their_commit(autojump_clock) -> None:
    world, data = checking_commits(), noise(2 * CHUNK)
    async with world.running() as mount:
        file = await streamed(world, mount, data)
        world.servers.on_put = lambda target, chunk: TargetFull()
        await file.write(len(data), b"no room")
        with pytest.raises(PosixError) as caught:
            await file.flush(durable=False)
    assert caught.value.errno == errno.ENOSPC
    cut_power(world)
    assert world.service.read_back(file.ino) == data


@pytest.mark.parametrize("is_cut", [False, True])
async def test_new_file_is_created_with_durable_receipts_of_streamed_chunks(is_cut: bool) -> None:
    world = World()
    async with world.running() as mount:
        file = await streamed(world, mount, noise(CHUNK + 5))
        closed = file.begin_close(is_new=True)
        if is_cut:
            cut_power(world)
        await mount.store_closed({file.ino: closed})
    held = closed.held()
    assert len(held.extents) == 2
    assert sorted(one.chunk for one in held.receipts) == sorted(2 * [one.chunk for one in held.extents])
    assert all(one.chunk in world.servers.durable[one.target] for one in held.receipts)
