"""A file that there is no room for, or that a fault of ours has met, harms itself and no other."""

import errno
from collections import Counter

import pytest
import trio

from shoalfs.base.errors import DamagedRecord, PosixError, ShoalError, TargetFull
from shoalfs.fs.data.dirty_ranges import DirtyRanges
from shoalfs.mds.messages import Op, SetAttr
from unit.fs.world import CHUNK, WHO, World, new_file, noise, store_full_windows


def full(target, chunk):
    """What chunkservers answer that take nothing more."""
    return TargetFull()


async def refused(call, *arguments, **options) -> None:
    with pytest.raises(PosixError) as caught:
        await call(*arguments, **options)
    assert caught.value.errno == errno.ENOSPC


async def test_others_write_while_one_file_has_no_room(autojump_clock) -> None:
    world = World()
    world.servers.on_put = full
    async with world.running(dirty_bytes=2 * CHUNK) as mount:
        stuck, other = await new_file(world, mount), await new_file(world, mount)
        data = noise(2 * CHUNK)
        await stuck.write(0, data)
        for _ in range(3):
            await other.write(0, b"small")
            await other.flush(durable=True)
            await refused(stuck.write, 2 * CHUNK, b"more")
            await refused(stuck.flush, durable=True)
        assert world.service.read_back(other.ino) == b"small"
        assert bytes(await stuck.read(0, 10)) == data[:10], "it is open, and has what was written"
        world.servers.on_put = lambda target, chunk: None
        await trio.sleep(30)
        await stuck.write(2 * CHUNK, b"more")
        await stuck.flush(durable=True)
        assert world.service.read_back(stuck.ino) == data + b"more"


async def test_what_is_set_aside_is_bounded(autojump_clock) -> None:
    world = World()
    world.servers.on_put = full
    limit = 3 * CHUNK
    async with world.running(dirty_bytes=limit) as mount:
        highest = 0
        for _ in range(20):
            file = await new_file(world, mount)
            with pytest.raises(PosixError):
                for at in range(0, 10 * CHUNK, CHUNK // 2):
                    await file.write(at, bytes(CHUNK // 2))
                    highest = max(highest, mount.dirty_bytes)
        assert limit < highest <= 2 * limit + CHUNK


async def test_a_file_is_as_long_as_there_was_room(autojump_clock) -> None:
    world = World()
    file = await new_file(world, mount := world.mount())
    data, stored = noise(9 * CHUNK), noise(9 * CHUNK)[: 5 * CHUNK]
    await file.write(0, stored)
    await store_full_windows(mount, file)
    world.servers.on_put = full
    await file.write(len(stored), data[len(stored) :])
    await refused(file.flush, durable=True)
    assert world.service.read_back(file.ino) == stored
    assert file.size_bytes == len(data), "open, it has the rest as well"
    file.give_up()
    assert file.size_bytes == len(data), "nobody was told yet"
    file.mark_refusal_reported()
    file.give_up()
    assert file.size_bytes == len(stored)
    assert bytes(await file.read(0, len(data))) == stored
    await file.flush(durable=True)
    assert not file.is_dirty


async def test_while_there_is_no_room_one_chunk_is_tried_at_a_time(autojump_clock) -> None:
    world = World()
    world.servers.on_put = full
    file = await new_file(world, world.mount())
    await file.write(0, noise(9 * CHUNK))
    await refused(file.flush, durable=False)
    await trio.sleep(10)  # by then full targets are tried again
    tried: Counter[int] = Counter()

    def on_put(target, chunk):
        tried[chunk] += 1
        return TargetFull()

    world.servers.on_put = on_put
    await refused(file.flush, durable=False)
    assert 1 <= len(tried) <= 4, "a chunk is tried in several groups"


async def test_attributes_are_set_though_the_data_have_no_room(autojump_clock) -> None:
    world = World()
    world.servers.on_put = full
    file = await new_file(world, world.mount())
    await file.write(0, noise(CHUNK))
    await file.setattr(SetAttr(WHO, file.ino, mode=0o600))
    assert world.service.calls == {Op.SETATTR: 1}


async def test_a_fault_while_bytes_are_noted_ends_that_file_only(autojump_clock, monkeypatch) -> None:
    world = World()
    async with world.running() as mount:
        broken, other = await new_file(world, mount), await new_file(world, mount)
        await broken.write(0, b"before")
        with monkeypatch.context() as patch:
            patch.setattr(DirtyRanges, "_write_in_window", lambda *_: 1 / 0)
            with pytest.raises(PosixError) as caught:
                await broken.write(3, b"half")
            assert caught.value.errno == errno.EIO
        for call in (broken.flush(durable=True), broken.read(0, 1), broken.write(0, b"x")):
            with pytest.raises(PosixError) as caught:
                await call
            assert caught.value.errno == errno.EIO
        await other.write(0, b"fine")
        await other.flush(durable=True)
        assert world.service.read_back(broken.ino) == b"", "what may be wrong is never committed"
        assert world.service.read_back(other.ino) == b"fine"
        broken.closed()
        assert bytes(await broken.read(0, 10)) == b""


@pytest.mark.parametrize("data", [b"small", noise(3 * CHUNK)], ids=["inline", "chunks"])
@pytest.mark.parametrize("error", [ZeroDivisionError, DamagedRecord])
async def test_a_fault_of_a_commit_leaves_the_bytes_for_the_next(data, error, autojump_clock) -> None:
    world = World()

    def fail(op, request) -> None:
        if request.ino == file.ino:
            raise error

    async with world.running(dirty_bytes=2 * CHUNK) as mount:
        file, other = await new_file(world, mount), await new_file(world, mount)
        world.service.before = fail
        await file.write(0, data)
        await other.write(0, b"fine")
        await trio.sleep(20)  # write-back tries, and goes on
        with pytest.raises(ShoalError) as caught:
            await file.flush(durable=True)
        assert caught.value.errno == errno.EIO
        assert world.service.read_back(other.ino) == b"fine"
        world.service.before = lambda op, request: None
        await file.flush(durable=True)
        assert world.service.read_back(file.ino) == data


@pytest.mark.parametrize("replication", ["fanout", "chain"])
async def test_chunks_get_all_their_copies_while_one_target_is_full(autojump_clock, replication) -> None:
    world = World(targets=3, replicas=2, min_ack=1)
    world.servers.on_put = lambda target, chunk: TargetFull() if target == 1 else None
    file = await new_file(world, world.mount(replication=replication))
    unused = []
    for turn in range(3):
        await file.write(turn * 9 * CHUNK, noise(9 * CHUNK))
        await file.flush(durable=True)
        copies = Counter(chunk for chunks in world.servers.chunks.values() for chunk in chunks)
        used = {extent.chunk for extent in world.service.files[file.ino].extents}
        assert {copies[chunk] for chunk in used} == {2}
        unused.append(len(copies.keys() - used))
        await trio.sleep(10)  # by then full targets are tried again
    assert len(set(unused)) == 1, "only the first attempts leave chunks behind"


async def test_write_fails_if_a_copy_has_room_nowhere(autojump_clock) -> None:
    world = World(targets=2, replicas=2, min_ack=1)
    world.servers.on_put = lambda target, chunk: TargetFull() if target == 1 else None
    file = await new_file(world, world.mount())
    await file.write(0, noise(CHUNK))
    await refused(file.flush, durable=True)
    world.servers.on_put = lambda target, chunk: None
    await trio.sleep(10)
    await file.flush(durable=True)


@pytest.mark.parametrize("way", ["truncated", "removed"])
async def test_streamed_chunks_that_no_commit_links_are_released(autojump_clock, way) -> None:
    world = World()
    async with world.running() as mount:
        file = await new_file(world, mount)
        await file.write(0, noise(3 * CHUNK))
        await trio.sleep(1)
        if way == "removed":
            mount.removed(file.ino)
        else:
            await file.setattr(SetAttr(WHO, file.ino, size_bytes=0))
        await trio.sleep(10)
        assert len(world.service.discarded) == 3
