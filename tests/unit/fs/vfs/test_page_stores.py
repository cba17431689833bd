"""Pages that two mounts write back, over real services. The tests play the kernel."""

import errno
import os
from contextlib import asynccontextmanager, nullcontext
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import ChunkMissing, PosixError
from shoalfs.fs.meta.given_pages import Copy
from shoalfs.fs.vfs import page_records, page_stores
from shoalfs.fs.vfs.file_ranges import FileRanges
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.fs.vfs.page_records import PageRecords
from shoalfs.mds import messages as m
from shoalfs.mds.leases.byte_ranges import ByteRanges
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages.space import Compact
from unit.fs.meta.test_metadata_cache import leased

PAGE = 4096
SIZE = 10 * PAGE  # more than fits into an inode
OLD = Random(0).randbytes(SIZE)


class Mapper:
    """One mount, with a handle on the file `f` that it may map."""

    def __init__(self, client):
        self.client, self.files = client, client.vfs.files
        self.mapped = MappedPages(client.handles, client.kernel, self.files)
        client.handles.mappings.is_recording = True
        client.session.renew_soon()  # which tells the leader
        self.records = PageRecords(client.handles, self.mapped.collect)

    async def open(self):
        self.number, keeps_pages = await self.client.open(b"f", os.O_RDWR)
        self.file = self.client.handles.file(self.number).file
        self.given = self.client.handles.mappings.given[self.file.ino]
        return keeps_pages

    async def fault(self, start=0, size=SIZE):
        return bytearray(await self.files.read(self.number, start, size, fills_pages=True))

    async def msync(self, pages, start=0):
        await self.mapped.write(self.number, start, bytes(pages))
        await self.files.flush(self.number)

    async def pwrite(self, start, data):
        await self.files.write(self.number, start, data)
        await self.files.flush(self.number)


@pytest.fixture
async def pair(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as a, cluster.client() as b:
        await leased(a, b)
        yield Mapper(a), Mapper(b)


async def opened(pair, data=OLD):
    await pair[0].client.write_file(b"f", data)
    for mapper in pair:
        await mapper.open()
    return pair


def columns(pages, column, value):
    """Every fourth byte: as many runs as a page can have."""
    pages[column::4] = bytes([value]) * (len(pages) // 4)
    return pages


async def check_columns(one, two, pages):
    """``one`` has had these pages since before the stores of ``two``."""
    expected = columns(columns(bytearray(pages), 0, 1), 1, 2)
    await two.msync(columns(await two.fault(), 1, 2))
    await one.msync(columns(pages, 0, 1))
    assert await two.client.read_file(b"f") == expected
    await one.msync(columns(pages, 2, 3))  # the kernel has not dropped them yet
    assert await two.client.read_file(b"f") == columns(expected, 2, 3)
    assert one.file.committed_inode.extents <= 2


@pytest.mark.long
@pytest.mark.parametrize("given_by", ["chunk", "inode", "hole", "write", "uncommitted", "earlier_open", "punch"])
async def test_stores_of_two_mounts_to_the_same_pages_are_all_kept(pair, given_by):
    one, two = await opened(pair, {"inode": OLD[:PAGE], "hole": b""}.get(given_by, OLD))
    if given_by == "hole":
        await one.client.vfs.attributes.setattr(m.SetAttr(ROOT, one.file.ino, size_bytes=SIZE))
    if given_by in ("write", "uncommitted"):
        await one.files.write(one.number, 0, OLD[::-1])
    pages = bytearray(OLD[::-1]) if given_by == "write" else await one.fault()
    if given_by == "earlier_open":
        await one.client.close(one.number)
        assert await one.open()
    if given_by == "punch":
        mode = m.AllocateMode.PUNCH_HOLE | m.AllocateMode.KEEP_SIZE
        await FileRanges(one.client.handles, None, None).allocate(one.number, 100, 200, mode)
        pages[100:300] = bytes(200)
    await check_columns(one, two, pages)


async def test_pages_of_the_only_writer_are_written_without_a_read(pair, monkeypatch):
    one, two = await opened(pair)
    pages = await one.fault()
    monkeypatch.setattr(one.client.data_path.reader, "read", None)
    for column in range(2):
        await one.msync(columns(pages, column, 1))
    assert await two.client.read_file(b"f") == pages


@pytest.mark.parametrize("size", [PAGE, SIZE])
async def test_stores_without_a_lease_are_written_run_by_run(pair, monkeypatch, size):
    one, two = await opened(pair, OLD[:size])
    pages = await one.fault(0, 256)
    await two.pwrite(1, b"two")

    async def refused(*_):
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(one.client.metadata, "request_write_lease", refused)
    monkeypatch.setattr(page_stores, "_LEASE_S", 0.0)
    await one.msync(columns(pages, 0, 1))
    assert await two.client.read_file(b"f") == b"\1two" + pages[4:] + OLD[256:size]
    assert one.client.data_path.counters["pages_written_in_runs"] == 1


async def test_write_elsewhere_during_a_merge_is_kept(pair, monkeypatch):
    one, two = await opened(pair)
    pages, read = await one.fault(), one.file.read
    await two.pwrite(10, b"first")

    async def overtaken(start, size):
        monkeypatch.undo()
        data = await read(start, size)
        await two.pwrite(20, b"second")
        await one.files.write(one.number, SIZE - 1, b"!")  # so it has a lease again
        return data

    monkeypatch.setattr(one.file, "read", overtaken)
    await one.msync(b"one" + pages[3:PAGE])
    assert (
        await two.client.read_file(b"f") == b"one" + OLD[3:10] + b"first" + OLD[15:20] + b"second" + OLD[26:-1] + b"!"
    )


@pytest.mark.long
@pytest.mark.parametrize("is_shared", [False, True], ids=["lease_of_the_file", "lease_of_a_range"])
async def test_pages_that_wait_for_room_keep_their_lease(pair, monkeypatch, is_shared):
    one, two = await opened(pair)
    if is_shared:
        await two.files.write(two.number, SIZE - 1, OLD[-1:])
    ours, theirs = await one.fault(0, PAGE), await two.fault(0, PAGE)
    writer, waits, has_room = one.client.data_path.writer, trio.Event(), trio.Event()
    store = writer.store

    async def waiting(*arguments, **more):
        waits.set()
        await has_room.wait()
        return await store(*arguments, **more)

    async def overtake():
        await two.msync(columns(theirs, 1, 2))
        has_room.set()

    monkeypatch.setattr(writer, "store", waiting)
    monkeypatch.setattr(one.client.data_path.reservation, "covers", lambda *_, **__: False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.msync, columns(ours, 0, 1))
        await waits.wait()
        assert one.client.metadata.has_write_lease(one.file.ino) != is_shared
        nursery.start_soon(overtake)
        with trio.move_on_after(0.5):
            await has_room.wait()
        has_room.set()
    assert await two.client.read_file(b"f") == columns(ours, 1, 2) + OLD[PAGE:]


async def test_pages_do_not_undo_a_truncation_elsewhere(pair):
    one, two = await opened(pair)
    pages = await one.fault()
    await two.client.vfs.attributes.setattr(m.SetAttr(ROOT, two.file.ino, size_bytes=100))
    await one.msync(columns(pages, 0, 1))
    assert await two.client.read_file(b"f") == pages[:100]


async def test_last_page_does_not_undo_an_append_on_the_same_mount(pair):
    one, two = await opened(pair, OLD[:-100])
    pages = await one.fault() + bytes(100)
    await one.files.write((await one.client.open(b"f", os.O_WRONLY | os.O_APPEND))[0], 0, b"a" * 100)
    await one.msync(b"one" + pages[3:])
    assert await two.client.read_file(b"f") == b"one" + OLD[3:-100] + b"a" * 100


async def test_unreadable_earlier_bytes_fail_the_write_back(pair, monkeypatch):
    one, two = await opened(pair)
    pages = await one.fault()
    await two.pwrite(10, b"two")

    async def missing(extent):
        raise ChunkMissing

    monkeypatch.setattr(one.client.data_path.reader, "read", missing)
    with pytest.raises(PosixError) as raised:
        await one.msync(b"one" + pages[3:])
    assert raised.value.errno == errno.EIO
    assert await two.client.read_file(b"f") == OLD[:10] + b"two" + OLD[13:]


@asynccontextmanager
async def upkeep(mapper, monkeypatch):
    monkeypatch.setattr(page_records, "LOOK_S", 0.01)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mapper.records.run)
        yield
        nursery.cancel_scope.cancel()


async def until(condition):
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.01)


async def test_copies_of_committed_bytes_become_references(pair, monkeypatch):
    one, two = await opened(pair)
    await one.pwrite(0, OLD[::-1])
    async with upkeep(one, monkeypatch):
        await until(lambda: not any(isinstance(found, Copy) for found in one.given.contents(0, SIZE)))
    await check_columns(one, two, bytearray(OLD[::-1]))


async def test_copies_beyond_the_bound_end_with_a_drop_of_the_pages(pair, monkeypatch):
    one, two = await opened(pair)
    await one.pwrite(0, OLD[::-1])
    await two.pwrite(0, b"two")
    await one.client.vfs.attributes.getattr(one.file.ino)
    one.client.kernel.pages.clear()
    monkeypatch.setattr(page_records, "KEPT_BYTES_MAX", SIZE // 2)
    async with upkeep(one, monkeypatch):
        await until(lambda: not one.given.contents(0, SIZE))
    assert one.file.ino in one.client.kernel.pages


async def test_references_follow_extents_that_are_merged_elsewhere(pair, monkeypatch):
    one, two = await opened(pair)
    monkeypatch.setattr("shoalfs.mds.space.candidates.REST_MS", 3_600_000)
    for start in range(0, SIZE, 2048):
        await two.pwrite(start, OLD[start : start + 2048])
    pages = await one.fault()
    chunks = tuple(extent.chunk for extent in await two.file.committed.extents(0, SIZE))
    assert await two.client.data_path.mover().compact(Compact(two.file.ino, 1, 0, SIZE, chunks), trio.Lock()) == SIZE
    async with upkeep(one, monkeypatch):
        await until(lambda: len(one.given.contents(0, SIZE)) == 1)
    await check_columns(one, two, pages)


async def replaced_elsewhere(one, two):
    """Returns the pages that ``one`` had before, and their chunks."""
    pages, chunks = await one.fault(), one.given.chunks()
    await two.pwrite(0, OLD[::-1])
    return pages, chunks


def delete(mapper, monkeypatch, chunks):
    reader = mapper.client.data_path.reader
    read = reader.read

    async def unless_deleted(extent):
        if extent.chunk in chunks:
            raise ChunkMissing
        return await read(extent)

    monkeypatch.setattr(reader, "read", unless_deleted)


@pytest.mark.parametrize("is_drop_stuck", [False, True])
@pytest.mark.parametrize("fits", [False, True])
async def test_garbage_is_copied_if_it_fits_and_else_its_pages_are_dropped(pair, monkeypatch, fits, is_drop_stuck):
    """In a full pool, the drop waits for a write-back that waits for this garbage."""
    one, two = await opened(pair)
    pages, chunks = await replaced_elsewhere(one, two)
    mappings, collect = one.client.handles.mappings, AsyncMock(return_value=not is_drop_stuck)
    one.records = PageRecords(one.client.handles, collect)
    monkeypatch.setattr(page_records, "KEPT_BYTES_MAX", 2 * SIZE if fits else SIZE // 2)
    assert mappings.needed_among(chunks) == chunks
    async with upkeep(one, monkeypatch):
        await until(lambda: collect.called or not mappings.needed_among(chunks))
    assert collect.called != fits
    assert mappings.needed_among(chunks) == (chunks if is_drop_stuck and not fits else set())
    if fits:
        delete(one, monkeypatch, chunks)
        await one.msync(b"one" + pages[3:])
        assert await two.client.read_file(b"f") == b"one" + OLD[::-1][3:]


async def test_garbage_is_released_while_the_writer_of_its_file_waits_for_it(pair, monkeypatch):
    """The writer's lease lasts until its pages have room, so fetching the extents must not recall it."""
    one, two = await opened(pair)
    pages, chunks = await replaced_elsewhere(one, two)
    await two.file.flush(durable=False)
    theirs, writer, waits = await two.fault(0, PAGE), two.client.data_path.writer, trio.Event()
    store = writer.store

    async def waiting(*arguments, **more):
        waits.set()
        await until(lambda: not one.client.handles.mappings.needed_among(chunks))
        return await store(*arguments, **more)

    monkeypatch.setattr(writer, "store", waiting)
    monkeypatch.setattr(two.client.data_path.reservation, "covers", lambda *_, **__: False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.msync, b"two" + theirs[3:])
        await waits.wait()
        assert (two.client.metadata.has_write_lease(two.file.ino), bool(two.file.kept)) == (True, False)
        async with upkeep(one, monkeypatch):
            await until(lambda: not two.file.is_dirty)
    delete(one, monkeypatch, chunks)
    await one.msync(pages[:10] + b"one" + pages[13:])
    assert await two.client.read_file(b"f") == b"two" + OLD[::-1][3:10] + b"one" + OLD[::-1][13:]


async def test_merge_follows_records_that_leave_their_chunk_meanwhile(pair, monkeypatch):
    one, two = await opened(pair)
    pages, _ = await replaced_elsewhere(one, two)

    async def too_late(extent):
        monkeypatch.undo()
        one.given.hold(extent, OLD)
        delete(one, monkeypatch, {extent.chunk})
        raise ChunkMissing

    monkeypatch.setattr(one.client.data_path.reader, "read", too_late)
    await one.msync(b"one" + pages[3:])
    assert await two.client.read_file(b"f") == b"one" + OLD[::-1][3:]


@pytest.mark.parametrize("is_changed", [False, True])
async def test_page_that_comes_after_its_record_has_gone_undoes_no_store(pair, is_changed):
    one, two = await opened(pair)
    pages = await one.fault()
    one.given.forget_before(one.given.mark())
    if is_changed:
        await two.pwrite(10, b"two")
        await one.client.vfs.attributes.getattr(one.file.ino)
    await one.fault(PAGE, PAGE)
    with pytest.raises(PosixError) if is_changed else nullcontext():
        await one.msync(b"one" + pages[3:PAGE])
    assert (await two.client.read_file(b"f"))[:13] == (OLD[:10] + b"two" if is_changed else b"one" + OLD[3:13])


@pytest.mark.parametrize("has_room", [True, False])
async def test_outdated_page_that_is_forgotten_fails_no_late_write_of_another(pair, monkeypatch, has_room):
    if not has_room:
        monkeypatch.setattr("shoalfs.fs.meta.given_pages._DOUBTFUL_MAX", 0)
    one, _ = await opened(pair, OLD[:-100])
    pages = await one.fault() + bytes(100)
    await one.files.write((await one.client.open(b"f", os.O_WRONLY | os.O_APPEND))[0], 0, b"a" * 100)
    one.given.forget_before(one.given.mark())
    with nullcontext() if has_room else pytest.raises(PosixError):
        await one.msync(b"one" + pages[3:PAGE])
    with pytest.raises(PosixError):
        await one.msync(pages[-PAGE:], SIZE - PAGE)
    assert await one.client.read_file(b"f") == (b"one" if has_room else OLD[:3]) + OLD[3:-100] + b"a" * 100


async def test_stores_of_a_failed_write_back_still_count_as_stores(pair, monkeypatch):
    one, two = await opened(pair)
    pages = b"one" + (await one.fault())[3:]

    async def no_room(*_, **__):
        await one.records._renew(one.given)
        raise PosixError(errno.EDQUOT)

    with monkeypatch.context() as patch, pytest.raises(PosixError):
        patch.setattr(one.client.data_path.writer, "store", no_room)
        patch.setattr(one.client.data_path.reservation, "covers", lambda *_, **__: False)
        await one.msync(pages)
    await two.pwrite(10, b"two")
    await one.msync(pages)
    assert await two.client.read_file(b"f") == pages[:10] + b"two" + pages[13:]


async def test_closed_file_gets_no_record_of_a_chunk_that_was_deleted_early(pair, monkeypatch):
    """The notice of a compaction may come later than the deletion."""
    one, two = await opened(pair)
    pages, chunks = await one.fault(), one.given.chunks()
    await one.client.close(one.number)
    assert await two.client.data_path.mover().compact(Compact(two.file.ino, 1, 0, SIZE, (*chunks,)), trio.Lock())
    assert not one.client.handles.mappings.needed_among(chunks)
    delete(one, monkeypatch, chunks)
    assert await one.open()
    await check_columns(one, two, pages)


async def test_random_reads_of_one_extent_need_one_record(pair):
    await opened(pair[::-1])
    pair[0].given.forget_before(pair[0].given.mark())
    for page in (7, 2, 5, 2):
        await pair[0].fault(page * PAGE, PAGE)
    assert pair[0].given.contents(0, SIZE) == list(pair[0].file.known_extents)


def test_bytes_that_another_session_is_committing_are_not_leased():
    ranges = ByteRanges()
    ranges.note_commit("change", 1, [(100, 110)])
    assert (ranges.add(2, 0, 200), ranges.add(2, 105, 106), ranges.add_while_free(2, [(109, 120)])) == (100, 105, 0)
    assert ranges.add(1, 100, 102) == 102
    ranges.committing.clear()
    assert ranges.add(2, 105, 200) == 200


@pytest.mark.parametrize("fails", [False, True])
async def test_read_gets_the_bytes_of_a_write_that_waits_for_its_lease(pair, monkeypatch, fails):
    """Programs may have seen them in a page that was dropped since. For a failure see also test_abandoned_calls.py."""
    one, _ = await opened(pair)
    ranges, waits, go_on = one.client.pending.ranges, trio.Event(), trio.Event()

    async def waiting(*_):
        waits.set()
        await go_on.wait()
        if fails:
            raise PosixError(errno.EIO)

    async def write():
        with pytest.raises(PosixError) if fails else nullcontext():
            await one.pwrite(200, b"new")

    monkeypatch.setattr(ranges, "note_write", lambda *_: False)
    monkeypatch.setattr(ranges, "request", waiting)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await waits.wait()
        assert await one.fault() == OLD[:200] + b"new" + OLD[203:]
        go_on.set()
    assert (await one.fault())[200:203] == (OLD[200:203] if fails else b"new")


async def test_stores_beyond_an_outdated_size_are_kept_without_a_lease(pair, monkeypatch):
    """After a takeover the kernel has the present size, and the mount that of the open."""
    one, two = await opened(pair)
    await two.pwrite(SIZE, bytes(PAGE))
    monkeypatch.setattr(one.client.pending.ranges, "request", AsyncMock())
    assert one.file.size_bytes == SIZE
    await one.msync(b"x" * PAGE, SIZE)
    assert await two.client.read_file(b"f") == OLD + b"x" * PAGE


@pytest.mark.parametrize("is_during_open", [False, True])
async def test_pages_of_a_compacted_file_are_kept_only_with_records(pair, monkeypatch, is_during_open):
    one, _ = await opened(pair)
    await one.client.close(one.number)
    await one.client.open(b"f", os.O_RDONLY)
    one.file.compacted()
    if is_during_open:
        update = AsyncMock(side_effect=lambda *_, **__: one.file.compacted())
        monkeypatch.setattr(one.client.vfs.attributes, "update_kernel", update)
    assert await one.open() == bool(one.given.in_chunks()) == (not is_during_open)


async def test_open_drops_the_pages_of_a_file_whose_extents_keep_changing(pair, monkeypatch):
    one, _ = await opened(pair)
    await one.client.close(one.number)
    await one.client.open(b"f", os.O_RDONLY)
    one.file.compacted()
    monkeypatch.setattr("shoalfs.fs.data.extent_fetcher._PAGES_MAX", 0)
    assert not await one.open()
