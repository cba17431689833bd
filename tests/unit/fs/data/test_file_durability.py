"""FileData over a cluster in memory: what is on disk after an fsync."""

import errno

import msgspec
import pytest
import trio
import trio.lowlevel
import trio.testing

from shoalfs.base.errors import PeerUnreachable, PosixError
from shoalfs.base.ids import chunk_pg
from shoalfs.mds import messages as m
from unit.fs.world import CHUNK, World, durable_copies, new_file, noise


async def test_fsync_makes_streamed_committed_and_dirty_bytes_durable() -> None:
    world = World()
    async with world.running() as mount:
        file = await new_file(world, mount)
        await file.write(0, noise(CHUNK))
        await file.flush(durable=False)  # committed, not on disk
        assert durable_copies(world, file.ino) == [0]
        await file.write(CHUNK, noise(CHUNK))
        await trio.testing.wait_all_tasks_blocked()  # streamed
        await file.write(2 * CHUNK, b"dirty")
        assert file.needs_fsync
        await file.flush(durable=True)
    assert durable_copies(world, file.ino) == [2, 2, 2]
    assert not file.needs_fsync
    assert len(world.servers.puts) == 6


async def test_fsync_of_an_overwritten_and_collected_chunk_succeeds() -> None:
    world = World()
    file = await new_file(world, world.mount())
    await file.write(0, b"1" * CHUNK)
    await file.flush(durable=False)
    old = world.service.files[file.ino].extents[0].chunk
    await file.write(0, b"2" * CHUNK)
    await file.flush(durable=False)
    for held in world.servers.chunks.values():
        held.pop(old, None)
    await file.flush(durable=True)
    assert not file.needs_fsync


async def test_fsync_does_not_ask_for_what_was_overwritten_long_ago() -> None:
    """Each of 1,000 versions of a block was a chunk, all but the last collected since; as merged lines of a log are."""
    world = World()
    file = await new_file(world, world.mount(), inline_bytes_max=0)
    await file.write(CHUNK, b"stays")
    for turn in range(1_000):
        await file.write(0, b"%d" % turn)
        await file.flush(durable=False)
    linked = {extent.chunk for extent in world.service.files[file.ino].extents}
    for held in world.servers.chunks.values():
        for chunk in held.keys() - linked:
            del held[chunk]
    await file.flush(durable=True)
    assert durable_copies(world, file.ino) == [2, 2]
    assert sum(len(chunks) for _, chunks in world.servers.syncs) < 500
    assert len(world.servers.syncs) <= len(world.servers.chunks)


async def write_over(file, turns: int = 300) -> None:
    """So often that the mount forgets what the file does not use any more."""
    for turn in range(turns):
        await file.write(0, b"%d" % turn)
        await file.flush(durable=False)
    assert len(file._committer.undurable) < turns


@pytest.mark.parametrize("answered", [True, False])
async def test_clone_is_synced_after_its_source_was_overwritten(answered: bool) -> None:
    """Also if nobody was told that it was made."""
    world = World()
    mount = world.mount()
    source, clone = [await new_file(world, mount, inline_bytes_max=0) for _ in range(2)]
    await source.write(0, b"both have this")
    await source.flush(durable=False)
    if not answered:
        world.service.after = lambda op, request: PeerUnreachable() if op is m.Op.CLONE_RANGE else None
    try:
        await clone.clone(m.CloneRange(source.ino, clone.ino, 0, 0, 14))
    except PeerUnreachable:
        assert not answered
    await write_over(source)
    assert durable_copies(world, clone.ino) == [0]
    assert clone.needs_fsync
    await clone.flush(durable=True)
    assert durable_copies(world, clone.ino) == [2]


async def test_many_files_are_synced_with_few_requests() -> None:
    """At the end of a mount. What one of them lacks is its own trouble."""
    world = World()
    mount = world.mount()
    files = [await new_file(world, mount, inline_bytes_max=0) for _ in range(200)]
    for file in files:
        await file.write(0, b"%d" % file.ino)
        await file.flush(durable=False)
    await files[7].write(CHUNK, b"dirty")
    (lost,) = [extent.chunk for extent in world.service.files[files[9].ino].extents]
    for held in world.servers.chunks.values():
        held.pop(lost, None)
    failures = await mount.flush_all(durable=True)
    assert [failure.errno for failure in failures] == [errno.EIO]
    assert [file for file in files if file.needs_fsync] == [files[9]]
    assert all(min(durable_copies(world, file.ino)) == 2 for file in files if file is not files[9])
    assert len(world.servers.syncs) < 20


async def test_unsynced_chunks_are_kept_while_the_file_map_is_unknown() -> None:
    world = World()
    file = await new_file(world, world.mount(), inline_bytes_max=0)
    await file.write(CHUNK, b"stays")
    await file.flush(durable=False)
    client, read = world.clients[0], world.clients[0].read

    async def silent(method, request):
        raise PeerUnreachable

    client.read = silent
    for turn in range(300):
        await file.write(0, b"%d" % turn)
        await file.flush(durable=False)
    assert len(file._committer.undurable) == 301
    client.read = read
    await file.flush(durable=True)
    assert durable_copies(world, file.ino) == [2, 2]


async def test_chunks_overwritten_elsewhere_need_no_sync() -> None:
    world = World()
    one, two = world.mount(), world.mount()
    file = await new_file(world, one, inline_bytes_max=0)
    for turn in range(150):
        await file.write(turn * CHUNK, b"%d" % turn)
        await file.flush(durable=False)
    other = await world.opened(two, file.ino)
    await other.setattr(m.SetAttr(m.ROOT_CREDENTIALS, file.ino, size_bytes=2 * CHUNK))
    file.refresh(world.service.inode(file.ino))
    await write_over(file)
    await file.flush(durable=True)
    assert durable_copies(world, file.ino) == [2, 2]
    assert not file.needs_fsync


async def test_fsync_of_a_committed_chunk_a_target_lost_always_fails() -> None:
    world = World()
    file = await new_file(world, world.mount())
    await file.write(0, b"1" * CHUNK)
    await file.flush(durable=False)
    extent = world.service.files[file.ino].extents[0]
    holder = next(t for t, held in world.servers.chunks.items() if extent.chunk in held)
    world.servers.restart(holder, lose=True)
    for _ in range(2):
        with pytest.raises(PosixError) as caught:
            await file.flush(durable=True)
        assert caught.value.errno == errno.EIO
    assert bytes(await file.read(0, 4)) == b"1111"  # the other replica has it


async def test_fsync_after_min_ack_was_raised_and_the_group_moved(autojump_clock) -> None:
    """What was committed by the rules of then can be synced by those of now, wherever it is by now."""
    world = World(targets=4, replicas=2, min_ack=1)
    file = await new_file(world, world.mount())
    world.servers.on_put = lambda target, chunk: PeerUnreachable() if world.servers.puts[:-1] else None
    await file.write(0, b"1" * CHUNK)
    await file.flush(durable=False)
    world.servers.on_put = lambda target, chunk: None
    chunk = world.service.files[file.ino].extents[0].chunk
    ((had, _),) = [(target, held) for target, held in world.servers.chunks.items() if chunk in held]
    pool = msgspec.structs.replace(world.service.map.pools[0], min_ack=2)
    free = [target.id for target in world.service.map.targets if target.id != had][:2]
    groups = tuple(
        msgspec.structs.replace(group, targets=tuple(free)) if group.id == chunk_pg(chunk) else group
        for group in world.service.map.groups
    )
    world.service.map = msgspec.structs.replace(world.service.map, epoch=2, pools=(pool,), groups=groups)
    await world.clients[0].refresh_map()
    for target in free:
        world.servers.chunks[target][chunk] = world.servers.chunks[had][chunk]
    del world.servers.chunks[had][chunk]
    await file.flush(durable=True)
    assert not file.needs_fsync
    assert any(chunk in world.servers.durable[target] for target in free)
