"""Moving a file's chunks to another pool: what is moved together, and that programs see nothing of it."""

import itertools
import random
import stat

import pytest
import trio

from harness.in_process.clients import administer, connected
from harness.in_process.vfs_world import world
from shoalfs.base.errors import ChunkMissing
from shoalfs.base.ids import chunk_pg
from shoalfs.base.limits import MIB, SCATTERED_OFFSET
from shoalfs.client.tiers import Tiers
from shoalfs.fs.data.extent_mover import Control, Run, batches, packed, runs
from shoalfs.mds import messages as m

LARGE = random.Random(1).randbytes(9_000_000)


def extent(offset, length, chunk):
    return m.Extent(offset, length, chunk, 0, length, b"h")


def inode_of(chunk_bytes):
    return m.Inode(5, stat.S_IFREG, *[0] * 12, chunk_bytes=chunk_bytes)


def test_adjacent_extents_become_chunks_of_the_usual_size():
    extents = [extent(0, 10, 1), extent(10, 10, 2), extent(20, 10, 3), extent(40, 10, 4), extent(50, 70, 5)]
    inode = inode_of(20)
    found = list(runs(inode, extents, lambda chunk: False))
    assert [[piece.chunk for piece in run.pieces] for run in found] == [[1, 2], [3], [4], [5]]
    assert [run.length_bytes for run in found] == [20, 10, 10, 70]
    assert [run.pieces[0].chunk for run in runs(inode_of(100), extents, lambda chunk: chunk in (1, 3, 4))] == [2, 5]
    assert not list(runs(inode, extents, lambda chunk: True))


def test_a_batch_is_bounded_unless_a_single_run_is_larger():
    found = [Run(inode_of(9), (extent(at * 100, size, at),)) for at, size in enumerate([5, 5, 5, 50, 5])]
    assert [[run.length_bytes for run in batch] for batch in batches(found, 10)] == [[5, 5], [5], [50], [5]]


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=3, replicas=2) as running:
        await administer(running, m.Op.CREATE_POOL, m.CreatePool("other", 1))
        yield running


def pools_of(client, extents):
    groups = {group.id: group.pool for group in client.shared.metadata.map.groups}
    return {groups[chunk_pg(extent.chunk)] for extent in extents}


async def page_of(client, path):
    ino = (await client.stat(path)).ino
    return (await client.shared.metadata.read(m.GET_EXTENTS, m.GetExtents(ino, 0, 1 << 40))).body


async def extents_of(client, path):
    return (await page_of(client, path)).extents


@pytest.mark.long
async def test_a_file_moves_there_and_back_while_it_is_read(cluster):
    async with connected(cluster) as client, connected(cluster) as reader:
        tiers = Tiers(client.shared, client.user)
        other, default = tiers.pool("other"), tiers.pool("default")
        for name, size in (("/small", 100), ("/one", 100_000), ("/large", len(LARGE))):
            await client.write(name, LARGE[:size])
            async with await reader.open(name) as file:
                assert bytes(await file.read_at(0, 10)) == LARGE[:10]
                before = await reader.stat(name)
                for pool, moved in ((other, size), (other, 0), (default, size)):
                    moved = moved if size > 100 else 0  # what is in the metadata stays there
                    assert await tiers.bytes_elsewhere({before.ino: name}, pool) == {before.ino: moved}
                    assert await tiers.move({before.ino: name}, pool) == {before.ino: moved}
                    assert pools_of(client, await extents_of(client, name)) == ({pool.id} if size > 100 else set())
                    assert bytes(await file.read_at(0, size)) == LARGE[:size]
                    assert await reader.read(name) == LARGE[:size]
                after = await reader.stat(name)
                assert (after.mtime_ns, after.data_version, after.size_bytes) == (
                    before.mtime_ns,
                    before.data_version,
                    before.size_bytes,
                )


@pytest.mark.long
async def test_what_is_written_during_a_move_stays(cluster):
    chance = random.Random(3)
    async with connected(cluster) as client, connected(cluster) as writer:
        tiers = Tiers(client.shared, client.user)
        pools = itertools.cycle([tiers.pool("other"), tiers.pool("default")])
        contents = bytearray(LARGE[:3_000_000])
        await client.write("/f", contents)
        ino = (await client.stat("/f")).ino
        moved = 0
        async with await writer.open("/f", 2, commit_at_close=True) as file, trio.open_nursery() as nursery:

            async def write():
                for _ in range(150):
                    data, at = chance.randbytes(chance.randrange(1, 200_000)), chance.randrange(2_800_000)
                    contents[at : at + len(data)] = data
                    await file.write_at(at, data)
                    await trio.sleep(chance.random() * 0.01)
                nursery.cancel_scope.cancel()

            nursery.start_soon(write)
            for pool in pools:
                (outcome,) = (await tiers.move({ino: "/f"}, pool)).values()
                if isinstance(outcome, OSError):
                    assert "all the time" in str(outcome)
                else:
                    moved += outcome
        assert moved
        assert await client.read("/f") == contents


@pytest.mark.long
async def test_many_small_files_are_stored_together(cluster):
    async with connected(cluster) as client:
        tiers = Tiers(client.shared, client.user)
        files = {f"/{n}": LARGE[n : n + 30_000 + n] for n in range(300)}
        await client.write_many(files.items())
        numbers = {(await client.stat(path)).ino: path for path in files}
        syncs = []
        sync = client.shared.files._services.writer.sync

        async def counted(held, need):
            syncs.append(len(held))
            return await sync(held, need)

        client.shared.files._services.writer.sync = counted
        moved = await tiers.move({**numbers, 999_999: "/gone"}, tiers.pool("other"))
        assert isinstance(moved.pop(999_999), OSError)
        assert moved == {ino: len(files[path]) for ino, path in numbers.items()}
        assert len(syncs) <= 3, syncs
        assert await client.read_many(list(files)) == list(files.values())


def test_only_short_stretches_are_packed_across_gaps_and_their_header_says_so():
    extents = [extent(5, 10, 1), extent(MIB, 10, 2), extent(MIB + 10, MIB, 3), extent(3 * MIB, 10, 4)]
    found = {run.header_offset_bytes: [one.chunk for one in run.pieces] for run in packed(inode_of(4 * MIB), extents)}
    assert found == {MIB: [2, 3], SCATTERED_OFFSET + 5: [1, 4]}


@pytest.mark.long
async def test_missing_chunk_fails_a_move_only_if_the_file_still_uses_it(cluster, monkeypatch):
    async with connected(cluster) as client:
        await client.write("/f", LARGE[:100_000])
        inode, files = (await page_of(client, "/f")).inode, client.shared.files
        pool, read = Tiers(client.shared, client.user).pool("other").id, files.reader.read

        async def lost(piece):
            raise ChunkMissing

        async def overwritten(piece):
            monkeypatch.setattr(files.reader, "read", read)
            async with await client.open("/f", 2, commit_at_close=True) as file:
                await file.write_at(0, LARGE[-100_000:])
            raise ChunkMissing

        monkeypatch.setattr(files.reader, "read", lost)
        assert isinstance((await files.mover().move([inode], pool, Control()))[0], ChunkMissing)
        monkeypatch.setattr(files.reader, "read", overwritten)
        assert await files.mover().move([inode], pool, Control()) == [100_000]


async def test_cancelled_move_releases_what_it_has_stored(cluster, monkeypatch):
    async with connected(cluster) as client:
        await client.write("/f", LARGE[:100_000])
        inode, files, control, released = (await page_of(client, "/f")).inode, client.shared.files, Control(), []
        monkeypatch.setattr(files.writer.discards, "add", released.extend)
        with trio.CancelScope() as scope:
            control.worked = lambda took_s: scope.cancel()
            await files.mover().move([inode], Tiers(client.shared, client.user).pool("other").id, control)
        assert len(released) == 1
