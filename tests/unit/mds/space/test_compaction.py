"""Which files are compacted, what that leaves, and how the used space is divided."""

import os
from random import Random
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from harness.in_process.metadata import ROOT, Metadata
from harness.in_process.vfs_world import world
from shoalfs.base.errors import BadMessage, LayoutConflict
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.base.limits import KIB, MIB
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.background_plan import Clock
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.model import extents
from shoalfs.mds.redundancy.space_pressure import Pressure
from shoalfs.mds.redundancy.target_table import TargetTable
from shoalfs.mds.redundancy.trash_reclaim import nearly_full
from shoalfs.mds.space import candidates
from shoalfs.mds.space.candidates import Traffic
from shoalfs.mds.space.census import Census, find_candidates
from shoalfs.mds.space.compaction import Compaction
from shoalfs.mds.space.compaction_plan import Planner
from shoalfs.mds.space.file_layout import FileLayout, Need, taken_bytes
from shoalfs.mds.space.reclaim import Reclaim
from unit.fs.data.test_tail import make_log
from unit.mds.ops.data.test_merge_extents import in_pieces, inode_of, pieces_of


@pytest.fixture
def md():
    md = Metadata()
    md.add_targets()
    yield md
    assert md.findings() == []


def snapshot(md):
    md.do(m.ConfirmSnapshot(md.do(m.CreateSnapshot("s", ROOT_INODE, b"/"), session=0).generation), session=0)


def punched(md, live_bytes=MIB, name=b"f"):
    """Four chunks of 4 MiB, with so much left of each."""
    ino = md.create(name).ino
    for at in range(0, 16 * MIB, 4 * MIB):
        md.commit(ino, md.extent(md.chunk(), at, 4 * MIB).part(at, at + live_bytes))
    return ino


def layout_of(md, ino):
    layout = FileLayout(4 * MIB)
    for extent in pieces_of(md, ino):
        layout.add(extent)
    return layout


def orders(md, ino, need=Need.NONE):
    index, inode, layout = MapIndex(md.map()), inode_of(md, ino), layout_of(md, ino)
    with md.store.read() as txn:
        planner = Planner(txn, index, md.machine.history, inode, layout)
        return planner.ordering(0)[0] if layout.is_ragged else planner.emptying(layout.wasteful(need))


@pytest.mark.parametrize(("percent", "needs"), [(50, 3), (70, 2), (90, 1), (95, 0), (100, 0)])
def test_fuller_chunks_are_emptied_only_for_a_higher_need(md, percent, needs):
    ino = punched(md, 4 * MIB * percent // 100)
    assert [need for need in Need if orders(md, ino, need)] == list(Need)[3 - needs :]


@pytest.mark.parametrize("make", [punched, lambda md: in_pieces(md, 20, 64 * KIB)], ids=["wasteful", "ragged"])
@pytest.mark.parametrize("sharer", ["snapshot", "clone"])
def test_shared_chunks_stay(md, make, sharer):
    ino = make(md)
    assert orders(md, ino)
    if sharer == "snapshot":
        snapshot(md)
    else:
        copy, size = md.create(b"copy").ino, inode_of(md, ino).size_bytes
        md.do(m.CloneRange(ino=copy, offset_bytes=0, source=ino, source_offset_bytes=0, length_bytes=size))
    assert not orders(md, ino, Need.LAST)


def test_chunks_from_after_a_snapshot_are_compacted(md):
    ino = punched(md)
    snapshot(md)
    md.commit(ino, new := md.extent(md.chunk(), 0, 4 * MIB).part(0, KIB))
    assert [order.chunks for order in orders(md, ino)] == [(new.chunk,)]


def test_last_resort_is_only_for_the_pool_that_is_full(md):
    layout, state = layout_of(md, punched(md, 4 * MIB * 9 // 10)), SimpleNamespace(pressure=Pressure())
    for pool, count in ((2, 0), (1, 4)):
        state.pressure.last_resort_pools[pool] = 1
        assert (
            len(Compaction(md.store, state, Clock(int, int), None)._wasteful(MapIndex(md.map()), layout, Need.LAST))
            == count
        )


class Idle:
    """A leader whose clients take every order, and change nothing."""

    def __init__(self, md):
        self.md, self.now_ms, self.looks, self.orders = md, 0, 0, 0
        self.state = LeaderState(SessionTable(20_000), history=lambda: md.machine.history)
        md.read(lambda txn, _: self.state.lead(txn, 1, 0), None)
        clock = Clock(lambda: self.now_ms, lambda: md.now_ns)
        self.compaction = compaction = Compaction(md.store, self.state, clock, Reclaim(self.state, clock))
        layout = compaction._layout

        async def counted(inode):
            self.looks += 1
            return await layout(inode)

        async def send(file, order):
            self.orders += 1
            return 0

        compaction._layout, compaction._send = counted, send

    async def work(self, percent=10):
        """A census and a minute of passes. Returns whether it has looked at files, and whether it has sent orders."""
        self.looks = self.orders = 0
        for target in self.md.map().targets:
            self.state.targets.report(m.TargetReport(target.id, target.epoch, 100 << 30, percent << 30, 0), 0)
        self.state.nearly_full = nearly_full(MapIndex(self.md.map()), self.state.targets)
        list(find_candidates(self.md.store.read, self.compaction.found))
        for _ in range(6):
            self.now_ms += 10_000
            await self.compaction.one_pass()
        return self.looks > 0, self.orders > 0


@pytest.mark.parametrize("obstacle", ["full pool", "snapshot", "clone", "hold"])
async def test_file_that_cannot_be_compacted_is_left_alone_until_that_changes(md, obstacle, autojump_clock):
    ino, percent = in_pieces(md, 20, 64 * KIB), 96 if obstacle == "full pool" else 10
    if obstacle == "snapshot":
        snapshot(md)
    elif obstacle == "clone":
        md.do(m.CloneRange(ino, copy := md.create(b"copy").ino, 0, 0, 20 * 64 * KIB))
    elif obstacle == "hold":
        md.do(m.Upkeep(deletions_held=True), session=0)
    idle = Idle(md)
    assert [await idle.work(percent), await idle.work(percent)] == [(True, False), (False, False)]
    if obstacle == "snapshot":
        md.do(m.RemoveSnapshot(md.machine.history.living[0].generation), session=0)
    elif obstacle == "clone":
        md.do(m.SetAttr(ROOT, copy, size_bytes=0))
    elif obstacle == "hold":
        md.do(m.Upkeep(deletions_held=False), session=0)
    assert await idle.work() == (True, True)


async def test_compaction_does_not_fill_the_pool_that_keeps_replaced_chunks_for_a_dump(md, autojump_clock):
    punched(md)
    md.do(m.Upkeep(dumped_ns=m.NOW), session=0)
    with md.store.write() as txn:
        extents.add_garbage(txn, [chunk := chunk_id(1, 1 << 30)], md.now_ns, merged=True)
    idle = Idle(md)
    assert [(await idle.work(percent))[1] for percent in (93, 92, 93, 95)] == [False, True, False, True]
    md.do(m.ChunkList((chunk,)), op=m.Op.DROP_GARBAGE, session=0)


def test_updates_at_the_head_of_a_large_chunk_do_not_copy_its_rest(md):
    md.write(ino := md.create(b"f").ino, 0, 64 * MIB)
    for at in range(100):
        md.write(ino, at * 8 * KIB, 4 * KIB)
    assert [(order.end_bytes, order.size_bytes) for order in orders(md, ino)] == [(796 * KIB, 796 * KIB)]


def test_new_lines_of_a_log_do_not_copy_the_old_ones(md):
    md.write(ino := md.create(b"log").ino, 0, MIB)
    for at in range(20):
        md.write(ino, MIB + at * 50, 50)
    assert [(order.start_bytes, order.size_bytes) for order in orders(md, ino)] == [(MIB, 1_000)]


@pytest.mark.parametrize(("written", "waste", "busy", "resting"), [(0, 0, 0, 10), (0, 9, 0, 10), (5, 1, 12, 22)])
def test_readers_get_the_traffic_that_waste_does_not_need(written, waste, busy, resting):
    traffic, layout = Traffic(written), SimpleNamespace(live_bytes=10, stored_bytes=10 + waste)
    for is_resting, expected in ((False, busy), (True, resting)):
        for _ in range(100):
            traffic.copied(traffic.may_order(1, layout, is_resting=is_resting), is_for_readers=True)
        assert traffic.copied_bytes == expected


def test_growth_counts_as_written_unless_it_was_counted_or_copied():
    traffic = Traffic()
    traffic.looked(SimpleNamespace(stored_bytes=100))
    traffic.written_bytes += 5
    traffic.copied(20, is_for_readers=True)
    traffic.looked(SimpleNamespace(stored_bytes=128))
    assert traffic.written_bytes == 8


def packing(md, ino):
    pieces = pieces_of(md, ino)
    extent = md.extent(md.chunk(), 0, sum(piece.length_bytes for piece in pieces))
    return m.MergeExtents(ino, pieces, extent, md.receipts(extent.chunk), is_packed=True)


def places(extents):
    """Where each byte is stored."""
    each = ((one, at) for one in extents for at in range(one.length_bytes))
    return {one.offset_bytes + at: (one.chunk, one.chunk_offset_bytes + at) for one, at in each}


@pytest.mark.parametrize("seed", range(10))
def test_packing_replaces_exactly_the_bytes_that_are_unchanged(md, seed):
    chance, ino = Random(seed), md.create(b"f").ino

    def write(times):
        for _ in range(times):
            md.write(ino, chance.randrange(300), chance.randrange(1, 30))

    write(20)
    request = packing(md, ino)
    write(5)
    before, now = inode_of(md, ino), places(pieces_of(md, ino))
    md.do(request)
    read = enumerate(places(request.pieces).items())
    moved = {offset: (request.extent.chunk, at) for at, (offset, place) in read if now[offset] == place}
    assert places(pieces_of(md, ino)) == now | moved
    assert replace(inode_of(md, ino), version=before.version, extents=before.extents) == before
    with pytest.raises(LayoutConflict):
        md.do(request)


def test_malformed_packing_is_refused(md):
    request = packing(md, punched(md))
    first, *rest = request.pieces
    for pieces in (
        rest,
        [*rest, first],
        [replace(first, offset_bytes=-1), *rest],
        [*rest, replace(first, offset_bytes=1 << 63)],
    ):
        with pytest.raises(BadMessage):
            md.do(replace(request, pieces=tuple(pieces)))


def test_census_finds_wasteful_and_ragged_files(md):
    expected, found = [punched(md, name=b"holes"), in_pieces(md, 20)], []
    punched(md, 4 * MIB, b"whole")
    assert sum(find_candidates(md.store.read, found.append)) == 28
    assert found == expected


def test_census_divides_what_the_targets_report(md):
    stored = dict.fromkeys((target.id for target in md.map().targets), 0)

    def file(name, mebibytes):
        ino, extent = md.create(name).ino, md.extent(md.chunk(), 0, mebibytes * MIB)
        md.commit(ino, extent)
        for receipt in md.receipts(extent.chunk):
            stored[receipt.target] += taken_bytes(extent.chunk_bytes)
        return ino

    kept = file(b"kept", 3)
    snapshot(md)
    for ino in (kept, file(b"cut", 5)):
        md.do(m.SetAttr(ROOT, ino, size_bytes=0))
    for name, mebibytes in ((b"open", 4), (b"trashed", 2)):
        file(name, mebibytes)
        md.do(m.Unlink(ROOT, ROOT_INODE, name))
        md.do(m.Upkeep(trash_retention_ms=1 << 30), session=0)
    file(b"file", 1)
    md.do(m.CreatePool("unused", 2), session=0)
    targets = TargetTable()

    def report(more_bytes):
        for target, size in stored.items():
            targets.report(
                m.TargetReport(target, 1, 1 << 40, size + more_bytes + 4 * MIB, 1, stored_bytes=size + more_bytes), 0
            )

    def parts(**options):
        return [part // MIB for part in census.usage(0, **options)[0].parts.values()]

    report(0)
    census = Census(MapIndex(md.map()), targets, 0)
    list(census.count(md.store.read, ()))
    assert parts(is_current=True) == [2, 4, 6, 8, 10, 12]
    unused = census.usage(0, is_current=True)[1]
    assert unused.other_bytes == sum(unused.parts.values()) > 0
    report(MIB)
    assert parts(is_current=False) == [5, 4, 6, 8, 10, 12]


@pytest.mark.long
async def test_file_is_compacted_after_its_writer_and_its_leader_are_gone(tmp_path, monkeypatch):
    monkeypatch.setattr(candidates, "REST_MS", 1 << 40)
    chance = Random(1)
    content = bytearray(chance.randbytes(3 * MIB))
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster:
        async with cluster.client() as writer:
            ino = await writer.write_file(b"table", bytes(content))
            number, _ = await writer.open(b"table", os.O_WRONLY)
            for at in range(0, len(content), 8 * KIB):
                content[at : at + 100] = data = chance.randbytes(100)
                await writer.vfs.files.write(number, at, data)
            await writer.close(number)
            await writer.parts.commit_all()
        await cluster.stop_mds()
        await cluster.start_mds()
        async with cluster.client() as reader:
            assert await reader.read_file(b"table") == content
            file = reader.data_path.find(ino)
            before = file.committed_inode
            assert before.extents > 256
            monkeypatch.setattr(candidates, "REST_MS", 0)
            with trio.fail_after(60):
                while len(await file.committed.extents(0, len(content))) > 1:
                    await trio.sleep(0.1)
            assert replace(file.committed_inode, version=before.version, extents=before.extents) == before
            assert await reader.read_file(b"table") == content


@pytest.mark.release
async def test_log_that_never_rests_is_compacted_even_while_deletion_is_suspended(tmp_path, monkeypatch):
    monkeypatch.setattr(candidates, "REST_MS", 1 << 40)
    monkeypatch.setattr("shoalfs.mds.redundancy.deletion_guard.is_held", lambda txn: True)
    async with world(tmp_path, is_ordered=False) as cluster, cluster.client() as writer:
        log = await make_log(writer)
        for number in range(260):
            await log.add(b"line %d\n" % number)
        with trio.fail_after(60):
            while (await writer.session.read(m.GET_EXTENTS, m.GetExtents(log.ino, 0, 1))).body.inode.extents > 10:
                await trio.sleep(0.1)
        assert await writer.read_file(b"log") == log.content
