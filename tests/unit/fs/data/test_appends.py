"""Appends in memory: each lands once, whole and at the end, whatever happens to its commit."""

import errno
import random

import pytest
import trio

from shoalfs.base.errors import DeadlineExceeded, PosixError, TargetFull
from shoalfs.fs.data.appends import APPENDED_BYTES_MAX
from shoalfs.fs.data.writeback import WRITE_BACK_MS
from shoalfs.mds.messages import SetAttr
from unit.fs.world import CHUNK, INLINE, WHO, World, durable_copies, new_file, noise

RECORDS = pytest.mark.parametrize("record", [b"line", noise(2 * INLINE)], ids=["inline", "chunks"])


@RECORDS
async def test_late_appends_land_behind_those_of_others(record):
    world = World()
    late = await new_file(world, world.mount())
    other = await world.opened(world.mount(), late.ino)
    assert late.append_in_memory(record)
    await other.append(record[::-1])
    await late.flush(durable=False)
    assert world.service.read_back(late.ino) == bytes(await late.read(0, CHUNK)) == record[::-1] + record
    assert late.is_mixed


@RECORDS
async def test_commit_without_a_reply_is_an_error_and_not_repeated(record):
    world = World()
    file = await new_file(world, world.mount())
    assert file.append_in_memory(record)
    world.service.after = lambda op, request: DeadlineExceeded()
    with pytest.raises(DeadlineExceeded):
        await file.flush(durable=False)
    world.service.after = lambda op, request: None
    with pytest.raises(PosixError, match="may or may not be in the file"):
        await file.flush(durable=True)
    assert not file.append_in_memory(record)
    assert world.service.read_back(file.ino) == record


@RECORDS
async def test_size_that_overtakes_the_reply_counts_them_once(record):
    world, sizes = World(), []
    file = await new_file(world, world.mount())

    def overtake(op, request):
        file.refresh(world.service.inode(file.ino))
        sizes.append(file.size_bytes)

    world.service.after = overtake
    assert file.append_in_memory(record)
    await file.flush(durable=False)
    assert sizes == [len(record)]


@pytest.mark.parametrize("full", ["pool", "metadata"])
async def test_appends_without_room_wait_for_it(full, autojump_clock):
    world = World()
    file = await new_file(world, world.mount())
    if full == "pool":
        world.servers.on_put = lambda target, chunk: TargetFull()
    else:
        world.service.before = lambda op, request: PosixError(errno.ENOSPC)
    assert file.append_in_memory(noise(CHUNK))
    with pytest.raises(PosixError) as raised:
        await file.flush(durable=False)
    assert raised.value.errno == errno.ENOSPC
    assert not file.append_in_memory(b"more")
    world.servers.on_put = world.service.before = lambda *_: None
    await trio.sleep(60)
    await file.append(b"more")
    assert world.service.read_back(file.ino) == noise(CHUNK) + b"more"


async def test_flush_cancelled_before_its_commit_loses_nothing(autojump_clock):
    world = World()
    file = await new_file(world, world.mount())
    world.servers.gate = trio.Event()
    assert file.append_in_memory(noise(CHUNK))
    with trio.move_on_after(1):
        await file.flush(durable=False)
    world.servers.gate = None
    await file.flush(durable=True)
    assert world.service.read_back(file.ino) == noise(CHUNK)
    assert durable_copies(world, file.ino) == [2]
    assert not world.servers.syncs, "they were stored durably at once"


async def test_appends_are_bounded_and_committed_in_time(autojump_clock):
    world = World()
    async with world.running() as mount:
        file = await new_file(world, mount)
        assert file.append_in_memory(noise(APPENDED_BYTES_MAX))
        assert not file.append_in_memory(b"!")
        assert mount.dirty_bytes >= APPENDED_BYTES_MAX
        await trio.sleep(WRITE_BACK_MS / 1000 + 1)
        assert not mount.dirty_bytes
    assert world.service.read_back(file.ino) == noise(APPENDED_BYTES_MAX)


@pytest.mark.parametrize("seed", range(20))
async def test_appends_writes_and_cuts_beside_commits_are_a_buffer(seed, autojump_clock):
    world, chance, model = World(), random.Random(seed), bytearray()
    file = await new_file(world, world.mount())
    async with trio.open_nursery() as nursery:
        for _ in range(120):
            data, at = chance.randbytes(chance.choice((5, 3_000))), max(0, len(model) + chance.randint(-4_000, 50))
            step = chance.choice(("append",) * 4 + ("flush", "flush", "write", "cut", "read"))
            if step == "append":
                model += data
                if not file.append_in_memory(data):
                    await file.append(data)
            elif step == "flush":
                nursery.start_soon(lambda: file.flush(durable=False))
            elif step == "write":
                model = model[:at].ljust(at, b"\0") + data + model[at + len(data) :]
                await file.write(at, data)
            elif step == "cut":
                model = model[:at].ljust(at, b"\0")
                await file.setattr(SetAttr(WHO, file.ino, size_bytes=at))
            else:
                assert bytes(await file.read(0, len(model) + 1)) == model
            assert file.size_bytes == len(model)
            await trio.lowlevel.checkpoint()
    await file.flush(durable=False)
    assert world.service.read_back(file.ino) == model
