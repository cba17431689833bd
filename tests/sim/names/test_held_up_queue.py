"""A backlog in the queue of changes loses nothing that calls have accepted."""

import os
import struct
from contextlib import suppress

import msgspec
import pytest
import trio

from shoalfs.base.errors import ChunkCorrupt, ShoalError, TargetFull
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.pending.queue.change_queue import CREATED_BYTES_MAX
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from sim.shared.ranks import run_job

NO_ID = 2**32 - 1


async def put(rank, path, size_bytes):
    number = await rank.linux.create(await rank.name(path), os.O_WRONLY)
    await rank.linux.write(number, 0, b"x" * size_bytes)
    await rank.linux.close(number)


async def with_the_lease(rank):
    for number in range(5):
        await rank.put(f"d/early-{number}")
    await rank.mount.pending.commit_closed()


@pytest.mark.long
def test_no_command_passes_files_that_the_leader_has_left_for_their_large_outcomes():
    entries = [(1, 7, NO_ID), (4, 5, NO_ID), *((8, 7, gid) for gid in range(5)), (16, 7, NO_ID), (32, 5, NO_ID)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)

    async def script(job):
        rank, gate = job.ranks[0], trio.Event()
        directory, take_steps = await rank.find("d"), rank.mount.session.take_steps

        async def slowly(*request):
            await gate.wait()
            return await take_steps(*request)

        request = m.SetXattr(m.ROOT_CREDENTIALS, directory, b"system.posix_acl_default", acl)
        await rank.mount.metadata.mutate(m.Op.SETXATTR, request, m.Entry)
        await with_the_lease(rank)
        rank.mount.session.take_steps = slowly
        await rank.put("d/first")
        await trio.sleep(0.2)
        for number in range(252):
            await put(rank, f"d/f{number}", 960)
        await rank.linux.rename(directory, b"f235", b"g")
        gate.set()
        await trio.sleep(1)
        assert rank.mount.pending.counts.lost == 0
        assert len(await rank.linux.listdir(directory)) == 258

    run_job(1, script)


def test_the_outcome_of_a_create_stays_within_its_bound():
    fields = msgspec.structs.fields(m.Inode)
    largest = m.Inode(*({bytes: b"", bool: True}.get(field.type, 2**63) for field in fields))
    assert len(msgspec.msgpack.encode(m.Created(largest, created=True))) < CREATED_BYTES_MAX


@pytest.mark.long
@pytest.mark.parametrize("error", [ChunkCorrupt, TargetFull])
@pytest.mark.parametrize("is_new", [False, True], ids=["an append", "a new file"])
def test_the_error_of_an_earlier_close_drops_no_write(error, is_new):
    async def script(job):
        rank = job.ranks[0]
        await with_the_lease(rank)
        rank.mount.session.outages.is_hard = True
        path, opening = ("d/new", rank.linux.create) if is_new else ("d/early-0", rank.linux.open)
        number = await opening(await rank.name(path), os.O_WRONLY | os.O_APPEND * (not is_new))
        await rank.linux.write(number, 0 if is_new else None, b"line")
        job.servers.on_put = lambda target, chunk: error()
        await put(rank, "d/large", 5_000)
        await trio.sleep(40)
        with suppress(ShoalError):
            await rank.linux.close(number)
        job.servers.on_put = lambda target, chunk: None
        await trio.sleep(30)
        assert len(await rank.get("d/large")) == 5_000
        assert (await rank.get(path)).endswith(b"line")

    run_job(1, script)


@pytest.mark.long
@pytest.mark.parametrize("is_new", [False, True])
def test_an_append_beyond_the_inode_lands_once(is_new, monkeypatch):
    async def script(job):
        rank, store = job.ranks[0], ChunkWriter.store
        await with_the_lease(rank)
        path, opening = ("d/new", rank.linux.create) if is_new else ("d/early-0", rank.linux.open)
        number = await opening(await rank.name(path), os.O_WRONLY | os.O_APPEND)
        await rank.linux.write(number, None, b"L" * 3000)

        async def only_this_file(self, inode, *rest, **options):
            if inode.ino != rank.linux.inode_of(number):
                raise ChunkCorrupt()
            return await store(self, inode, *rest, **options)

        monkeypatch.setattr(ChunkWriter, "store", only_this_file)
        job.servers.on_put = lambda target, chunk: ChunkCorrupt()
        await put(rank, "d/large", 5_000)
        await trio.sleep(0.5)
        job.servers.on_put = lambda target, chunk: None
        with suppress(ShoalError):
            await rank.linux.fsync(number)
        monkeypatch.undo()
        await trio.sleep(5)
        with suppress(ShoalError):
            await rank.linux.close(number)
        await trio.sleep(1)
        count = (await rank.get(path)).count(b"L")
        assert count == 3000

    run_job(1, script)


def test_an_interrupted_unlock_keeps_the_appends():
    async def script(job):
        rank, gate = job.ranks[0], trio.Event()
        await with_the_lease(rank)
        number = await rank.linux.open(await rank.name("d/early-0"), os.O_WRONLY | os.O_APPEND)
        locks, ino = FileLocks(rank.mount.session.locks, rank.mount.vfs.files), rank.linux.inode_of(number)
        await locks.set(number, m.Lock(ino, True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 0), wait=True)
        await rank.linux.write(number, None, b"line")
        mutate = rank.mount.metadata.mutate_together

        async def slowly(*request):
            await gate.wait()
            return await mutate(*request)

        async def comes_back():
            await trio.sleep(2)
            gate.set()

        rank.mount.metadata.mutate_together = slowly
        job.nursery.start_soon(comes_back)
        unlock = m.Lock(ino, True, 1, 0, m.LOCK_END, m.LockKind.UNLOCK, 0)
        await locks.set(number, unlock, wait=True, interrupted=trio.move_on_at(trio.current_time() + 1))
        await trio.sleep(3)
        is_held = rank.mount.session.locks.holds(ino, 1, flock=True)
        with suppress(ShoalError):
            await rank.linux.close(number)
        assert ((await rank.get("d/early-0"))[-4:], is_held) == (b"line", False)

    run_job(1, script)


@pytest.mark.long
@pytest.mark.parametrize("case", ["ftruncate", "O_TRUNC"])
def test_a_truncation_behind_a_failing_close_drops_no_write(case):
    async def script(job):
        rank, grows = job.ranks[0], case == "ftruncate"
        await with_the_lease(rank)
        rank.mount.session.outages.is_hard = True
        number = await rank.linux.open(
            await rank.name("d/early-0"), os.O_WRONLY | (os.O_APPEND if grows else os.O_TRUNC)
        )
        ino, size = rank.linux.inode_of(number), 4 if grows else 3000
        await rank.linux.write(number, None if grows else 0, b"L" * size)
        file = rank.mount.vfs.files._file_table.find(ino)
        assert file.kept
        assert grows or file._committer.truncation
        job.servers.on_put = lambda target, chunk: ChunkCorrupt() if grows else TargetFull()
        await put(rank, "d/large", 5_000)
        with suppress(ShoalError):
            if grows:
                await file.setattr(m.SetAttr(m.ROOT_CREDENTIALS, ino, size_bytes=500, by_handle=True))
        with suppress(ShoalError):
            await rank.linux.close(number)
        await trio.sleep(1)
        job.servers.on_put = lambda target, chunk: None
        await trio.sleep(15)
        count = (await rank.get("d/early-0")).count(b"L")
        assert count == size

    run_job(1, script)
