"""Writers in a small pool, over real services."""

import errno
import os
from random import Random

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.fs.chunks import room_waits
from shoalfs.fs.vfs.file_ranges import FileRanges
from shoalfs.fs.vfs.preallocation import Preallocation
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.vfs.test_page_stores import Mapper, columns, opened, upkeep
from unit.mds.leases.test_removed_files import ask_as_operator

pytestmark = pytest.mark.long


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(room_waits, "SETTLE_S", 60.0)  # a busy machine must not end a wait
    async with world(tmp_path, chunkservers=1, replicas=1, target_bytes=32 * MIB) as made:
        yield made


async def save(client, data, flags=os.O_TRUNC):
    number, _ = await client.open(b"last.pt", os.O_WRONLY | flags)
    for at in range(0, len(data), MIB):
        await client.vfs.files.write(number, at, data[at : at + MIB])
    await client.close(number)


async def test_file_is_saved_over_itself_until_only_files_fill_the_pool(cluster, monkeypatch):
    async with cluster.client() as writer, cluster.client() as reader:
        await writer.write_file(b"last.pt", b"")
        for round_ in range(3):
            await save(writer, data := Random(round_).randbytes(20 * MIB), os.O_TRUNC * (round_ % 2))
        assert await reader.read_file(b"last.pt") == data
        monkeypatch.setattr(room_waits, "SETTLE_S", 0.2)
        with trio.fail_after(room_waits.STARVED_S / 2), pytest.raises(PosixError) as caught:
            await save(writer, bytes(40 * MIB))
        assert caught.value.errno == errno.ENOSPC


async def test_fallocate_counts_garbage_and_frees_nothing(cluster, monkeypatch):
    monkeypatch.setattr(room_waits, "SETTLE_S", 2.0)
    async with cluster.client() as writer:
        await writer.write_file(b"last.pt", bytes(20 * MIB))
        await writer.parts.commit_all()
        number, _ = await writer.open(b"last.pt", os.O_WRONLY | os.O_TRUNC)
        ranges = FileRanges(writer.handles, Preallocation(writer.parts), None)
        await ranges.allocate(number, 0, 25 * MIB, 0)
        with pytest.raises(PosixError) as caught:
            await ranges.allocate(number, 0, 32 * MIB, 0)
        assert caught.value.errno == errno.ENOSPC
        assert (await writer.vfs.statfs(ROOT_INODE)).free_bytes < 12 * MIB


async def test_dump_is_recorded_for_the_next_leader(cluster):
    async with cluster.client() as client:
        await ask_as_operator(cluster, m.OPEN_DUMP, m.OpenDump())
        await cluster.stop_mds()
        await cluster.start_mds()
        await client.session.refresh_map()
        assert (await ask_as_operator(cluster, m.STATUS, m.GetStatus())).upkeep.dumped_ns


async def test_paused_client_loses_only_the_file_that_another_has_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(room_waits, "SETTLE_S", 60.0)
    async with (
        world(tmp_path, chunkservers=1, replicas=1, target_bytes=32 * MIB, session_ttl_ms=2_000) as cluster,
        cluster.client() as writer,
        cluster.client() as paused,
    ):
        await writer.write_file(b"last.pt", b"")
        await writer.write_file(b"old", bytes(16 * MIB))
        await writer.parts.commit_all()
        removed, _ = await paused.open(b"old", os.O_RDONLY)
        await paused.write_file(b"scratch", data := Random(1).randbytes(2 * MIB))
        own, _ = await paused.open(b"scratch", os.O_RDONLY)
        await paused.vfs.unlink(ROOT, ROOT_INODE, b"scratch")
        await paused.parts.commit_all()
        await writer.vfs.unlink(ROOT, ROOT_INODE, b"old")
        session, resumed, call = paused.session.session, trio.Event(), paused.session._leader.call

        async def call_later(*arguments, **options):
            await resumed.wait()
            return await call(*arguments, **options)

        monkeypatch.setattr(paused.session._leader, "call", call_later)
        try:
            await save(writer, bytes(24 * MIB))
            await writer.parts.commit_all()
        finally:
            resumed.set()
        paused.data_path.drop_cached()
        assert bytes(await paused.vfs.files.read(own, 0, MIB)) == data[:MIB]
        with pytest.raises(ShoalError) as caught:
            await paused.vfs.files.read(removed, 0, MIB)
        assert caught.value.errno in (errno.ESTALE, errno.EIO)
        assert paused.session.session == session


async def test_stores_to_mapped_pages_survive_early_deletion(cluster, monkeypatch):
    async with cluster.client() as first, cluster.client() as second:
        two, one = await opened((Mapper(second), Mapper(first)))
        pages = columns(await one.fault(), 0, 1)
        before = await one.fault()
        await two.pwrite(0, new := Random(1).randbytes(len(pages)))
        await second.write_file(b"last.pt", b"")
        for _ in range(2):
            await save(second, bytes(20 * MIB))
        assert one.given.holds_garbage
        first.data_path.drop_cached()
        await one.msync(pages)
        expected = bytes(other if old == own else own for old, own, other in zip(before, pages, new, strict=True))
        assert await second.read_file(b"f") == expected
        async with upkeep(one, monkeypatch):
            with trio.fail_after(30):
                while one.given.holds_garbage:
                    await trio.sleep(0.01)
