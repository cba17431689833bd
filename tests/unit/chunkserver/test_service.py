"""Chunkserver and client end to end over the memory carrier, with a stand-in for the metadata service."""

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
import pytest
import trio

from chunkserver_support import CLUSTER, content, hash_of
from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.one_chunkserver import Cluster, FakeMds, running
from shoalfs.base.checksum import block_hashes
from shoalfs.base.errors import (
    BadMessage,
    ChunkConflict,
    ChunkCorrupt,
    ChunkMissing,
    PeerUnreachable,
    ProtocolViolation,
    ShoalError,
    TargetDown,
    TargetFull,
    UserError,
    wire_code,
)
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import (
    BLOCK_BYTES,
    DIRECT_BYTES_MIN,
    GET_MANY_BYTES_MAX,
    GET_MANY_CHUNK_BYTES_MAX,
    GET_MANY_CHUNKS_MAX,
)
from shoalfs.chunkserver import server
from shoalfs.chunkserver.client.chunk_client import ChunkClient, hash_chunk
from shoalfs.chunkserver.client.messages import GET, SYNC, ChunksRead, FoundChunk, GetChunk, SyncChunks, Wanted
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.record import record_bytes
from shoalfs.mds import messages as m
from shoalfs.mds.messages.heartbeat import decoded_ids
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import Reply, serve
from shoalfs.transport.wire.session import Hello

MIB = 1 << 20


@contextmanager
def refused(error: type[ShoalError], match: str | None = None) -> Iterator[None]:
    with pytest.raises(error, match=match):
        yield


async def test_put_sync_get_from_both_targets(tmp_path):
    data = content(1, 3 * MIB + 77)
    async with running(tmp_path) as cluster:
        for target in (1, 2):
            receipt = await cluster.put(target, 5, data)
            assert receipt == m.Receipt(ChunkId(5), TargetId(target), 1, False, hash_of(data))
            (synced,) = await cluster.client.sync(cluster.mds.target(target), [ChunkId(5)])
            assert synced == m.Receipt(ChunkId(5), TargetId(target), 1, True, hash_of(data))
            assert await cluster.get(target, 5, data) == data
            for offset, length in [(0, 1), (BLOCK_BYTES - 1, 2), (len(data) - 1, 1), (100_000, 1_000_000)]:
                assert await cluster.get(target, 5, data, offset, length) == data[offset : offset + length]


async def test_block_hashes_of_a_large_chunk_come_once_and_verify_later_reads(tmp_path, monkeypatch):
    data, sizes = content(1, 5 * MIB), []
    async with running(tmp_path) as cluster:
        await cluster.put(1, 5, data)
        call = cluster.client.call

        async def damage_the_third(*arguments, **options):
            body, payload = await call(*arguments, **options)
            sizes.append(len(body.block_hashes))
            return Reply(body, memoryview(bytes(len(payload))) if len(sizes) == 3 else payload)

        monkeypatch.setattr(cluster.client, "call", damage_the_third)
        for offset in (MIB, 4 * MIB):
            assert await cluster.get(1, 5, data, offset, 9) == data[offset : offset + 9]
        with refused(ChunkCorrupt):
            await cluster.get(1, 5, data, 0, 9)
        assert sizes == [640, 0, 0]
        exact = GetChunk(1, 5, 9, 9, may_be_exact=True, known_hash=hash_of(data))
        assert (await call(cluster.mds.target(1).address, GET, exact)).body.block_hashes, "it sends the whole block"


async def test_a_chunk_is_written_from_where_it_was_received(tmp_path, monkeypatch):
    """Past the page cache, and without a copy, whatever the length of what came before it in its frame."""
    (tmp_path / "file").touch()
    if RealDisk().open_direct(str(tmp_path / "file")) is None:
        pytest.skip("this filesystem has no descriptors for direct writes")
    written, pwritev_direct = [], RealDisk.pwritev_direct

    def note(disk, fd, buffers, offset):
        written.append((pwritev_direct(disk, fd, buffers, offset), offset))
        return written[-1][0]

    monkeypatch.setattr(RealDisk, "pwritev_direct", note)
    async with running(tmp_path) as cluster:
        for number in range(4):
            data = content(number, DIRECT_BYTES_MIN + number)
            await cluster.put(1, 1 << (16 * number), data)
            assert await cluster.get(1, 1 << (16 * number), data) == data
    sizes = [record_bytes(DIRECT_BYTES_MIN + number) for number in range(4)]
    assert written == [(size, sum(sizes[:number])) for number, size in enumerate(sizes)]


async def test_a_payload_may_be_many_buffers(tmp_path):
    pieces = [content(1, 100), content(2, MIB), content(3, 5)]
    whole = b"".join(pieces)
    assert await hash_chunk(pieces) == await hash_chunk(whole) == hash_of(whole)
    async with running(tmp_path) as cluster:
        receipt = await cluster.put(1, 5, whole, durable=True, payload=pieces)
        assert receipt.durable
        assert await cluster.get(1, 5, whole) == whole


async def test_refusals_reach_the_caller(tmp_path):
    data = content(1, 1000)
    async with running(tmp_path) as cluster:
        await cluster.put(1, 5, data)
        with refused(ChunkConflict):
            await cluster.put(1, 5, data + b"x")
        with refused(ChunkCorrupt, "arrived"):
            await cluster.put(1, 6, data, chunk_hash=b"x" * 16)
        with refused(ChunkMissing):
            await cluster.get(2, 5, data)
        with refused(BadMessage):
            await cluster.get(1, 5, data, 0, 1001)
        with refused(BadMessage):
            await cluster.put(1, -1, data)
        with refused(BadMessage):
            await cluster.put(1, 7, b"")
        with refused(TargetDown):
            stranger = msgspec.structs.replace(cluster.mds.target(1), id=TargetId(99))
            await cluster.client.sync(stranger, [ChunkId(5)])
        synced = await cluster.client.sync(cluster.mds.target(1), [ChunkId(4), ChunkId(5), ChunkId(6)])
        assert [receipt.chunk for receipt in synced] == [5]
        with refused(ChunkMissing):  # a mount of an earlier release, which expects a receipt for each
            request = SyncChunks(TargetId(1), (ChunkId(5), ChunkId(6)))
            await cluster.client.call(cluster.mds.target(1).address, SYNC, request)
        for chunk in range(100, 116):
            try:
                await cluster.put(1, chunk, content(chunk, MIB))
            except TargetFull:
                break
        else:
            raise AssertionError("16 MiB took more than 98 %")


async def test_the_client_refuses_another_chunk_than_the_file_has(tmp_path):
    data = content(1, 100_000)
    async with running(tmp_path) as cluster:
        await cluster.put(1, 5, data)
        with refused(ChunkCorrupt, "another chunk"):
            await cluster.client.get(
                cluster.mds.target(1),
                chunk=ChunkId(5),
                chunk_bytes=100_000,
                chunk_hash=b"x" * 16,
                offset_bytes=0,
                length_bytes=5,
            )
        with refused(ChunkCorrupt, "another range"):
            await cluster.client.get(
                cluster.mds.target(1),
                chunk=ChunkId(5),
                chunk_bytes=50_000,
                chunk_hash=hash_of(data),
                offset_bytes=0,
                length_bytes=5,
            )


async def test_many_small_chunks_in_one_answer(tmp_path):
    """Those that are not here, damaged, too large or too many are said to be so; the others come all the same."""
    stored = {number: content(number, 40_000 + number) for number in range(10, 20)}
    async with running(tmp_path) as cluster:
        for number, data in stored.items():
            await cluster.put(1, number, data)
        large = content(1, GET_MANY_CHUNK_BYTES_MAX + 1)
        await cluster.put(1, 30, large)
        wanted = [Wanted(ChunkId(number), len(data), hash_of(data)) for number, data in stored.items()]
        target = cluster.mds.target(1)
        strangers = [wanted[0]._replace(chunk=ChunkId(99)), Wanted(ChunkId(30), len(large), hash_of(large))]
        other = [wanted[0]._replace(chunk_hash=b"x" * 16), wanted[1]._replace(chunk_bytes=40_000)]
        segment = next((tmp_path / "a").rglob("*.open"))
        written = segment.read_bytes()
        segment.write_bytes(written.replace(stored[12][-1_000:], b"damage".ljust(1_000)))
        found = await cluster.client.get_many(target, [*reversed(wanted), *strangers, *other])
        assert [type(one) for one in found[10:]] == [ChunkMissing, BadMessage, ChunkCorrupt, ChunkCorrupt]
        for number, one in zip(reversed(stored), found, strict=False):
            assert isinstance(one, ChunkCorrupt) if number == 12 else bytes(one) == stored[number]
        with refused(BadMessage):
            await cluster.client.get_many(target, [])
        with refused(BadMessage):
            await cluster.client.get_many(target, wanted[:1] * (GET_MANY_CHUNKS_MAX + 1))
        many = await cluster.client.get_many(target, wanted[:1] * 60)
        fit = GET_MANY_BYTES_MAX // 40_010
        assert [isinstance(one, BadMessage) for one in many] == [at >= fit for at in range(60)]


async def test_the_client_believes_no_server_that_sends_other_bytes(tmp_path):
    data = content(1, 100_000)

    class Liar:
        async def call(self, address, method, request, payload, *, timeout_ms):
            return answer

    hashes = block_hashes([data])
    good = FoundChunk(len(data), hashes)
    wanted = [Wanted(ChunkId(5), len(data), hash_of(data))] * 2
    target = m.Target(TargetId(1), b"u" * 16, "n", "memory:liar", 1, m.TargetState.UP, 1 << 30)
    damaged = bytearray(2 * data)
    damaged[170_000] ^= 1
    for chunks, payload, verdicts in [
        ((good, good), 2 * data, [True, True]),
        ((good, good), damaged, [True, False]),
        ((good, good), data, [True, False]),
        ((FoundChunk(len(data), hashes[:8]), good), 2 * data, [False, True]),
        ((FoundChunk(-5, hashes), good), 2 * data, [False, False]),
        ((FoundChunk(code=-7), good), data, [False, True]),
    ]:
        answer = Reply(ChunksRead(chunks), memoryview(payload))
        found = await ChunkClient(Liar()).get_many(target, wanted)
        assert [not isinstance(one, ShoalError) for one in found] == verdicts
        assert all(bytes(one) == data for one in found if not isinstance(one, ShoalError))
    answer = Reply(ChunksRead((good,)), memoryview(data))
    with refused(ProtocolViolation):
        await ChunkClient(Liar()).get_many(target, wanted)


async def test_listing_verifying_and_status(tmp_path):
    async with running(tmp_path, role="admin") as cluster:
        target = cluster.mds.target(1)
        for chunk in (3, 1, 2):
            await cluster.put(1, chunk, content(chunk, 5000 * chunk))
        first = await cluster.client.list(target, after=ChunkId(0), count=2)
        assert [(item.chunk, item.chunk_bytes) for item in first.chunks] == [(1, 5000), (2, 10_000)]
        assert not first.eof
        rest = await cluster.client.list(target, after=ChunkId(2), count=2)
        assert ([item.chunk for item in rest.chunks], rest.eof) == ([3], True)
        (segment,) = (tmp_path / "a" / "segments").iterdir()
        image = bytearray(segment.read_bytes())
        image[image.index(content(2, 10_000)[:100])] ^= 1
        segment.write_bytes(image)
        verified = await cluster.client.verify(target, [ChunkId(n) for n in (1, 2, 3, 4)], deep=True)
        assert [item.code for item in verified] == [
            0,
            wire_code(ChunkCorrupt()),
            0,
            wire_code(ChunkMissing()),
        ]
        assert verified[0].chunk_hash == hash_of(content(1, 5000))
        shallow = await cluster.client.verify(target, [ChunkId(2)], deep=False)
        assert shallow[0].code == 0
        status = await cluster.client.status("memory:cs")
        assert [(each.target, each.chunks, each.failed) for each in status.targets] == [
            (1, 3, ""),
            (2, 0, ""),
        ]
        assert status.targets[0].capacity_bytes == 16 * MIB
        assert status.counters["puts"] == 3


@pytest.mark.long
async def test_delete_orders_are_carried_out_and_reported(tmp_path, patient_clock):
    async with running(tmp_path) as cluster:
        for chunk in (1, 2, 3):
            await cluster.put(1, chunk, b"abc")
        report = (await cluster.mds.wait_beats(2)).targets[0]
        assert decoded_ids(report.inventory) == (1, 2, 3)
        cluster.mds.delete[TargetId(1)] = (ChunkId(1), ChunkId(3), ChunkId(77))
        while cluster.mds.delete[TargetId(1)]:
            await cluster.mds.wait_beats(1)
        report = (await cluster.mds.wait_beats(1)).targets[0]
        assert (decoded_ids(report.inventory), report.chunks, report.deleted) == ((2,), 1, ())
        with refused(ChunkMissing):
            await cluster.get(1, 1, b"abc")


async def test_forgotten_target_registers_again_with_new_receipts(tmp_path, patient_clock):
    async with running(tmp_path) as cluster:
        cluster.mds.forget = True
        await cluster.mds.wait_beats(2)
        assert (await cluster.put(1, 1, b"abc")).target_epoch == 2


async def test_the_leader_is_followed(tmp_path, patient_clock):
    async with running(tmp_path) as cluster:
        leader = FakeMds()
        leader.targets = dict(cluster.mds.targets)
        await cluster.start_mds("memory:leader", leader)
        cluster.mds.leading = False
        await leader.wait_beats(2)


@pytest.mark.long
async def test_without_the_metadata_service_reads_go_on(tmp_path, patient_clock):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(tmp_path, nursery)
        mds_scope = trio.CancelScope()

        async def mds(*, task_status) -> None:
            with mds_scope:
                hello = Hello(cluster_id=CLUSTER, role="mds", name="mds")
                await serve(cluster.carriers, "memory:mds", cluster.mds.service, hello, task_status=task_status)

        await nursery.start(mds)
        await cluster.start_server()
        await cluster.mds.wait_beats(1)
        async with open_network(cluster.carriers, Hello(cluster_id=CLUSTER, name="test")) as network:
            cluster.client = ChunkClient(network)
            await cluster.put(1, 1, b"abc")
            mds_scope.cancel()
            await trio.sleep(8)
            assert await cluster.get(1, 1, b"abc") == b"abc"
            mds_scope = trio.CancelScope()
            await nursery.start(mds)
            await cluster.mds.wait_beats(1)
        nursery.cancel_scope.cancel()


async def test_a_restarted_server_has_its_chunks_and_a_new_epoch(tmp_path, patient_clock):
    data = content(1, 200_000)
    async with running(tmp_path) as cluster:
        await cluster.put(1, 1, data)
        await cluster.stop_server()
        await cluster.start_server(cluster_id=CLUSTER)
        await cluster.mds.wait_beats(1)
        assert await cluster.get(1, 1, data) == data
        assert (await cluster.put(1, 1, data)).target_epoch == 2


async def test_a_server_of_another_cluster_is_refused(tmp_path):
    async with running(tmp_path) as cluster:
        await cluster.stop_server()
        with pytest.RaisesGroup(UserError, allow_unwrapped=True, flatten_subgroups=True):
            await server.run(cluster.options(cluster_id=b"x" * 16), cluster.carriers)


async def test_a_target_that_cannot_be_opened_is_left_out(tmp_path):
    async with running(tmp_path, role="admin") as cluster:
        await cluster.stop_server()
        state = tmp_path / "a" / "segments"
        for file in state.iterdir():
            file.unlink()
        state.rmdir()
        state.write_bytes(b"a file where a directory was")
        await cluster.start_server()
        await cluster.mds.wait_beats(1)
        status = await cluster.client.status("memory:cs")
        assert [bool(each.failed) for each in status.targets] == [False, True]
        assert await cluster.put(2, 1, b"abc")
        with refused(TargetDown):
            await cluster.put(1, 1, b"abc")


@pytest.mark.parametrize("changes", [{"mds": ()}, {"targets": ()}])
async def test_options_that_cannot_work_are_refused(tmp_path, changes):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(tmp_path, nursery)
        with pytest.raises(UserError):
            await server.run(cluster.options(**changes), cluster.carriers)


async def test_address_that_cannot_be_dialled_is_unreachable():
    carriers = Carriers(MemoryFabric())
    async with open_network(carriers, Hello(cluster_id=CLUSTER, name="test")) as network:
        with pytest.raises(PeerUnreachable, match="unix:"):
            await ChunkClient(network).status("unix:/unknown")
